"""Tests of the alerts for a lost driver and an unreachable scheduler, and of replacing a lost driver."""

import json
import os
import threading
import time
from types import SimpleNamespace

import pytest
from entries import SUPPORT, make_recipe

from tokenmill.api.placement import PlacementOptions, save_placement
from tokenmill.backends.slurm import controller
from tokenmill.backends.slurm.commands import client
from tokenmill.backends.slurm.controller import controller_names
from tokenmill.backends.slurm.executor import SlurmExecutor
from tokenmill.backends.slurm.supervisor import driver_watch
from tokenmill.backends.slurm.supervisor.driver_watch import LOST_SECONDS, DriverWatch
from tokenmill.errors import IdentityError, SubmissionError
from tokenmill.executors.control import driver_lock
from tokenmill.executors.control.driver_lock import lock_run, mark_substitute
from tokenmill.executors.control.outage import SCHEDULER_ALERT_SECONDS, SchedulerOutage
from tokenmill.executors.sites.site import Site
from tokenmill.run_folder.files.events import read_events
from tokenmill.run_folder.graph import lay_out, write_run
from tokenmill.run_folder.reading import folders_of


class Clock:
    now = 0.0

    def __call__(self):
        return self.now


def leave_heartbeat(run, **changes):
    """Leave the lock as a driver does whose host has rebooted."""
    with lock_run(str(run)):
        heartbeat = json.loads((run / "driver.json").read_text())
    (run / "driver.json").write_text(json.dumps(heartbeat | {"machine": "another boot:1"} | changes))


def watch_until_event(run):
    clock = Clock()
    watch = DriverWatch(str(run), clock)
    deadline = time.monotonic() + 60
    # A controller that the test holds in the queue is an obstacle as well.
    while not (events := [each for each in read_events(str(run)).values() if each.kind != "obstacle"]):
        assert time.monotonic() < deadline
        watch.poll()
        clock.now = LOST_SECONDS
        time.sleep(0.05)
    watch.poll()
    [event] = events
    return event


@pytest.fixture
def run(fake_slurm, text_folder, tmp_path):
    run = tmp_path / "run"
    recipe = make_recipe(text_folder)
    write_run(recipe, str(run), lay_out(recipe, str(run)))
    return run


@pytest.fixture
def submitted(monkeypatch):
    """The commands that watches start, each of which succeeds without queueing anything."""
    commands = []

    def start(command, **_):
        commands.append(command)
        return SimpleNamespace(poll=lambda: 0, wait=lambda seconds: 0)

    stand_in = SimpleNamespace(Popen=start, DEVNULL=None, TimeoutExpired=TimeoutError)
    monkeypatch.setattr(driver_watch, "subprocess", stand_in)
    monkeypatch.setattr("tokenmill.backends.slurm.commands.queue_view.run_client", lambda *_, **__: "")
    return commands


def watch_for(seconds, run, num_watches=1):
    clock = Clock()
    watches = [DriverWatch(str(run), clock) for _ in range(num_watches)]
    while clock.now <= seconds:
        for watch in watches:
            watch.poll()
        clock.now += LOST_SECONDS
    return watches[0]


def age_claims(run, seconds):
    for claim in run.glob("replacements/*.json"):
        os.utime(claim, (time.time() - seconds,) * 2)


@pytest.mark.not_quick
def test_lost_driver_is_replaced_by_exactly_one_controller_job(run, tmp_path):
    site = tmp_path / "lab.yaml"
    site.write_text(f"variables: {{PYTHONPATH: {SUPPORT}}}\nflags: {{hold: true}}\n")
    save_placement(str(run), PlacementOptions(executor="slurm", site=str(site)))
    leave_heartbeat(run)
    event = watch_until_event(run)
    assert (event.kind, event.details["has_substitute"]) == ("driver_lost", True)
    age_claims(run, 600)
    watch_for(3 * LOST_SECONDS, run).finish()
    [name] = controller_names(str(run))
    assert name.startswith(f"{run.name}.job-")


@pytest.mark.not_quick
def test_lost_driver_alert_gives_the_resume_command_if_no_controller_can_be_submitted(run):
    leave_heartbeat(run)  # the run has no site
    assert f"Type `tokenmill resume {run} --controller job`" in watch_until_event(run).text


