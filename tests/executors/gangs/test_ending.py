"""A rank's error is stored before its cleanup, and its gang ends although no peer notices anything."""

import threading
import time
import types

import pytest
from ledgers import attempt, launch

from tokenmill.backends.processes import ProcessesExecutor
from tokenmill.errors import JobError
from tokenmill.executors.control.driver import run_recipe
from tokenmill.executors.gangs.ending import errors_recorded_by, record_error, report_exit
from tokenmill.executors.run_state import job_status
from tokenmill.inference.ranks import model_ranks
from tokenmill.run_folder.evidence import last_failure
from tokenmill.run_folder.graph import lay_out, write_run
from tokenmill.run_folder.jobs.job import Job, Recipe, Resources, TaskStopped
from tokenmill.run_folder.reading import folders_of


def recipe_of(fault, **resources):
    asked = Resources(tasks=2, max_attempts=1, max_lost=1, **resources)
    job = Job(
        name="gang", entry="ending_entries.run", config={"fault": fault}, layout="gang", resources=asked
    )
    return Recipe(name="ending", inputs={}, jobs=(job,))


def fail(tmp_path, recipe):
    with pytest.raises(JobError):
        run_recipe(recipe, str(tmp_path), ProcessesExecutor(2))
    return folders_of(str(tmp_path))["gang"]


CAUSES = {
    "raises": "ValueError: the cause",
    "cleanup blocks": "ValueError: the cause",
    "killed": "rank 1: Killed",
    "exits": "rank 1: exit code 1",
}


@pytest.mark.not_quick
@pytest.mark.slow_except("raises")
@pytest.mark.parametrize("fault", CAUSES)
def test_failing_rank_ends_the_gang_and_its_error_is_reported_as_the_cause(tmp_path, fault):
    folder = fail(tmp_path, recipe_of(fault))
    assert "exit" not in next(each for each in folder.attempts() if each["rank"] == 0), "it has timed out"
    assert "rank 1" in job_status(folder).message
    assert CAUSES[fault] in last_failure.describe_last_failure(folder.url)
    logs = "".join(path.read_text() for path in tmp_path.rglob("*.log"))
    assert logs.count("ValueError: the cause") == ("ValueError" in CAUSES[fault])


@pytest.mark.slow
def test_the_watchdog_logs_the_error_of_a_custom_entry_whose_cleanup_hangs(tmp_path):
    fail(tmp_path, recipe_of("unknown cleanup", hang_seconds=3))
    assert any("ValueError: the cause" in path.read_text() for path in tmp_path.rglob("*.log"))


def test_status_shows_the_first_cause_of_the_latest_gang_failure_until_it_expires(tmp_path, monkeypatch):
    recipe = recipe_of("")
    nodes = lay_out(recipe, str(tmp_path))
    write_run(recipe, str(tmp_path), nodes)
    folder = nodes["gang"].folder
    launch(folder, "0" * 8)
    for name, cause in [("a", "long ago"), ("b", "on rank 1"), ("b", "on rank 0")]:
        last_failure.note_failure(folder.url, name, cause)
    assert job_status(folder).message == "attempt b failed on rank 1"
    monkeypatch.setattr(last_failure, "_SHOWN_SECONDS", -1)
    assert job_status(folder).message == ""


@pytest.mark.parametrize(("retry_seconds", "is_shown"), [(10, True), (1000, False)])
def test_status_shows_a_failure_until_a_retry_has_run_for_longer(tmp_path, retry_seconds, is_shown):
    recipe = recipe_of("")
    nodes = lay_out(recipe, str(tmp_path))
    write_run(recipe, str(tmp_path), nodes)
    folder = nodes["gang"].folder
    launch(folder, "0" * 8)
    now = time.time()
    attempt(folder, 0, "00000000-s0r0", "forgiven", started=now - 100, ended=now)
    last_failure.note_failure(folder.url, "00000000-s0r0", "on rank 1")
    attempt(folder, 0, "00000000-s0r1", "stopped", started=now, ended=now + retry_seconds)
    assert ("failed on rank 1" in job_status(folder).message) == is_shown


@pytest.mark.parametrize("restarts", ["", "0", "3"])
def test_failed_rank_suggests_max_restarts_when_torchrun_will_not_retry(
    tmp_path, monkeypatch, caplog, restarts
):
    monkeypatch.setenv("TORCHELASTIC_MAX_RESTARTS", restarts)
    last_failure.note_failure(str(tmp_path), "a", "on rank 1")
    report_exit("train", str(tmp_path))
    assert "job train: attempt a failed on rank 1" in caplog.text
    assert ("--max-restarts" in caplog.text) == (restarts == "0")


def test_requested_stop_and_keyboard_interrupt_are_not_recorded_as_errors():
    recorded = []
    with errors_recorded_by(recorded.append):
        for ending in (None, TaskStopped(), KeyboardInterrupt()):
            record_error(ending)
    assert not recorded


def test_engine_error_is_recorded_before_cleanup_and_raised_even_if_nccl_abort_hangs(monkeypatch, caplog):
    events, released, error = [], threading.Event(), ValueError("the cause")
    others = types.SimpleNamespace(on_loss=lambda _: None, close=lambda at_once: events.append("closed"))
    monkeypatch.setattr(model_ranks, "_ABORT_SECONDS", 0.01)
    aborting = model_ranks._aborting(types.SimpleNamespace(abort=lambda: released.wait(60)), others)
    with errors_recorded_by(events.append), pytest.raises(ValueError, match="the cause"), aborting:
        raise error
    released.set()
    assert events == [error, "closed"]
    assert "NCCL has not aborted" in caplog.text
