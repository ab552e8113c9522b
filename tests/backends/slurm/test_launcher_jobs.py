"""A user's own batch job that has started a run, as ``status``, ``explain`` and ``cancel`` see it."""

import os
import shutil
import signal
import sys
from pathlib import Path

import pytest
from typer.testing import CliRunner

from tokenmill.backends.slurm.commands import launcher_jobs, outcome, queue_view
from tokenmill.backends.slurm.commands.awaited_runs import AwaitedRun, poll_run
from tokenmill.cli import app
from tokenmill.errors import SubmissionError
from tokenmill.run_folder.reading import folders_of
from tokenmill.storage.sharing import user_name

pytestmark = pytest.mark.not_quick

SUBMIT = ["submit", "--run-dir", "run", "--", sys.executable, "-c", "open('starts', 'a').write('x'); exit(3)"]


class BatchJob:
    """SLURM's answers about job 77."""

    def __init__(self):
        self.fields = {"Name": "my launcher", "User": user_name(os.getuid()), "JobState": "PENDING"}
        self.fields |= {"Restarts": "1", "Reason": "Priority"}

    def answer(self, command, **_):
        if command[0] == "scancel":
            assert command[1:] == ["77"]
            self.fields["JobState"] = "CANCELLED"
        if command[0] == "squeue":
            return "{Name}|77|{User}|{JobState}|cpu|{Reason}".format(**self.fields)
        return " ".join(f"{name}={value}" for name, value in self.fields.items())


def invoke(*words):
    return " ".join(CliRunner().invoke(app, words, env={"COLUMNS": "1000"}).output.split())


def submit_in_job(monkeypatch, num_restarts):
    with monkeypatch.context() as patch:
        patch.setenv("SLURM_JOB_ID", "77")
        patch.setenv("SLURM_JOB_NAME", "my launcher")
        patch.setenv("SLURM_RESTART_COUNT", str(num_restarts))
        return invoke(*SUBMIT)


@pytest.fixture
def job(tmp_path, monkeypatch):
    """The requeued job 77, whose run was interrupted."""
    monkeypatch.chdir(tmp_path)
    batch_job = BatchJob()
    for module in (launcher_jobs, queue_view):
        monkeypatch.setattr(module, "run_client", batch_job.answer)
    submit_in_job(monkeypatch, 0)
    for folder in folders_of("run").values():
        folder.clear_quarantine()
    return batch_job


def test_status_explain_and_cancel_know_a_requeued_batch_job(job):
    for command in ("status", "explain"):
        printed = invoke(command, "run")
        assert "the batch job 77 is queued at SLURM (Priority)" in printed
        assert "tokenmill resume" not in printed
    shutil.copytree("run", "copy", symlinks=True)
    invoke("cancel", "copy")
    assert job.fields["JobState"] == "PENDING"
    invoke("cancel", "run")
    assert job.fields["JobState"] == "CANCELLED"


def test_cancel_waits_for_a_slow_queue_and_reports_a_silent_one(job, monkeypatch):
    def answer(command, timeout_seconds=None):
        if is_silent or timeout_seconds:
            raise SubmissionError("squeue did not answer", tag="no_answer")
        return job.answer(command)

    monkeypatch.setattr(queue_view, "run_client", answer)
    monkeypatch.setattr(shutil, "which", lambda name: name)
    is_silent = True
    assert "the scheduler is not responding" in invoke("cancel", "run")
    is_silent = False
    invoke("cancel", "run")
    assert job.fields["JobState"] == "CANCELLED"


@pytest.mark.parametrize(("num_restarts", "minutes"), [(0, 2), (3, 16), (50, 60)])
def test_outcome_job_of_an_active_run_waits_longer_after_each_requeue(monkeypatch, num_restarts, minutes):
    commands = []
    monkeypatch.setenv("SLURM_JOB_ID", "12")
    monkeypatch.setenv("SLURM_RESTART_COUNT", str(num_restarts))
    monkeypatch.setattr(outcome, "poll_run", lambda _: AwaitedRun("active"))
    monkeypatch.setattr(outcome, "run_client", lambda command: commands.append(" ".join(command)))
    monkeypatch.setattr(signal, "signal", lambda *_: None)
    assert outcome.report_outcome("run") == 1
    assert commands == ["scontrol requeue 12", f"scontrol update JobId=12 StartTime=now+{minutes}minutes"]


def test_run_stays_cancelled_if_its_batch_job_has_already_started_again(job, monkeypatch):
    job.fields["JobState"] = "RUNNING"
    invoke("cancel", "run")
    assert job.fields["JobState"] == "RUNNING"
    starts = Path("starts").read_text()
    assert "cancelled" in submit_in_job(monkeypatch, 1)
    assert Path("starts").read_text() == starts


def test_awaited_run_counts_as_active_while_its_batch_job_is_requeued(job):
    run_url = str(Path("run").absolute())
    requeued = job.fields
    for changes in ({}, {"JobState": "COMPLETING"}, {"JobState": "RUNNING"}):
        job.fields = requeued | changes
        assert poll_run(run_url) == AwaitedRun("active", ("77",))
    moved_on = {"JobState": "RUNNING", "Restarts": "0"}
    for changes in (moved_on, {"JobState": "FAILED"}, {"Name": "another"}, {"User": "another"}):
        job.fields = requeued | changes
        assert poll_run(run_url) == AwaitedRun("stopped")


def test_run_folder_with_two_dots_after_a_link_is_resolved_as_the_kernel_does(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("scratch/project").mkdir(parents=True)
    Path("link").symlink_to("scratch/project")
    printed = invoke("submit", "--run-dir", "link/../run", "--", "false")
    assert str(tmp_path.resolve() / "scratch/run") in printed
    assert "link/.." not in printed
