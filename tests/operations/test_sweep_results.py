"""Sweeps through the command line, with fake jobs that compute losses and scores from the swept values."""

import json
from dataclasses import dataclass

import pytest
import yaml
from typer.testing import CliRunner

import tokenmill
from tokenmill.api.notifications import Notifier
from tokenmill.cli import app
from tokenmill.errors import DivergenceError, InputError
from tokenmill.operations.curves.logged_steps import write_diverged_steps
from tokenmill.operations.sweep import summarise_sweep
from tokenmill.run_folder.jobs.job import Task
from tokenmill.run_folder.jobs.ports import role
from tokenmill.run_folder.reading import folders_of, refuse_swept

RATE = "jobs.train.config.rate"


@dataclass(frozen=True, kw_only=True)
class Options:
    rate: float = 1.0


def train(config: Options, task: Task) -> None:
    """The loss is lowest at the rate 2, and diverges from 100 on."""
    if config.rate < 0:
        raise InputError("no divergence")
    if config.rate >= 100:
        write_diverged_steps(task, [{"step": 1, "loss": 5.0}, {"step": 2, "loss": 6.0}])
        raise DivergenceError("the loss is not finite")
    last = None if config.rate == 50 else 1.0 + abs(config.rate - 2)
    with task.output("metrics/metrics.jsonl") as file:
        for step, loss in ((1, 5.0), (2, last)):
            file.write(json.dumps({"step": step, "loss": loss, "rate": config.rate}).encode() + b"\n")


@role("pretraining")
def train_and_validate(config: Options, task: Task) -> None:
    losses = {"loss": 1.0, "heldout_loss": config.rate, "heldout_loss/code": 2 * config.rate}
    with task.output("metrics/metrics.jsonl") as file:
        file.write(json.dumps({"step": 1, "rate": config.rate, **losses}).encode() + b"\n")


def evaluate(config: Options, task: Task) -> None:
    """The accuracy grows with the rate of the training."""
    with open(task.inputs("metrics")[0].url) as file:
        score = {"value": json.loads(file.readline())["rate"] / 100}
    results = {
        "format": "tokenmill.results",
        "tasks": {"quiz": {"metrics": {"accuracy": score}}},
        "groups": {},
    }
    with task.output("results/results.json") as file:
        file.write(json.dumps(results).encode())


def gather(config: Options, task: Task) -> None:
    task.counters.add("members", len(task.job.inputs))


class Sweep:
    def __init__(self, folder):
        self.run = folder / "run"
        self.recipe = folder / "recipe.yaml"
        whole = {"sharding": {"mode": "whole"}}
        self.jobs = {
            "train": {"entry": f"{__name__}.train", **whole},
            "evaluate": {"entry": f"{__name__}.evaluate", "inputs": {"metrics": "train.metrics"}, **whole},
        }

    def start(self, rates, *more):
        self.recipe.write_text(yaml.safe_dump({"name": "small", "jobs": self.jobs}, sort_keys=False))
        swept = ["--sweep", f"{RATE}={rates}"] if rates else []
        return invoke("run", self.recipe, "--run-dir", self.run, "--executor", "local", *swept, *more)

    @property
    def report(self):
        return json.loads((self.run / "report.json").read_text())

    @property
    def rows(self):
        return [
            (row["job"], row["value"], row["state"], row["is_best"]) for row in self.report["sweep"]["rows"]
        ]


def invoke(*words):
    return CliRunner().invoke(app, list(map(str, words)))


@pytest.fixture
def sweep(tmp_path):
    return Sweep(tmp_path)


def test_diverged_sweep_member_is_listed_as_diverged_and_the_run_completes(sweep):
    result = sweep.start("100,50,1,2,20")
    assert result.exit_code == 0, result.output
    expected = [
        ("train-rate2", 1.0, "complete", True),
        ("train-rate1", 2.0, "complete", False),
        ("train-rate20", 19.0, "complete", False),
        ("train-rate100", None, "diverged", False),
        ("train-rate50", None, "diverged", False),
    ]
    assert sweep.rows == expected
    assert ["train-rate2", "2", "1", "best"] in [line.split() for line in result.output.splitlines()]
    lines = sweep.report["sweep"]["figures"][1]["lines"]
    assert lines["train-rate1"] == [[1, 5.0], [2, 2.0]]
    assert lines["train-rate20 (off the plot, up to 19)"] == [[1, 5.0]]
    assert lines["train-rate100 (diverged)"] == [[1, 5.0], [2, 6.0]]
    assert [row["loss"] for row in tokenmill.open_run(sweep.run).metrics("train-rate100")] == [5.0, 6.0]
    assert "Sweep of train" in (sweep.run / "report.html").read_text()
    assert invoke("status", sweep.run, "--quiet").output == "complete\n"
    status = invoke("status", sweep.run).output.splitlines()
    assert [line for line in status if line.startswith("other jobs: 8 complete")]
    assert len(status) <= 30
    assert invoke("resume", sweep.run).exit_code == 0
    assert sweep.rows == expected
    with pytest.raises(InputError, match=r"run:train-rate1\.metrics"):
        refuse_swept(str(sweep.run), "train-rate1", "metrics")