def test_only_one_of_several_watching_jobs_submits_a_substitute_driver(run, submitted):
    mark_substitute(str(run))  # the mark for an earlier driver does not count
    mark = (run / "substitute.json").read_bytes()
    leave_heartbeat(run)
    (run / "substitute.json").write_bytes(mark)
    watch_for(LOST_SECONDS, run, num_watches=3)
    assert len(submitted) == 1


def test_substitute_driver_that_dies_at_startup_is_resubmitted_with_exponential_backoff(run, submitted):
    leave_heartbeat(run)
    watch_for(16 * LOST_SECONDS, run)
    assert len(submitted) == 4  # after 1, 3, 7 and 15 times the first wait
    assert len(read_events(str(run))) == 1


@pytest.mark.parametrize("is_controller", [False, True])
def test_several_watching_jobs_submit_no_more_replacement_controllers_than_one_would(
    run, submitted, is_controller
):
    leave_heartbeat(run, is_controller=is_controller)
    watch_for(3 * LOST_SECONDS, run, num_watches=3)
    assert len(submitted) == 2


def test_driver_watch_submits_nothing_if_another_watch_submits_while_it_reads_the_queue(
    run, submitted, monkeypatch
):
    view_queue = driver_watch.SlurmQueue.view_queue

    def read_slowly(*arguments):
        monkeypatch.setattr(driver_watch.SlurmQueue, "view_queue", view_queue)
        watch_for(0, run).finish()
        return view_queue(*arguments)

    leave_heartbeat(run, is_controller=True)
    monkeypatch.setattr(driver_watch.SlurmQueue, "view_queue", read_slowly)
    watch_for(0, run).finish()
    assert len(submitted) == 1


def test_driver_replacements_have_a_daily_limit_shared_by_all_supervisors(run, submitted):
    limit = driver_watch.MAX_REPLACEMENTS
    leave_heartbeat(run, is_controller=True)
    for _ in range(limit + 3):
        watch_for(0, run).finish()
        age_claims(run, 600)
    assert len(submitted) == limit
    [alert] = [each for each in read_events(str(run)).values() if not each.details["has_substitute"]]
    assert f"tokenmill resume {run} --controller job" in alert.text
    age_claims(run, 25 * 3600)
    watch_for(0, run).finish()
    assert len(submitted) == limit + 1


def test_exiting_supervisor_replaces_a_lost_driver_without_waiting(run, submitted):
    leave_heartbeat(run)
    watch_for(0, run).finish()
    assert (len(submitted), len(read_events(str(run)))) == (1, 1)


@pytest.mark.parametrize(("state", "expected"), [("RUNNING", 1), ("COMPLETING", 0)])
def test_lost_driver_is_not_replaced_after_the_user_cancels_all_slurm_jobs(
    run, submitted, monkeypatch, state, expected
):
    line = f"tokenmill-gang-0123abcd-c0|7|me|{state}|low|None"
    monkeypatch.setattr("tokenmill.backends.slurm.commands.queue_view.run_client", lambda *_, **__: line)
    monkeypatch.setenv("SLURM_JOB_ID", "7")
    leave_heartbeat(run)
    watch_for(0, run).finish()
    assert len(submitted) == expected


def test_controller_that_left_no_successor_is_replaced_by_a_regular_controller(run, submitted):
    with lock_run(str(run), is_brief=True):
        pass
    watch_for(LOST_SECONDS, run)
    assert not submitted, "this run never had a controller"
    (run / "controllers/0123abcd").mkdir(parents=True)
    (run / "controllers/0123abcd/intent.json").write_text('{"kind": "job", "owner": "me"}')
    watch_for(LOST_SECONDS, run)
    assert len(submitted) == 1
    assert not (run / "substitute.json").exists()


@pytest.mark.parametrize("has_died", [False, True])
def test_controller_of_a_failed_run_is_replaced_only_if_it_died_without_exiting_cleanly(
    run, submitted, monkeypatch, has_died
):
    monkeypatch.setenv("SLURM_JOB_NAME", "tokenmill-job-0123abcd-c0")
    (run / "controllers/0123abcd").mkdir(parents=True)
    (run / "controllers/0123abcd/intent.json").write_text('{"kind": "job", "owner": "me"}')
    folders_of(str(run))["upper"].quarantine(0, "it has failed")  # the other jobs wait for this one
    leave_heartbeat(run)
    if not has_died:
        (run / "driver.json").unlink()
    watch_for(0, run).finish()
    assert len(submitted) == len(read_events(str(run))) == has_died


