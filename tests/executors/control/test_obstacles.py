"""Tests of how the driver handles refused submissions, blocked jobs and lost workers.

The tests control the clock. The scheduler's answers have the wording of real SLURM.
"""

import itertools
import os
import subprocess
from dataclasses import replace
from pathlib import Path

import pytest
from sharing_jobs import make_job, make_recipe
from typer.testing import CliRunner

from tokenmill import cli
from tokenmill.backends.queues import recipe_status
from tokenmill.backends.slurm.cluster import dependents
from tokenmill.backends.slurm.commands import client, history, retry
from tokenmill.backends.slurm.executor import SlurmExecutor
from tokenmill.errors import SubmissionError
from tokenmill.executors.control.driver import Driver, run_recipe
from tokenmill.executors.control.postmortem import classify_losses
from tokenmill.executors.control.preparation import prepare_run
from tokenmill.executors.launch import STOPPED_MARK, SURPLUS_MARK, launches_of
from tokenmill.executors.sites.site import Site
from tokenmill.executors.waiting import episodes, losses
from tokenmill.executors.waiting.job_names import build_prefix
from tokenmill.run_folder.evidence.failures import bad_hosts
from tokenmill.run_folder.files.events import read_events
from tokenmill.run_folder.graph import lay_out
from tokenmill.run_folder.jobs.job import Job, Recipe, Sharding
from tokenmill.run_folder.leases import Observer
from tokenmill.run_folder.task.clock import AwakeClock

DRAINED = "Batch job submission failed: Required partition not available (inactive or drain)"
UNKNOWN = "Batch job submission failed: Unspecified error"
DOWN = "Unable to contact slurm controller (connect failure)"
HOUR = 3600


class Lab:
    """A run of one job, whose driver talks to client programs that answer from this object."""

    def __init__(self, root):
        self.url = str(root / "run")
        self.now = 1.0
        self.refusals = iter(())
        self.num_tries = 0
        self.names = []
        self.state = "PENDING|cpu|None"
        self.answers = {}
        """A word of a command -> its output."""
        self.commands = []
        self.is_down = False
        self.lay_out()

    def lay_out(self, *children):
        job = Job(name="a", entry="entries.numbered", sharding=Sharding(mode="count", count=1))
        jobs = (job, *(replace(job, name=name, after=("a",)) for name in children))
        self.recipe = Recipe(name="r", inputs={}, jobs=jobs)
        self.nodes = lay_out(self.recipe, self.url)
        prepare_run(self.recipe, self.url, self.nodes, retry_failed=False, is_successor=False)
        self.folder = self.nodes["a"].folder
        self.start_driver()

    def start_driver(self, **site):
        site = Site(name="s", max_array_size=10, poll_seconds=0.001, settle_seconds=0, **site)
        self.executor = SlurmExecutor(replace(site, share_allocations="never"))
        self.driver = Driver(self.nodes, self.executor, clock=lambda: self.now)

    def sbatch(self, arguments, env):
        self.num_tries += 1
        if refusal := next(self.refusals, ""):
            self.is_down = refusal == DOWN
            raise SubmissionError("sbatch failed", got=f"sbatch: error: {refusal}")
        self.names.append(Path(arguments[-1]).read_text().split("--job-name=")[1].split()[0])
        return "Submitted batch job 7"

    def run(self, command, **_):
        self.commands.append(command)
        output = next((text for word, text in self.answers.items() if word in " ".join(command)), "")
        if "--format=%j|%i|%u|%T|%P|%r" in command:
            output = "\n".join(f"{name}|7|me|{self.state}" for name in self.names)
        elif command[-1] == "--format=%j":
            output = "\n".join(self.names)
        elif command[-1] == "config":
            output = "ClusterName = here"
        elif command[0] == "scancel":
            self.names.clear()
        return subprocess.CompletedProcess(command, int(self.is_down), output, DOWN)

    def poll(self, times=4, seconds=100):
        for _ in range(times):
            self.now += seconds
            is_busy = self.driver.tick()
        return is_busy

    def age_wait(self, seconds):
        for path in Path(self.url).glob("alerts/waits/*"):
            os.utime(path, (path.stat().st_mtime - seconds,) * 2)

    def heartbeat(self, state="working"):
        values = {"task": 0, "number": 1, "state": state, "shard": 0, "machine": "x", "host": "n1"}
        self.folder.write_heartbeat(self.launch.token, values)

    @property
    def launch(self):
        return launches_of(self.folder)[-1]

    @property
    def alerts(self):
        return [event.details.get("cause", event.kind) for event in read_events(self.url).values()]


