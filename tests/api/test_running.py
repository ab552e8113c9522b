"""``tokenmill.run``, ``plan``, ``open_run`` and ``read_documents``, on recipes that need no torch."""

import json
import os
import signal
import subprocess
import sys
import xml.etree.ElementTree as ET
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path

import numpy as np
import pandas as pd
import pytest
from typer.testing import CliRunner

import tokenmill
from tokenmill.api.arguments import build_overrides
from tokenmill.cli import app
from tokenmill.config import yaml_values
from tokenmill.errors import ConfigError, FormatError, InputError, JobError

RECIPE = """
name: small
inputs: {documents: null}
jobs:
  clean:
    entry: tokenmill.data.pipeline.run
    inputs: {source: documents}
    config: {blocks: [{kind: regex, pattern: dog}]}
"""
CURVE = (
    "name: curve\njobs:\n  fit: {entry: curve_job.run, config: {rate: 0.5}, resources: {max_attempts: 1}}\n"
)
JOB = """
import json, sys
from dataclasses import dataclass

streams = []

@dataclass(frozen=True, kw_only=True)
class Config:
    rate: float

def run(config: Config, task) -> None:
    streams.append(sys.stdout)
    if config.rate < 0:
        sys.exit(3)
    assert config.rate, "no rate"
    with task.output("metrics/metrics.jsonl") as file:
        for step in (1, 2, 3):
            row = {"step": step, "loss": config.rate**step, "heldout_loss": 1.0 if step == 3 else None}
            file.write(json.dumps(row).encode() + b"\\n")
"""
TEXTS = {"inputs.documents": Path("texts")}


