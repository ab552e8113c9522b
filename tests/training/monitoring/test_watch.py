"""Timed and requested checkpoints, rollbacks after loss spikes, and the status of a training job."""

import errno
import itertools
import json
import shutil
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import pytest
from training_programs import changed, task_for
from training_runs import Inputs, files, metrics, one, steps
from typer.testing import CliRunner

from tokenmill import storage
from tokenmill.cli import app
from tokenmill.cli import checkpoint as checkpoint_command
from tokenmill.executors.planning.estimate import EstimateRequest
from tokenmill.executors.references.named_files import load_hardware
from tokenmill.models.checkpoint import tensor_files
from tokenmill.run_folder.files.checkpoint_requests import allowed_skips, pending_saves, request_save
from tokenmill.run_folder.files.events import read_events
from tokenmill.run_folder.files.training_status import read_training_statuses
from tokenmill.training.checkpointing import trigger
from tokenmill.training.learner import Learner
from tokenmill.training.monitoring.status import StatusWriter
from tokenmill.training.optimization.guard import Guard, GuardConfig
from tokenmill.training.planning.estimate import estimate_training

ALWAYS = 1e-9


@pytest.mark.parametrize(("step_seconds", "write_seconds"), [(1, 0), (19, 60), (100, 200)])
def test_timed_checkpoints_keep_lost_work_within_the_configured_interval(
    tmp_path: Path, step_seconds: int, write_seconds: int
) -> None:
    now = 0
    subject = trigger.SaveTrigger(task_for(str(tmp_path), {}), 900, lambda: now)
    saves = []
    while now < 6000:
        is_due = subject.is_due(step_seconds)
        now += step_seconds
        if is_due:
            saves.append(now)
            subject.begin_save()
            now += write_seconds
            subject.end_save()
    losses = [later + write_seconds - earlier for earlier, later in itertools.pairwise(saves)]
    assert 900 - 2 * step_seconds <= min(losses) <= max(losses) <= 900


def test_timed_checkpoints_do_not_change_training_results(tmp_path: Path, inputs: Inputs) -> None:
    calm = one(tmp_path / "calm", inputs, changed(keep_checkpoints_every_steps=3))
    timed = one(
        tmp_path / "timed", inputs, changed(keep_checkpoints_every_steps=3, checkpoint_every_seconds=ALWAYS)
    )
    assert steps(tmp_path / "timed") == [3, 5, 6]
    assert files(tmp_path / "calm", 6) == files(tmp_path / "timed", 6)
    assert [each["name"] for each in calm.outputs] == [each["name"] for each in timed.outputs]


def test_requested_checkpoint_is_saved_without_stopping_training(
    tmp_path: Path, inputs: Inputs, monkeypatch: pytest.MonkeyPatch
) -> None:
    learn = Learner.learn

    def learning(self: Learner, step: int, **options: Any) -> Any:
        if step == 2:
            request_save(str(tmp_path))
        return learn(self, step, **options)

    monkeypatch.setattr(Learner, "learn", learning)
    monkeypatch.setattr(trigger, "POLL_SECONDS", 0)
    assert not one(tmp_path, inputs, changed(checkpoint_every_steps=100, keep_checkpoints=9)).stopped
    assert steps(tmp_path) == [3, 6]
    assert not pending_saves(str(tmp_path))


def test_checkpoint_command_waits_for_requested_save_and_records_skip_from(
    tmp_path: Path, inputs: Inputs, monkeypatch: pytest.MonkeyPatch
) -> None:
    def call(*words: str) -> Any:
        return CliRunner().invoke(app, ["checkpoint", str(tmp_path), *words])

    job = tmp_path / "jobs/train-0123456789"
    (tmp_path / "run.json").write_text(
        json.dumps({"jobs": [{"name": "train", "folder": "jobs/train-0123456789"}]})
    )
    assert "no training job is in progress" in call().output
    one(job, inputs, stop_after=2)
    late = call("--wait", "--timeout", "0")
    assert (late.exit_code, "last reported step 2" in late.output) == (1, True)
    with monkeypatch.context() as patch:
        patch.setattr(checkpoint_command.time, "sleep", lambda _: one(job, inputs, stop_after=1))
        [row] = json.loads(call("train", "--wait", "--json").stdout)
    assert (row["step"], tensor_files.open_folder(row["folder"]).state.step) == (3, 3)
    assert call("--skip-from", "3").exit_code == call("train", "--skip-from", "4").exit_code == 1
    assert call("train", "--skip-from", "3").exit_code == 0
    assert list(allowed_skips(str(job))) == [3]