@pytest.fixture
def lab(tmp_path, monkeypatch):
    lab = Lab(tmp_path)
    monkeypatch.setattr(client, "_run_sbatch", lab.sbatch)
    monkeypatch.setattr(client, "_PAUSE_SECONDS", 0)
    monkeypatch.setattr(client, "ANSWER_SECONDS", 0)
    monkeypatch.setattr(subprocess, "run", lab.run)
    monkeypatch.setattr(episodes, "_REPEAT_SECONDS", 1e-6)  # so that only episodes keep alerts from repeating
    return lab


@pytest.mark.not_quick
@pytest.mark.parametrize(
    ("refusal", "cause"),
    [
        (DRAINED, "partition"),
        ("AssocGrpBillingMinutes Job violates accounting/QOS policy", "hours"),
        ("QOSMaxSubmitJobPerUserLimit", "full_queue"),
        ("Slurm temporarily unable to accept job, sleeping and retrying", "full_queue"),
        ("Unexpected message received", "other"),
    ],
)
def test_temporary_sbatch_refusal_is_retried_and_raises_one_alert(lab, refusal, cause):
    lab.refusals = itertools.repeat(refusal)
    assert lab.poll()
    lab.start_driver()
    assert lab.poll()
    assert "SLURM has refused job a" in recipe_status(lab.url)[0].message
    lab.refusals = iter(())
    assert lab.poll()
    assert lab.alerts == [cause]
    assert len(lab.names) == len(lab.folder.launch_order()) == 1
    assert "refused" not in recipe_status(lab.url)[0].message


def test_first_submission_with_an_invalid_partition_fails_without_retries(lab):
    lab.refusals = itertools.repeat("Invalid partition name specified")
    assert not lab.poll(1)
    assert (lab.num_tries, lab.alerts) == (1, ["given_up"])
    assert "Invalid partition name" in recipe_status(lab.url)[0].message


@pytest.mark.not_quick
@pytest.mark.parametrize(("refusal", "waits_on"), [(UNKNOWN, False), (DRAINED, True)])
def test_refused_request_that_slurm_accepted_earlier_is_retried_for_hours_with_pauses(lab, refusal, waits_on):
    lab.poll(1)
    lab.names.clear()
    lab.refusals = itertools.repeat(refusal)
    assert lab.poll(1)
    assert lab.poll(seconds=0)
    assert lab.num_tries == 2
    lab.age_wait(11 * HOUR)
    assert lab.poll()
    lab.age_wait(2 * HOUR)
    assert lab.poll() == waits_on


@pytest.mark.parametrize(
    ("change", "is_taken"),
    [(("9%10", "1%2"), True), (("=x", "=y"), True), (("500M", "750M"), False), (("=42", "=41"), False)],
)
def test_request_counts_as_previously_accepted_only_if_it_is_the_same_or_smaller(tmp_path, change, is_taken):
    text = "#SBATCH --account=42\n#SBATCH --array=0-9%10\n#SBATCH --job-name=x\n#SBATCH --mem=500M\n"
    for name, script in {"old": text, "new": text.replace(*change)}.items():
        (tmp_path / name).mkdir()
        (tmp_path / name / "chunk0.sbatch").write_text(script)
    assert not history.was_taken(tmp_path / "new/chunk0.sbatch")
    (tmp_path / "old/receipt0.json").touch()
    assert history.was_taken(tmp_path / "new/chunk0.sbatch") == is_taken


def test_error_for_a_killed_sbatch_includes_its_stderr(tmp_path, monkeypatch):
    (tmp_path / "sbatch").write_text("#!/bin/sh\necho Slurm job queue full >&2; exit 137\n")
    (tmp_path / "sbatch").chmod(0o755)
    monkeypatch.setenv("PATH", str(tmp_path))
    with pytest.raises(SubmissionError, match=r"(?s)did not answer.*queue full"):
        client._run_sbatch([], {"PATH": str(tmp_path)})


def test_submission_accepted_during_a_slurm_outage_is_not_submitted_twice(lab):
    lab.refusals = iter([DOWN])
    assert lab.poll()
    lab.is_down = False
    lab.names.append(f"{build_prefix(lab.url)}a-{lab.launch.token}-c0")
    assert lab.poll()
    assert lab.num_tries == 1


