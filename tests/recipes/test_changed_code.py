"""Messages about a user's code that is not allowed, has changed, or lacks a package."""

import importlib
import json
import shlex
import socket
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from training_programs import write_tokens

import tokenmill
from tokenmill.base.code_digests import class_digests
from tokenmill.config import allowed_code, values
from tokenmill.config.custom import import_custom
from tokenmill.errors import ConfigError, JobError, TokenmillError

LAYER = """
import torch
from dataclasses import dataclass
from tokenmill.models.layers.protocol import FeedForward

class Module(torch.nn.Linear):
    def forward(self, x):
        return super().forward(x).tanh()

@dataclass(frozen=True, kw_only=True)
class Cell(FeedForward):
    def build(self, config, layer, layout):
        return Module(config.hidden_size, config.hidden_size)
"""
ENTRY = """
from dataclasses import dataclass

@dataclass(frozen=True, kw_only=True)
class CellConfig:
    size: int = 1

def cell_job(config: CellConfig, task):
    with task.output("out/value") as file:
        file.write(str(1 // DIVISOR).encode())
"""


@pytest.fixture(autouse=True)
def _folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    monkeypatch.chdir(tmp_path)
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.setattr(allowed_code, "_allowed", set())
    monkeypatch.setattr(sys, "dont_write_bytecode", True)  # an edit within a second would not be seen
    monkeypatch.setitem(sys.modules, "__main__", type(sys)("__main__"))
    yield
    sys.modules.pop("my_cell", None)


def run_cell(source: str) -> None:
    exec(source, vars(sys.modules["__main__"]))


def run_job(job: dict[str, Any], run_dir: str = "run", **inputs: str) -> Any:
    Path("mine.yaml").write_text(json.dumps({"name": "mine", "inputs": inputs, "jobs": {"one": job}}))
    return tokenmill.run("mine.yaml", run_dir, executor="local", quiet=True)


@pytest.mark.not_quick
def test_module_edited_but_not_reloaded_is_refused_in_a_new_run_and_in_a_rerun() -> None:
    def run_with(divisor: int, run_dir: str) -> None:
        Path("my_cell.py").write_text(f"{ENTRY}DIVISOR = {divisor}")
        run_job({"entry": "my_cell.cell_job"}, run_dir)

    run_with(1, "a")
    for run_dir in ("b", "a"):
        with pytest.raises(TokenmillError, match="would run the old code"):
            run_with(-1, run_dir)
    importlib.reload(sys.modules["my_cell"])
    run_with(-1, "b")
    assert [path.read_text() for path in Path("b/jobs").rglob("value*")] == ["-1"]


@pytest.mark.not_quick
def test_job_reruns_when_its_notebook_function_is_redefined_with_different_code(
    caplog: pytest.LogCaptureFixture,
) -> None:
    job = {"entry": "__main__.cell_job"}
    for source in (ENTRY, "\n\n" + ENTRY):  # the same code on other lines
        run_cell(source + "DIVISOR = 1")
        run_job(job)
    assert "has changed" not in caplog.text
    run_cell(ENTRY.replace("1 //", "7 //"))
    run_job(job)
    assert sorted(path.read_text() for path in Path("run/jobs").rglob("value*")) == ["1", "7"]


def test_error_says_when_a_failure_comes_from_an_earlier_command() -> None:
    run_cell(ENTRY + "DIVISOR = 0")
    job = {"entry": "__main__.cell_job", "resources": {"max_attempts": 1}}
    with pytest.raises(JobError) as first:
        run_job(job)
    assert "earlier command" not in first.value.fix
    run_cell("DIVISOR = 1")
    with pytest.raises(JobError, match="of one are from an earlier command and were not tried again"):
        run_job(job)


def test_missing_import_in_user_code_is_reported_with_file_line_and_host(tmp_path: Path) -> None:
    Path("my_cell.py").write_text("\nimport only_on_login_host\n")
    for load in (
        lambda: import_custom("my_cell.Cell", "class", "model.mixer"),
        lambda: values.load_entry("my_cell.run"),
    ):
        with pytest.raises(TokenmillError, match="only_on_login_host") as caught:
            load()
        assert f"{tmp_path}/my_cell.py line 2, host {socket.gethostname()}" in caught.value.where


def train(kind: str) -> None:
    config = {"preset": "test", "seq_len": 16, "num_steps": 2, "schedule": {"warmup_steps": 1}}
    job = {"entry": "tokenmill.training.trainer.run", "inputs": {"tokens": "tokens"}, "layout": "gang"}
    job["config"] = config | {"model_changes": {"feed_forward": {"kind": kind}}}
    run_job(job, tokens="a.tokens")


