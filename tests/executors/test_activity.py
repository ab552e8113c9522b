"""status, explain, resume and cancel against queues that are given as the text of squeue and scontrol."""

import json
import os
import socket
import subprocess
import sys
import time
from dataclasses import replace
from pathlib import Path

import ledgers
import pytest
from typer.testing import CliRunner

from tokenmill import cli, storage
from tokenmill.backends.queues import recipe_status
from tokenmill.backends.slurm.executor import SlurmExecutor
from tokenmill.base.system import machine_id, start_time
from tokenmill.errors import JobError, StorageError, SubmissionError
from tokenmill.executors.array import work_array
from tokenmill.executors.attempt import TaskPosition
from tokenmill.executors.control import driver_lock
from tokenmill.executors.launch import launches_of
from tokenmill.executors.run_state import job_status
from tokenmill.executors.sites.site import Site
from tokenmill.executors.stop import Stop
from tokenmill.operations import cancel as cancelling
from tokenmill.operations.cancel import cancel
from tokenmill.operations.explain import explain
from tokenmill.operations.job_labels import state_label
from tokenmill.operations.prometheus import render
from tokenmill.operations.watch import Watcher
from tokenmill.run_folder.leases import Heartbeat, LaunchMonitor
from tokenmill.run_folder.reading import driver_of
from tokenmill.storage.sharing import user_name

ME = user_name(os.getuid())
COLLEAGUE = "54321"
TOKEN = "0123abcd"
PROGRAMS = {
    "squeue": """test -e down && exit 1
users=$(echo "$*" | sed -n 's/.*--user=\\([^ ]*\\).*/\\1/p' | tr , '|')
case "$*" in *--array*) exit 0;; esac
grep -E "\\|(${users:-$(cat me)})\\|" jobs; exit 0""",
    "scontrol": "cat config",
    "scancel": """test "$1" = "--user=$(cat me)" || { echo Access/permission denied >&2; exit 1; }
sed -i "/^${2#--name=}|/d" jobs""",
}


class Cluster:
    """A run with two launched jobs, and clients that answer from files."""

    def __init__(self, root: Path) -> None:
        self.root = root
        self.run = str(root / "run")
        for name, body in PROGRAMS.items():
            (root / name).write_text(f"#!/bin/sh\ncd '{root}'; echo {name} >>calls\n{body}\n")
            (root / name).chmod(0o755)
        (root / "me").write_text(ME)
        self.configure()
        self.queue()
        self.folders = ledgers.make_run(root / "run", {"train": 2, "other": 1}, {})
        self.folder = self.folders["train"]
        self.folder.ensure_plan()
        ledgers.launch(self.folders["other"], "ffffffff", "slurm")
        self.submit(ME)
        self.folder.lease(TOKEN, 0, {"task": 0, "pid": 1})

    def configure(self, name="here", private="none"):
        (self.root / "config").write_text(f"ClusterName = {name}\nPrivateData = {private}\n")

    def submit(self, owner):
        self.owner = owner
        ledgers.launch(self.folder, TOKEN, "slurm")
        url = self.folder.at("submissions", TOKEN, "intent.json")
        intent = storage.read_json(url)
        assert intent["owner"] == ME
        storage.write_atomic(url, storage.dump_json(intent | {"owner": owner, "cluster": "here"}))

    def queue(self, *states):
        lines = [
            f"tokenmill-train-{TOKEN}-c{number}|{7 + number}|{self.owner}|{state}|cpu|Priority\n"
            for number, state in enumerate(states)
        ]
        (self.root / "jobs").write_text("".join(lines))

    def heartbeat(self, age_seconds=0, **values):
        value = {"task": 0, "number": 1, "state": "working", "shard": 0, "seconds": 0.0, "machine": "x"}
        self.folder.write_heartbeat(TOKEN, value | values)
        make_old(self.folder.heartbeat_url(TOKEN, 0), age_seconds)

    def status(self):
        return recipe_status(self.run)[0]

    def calls(self, program):
        return (self.root / "calls").read_text().split().count(program)