@pytest.mark.not_quick
@pytest.mark.parametrize(
    ("reason", "cause"),
    [
        ("PartitionDown", "partition"),
        ("ReqNodeNotAvail, Reserved for maintenance", "maintenance"),
        ("NodeDown", "nodes"),
        ("QOSGrpCPUMinutesLimit", "hours"),
        ("AssocGrpWallLimit", "hours"),
        ("JobHeldAdmin", "held"),
        ("InvalidAccount", "account"),
        ("ReservationDeleted", "reservation"),
        ("ReservationInvalid", "reservation"),
    ],
)
def test_blocked_pending_job_raises_one_alert_each_time_it_becomes_blocked(lab, reason, cause):
    for state in (f"PENDING|cpu|{reason}", "RUNNING|cpu|None", f"PENDING|cpu|{reason}"):
        lab.state = state
        assert lab.poll()
    lab.start_driver()
    lab.poll()
    assert (lab.alerts, lab.num_tries) == ([cause, cause], 1)
    assert f"({reason}). " in recipe_status(lab.url)[0].message


@pytest.mark.parametrize(
    ("reason", "alerts"),
    [
        ("Priority", ["long_wait"]),
        ("ReqNodeNotAvail, UnavailableNodes:n[1-2]", ["long_wait"]),
        ("Dependency", []),
    ],
)
def test_job_pending_longer_than_long_wait_seconds_raises_the_expected_alerts(lab, reason, alerts):
    lab.start_driver(long_wait_seconds=HOUR)
    lab.state = f"PENDING|cpu|{reason}"
    lab.poll()
    assert not lab.alerts
    for _ in range(2):
        lab.age_wait(2 * HOUR)
        lab.poll()
    assert lab.alerts == alerts


@pytest.mark.parametrize("past", ["nothing", "eligible", "started"])
def test_job_over_the_partition_time_limit_waits_only_if_it_was_runnable_before(lab, past):
    lab.state = "PENDING|cpu|Priority" if past == "eligible" else "PENDING|cpu|None"
    lab.poll()
    if past == "started":
        Path(lab.launch.url, "chunk0.7.out").touch()
        lab.names.clear()
    lab.state = "PENDING|cpu|PartitionTimeLimit"
    assert lab.poll(5) == (past != "nothing")
    assert lab.alerts == ["given_up" if past == "nothing" else "over_limit"]


def test_alerts_command_detects_a_blocked_job_without_a_running_driver(lab):
    lab.poll(1)
    lab.state = "PENDING|cpu|AssocGrpCPUMinutesLimit"
    for _ in range(2):
        assert "AssocGrpCPUMinutesLimit" in CliRunner().invoke(cli.app, ["alerts", lab.url, "--send"]).output
    assert lab.alerts == ["hours"]


def test_worker_lease_does_not_expire_while_slurm_suspends_the_job(lab):
    lab.poll(1)
    lab.heartbeat()
    for state, times in (("RUNNING", 1), ("SUSPENDED", 5), ("RUNNING", 1)):
        lab.state = f"{state}|cpu|None"
        lab.poll(times)
    assert (lab.alerts, lab.num_tries) == (["suspended"], 1)
    lab.poll(1)
    assert lab.alerts == ["suspended", "worker_lost"]


@pytest.mark.parametrize(("pause_seconds", "is_silent"), [(1, False), (HOUR, True)])
def test_task_resumed_from_suspension_does_not_consider_its_peers_silent(lab, pause_seconds, is_silent):
    observer = Observer(lab.folder, "0a", 60, lambda: lab.now)
    observer.is_silent(0, None)
    with observer.pausing(pause_seconds):
        lab.now += HOUR
    assert observer.is_silent(0, None) == is_silent


def test_rank_timeout_clock_skips_the_time_spent_suspended():
    waited = AwakeClock(iter([0, 1, HOUR, HOUR + 3, HOUR + 6]).__next__)
    assert [waited() for _ in range(4)] == [1, 6, 9, 12]


def test_gate_controller_with_refused_jobs_exits_at_its_time_limit(lab, monkeypatch):
    monkeypatch.setattr("tokenmill.executors.control.driver.prepare_code", lambda *_, **__: None)
    lab.refusals = iter([DRAINED])
    run_recipe(lab.recipe, lab.url, lab.executor, detach=True, relay=lambda: True)
    assert not lab.names


