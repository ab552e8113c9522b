"""Each job has one tracker run that holds every step once, as read back from TensorBoard.

tools.faults.trackers covers the other trackers.
"""

import json
import os
import sys
import threading
from types import SimpleNamespace
from unittest import mock

import pytest
from tools.faults.trackers.peer import read_tensorboard
from tools.lib.runs import job_spec, wait_until, write_yaml
from typer.testing import CliRunner

import tokenmill
from tokenmill.api.tracking import with_tracking
from tokenmill.cli import app
from tokenmill.errors import ConfigError, JobError, MissingExtraError
from tokenmill.executors.sites.site import Site
from tokenmill.recipes import load_recipe
from tokenmill.run_folder.files.events import read_events
from tokenmill.run_folder.jobs.tracking import TrackingConfig
from tokenmill.training.parallel_model import ParallelModel
from tokenmill.training.tracking import clients, sender, tracked_job
from tokenmill.training.tracking.target import check_destination, find_target

TRAINER = {"preset": "test", "seq_len": 8, "batch_size": 2, "microbatch_size": 2, "num_steps": 12}
TRAINER |= {"log_every_steps": 1, "checkpoint_every_steps": 4, "schedule": {"warmup_steps": 1}}
TRAINER |= {"heldout_input": "tokens", "heldout_every_steps": 6, "compared_heldout": ["code"]}
TRAINER |= {"guard": {"spike_factor": 3, "spike_window_steps": 2}}


@pytest.fixture
def recipe(tmp_path, trained_model):
    inputs = dict.fromkeys(("tokens", "code"), "text")
    train = {"entry": "tokenmill.training.trainer.run", "layout": "gang", "inputs": inputs, "config": TRAINER}
    inputs = {"checkpoint": "train.checkpoint", "tokenizer": "tokenizer", "heldout": "text"}
    jobs = {
        "train": train | {"resources": {"tasks": 1}},
        "evaluate": job_spec("tokenmill.evaluation.runner.run", inputs),
    }
    inputs = {"text": trained_model.heldout[0].url, "tokenizer": trained_model.tokenizer[0].url}
    return write_yaml(tmp_path / "recipe.yaml", {"name": "my recipe", "inputs": inputs, "jobs": jobs})


def run(recipe, **tracking):
    return tokenmill.run(recipe, recipe.parent / "run", {"tracking": tracking}, executor="local", quiet=True)


def command(*words, code=0):
    result = CliRunner().invoke(app, list(map(str, words)))
    assert result.exit_code == code, result.output
    return result.output


def check_curves(folder):
    rows = tokenmill.open_run(folder).metrics("train")
    [stored] = read_tensorboard(folder, "loss")
    assert stored.points == [(row["step"], pytest.approx(row["loss"])) for row in rows]
    # Both held-out sets are the same text.
    [named] = read_tensorboard(folder, "heldout_loss/code")
    assert named.points == [(step, pytest.approx(rows[step - 1]["heldout_loss"])) for step in (6, 12)]
    [scores] = read_tensorboard(folder, "evaluation/heldout")
    assert [step for step, _ in scores.points] == [12]
    return stored


def test_tracker_has_every_step_once_after_a_rollback_and_a_crash(recipe, tmp_path, monkeypatch):
    backward = ParallelModel.backward
    passes = []

    # The 7th pass has a loss spike and the 14th crashes, each after the tracker has passed the checkpoint.
    def faulty(*arguments, **options):
        passes.append(None)
        if sent := {7: "6", 14: "10"}.get(len(passes)):  # the tracker is beyond the checkpoint
            marks = "run/jobs/train-*/progress/tensorboard/last_step"
            assert wait_until(lambda: [each.read_text() for each in tmp_path.glob(marks)] == [sent], 600)
        if len(passes) == 14:
            raise ConfigError("a crash")
        return backward(*arguments, **options) * (10 if len(passes) == 7 else 1)

    monkeypatch.setattr(ParallelModel, "backward", faulty)
    with pytest.raises(JobError, match="a crash"):
        run(recipe, trackers=["tensorboard"], tags=["my-tag"])
    [train, _] = json.loads((tmp_path / "run/report.json").read_text())["jobs"]
    assert [step for step, _ in train["curves"][0]["lines"]["training"]] == list(range(1, 11))
    assert [step for step, _ in train["curves"][0]["dots"]["rolled back"]] == [7]
    command("sync", tmp_path / "run")  # it must keep the steps between checkpoint and crash
    assert [len(each.points) for each in read_tensorboard(tmp_path / "run", "loss")] == [10]

    # After resuming, the tracker and the report have the complete curves.
    command("resume", tmp_path / "run")
    stored = check_curves(tmp_path / "run")
    assert all(word in stored.description for word in ("run/train", "my-recipe", "my-tag", "spike_factor"))
    page = (tmp_path / "run/report.html").read_text()
    assert page.index("<figcaption>Loss") < page.index("held out: code") < page.index('id="scheduler"')