def make_old(path, seconds):
    os.utime(path, (os.stat(path).st_mtime - seconds,) * 2)


@pytest.fixture
def cluster(tmp_path, monkeypatch):
    monkeypatch.setenv("PATH", f"{tmp_path}:{os.defpath}")
    monkeypatch.setattr(cancelling, "_WAIT_SECONDS", 0.0)
    return Cluster(tmp_path)


@pytest.mark.not_quick
@pytest.mark.parametrize("owner", [ME, COLLEAGUE])
@pytest.mark.parametrize(
    ("states", "state", "text"),
    [
        (("RUNNING", "PENDING"), "running", ""),
        (("COMPLETING", "PENDING"), "planned", "queued at SLURM as 8 (Priority)"),
        (("SUSPENDED",), "planned", "queued at SLURM as 7 (SUSPENDED)"),
        (("COMPLETING",), "planned", "SLURM is ending 7"),
        ((), "stopped", "`tokenmill resume "),
    ],
)
def test_slurm_queue_state_determines_the_job_state_in_status_metrics_and_explain(
    cluster, owner, states, state, text
):
    cluster.submit(owner)
    cluster.queue(*states)
    cluster.heartbeat()
    ledgers.attempt(cluster.folder, 0, f"{TOKEN}-0", "running")
    views = Watcher(cluster.run).poll()
    assert cluster.calls("squeue") == 1
    assert views[0].status.state == state
    assert text in views[0].status.message
    assert views[0].alive == (state == "running")
    assert f'job="train",state="{state}"}} 1' in render(cluster.run, views)
    explained = explain(cluster.run, "train", SlurmExecutor(Site(name="")))
    assert explained.state == state.replace("planned", "waiting")


def test_a_queued_job_with_finished_shards_is_not_shown_as_running(cluster):
    ledgers.commit(cluster.folder, 1, f"{TOKEN}-1")
    cluster.queue("PENDING")
    assert state_label(cluster.status()) == "queued"


def test_job_status_reuses_the_drivers_last_squeue_result(cluster):
    executor = SlurmExecutor(Site(name=""))
    cluster.queue("PENDING")
    assert executor.live(launches_of(cluster.folder)) == {TOKEN}
    assert job_status(cluster.folder, queue=executor.last_queue).activity == "queued"
    job_status(cluster.folder)
    assert cluster.calls("squeue") == 1


@pytest.mark.not_quick
@pytest.mark.parametrize("obstacle", ["down", "another cluster", "private"])
@pytest.mark.parametrize("skew", [-3600, 3600])
def test_job_state_falls_back_to_heartbeats_when_the_slurm_queue_is_not_visible(
    cluster, monkeypatch, obstacle, skew
):
    cluster.submit(COLLEAGUE)
    if obstacle == "down":
        (cluster.root / "down").touch()
    cluster.configure(
        "there" if obstacle == "another cluster" else "here",
        "jobs,usage" if obstacle == "private" else "none",
    )
    real = time.time
    monkeypatch.setattr(time, "time", lambda: real() + skew)
    cluster.heartbeat()
    assert cluster.status().state == "running"
    cluster.heartbeat(age_seconds=100)
    assert (cluster.status().state, cluster.status().activity) == ("planned", "silent")


def test_running_job_with_stale_heartbeats_shows_as_silent_unless_it_is_restarting(cluster):
    cluster.queue("RUNNING")
    cluster.heartbeat(age_seconds=100)
    assert state_label(cluster.status()) == "silent"
    url = cluster.folder.at("submissions", TOKEN, "supervisor.json")
    storage.write_atomic(url, storage.dump_json({"state": "restarting", "message": "n2 is replaced"}))
    assert (cluster.status().state, cluster.status().message) == ("running", "n2 is replaced")
    cluster.queue()
    assert "n2" not in cluster.status().message