@pytest.mark.not_quick
def test_redefining_the_torch_module_of_a_custom_layer_is_reported_as_changed_code(
    capsys: pytest.CaptureFixture[str],
) -> None:
    write_tokens(Path("a.tokens").absolute(), seed=0)
    for source in (LAYER, LAYER, LAYER.replace("tanh", "relu")):
        assert "has changed" not in capsys.readouterr().err
        run_cell(source)
        train("__main__.Cell")
    assert "has changed (__main__.Cell)" in capsys.readouterr().err


def test_custom_layer_digest_changes_when_only_its_torch_module_is_redefined() -> None:
    run_cell(LAYER)
    layer = sys.modules["__main__"].Cell
    before = class_digests(layer)
    run_cell(LAYER.partition("@dataclass")[0].replace("tanh", "relu"))
    assert class_digests(layer) != before


@pytest.mark.slow
def test_checkpoint_with_a_custom_layer_needs_allow_modules_and_warns_of_edited_code(
    caplog: pytest.LogCaptureFixture, capsys: pytest.CaptureFixture[str]
) -> None:
    # Train a model that has a custom layer.
    Path("my_cell.py").write_text(LAYER)
    Path("texts.jsonl").write_text(
        "".join(json.dumps({"id": str(n), "text": "the quick brown fox " * 40}) + "\n" for n in range(40))
    )
    Path("chats.jsonl").write_text(json.dumps({"prompt": "the", "completion": "fox"}) + "\n")
    Path("items.jsonl").write_text(
        json.dumps({"id": "0", "task": "mine", "query": "the", "choices": [" fox", " dog"], "gold": 0})
    )
    example = Path(__file__).parents[1] / "examples" / "own_ideas" / "layers.yaml"
    overrides = {
        "inputs.documents": "texts.jsonl",
        "jobs.train.config.model_changes": {"feed_forward": {"kind": "my_cell.Cell"}},
    }
    tokenmill.run(example, "run", overrides, executor="local")
    assert "--temperature 0.8 --allow-module my_cell" in capsys.readouterr().out

    # This process has imported and allowed the module, which is of no use to a job.
    with pytest.raises(ConfigError, match="--allow-module my_cell"):
        tokenmill.evaluate("run", tasks="items.jsonl", run_dir="scores")
    tuning = {
        "inputs.model": "run:train.checkpoint",
        "inputs.tokenizer": "run:tokenizer.tokenizer",
        "inputs.conversations": "chats.jsonl",
        "jobs.examples.config.chat_template": "plain",
        "jobs.examples.config.max_tokens": 32,
    }
    with pytest.raises(ConfigError, match="not allowed") as refused:
        tokenmill.run("sft", "tuned", tuning)
    assert not Path("scores").exists()
    assert not Path("tuned").exists()

    # The error's fix names the option that allows the module.
    key, _, value = shlex.split(refused.value.fix.partition("--set")[2].partition(";")[0])[0].partition("=")
    assert (key, value) == ("jobs.sft.allow_modules", "[my_cell]")

    # Loading the model and planning a job are refused after the layer's source has been edited.
    def edit(source):
        Path("my_cell.py").write_text(source)
        del sys.modules["my_cell"]

    edit(LAYER)
    tokenmill.load_model("run", device="cpu", quiet=True).close()
    edited = LAYER.replace("tanh", "relu")
    edit(edited)
    with pytest.raises(ConfigError, match="the code of my_cell has changed"):
        tokenmill.run("sft", "tuned", tuning | {key: ["my_cell"]})
    with pytest.raises(ConfigError, match="the code of my_cell has changed") as refused:
        tokenmill.load_model("run", device="cpu", quiet=True)

    # The error's fix has the line that accepts the change.
    edit(edited.replace("    def build(", f"    {refused.value.fix.rpartition(': ')[2]}\n\n    def build("))
    tokenmill.load_model("run", device="cpu", quiet=True).close()


def test_digests_cover_constants_and_modules_that_functions_import(tmp_path, monkeypatch):
    package = tmp_path / "digested"
    package.mkdir()
    for name in ("__init__", "settings", "dotted", "late", "unused"):
        (package / f"{name}.py").write_text("SCALE = 2")
    (package / "layer.py").write_text(
        "import digested.dotted\nfrom .settings import SCALE\n"
        "class Layer:\n    def run(self):\n        from . import late\n"
    )
    monkeypatch.syspath_prepend(tmp_path)
    digests = class_digests(importlib.import_module("digested.layer").Layer)
    assert list(digests) == [f"digested.{name}" for name in ("dotted", "late", "layer", "settings")]