@pytest.fixture
def read(monkeypatch: pytest.MonkeyPatch) -> list[int]:
    """Numbers of the batches that are read, from 1; batches 6 and 9 give a spike."""
    numbers: list[int] = []
    learn = Learner.learn
    judge = Guard.judge

    def learning(self: Learner, step: int, **options: Any) -> Any:
        first: Sequence[int] = self._sample_indices(step)[0]
        numbers.append(first[0] // 8 + 1)
        return learn(self, step, **options)

    monkeypatch.setattr(Learner, "learn", learning)
    monkeypatch.setattr(
        Guard, "judge", lambda self, **each: "roll_back" if numbers[-1] in (6, 9) else judge(self, **each)
    )
    return numbers


def test_loss_spike_rollbacks_give_same_weights_despite_extra_saves_and_restarts(
    tmp_path: Path, inputs: Inputs, read: list[int]
) -> None:
    options = {
        "num_steps": 7,
        "checkpoint_every_steps": 4,
        "keep_checkpoints": 1,
        "guard": GuardConfig(spike_factor=2),
    }

    # The reference run rolls back at its loss spikes, and is not interrupted.
    calm = tmp_path / "calm/jobs/train-0"
    expected = [(each["step"], each["loss"]) for each in metrics(one(calm, inputs, changed(**options)), calm)]
    assert read == list(range(1, 13)), "no batch is read twice"
    [status] = read_training_statuses(str(calm))
    assert status.seconds["rolled_back"] > 0

    # The second run saves after every step, is stopped repeatedly, and once loses its newest checkpoints.
    job = tmp_path / "disturbed/jobs/train-0"
    config = changed(**options, checkpoint_every_seconds=ALWAYS)
    one(job, inputs, config, stop_after=5)
    shutil.copytree(job / "progress", tmp_path / "before")
    one(job, inputs, config, stop_after=2)
    shutil.rmtree(job / "progress")  # as if it had been killed before it saved the first skip
    shutil.copytree(tmp_path / "before", job / "progress")
    while (outcome := one(job, inputs, config, stop_after=2)).stopped:
        pass

    # Both runs end with the same files and losses, and each spike is reported once.
    assert files(job, 7) == files(calm, 7)
    assert [(each["step"], each["loss"]) for each in metrics(outcome, job)] == expected
    events = read_events(str(tmp_path / "disturbed")).values()
    assert [(each.kind, each.details["step"]) for each in events] == [("loss_spike", 6), ("loss_spike", 7)]


def test_training_status_and_plan_report_actual_checkpoint_step_and_size(
    tmp_path: Path, inputs: Inputs
) -> None:
    config = changed(dtype="bfloat16", keep_checkpoints_every_steps=2)
    one(tmp_path, inputs, config, stop_after=3)
    [first] = read_training_statuses(str(tmp_path))
    assert (first.first_step, first.step, first.checkpoint_step) == (0, 3, 3)
    StatusWriter(task_for(str(tmp_path), {}, attempt="a1"), first_step=3, num_steps=6).write()
    assert read_training_statuses(str(tmp_path))[1].checkpoint_time == first.checkpoint_time
    outcome = one(tmp_path, inputs, config)
    last = read_training_statuses(str(tmp_path))[-1]
    assert (last.first_step, last.step, last.loss) == (3, 6, metrics(outcome, tmp_path)[-1]["loss"])
    assert last.checkpoint_bytes == sum(map(len, files(tmp_path, 6).values()))
    assert last.tokens_per_second == pytest.approx(3 * 8 * 16 / last.seconds["steps"])

    request = EstimateRequest(num_tasks=1, hardware=load_hardware("cpu"), memory_bytes=1e9)
    plan = estimate_training(config, request).values["checkpoints"]
    opened = tensor_files.open_folder(str(tmp_path / "progress/step-000006"))
    assert plan["num_bytes"] == sum(each.nbytes for each in opened.tensors("").values())
    assert plan["num_permanent"] == 3


def test_failure_to_write_status_file_does_not_stop_training(
    tmp_path: Path, inputs: Inputs, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    write = storage.write_atomic

    def failing(url: str, data: bytes, **options: Any) -> None:
        if url.endswith(("now.json", "status/a0.json")):
            raise OSError(errno.EIO, "Input/output error")
        write(url, data, **options)

    monkeypatch.setattr(storage, "write_atomic", failing)
    assert one(tmp_path, inputs).outputs
    assert caplog.text.count("but training continues") == 2