def test_job_with_a_queued_controller_is_shown_as_planned_and_not_as_stopped(cluster):
    intent = {"name": "tokenmill-gate-aaaaaaaa-c0", "owner": COLLEAGUE, "cluster": "here"}
    storage.write_atomic(f"{cluster.run}/controllers/aaaaaaaa/intent.json", storage.dump_json(intent))
    (cluster.root / "jobs").write_text(f"{intent['name']}|9|{COLLEAGUE}|PENDING|cpu|Priority\n")
    assert (cluster.status().state, cluster.status().message) == (
        "planned",
        "a queued controller will continue it",
    )

    assert cancel(cluster.run)  # it may stay: it submits nothing for cancelled jobs


@pytest.mark.not_quick
@pytest.mark.parametrize(
    ("first", "standby", "line"),
    [
        ("RUNNING", "PENDING", "SLURM job 20 is running; standby 21 is waiting"),
        ("RUNNING", "", "SLURM job 20 is running; it has no standby"),
        ("PENDING", "PENDING", "SLURM job 20 is queued (Priority); standby 21 is waiting"),
        ("COMPLETING", "PENDING", "SLURM job 21 is queued (Priority); it queues a standby when it starts"),
        ("PENDING", "RUNNING", "SLURM job 21 is running; it has no standby"),
        ("", "", "no controller job is running or queued"),
    ],
)
def test_status_shows_the_state_of_the_controller_and_its_standby(cluster, first, standby, line):
    def status(*words):
        return CliRunner().invoke(cli.app, ["status", cluster.run, *words]).stdout

    assert "controller:" not in status()
    lines = []
    for token, job_id, state in (("bbbbbbbb", 20, first), ("aaaaaaaa", 21, standby)):
        intent = {"kind": "job", "owner": COLLEAGUE, "cluster": "here", "is_standby": job_id == 21}
        storage.write_atomic(f"{cluster.run}/controllers/{token}/intent.json", storage.dump_json(intent))
        if state:
            lines.append(f"tokenmill-job-{token}-c0|{job_id}|{COLLEAGUE}|{state}|cpu|Priority\n")
    (cluster.root / "jobs").write_text("".join(lines))
    assert f"controller: {line}" in status().splitlines()
    assert cluster.calls("squeue") == 2  # one for each call
    cluster.queue()
    cluster.configure(private="jobs")
    assert json.loads(status("--json"))["controller"]["state"] == "unknown"


def test_explain_uses_the_duration_in_the_heartbeat_and_ignores_clock_skew(cluster):
    cluster.queue("RUNNING")
    record = ledgers.attempt(cluster.folder, 0, f"{TOKEN}-0", "running", started=time.time() + 240, task=0)
    cluster.heartbeat(pid=record["pid"], seconds=7200.0)
    assert "(2" in " ".join(explain(cluster.run, "train/0", SlurmExecutor(Site(name=""))).sentences)
    assert Watcher(cluster.run).poll()[0].usage.attempt_seconds == 7200


def test_launch_in_a_private_slurm_queue_counts_as_live_until_it_is_cancelled(cluster, caplog):
    cluster.submit(COLLEAGUE)
    cluster.configure(private="jobs")
    launches = launches_of(cluster.folder)
    assert SlurmExecutor(Site(name="")).live(launches) == {TOKEN}
    assert f"tokenmill cancel {cluster.run}; tokenmill resume" in caplog.text
    cluster.heartbeat()
    with pytest.raises(JobError, match="which is still sending heartbeats"):
        cancel(cluster.run)
    assert SlurmExecutor(Site(name="")).live(launches) == {TOKEN}
    cluster.heartbeat(state="ended")
    with pytest.raises(JobError, match="may still be in a queue that cannot be seen"):
        cancel(cluster.run)
    assert SlurmExecutor(Site(name="")).live(launches) == set()


def test_cancelling_another_users_run_marks_it_cancelled_and_lists_jobs_still_running(cluster):
    cluster.submit(COLLEAGUE)
    cluster.queue("RUNNING", "PENDING")
    with pytest.raises(JobError, match=f"SLURM job 7 of {COLLEAGUE}, running.*permission denied"):
        cancel(cluster.run)
    assert cluster.folder.is_cancelled()
    assert cluster.status().state == "running"
    cluster.queue()
    assert cancel(cluster.run) == ["train", "other"]
    assert cluster.status().state == "cancelled"