@pytest.mark.not_quick
@pytest.mark.parametrize("refusal", [DRAINED, "QOSMaxSubmitJobPerUserLimit"])
@pytest.mark.parametrize(("age", "delay"), [(600, 600), (9 * HOUR, HOUR)])
def test_gate_controller_exits_after_a_refusal_and_schedules_a_delayed_successor(
    lab, monkeypatch, refusal, age, delay
):
    monkeypatch.setattr("tokenmill.executors.control.driver.prepare_code", lambda *_, **__: None)

    # SLURM refuses the job, so the gate exits without having queued anything.
    lab.refusals = iter([refusal] * 2)
    run_recipe(lab.recipe, lab.url, lab.executor, detach=True, relay=lambda: False)
    assert not lab.names

    # The next gate is submitted with a delayed start.
    monkeypatch.setattr(episodes.WaitEpisode, "_duration_seconds", lambda _: age)
    lab.executor.hand_over(lab.url, "gate")
    [script] = Path(lab.url).glob("controllers/*/controller.sbatch")
    assert f"--begin=now+{delay}\n" in script.read_text()

    # If SLURM refuses the next gate too, the running gate postpones its own job instead.
    monkeypatch.setenv("SLURM_JOB_NAME", lab.names.pop())
    monkeypatch.setenv("SLURM_JOB_ID", "7")
    monkeypatch.setattr(retry.signal, "raise_signal", lambda _: None)
    lab.refusals = iter([refusal] * 2)
    lab.executor.hand_over(lab.url, "gate")
    assert ["scontrol", "update", "JobId=7", f"StartTime=now+{delay}"] in lab.commands


@pytest.mark.parametrize("is_successor", [False, True])
def test_user_resume_resets_the_sbatch_retry_deadline_but_a_successor_does_not(lab, is_successor):
    error = SubmissionError("sbatch failed", got=UNKNOWN)
    waits = [episodes.WaitEpisode(lab.url, name) for name in ("a", "")]
    assert all(wait.tolerates(error) for wait in waits)
    lab.age_wait(13 * HOUR)
    prepare_run(lab.recipe, lab.url, lab.nodes, retry_failed=False, is_successor=is_successor)
    assert [wait.tolerates(error) for wait in waits] == [not is_successor] * 2


@pytest.mark.parametrize("is_controller", [False, True])
def test_refused_controller_submission_is_retried_with_an_alert(lab, monkeypatch, is_controller):
    sent = []
    monkeypatch.setattr(retry, "send_alerts", sent.append)
    lab.executor.hand_over(lab.url, "job")
    monkeypatch.setenv("SLURM_JOB_NAME", lab.names.pop() if is_controller else "my-own-job")
    monkeypatch.setenv("SLURM_JOB_ID", "7")
    lab.refusals = iter([UNKNOWN] * 3)
    assert lab.executor.hand_over(lab.url, "job") == "7"
    assert (lab.alerts, sent) == (["other"], [lab.url])
    assert (["scontrol", "requeue", "7"] in lab.commands) == is_controller


@pytest.mark.parametrize(
    ("refusal", "outlook"), [(DRAINED, "continues to its end"), (UNKNOWN, "NOT continue")]
)
def test_first_gate_controller_submission_is_retried_only_for_temporary_refusals(lab, refusal, outlook):
    lab.poll(1)
    lab.refusals = iter([refusal])
    assert outlook in lab.executor.leave_gate(lab.url)
    lab.names.clear()
    assert ("Unspecified error" in recipe_status(lab.url)[0].message) == (refusal == UNKNOWN)


@pytest.mark.parametrize(("seconds", "kind"), [(25, "cut"), (100 * HOUR, "timeout")])
def test_slurm_timeout_state_is_classified_by_the_elapsed_time_of_the_job(lab, seconds, kind):
    lab.poll(1)
    row = f"7_0|{lab.names[0]}|TIMEOUT|0:0"
    lab.answers = {"ExitCode,ElapsedRaw": f"{row}|{seconds}", "ExitCode": row}
    assert lab.executor.ends(lab.launch) == {"7_0": kind}


def attempt(shard, host, launch="0a", **values):
    return {
        "shard": shard,
        "attempt": f"{launch}-t{shard}",
        "rank": 0,
        "launch": launch,
        "host": host,
    } | values