def test_sync_uploads_finished_run_to_newly_added_tracker_exactly_once(recipe, tmp_path):
    jobs = run(recipe).jobs
    assert "the run has no experiment tracker" in command("sync", tmp_path / "run", code=1)
    assert run(recipe, trackers=["tensorboard"]).jobs == jobs
    tokenmill.run(recipe, tmp_path / "run", executor="local", quiet=True)  # it keeps the section
    for _ in range(2):
        assert command("sync", tmp_path / "run").count("up to date") == 2
        check_curves(tmp_path / "run")


def test_hanging_or_failing_trackers_raise_alerts_but_do_not_stop_the_job(recipe, monkeypatch):
    is_over = threading.Event()
    monkeypatch.setitem(sys.modules, "trackio", SimpleNamespace(init=lambda **_: is_over.wait()))
    monkeypatch.setitem(clients.CLIENTS, "tensorboard", lambda *_: 1 / 0)
    monkeypatch.setitem(tracked_job._END_SECONDS, "complete", 0.0)
    done = run(recipe, trackers=["trackio", "tensorboard"])
    is_over.set()
    assert done.state == "complete"

    def named():
        return {each.details["tracker"] for each in read_events(done.path).values() if each.job == "train"}

    assert wait_until(lambda: named() == {"trackio", "tensorboard"}, 600)
    assert "ZeroDivisionError" in command("sync", done, code=1)


def test_offline_job_never_calls_wandb_and_sync_sends_only_missing_steps(recipe, monkeypatch):
    monkeypatch.setitem(sys.modules, "wandb", wandb := mock.MagicMock())
    done = run(recipe, trackers=["wandb"], offline=True)
    assert not wandb.init.called
    # As the server answers for a run that has the steps up to 9.
    wandb.init.return_value.configure_mock(offline=False, step=10)
    command("sync", done)
    assert [call.kwargs["step"] for call in wandb.init().log.call_args_list] == [10, 11, 12, 12]


def test_online_tracker_gets_a_new_run_after_a_rollback_and_no_step_twice_after_an_outage(
    tmp_path, monkeypatch
):
    curves = {}
    outages = []

    def init(name, **options):
        curve = curves.setdefault(name, [])

        def log(metrics, step):
            curve.append((step, metrics["loss"]))
            if not outages:
                raise ConnectionError("no answer")

        return SimpleNamespace(_next_step=len(curve) + 1, log=log, finish=lambda: None)

    def find():
        return find_target(str(tmp_path / "jobs/train-0123456789"), "train", {})

    monkeypatch.setitem(sys.modules, "trackio", SimpleNamespace(init=init))
    monkeypatch.setattr(sender, "_FIRST_PAUSE_SECONDS", 0.0)
    tracked = tracked_job._open_trackers(find(), ["trackio"], 0, lambda _, problem: outages.append(problem))
    tracked.log_records({"step": step, "loss": 1} for step in range(1, 61))
    tracked.flush()
    assert wait_until(lambda: [len(curve) for curve in curves.values()] == [60], 600)
    tracked.go_back(40)
    tracked.log_records({"step": step, "loss": 2} for step in range(41, 71))
    assert tracked.end("complete", 600) == {}
    # A later attempt, or `sync`, continues the new run.
    assert tracked_job.send_steps(find(), ["trackio"], [{"step": 71, "loss": 2}], "complete") == {}
    old, new = curves.values()
    assert old == [(step, 1) for step in range(1, 61)]
    assert new == [(step, 1 if step <= 40 else 2) for step in range(1, 72)]
    assert outages == ["ConnectionError: no answer"]


def test_tracking_options_of_recipe_override_those_of_site_even_in_a_sweep(recipe):
    site = Site(name="lab", tracking={"trackers": ["tensorboard"], "project": "team"})
    loaded = load_recipe(str(recipe), ["tracking.project=mine"], sweep={"jobs.train.config.seed": [1, 2]})
    assert with_tracking(loaded, site, "runs").tracking == {"trackers": ["tensorboard"], "project": "mine"}


@pytest.mark.parametrize(
    ("overrides", "error", "message"),
    [
        ({"tracking.trackers": ["wandb"]}, MissingExtraError, "pip install wandb"),
        ({"jobs.train.config.trackers": ["wandb"]}, MissingExtraError, "pip install wandb"),
        ({"tracking.trackers": ["mlflow"]}, ConfigError, "tracking.mlflow_uri="),
        ({"tracking.trackers": ["wanb"]}, ConfigError, "wandb"),
        ({"tracking.mlflow_uri": "http://me:secret@host"}, ConfigError, "contains a password"),
    ],
)
@pytest.mark.parametrize("function", ["plan", "run"])
def test_invalid_tracking_settings_are_refused_before_the_run_is_created(
    recipe, tmp_path, monkeypatch, function, overrides, error, message
):
    monkeypatch.setitem(sys.modules, "wandb", None)
    monkeypatch.delenv("MLFLOW_TRACKING_URI", raising=False)
    with pytest.raises(error, match=message):
        getattr(tokenmill, function)(recipe, tmp_path / "run", overrides)
    assert not os.path.exists(tmp_path / "run")


def test_tensorboard_is_refused_for_a_run_in_an_object_store():
    with pytest.raises(ConfigError, match="local folder"):
        check_destination("tensorboard", TrackingConfig(), "s3://bucket/run")