def test_cancel_does_not_claim_success_while_slurm_is_down(cluster):
    (cluster.root / "down").touch()
    with pytest.raises(SubmissionError, match="is not responding"):
        cancel(cluster.run)


def test_cancel_still_cancels_slurm_jobs_when_the_run_folder_is_not_writable(cluster, monkeypatch):
    def refuse(url, data):
        raise StorageError("could not write a file")

    cluster.queue("RUNNING")
    monkeypatch.setattr(storage, "write_atomic", refuse)
    with pytest.raises(StorageError):
        cancel(cluster.run)
    assert not (cluster.root / "jobs").read_text()


def write_driver(run, **values):
    driver = {"host": "login2", "pid": 7, "started": "1", "machine": "another boot:pid:[1]", "number": 1}
    Path(run, "driver.json").write_text(json.dumps(driver | values))


def test_cancel_cancels_slurm_jobs_even_if_the_driver_is_on_another_host(cluster):
    cluster.queue("RUNNING", "PENDING")
    write_driver(cluster.run)
    with pytest.raises(JobError, match="the driver, process 7 on login2"):
        cancel(cluster.run)
    assert not (cluster.root / "jobs").read_text()
    make_old(f"{cluster.run}/driver.json", 100)
    assert driver_of(cluster.run) is None
    assert cancel(cluster.run)


@pytest.mark.parametrize("changed", [{"machine": "another boot:pid:[1]"}, {"started": "1"}])
def test_cancel_does_not_kill_a_process_that_reuses_the_pid_of_an_old_driver(cluster, changed):
    with subprocess.Popen([sys.executable, "-S", "-c", "input()"], stdin=subprocess.PIPE) as process:
        same = {"pid": process.pid, "started": start_time(process.pid), "machine": machine_id()}
        write_driver(cluster.run, host=socket.gethostname(), **same | changed)
        assert cancel(cluster.run)
        process.communicate(b"\n")
    assert process.returncode == 0


def test_resume_logs_that_it_waits_for_a_driver_on_another_host(tmp_path, monkeypatch, caplog):
    monkeypatch.setattr(driver_lock, "SILENCE_SECONDS", 0.0)
    write_driver(tmp_path)
    with driver_lock.lock_run(str(tmp_path)):
        assert "process 7 on login2 was driving this run: waiting" in caplog.text


def test_a_task_of_a_cancelled_job_takes_no_further_shard(cluster):
    storage.write_atomic(cluster.folder.at("cancelled.json"), b"{}")
    place = TaskPosition(launch=TOKEN, index=1, num_tasks=2)
    work_array(cluster.folder, place, Stop(), lambda: pytest.fail("a shard was taken"))
    assert cluster.folder.heartbeat(TOKEN, 1)["state"] == "ended"


def test_launch_with_a_dead_process_still_counts_as_alive_if_it_is_a_gang(cluster):
    cluster.heartbeat(machine=machine_id(), pid=os.getpid(), process_started="another process")
    assert not LaunchMonitor().is_alive(cluster.folder, TOKEN, 1, 60.0)
    cluster.folder.job = replace(cluster.folder.job, layout="gang")
    assert LaunchMonitor().is_alive(cluster.folder, TOKEN, 1, 60.0)


def test_heartbeat_thread_survives_a_storage_outage(cluster, monkeypatch):
    failures = []

    def fail(*arguments):
        failures.append(arguments)
        raise StorageError("could not check for a file")

    heartbeat = Heartbeat(cluster.folder, TOKEN, 0, "n1")
    monkeypatch.setattr(heartbeat, "_seconds", 0.001)
    with heartbeat, heartbeat.working_on(0), heartbeat.interruptible(), monkeypatch.context() as outage:
        outage.setattr(cluster.folder, "write_heartbeat", fail)
        outage.setattr(cluster.folder, "is_settled", fail)
        heartbeat.busy()
        deadline = time.monotonic() + 60
        while failures.count((0,)) < 3:  # the thread has met the failure and checked again
            assert time.monotonic() < deadline
            time.sleep(0.001)