@pytest.mark.parametrize(("kind", "blamed"), [("cut", []), ("preempted", []), ("killed", ["n1"])])
def test_node_is_not_marked_bad_for_attempts_that_the_scheduler_ended(kind, blamed):
    lost = [attempt(shard, "n1", outcome="lost") | {"class": kind} for shard in range(4)]
    assert bad_hosts([*lost, attempt(4, "n2", outcome="done")]) == blamed


@pytest.mark.parametrize(
    ("kind", "num_hosts", "num_alerts"),
    [("node", 1, 1), ("killed", 8, losses.MAX_DAILY_ALERTS), ("cut", 8, 0)],
)
def test_many_lost_workers_are_grouped_into_few_alerts(lab, monkeypatch, kind, num_hosts, num_alerts):
    lab.poll(1)
    monkeypatch.setattr(losses.time, "strftime", lambda *_: "20260101")
    for shard in range(8):
        record = attempt(shard, f"n{shard % num_hosts}", lab.launch.token, outcome="running", started=0.0)
        lab.folder.write_attempt(record | {"scheduler_id": "7"})
    classify_losses(lab.folder, lab.launch.token, {"7": kind})
    assert lab.alerts == ["worker_lost"] * num_alerts


@pytest.mark.parametrize(("state", "alerts"), [("working", ["worker_lost"]), ("ended", []), ("idle", [])])
def test_shard_takeover_raises_an_alert_only_if_the_previous_worker_died_while_working(lab, state, alerts):
    lab.poll(1)
    lab.heartbeat(state)
    lab.folder.lease(lab.launch.token, 0, {"task": 0, "pid": 1})
    losses.report_silent_holder(lab.folder, lab.launch.token, 0, 0)
    assert lab.alerts == alerts


@pytest.mark.parametrize(
    ("child", "preempted", "ends_well"),
    [
        ("run.b-0123abcd-c0", "None", True),
        ("mine", "None", False),
        ("run.b-0123abcd-c0", "2026-01-01T10:00:00", False),
    ],
)
def test_stopped_gang_may_exit_zero_only_if_it_can_cancel_its_dependent_jobs(
    lab, child, preempted, ends_well
):
    others = "9|afterany:7(unfulfilled)|tokenmill-gate\n10|afterok:70(unfulfilled)|tokenmill-c"
    lab.answers = {
        "%E": f"8|afterok:7(unfulfilled)|{child}\n{others}",
        "show job": f"PreemptTime={preempted}",
    }
    assert dependents.withdraw_dependents("7") == ends_well
    assert [each[1:] for each in lab.commands if each[0] == "scancel"] == ([["8"]] if ends_well else [])


def test_dependent_job_is_not_queued_behind_a_stopped_gang(lab):
    lab.lay_out("b")
    lab.poll(1)
    assert ".b-" in lab.names.pop()
    Path(lab.launch.url, STOPPED_MARK).touch()
    lab.poll()
    assert len(lab.names) == 1


@pytest.mark.parametrize("mode", ["OFF", "REQUEUE"])
def test_single_task_launch_is_marked_preemptible_only_if_the_partition_preempts(lab, mode):
    lab.answers = {"show partition": f"PartitionName=cpu Default=YES MaxTime=UNLIMITED PreemptMode={mode}"}
    lab.poll(1)
    assert Path(lab.launch.url, SURPLUS_MARK).exists() == (mode != "OFF")


def test_refused_sampler_job_gets_a_gate_controller_with_a_delay_and_no_dependency(lab, tmp_path):
    sampler = make_job(tmp_path, "s", "p", trainer="t")
    recipe = make_recipe(make_job(tmp_path, "p"), make_job(tmp_path, "t", ranks=1), sampler)
    url = str(tmp_path / "partners")
    lab.nodes = lay_out(recipe, url)
    prepare_run(recipe, url, lab.nodes, retry_failed=False, is_successor=False)
    lab.start_driver()
    lab.driver.is_gate = True
    lab.refusals = iter(["", "", *["QOSMaxSubmitJobPerUserLimit"] * 2])
    lab.poll(2)
    assert lab.driver.is_queued
    lab.executor.hand_over(url, "gate")
    [script] = Path(url).glob("controllers/*/controller.sbatch")
    assert "--begin=now+" in script.read_text()
    assert "--dependency" not in script.read_text()