def test_sweep_table_has_every_validation_set_and_the_scores_of_each_member(sweep):
    sweep.jobs["train"]["entry"] = f"{__name__}.train_and_validate"
    assert sweep.start("1,2").exit_code == 0
    table = sweep.report["sweep"]["figures"][0]
    assert table["columns"] == ["job", "rate", "heldout_loss", "heldout_loss/code", "quiz.accuracy", "note"]
    assert [row[2:5] for row in table["rows"]] == [[1.0, 2.0, 0.01], [2.0, 4.0, 0.02]]


def test_adding_sweep_values_or_changing_the_metric_reruns_no_finished_job(sweep):
    sweep.start("1,100")
    before = {name: folder.attempts() for name, folder in folders_of(str(sweep.run)).items()}
    misspelled = sweep.start("1,100", "--set", "sweep.metric=quz.accuracy")
    assert misspelled.exit_code != 0
    assert "did you mean 'quiz.accuracy'" in misspelled.output
    sweep.start("3,1,100", "--set", "sweep.metric=quiz.accuracy")
    assert sweep.rows == [
        ("evaluate-rate3", 0.03, "complete", True),
        ("evaluate-rate1", 0.01, "complete", False),
        ("evaluate-rate100", None, "diverged", False),
    ]
    assert {name: folders_of(str(sweep.run))[name].attempts() for name in before} == before
    sweep.start("")
    assert "sweep" not in sweep.report


@pytest.mark.parametrize(("rates", "failed"), [("100,200", "train-rate100"), ("1,-1", "train-rate-1")])
def test_sweep_fails_if_all_members_diverge_or_one_fails_for_another_reason(sweep, rates, failed):
    result = sweep.start(rates)
    assert result.exit_code == 1
    assert f"{failed}: 1 of 1 shards failed" in result.output
    assert "Sweep of " in result.output
    assert sweep.report["totals"]["state"] == "failed"


def test_job_depending_on_a_diverged_sweep_member_fails_the_run(sweep):
    sweep.jobs["evaluate"]["inputs"] = {"train-*": "train-*.metrics"}
    sweep.jobs["evaluate"]["entry"] = f"{__name__}.gather"
    result = sweep.start("1,2,100")
    assert result.exit_code == 1, result.output
    assert "every member of the sweep, so they have not run: evaluate" in f"{result.output}{result.exception}"
    assert sweep.rows[0] == ("train-rate2", 1.0, "complete", True)
    assert "have not run" not in sweep.start("1,2").output
    assert folders_of(str(sweep.run))["evaluate"].manifest()["counters"] == {"members": 2}


def test_sweep_notifies_completion_even_if_a_member_diverged(sweep, monkeypatch):
    states = []
    monkeypatch.setattr(Notifier, "_notify_of_end", lambda self, error: states.append(self._state()))
    sweep.start("1,100")
    assert states == ["complete"]


def evaluated(config: Options, task: Task) -> None:
    """The rate 2 diverges with the last update, and the rate 3 before its first evaluation."""
    if config.rate == 3:
        write_diverged_steps(task, [{"step": 1, "loss": 5.0, "heldout_loss": None}])
        raise DivergenceError("the loss is not finite")
    losses = [4.0, 3.0] if config.rate == 1 else [2.0, None]
    with task.output("metrics/metrics.jsonl") as file:
        for step, loss in enumerate(losses, 1):
            record = {"step": step, "loss": 5.0, "heldout_loss": loss, "heldout_sequences": 8}
            file.write(json.dumps(record).encode() + b"\n")


def test_sweep_member_without_a_final_heldout_loss_is_plotted_but_not_ranked(sweep):
    sweep.jobs = {"train": sweep.jobs["train"] | {"entry": f"{__name__}.evaluated"}}
    sweep.start("1,2,3")
    assert [(row[1], row[2]) for row in sweep.rows] == [(3.0, "complete"), *[(None, "diverged")] * 2]
    assert sweep.report["sweep"]["figures"][1]["lines"] == {
        "train-rate1": [[1, 4.0], [2, 3.0]],
        "train-rate2 (diverged)": [[1, 2.0]],
        "train-rate3 (diverged; its training loss)": [[1, 5.0]],
    }


@pytest.mark.parametrize("state", ["running", "stopped", "cancelled"])
def test_sweep_plot_includes_unfinished_members(sweep, state):
    sweep.jobs = {"train": sweep.jobs["train"] | {"entry": f"{__name__}.evaluated"}}
    sweep.start("1,2")
    summary = summarise_sweep(str(sweep.run), dict.fromkeys(["train-rate1", "train-rate2"], state))
    assert summary["figures"][1]["lines"]["train-rate1"] == [[1, 4.0], [2, 3.0]]