@pytest.fixture(autouse=True)
def here(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.syspath_prepend(tmp_path)
    Path("small.yaml").write_text(RECIPE)
    Path("curve.yaml").write_text(CURVE)
    Path("curve_job.py").write_text(JOB)
    Path("texts").mkdir()
    for animal in ("cat", "dog", "eel"):
        Path(f"texts/{animal}.txt").write_text(f"A {animal}.")


def command(*words):
    done = CliRunner().invoke(app, [*words, "--json"])
    assert done.exit_code == 0, done.output
    return json.loads(done.stdout)


def test_python_api_and_cli_plan_and_run_the_same_jobs(capsys):
    # The function's plan writes and prints nothing, and equals the command's plan.
    words = ["small.yaml", "--run-dir", "run", "--set", "inputs.documents=texts", "--executor", "local"]
    plan = tokenmill.plan("small.yaml", "run", TEXTS, executor="local", quiet=True)
    assert (capsys.readouterr().out, os.path.exists("run")) == ("", False)
    planned = command("plan", *words)
    assert (plan.jobs["clean"].identity, plan.core_hours) == (
        planned["jobs"][0]["identity"],
        planned["core_hours"],
    )

    # The function runs the recipe, and the command then finds the same job folder.
    run = tokenmill.run("small.yaml", Path("run"), TEXTS, executor="local")
    shown = capsys.readouterr()
    assert "clean: complete" in shown.err
    assert "see the whole report: tokenmill report " in shown.out
    assert Path("run/report.html").exists()
    assert run.state == command("status", "run")["state"] == "complete"
    assert command("run", *words)["jobs"][0]["folder"] == run.jobs["clean"].folder

    # The documents can be read under each of their names. A wrong output or a missing curve is an error.
    assert "documents" in run.ports["clean"]
    for place in (f"{run}:clean.documents", run.outputs("clean", "documents"), "run/latest/clean/documents"):
        assert [document.text for document in tokenmill.read_documents(place)] == ["A cat.", "A eel."]
    with pytest.raises(InputError, match=r"outputs\('clean', 'documents'\)"):
        run.outputs("clean", "document")
    with pytest.raises(InputError, match="no metrics"):
        run.plot()


def test_sweep_run_returns_metrics_best_job_and_a_plot_of_all_jobs():
    sweep = {"jobs.fit.config.rate": np.array([0.5, 0.25]), "metric": "loss"}
    run = tokenmill.run("curve.yaml", "run", sweep=sweep, executor="local", quiet=True)
    frame = pd.DataFrame(tokenmill.open_run("run").metrics())
    last = frame.groupby("job")["loss"].last()
    assert sorted(last) == [0.25**3, 0.5**3]
    assert [row["job"] for row in run.sweep() if row["is_best"]] == [last.idxmin()]

    run.plot().save("loss.svg")
    image = ET.parse("loss.svg").getroot()
    assert [len(line.get("points").split()) for line in image.findall("{*}polyline")] == [3, 3]
    assert len(image.findall("{*}circle")) == 2
    with pytest.raises(ConfigError, match="heldout_loss"):
        run.plot("heldout")


def test_metrics_of_unfinished_training_end_at_the_last_checkpoint():
    folder = Path(tokenmill.run("curve.yaml", "run", executor="local", quiet=True).jobs["fit"].folder)
    (folder / "manifest.json").unlink()
    for name in ("step-000002/index.json", "metrics/000002.jsonl", "metrics/000004.jsonl"):
        (folder / "progress" / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / "progress" / name).write_text(json.dumps({"step": 4 if "4" in name else 2}))
    assert tokenmill.open_run("run").metrics() == [{"job": "fit", "step": 2}]


def test_run_called_from_a_thread_does_not_change_signal_handlers_or_stdout():
    before = (sys.stdout, signal.getsignal(signal.SIGTERM))
    with ThreadPoolExecutor() as pool:
        run = pool.submit(tokenmill.run, "curve.yaml", "run", executor="local").result()
    assert run.state == "complete"
    assert (sys.modules["curve_job"].streams[-1], signal.getsignal(signal.SIGTERM)) == before


@pytest.mark.parametrize(
    ("rate", "message", "state"), [(0, "no rate", "failed"), (-1, r"curve_job\.py line 14", "failed")]
)
def test_a_job_that_fails_or_exits_raises_a_job_error_and_leaves_a_report(rate, message, state):
    with pytest.raises(JobError, match=message):
        tokenmill.run("curve.yaml", "run", {"jobs.fit.config.rate": rate}, executor="local", quiet=True)
    assert Path("run/report.html").exists()
    assert tokenmill.open_run("run").state == state


def test_a_script_without_a_main_guard_runs_once():
    Path("script.py").write_text(
        "import tokenmill\n"
        "open('starts', 'a').write('x')\n"
        "print(tokenmill.run('curve.yaml', 'run', quiet=True).state, __spec__)\n"
    )
    done = subprocess.run([sys.executable, "script.py"], capture_output=True, text=True, check=False)
    assert (done.stdout, Path("starts").read_text()) == ("complete None\n", "x"), done.stderr


def test_entry_defined_in_main_script_requires_the_local_executor(monkeypatch):
    @dataclass(frozen=True, kw_only=True)
    class Config:
        rate: float

    def fit(config: Config, task) -> None:
        task.counters.add("rate", config.rate)

    monkeypatch.setattr(sys.modules["__main__"], "fit", fit, raising=False)
    overrides = {"jobs.fit.entry": "__main__.fit"}
    with pytest.raises(ConfigError, match='executor="local"'):
        tokenmill.run("curve.yaml", "run", overrides)
    assert not os.path.exists("run")
    run = tokenmill.run("curve.yaml", "run", overrides, executor="local", quiet=True)
    assert run.jobs["fit"].counters["rate"] == 0.5


@pytest.mark.parametrize(
    "value",
    [
        "1e-3",
        "no #2",
        "null",
        "",
        'a: "b"\n',
        "Grüße 🙂",
        "\x7f\x85\u2028",
        1e-5,
        float("inf"),
        None,
        {"a": [1, True]},
    ],
)
def test_override_values_survive_conversion_to_text_and_back(value):
    [override] = build_overrides({"jobs.a.config.b": value})
    assert override.value == value
    parsed = yaml_values.Override.parse(str(override))
    assert (parsed.path, parsed.value) == (("jobs", "a", "config", "b"), value)


def test_overrides_sort_sets_and_accept_numpy_booleans():
    assert build_overrides({"a": set("gfedcba"), "b": np.array([True, False]), "c": np.True_}) == [
        f"a={json.dumps(list('abcdefg'))}",
        "b=[true, false]",
        "c=true",
    ]


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        ({"overrides": "jobs.fit.config.rate=1"}, "overrides are neither a mapping"),
        ({"overrides": {"jobs.fit.config.rate": object()}}, "cannot hold this value"),
        ({"overrides": {"jobs.fit.config.rate": b"1"}}, "cannot hold this value"),
        ({"overrides": {"jobs.fit.config.rat": 1}}, "rate"),
        ({"sweep": ["a"]}, "the sweep is not a mapping"),
        ({"executer": "local"}, "executor"),
        ({"workers": -1}, "out of range"),
        ({"workers": "2"}, "workers"),
        ({"executor": "torchrun"}, "only from the command line"),
        ({"run_dir": None}, "not a path"),
    ],
)
def test_run_rejects_invalid_arguments_before_creating_the_run_folder(arguments, message):
    with pytest.raises(ConfigError, match=message):
        tokenmill.run("curve.yaml", **{"run_dir": "run", **arguments})
    assert not os.path.exists("run")


def test_open_run_and_read_documents_raise_input_error_when_nothing_is_found():
    with pytest.raises(InputError, match="no run was found in this folder"):
        tokenmill.open_run("texts")
    with pytest.raises(InputError, match="does not exist"):
        tokenmill.read_documents("text")


def test_read_documents_warns_or_raises_on_broken_records():
    Path("rows.jsonl").write_text('{"body": "a"}\n{"body": \n{"body": "b"}\n')
    with pytest.raises(FormatError, match="max_broken_share=1"):
        list(tokenmill.read_documents("rows.jsonl", text_key="body"))
    with pytest.warns(UserWarning, match=r"could not be read: 1; the first is .*rows\.jsonl"):
        documents = list(tokenmill.read_documents("rows.jsonl", text_key="body", max_broken_share=0.5))
    assert [document.text for document in documents] == ["a", "b"]
    with pytest.raises(FormatError):
        list(tokenmill.read_documents("rows.jsonl", text_key="body", on_broken="stop"))
    Path("rows.jsonl").write_text('{"body": "a"}\n')
    with pytest.raises(tokenmill.TokenmillError, match="pass text_key="):
        list(tokenmill.read_documents("rows.jsonl"))