@pytest.mark.parametrize("case", ["released", "cancelled", "outage", "renewed"])
def test_driver_is_not_replaced_after_release_cancellation_outage_or_new_heartbeat(run, submitted, case):
    clock = Clock()
    watch = DriverWatch(str(run), clock)
    leave_heartbeat(run)
    watch.poll()
    clock.now += LOST_SECONDS
    if case == "released":
        (run / "driver.json").unlink()
    elif case == "cancelled":
        for folder in run.glob("jobs/*"):
            (folder / "cancelled.json").write_text("{}")
    elif case == "outage":
        watch.reset()
    else:
        heartbeat = json.loads((run / "driver.json").read_text())
        (run / "driver.json").write_text(json.dumps(heartbeat | {"number": 2}))
    watch.poll()
    assert not submitted


@pytest.mark.parametrize("is_substitute", [True, False])
def test_user_driver_takes_over_from_a_substitute_but_not_from_a_regular_controller(
    tmp_path, monkeypatch, is_substitute
):
    run = str(tmp_path)
    if is_substitute:
        mark_substitute(run)
    monkeypatch.setenv("SLURM_JOB_NAME", "tokenmill-job-0123abcd-c0")
    with lock_run(run) as substitute:
        monkeypatch.delenv("SLURM_JOB_NAME")
        monkeypatch.setattr(driver_lock.os, "getpid", driver_lock.os.getppid)  # as another process
        if not is_substitute:
            with pytest.raises(IdentityError, match="another driver is working"), lock_run(run):
                pass
            return
        with lock_run(run), pytest.raises(IdentityError, match="has taken over"):
            substitute.check()
    assert not (tmp_path / "substitute.json").exists()


def test_each_long_scheduler_outage_raises_exactly_one_alert(tmp_path):
    clock = Clock()
    outage = SchedulerOutage(str(tmp_path), clock)
    counts = []
    for seconds in (SCHEDULER_ALERT_SECONDS - 1, 3 * SCHEDULER_ALERT_SECONDS, SCHEDULER_ALERT_SECONDS):
        for _ in range(int(seconds)):
            clock.now += 1
            outage.note_silence(asked_at=clock.now - 1)
        outage.end()
        counts.append(sum(event.kind == "scheduler_outage" for event in read_events(str(tmp_path)).values()))
    assert counts == [0, 1, 2]


@pytest.mark.not_quick
def test_scheduler_outage_during_a_submission_raises_an_alert(fake_slurm, tmp_path, monkeypatch):
    answers = iter([None, None, "7"])

    def answer(*_):
        if (text := next(answers, "7")) is None:
            raise SubmissionError("squeue failed", got="Unable to contact slurm controller")
        return text

    monkeypatch.setattr(SlurmExecutor, "cluster_name", "lab")
    monkeypatch.setattr(SlurmExecutor, "fitted_site", Site(name="lab"))
    monkeypatch.setattr(SlurmExecutor, "controller_seconds", 600)
    monkeypatch.setattr(client, "_sbatch", answer)
    monkeypatch.setattr(client, "run_client", answer)
    monkeypatch.setattr(client, "_PAUSE_SECONDS", 0.0)
    monkeypatch.setattr("tokenmill.executors.control.outage.SCHEDULER_ALERT_SECONDS", 0.0)
    assert controller.start_controller(str(tmp_path), "job", SlurmExecutor(Site(name="lab"))) == "7"
    assert [event.kind for event in read_events(str(tmp_path)).values()] == ["scheduler_outage"]


@pytest.mark.not_quick
def test_controller_started_during_a_slurm_outage_submits_its_standby_afterwards(
    fake_slurm, tmp_path, monkeypatch
):
    is_back = threading.Event()
    is_submitted = threading.Event()

    def are_pending(names):
        if not is_back.is_set():
            raise SubmissionError("squeue failed")
        return False

    monkeypatch.setattr(controller, "_are_pending", are_pending)
    monkeypatch.setattr(controller, "_submit", lambda *_: is_submitted.set())
    with SlurmExecutor(Site(name="lab", poll_seconds=0.01)).standby(str(tmp_path), "job", "7"):
        assert not is_submitted.is_set()
        is_back.set()
        assert is_submitted.wait(60)
