"""QOS and association limits, with canned output in the format of SLURM 22.05.

test_limited_cluster.py tests them on a real cluster. A gate is a small SLURM job that submits a run's next
jobs.
"""

import math
import subprocess
import time
from collections import defaultdict
from dataclasses import replace
from datetime import datetime
from types import SimpleNamespace

import pytest
from limit_checks import check_limits

from tokenmill.backends.controllers import leave_gate
from tokenmill.backends.slurm import controller
from tokenmill.backends.slurm.cluster.limits import ClusterFacts
from tokenmill.backends.slurm.cluster.user_limits import QOS_COLUMNS
from tokenmill.backends.slurm.commands import client
from tokenmill.backends.slurm.commands.unattended import check_queue
from tokenmill.backends.slurm.executor import SlurmExecutor
from tokenmill.backends.slurm.policy.controllers import explain_wait
from tokenmill.backends.slurm.policy.maintenance import (
    Reservations,
    find_min_seconds,
    record_min_seconds,
    shorten_segment,
)
from tokenmill.backends.slurm.policy.requests import find_smallest_request
from tokenmill.errors import QueueFullError, SubmissionError
from tokenmill.executors.control.driver import run_recipe
from tokenmill.executors.frozen import software
from tokenmill.executors.launch import Launch
from tokenmill.executors.sites.section import SiteSection
from tokenmill.executors.sites.site import Site
from tokenmill.executors.stop import find_seconds_left
from tokenmill.executors.waiting.episodes import WaitEpisode
from tokenmill.run_folder.files.events import read_events, warn_once
from tokenmill.run_folder.jobs.job import GangPart, Job, Recipe, Resources, Sharding
from tokenmill.run_folder.reading import folders_of

SITE = Site(name="s")
PARTITION = "Nodes=n[1-8] TotalCPUs=32 MaxTime=1-00:00:00 State=UP"


class Answers:
    """Eight nodes with four CPUs each; the default account is sub, below top."""

    def __init__(self):
        self.qos = {"normal": {}, "part": {}, "other": {}}
        self.text = defaultdict(str, enforce="associations,limits,qos")
        self.updates = []

    def reserve(self, minutes, nodes="n[1-8]"):
        start, end = (datetime.fromtimestamp(int(time.time()) + 60 * n).isoformat() for n in (minutes, 9000))
        self.text["reservation"] += f"ReservationName=w StartTime={start} EndTime={end} Nodes={nodes}\n"

    def run(self, words, **_):
        text = self.text
        if "update" in words:
            self.updates.append(words[-1])
        rows = [{"name": name, **row} for name, row in self.qos.items()]
        answers = {
            "config": f"AccountingStorageEnforce = {text['enforce']}\nMaxArraySize = 1001\n{text['config']}",
            "partition": f"PartitionName=cpu Default=YES QoS=part {PARTITION} {text['partition']}\n"
            f"PartitionName=free QoS=N/A {PARTITION}",
            "--format=%R|%c|%m|%G|%D|%f": "cpu|4|64000|gpu:4|8|(null)\nfree|4|64000|gpu:4|8|(null)",
            "assoc": "first||other||1|\nsub||normal,other|||",
            "qos": "\n".join("|".join(row.get(key, "") for key in QOS_COLUMNS) for row in rows),
            "assoc_mgr": f"Account=top UserName= Partition= ParentAccount= DefAssoc=No {text['top']}\n"
            "Account=sub UserName= Partition= ParentAccount=top(5) DefAssoc=No GrpJobs=N(0) MaxJobs=\n"
            "Account=first UserName=me(7) Partition= ParentAccount= DefAssoc=No\n"
            f"Account=sub UserName=me(7) Partition= ParentAccount= DefAssoc=Yes {text['own']}\n"
            f"QOS=normal(1) {text['normal']} Account Limits=No Accounts User Limits=No Users",
            "reservation": text["reservation"],
            "squeue": text["squeue"],
        }
        return subprocess.CompletedProcess(
            words, 0, next((answers[w] for w in words if w in answers), ""), ""
        )


@pytest.fixture
def slurm(monkeypatch):
    answers = Answers()
    monkeypatch.setattr(subprocess, "run", answers.run)
    monkeypatch.setattr(software, "_find_loaded_commit", lambda: "")  # git would get SLURM's answers
    warn_once.cache_clear()
    return answers


def gang(**resources):
    asked = Resources(**{"tasks": 2, "cpus": 4, **resources})
    return Job(
        name="a", entry="entries.survey", layout="gang", sharding=Sharding(mode="whole"), resources=asked
    )


def policy(**site):
    return SlurmExecutor(replace(SITE, **site)).limit_policy


def test_slurm_limits_follow_qos_and_association_precedence_rather_than_strictness(slurm):
    slurm.text.update(own="MaxJobs=4(0) MaxSubmitJobs=50(3)", top="MaxJobs=2(0)")
    assert ClusterFacts().user_limits().max_jobs == 4
    slurm.qos["normal"] = {"maxjobspu": "10", "maxtrespu": "cpu=8,mem=2G"}
    slurm.qos["part"] = {"maxjobspu": "20", "maxtrespu": "cpu=16"}
    limits = ClusterFacts().user_limits()
    assert (limits.max_jobs, limits.max_submit, limits.tres_per_user) == (20, 50, {"cpu": 16, "mem": 2048})
    slurm.qos["normal"]["flags"] = "DenyOnLimit,OverPartQOS"
    assert ClusterFacts().user_limits().max_jobs == 10
    assert ClusterFacts().user_limits(account="first").max_submit == 1
    slurm.text["enforce"] = "associations"
    assert ClusterFacts().user_limits().max_jobs == math.inf


def test_group_limits_of_all_parent_accounts_apply(slurm):
    slurm.text.update(
        own="GrpTRES=node=6(0) GrpTRESMins=cpu=500(10)", top="GrpTRES=node=3(1) GrpTRESMins=cpu=900(800)"
    )
    slurm.text["normal"] = "GrpTRESMins=cpu=N(5),gres/gpu=70(30)"
    limits = ClusterFacts().user_limits()
    left = {each.tres: each.left for each in sorted(limits.select("budget"), key=lambda each: -each.left)}
    assert (limits.tres_per_job, left) == ({"node": 3}, {"cpu": 100, "gres/gpu": 40})
    slurm.qos["normal"] = {"limitfactor": "2.000000"}
    assert ClusterFacts().user_limits().tres_per_job == {"node": 6}


def test_time_limit_warning_names_its_source_and_a_qos_can_override_the_partition_limit(slurm):
    check, jobs = SlurmExecutor(SITE).check_requests, [gang(time_seconds=100_000)]
    assert "partition cpu allows 1440 min" in check(jobs)[0]
    slurm.qos["normal"] = {"flags": "PartitionTimeLimit"}
    assert not check(jobs)
    slurm.qos["normal"]["maxwall"] = "1-01:00:00"
    assert "QOS normal allows 1500 min" in check(jobs)[0]


@pytest.mark.not_quick
@pytest.mark.parametrize(
    ("limit", "asked", "key", "value"),
    [
        ({"maxtrespu": "node=3"}, {"spare_nodes": 2}, "spare_nodes", 1),
        ({"maxtres": "gres/gpu=7"}, {"tasks": 12, "cpus": 1, "gpus": 1, "node_groups": (4,)}, "tasks", 4),
        ({"maxtrespernode": "cpu=2"}, {}, "cpus", 2),
        ({"maxtrespernode": "gres/gpu=2"}, {"tasks": 8, "cpus": 1, "gpus": 1}, "tasks_per_node", 2),
        ({"grptres": "mem=2G"}, {"memory_bytes": 4 << 30}, "memory_bytes", 1 << 30),
        ({"maxtresmins": "cpu=240"}, {}, "time_seconds", 1800),
    ],
)
def test_job_exceeding_a_qos_limit_is_rejected_with_a_fix_that_works(slurm, limit, asked, key, value):
    slurm.qos["part"] = limit
    with pytest.raises(SubmissionError, match="QOS part allows") as refusal:
        check_limits(policy(), [gang(**asked)])
    assert refusal.value.fix.endswith(f"--set jobs.a.resources.{key}={value}")
    assert not check_limits(policy(), [gang(**asked | {key: value})])
    assert not check_limits(policy(partition="cpu,free"), [gang(**asked)])


def test_qos_cpu_limit_applies_to_the_sum_of_gang_parts_but_to_single_array_tasks(slurm):
    slurm.qos["normal"] = {"maxtrespu": "cpu=4"}
    assert not check_limits(policy(), [replace(gang(tasks=100), layout="array")])
    with pytest.raises(SubmissionError, match="5 CPUs"):
        check_limits(policy(), [gang(cpus=1, parts=(GangPart(ranks=1, cpus=2), GangPart(ranks=1, cpus=3)))])


def test_a_closed_account_is_refused_unless_a_plugin_may_choose_another_qos(slurm):
    slurm.text["own"] = "MaxSubmitJobs=0(0)"
    with pytest.raises(SubmissionError, match=r"account sub allows 0 jobs \(MaxSubmitJobs\)"):
        check_limits(policy(), [gang()])
    slurm.text["config"] = "JobSubmitPlugins = lua"
    assert "MaxSubmitJobs" in check_limits(policy(), [gang()])[0]


def test_exhausted_account_hours_give_one_warning_for_all_jobs(slurm):
    slurm.text["top"] = "GrpTRESMins=billing=600(601),gres/gpu=0(0)"
    [warning] = check_limits(policy(), [gang(), replace(gang(cpus=1), name="b")])
    assert warning.startswith("a and 1 more: account top has 0.0 of 10.0 hours of billing units left")


@pytest.mark.parametrize(
    ("enforce", "minutes", "is_blocked"),
    [("limits,safe", "600(500)", True), ("limits", "600(500)", False), ("limits", "600(600)", True)],
)
def test_detaching_driver_reports_when_slurm_will_hold_a_job_for_lack_of_hours(
    slurm, tmp_path, monkeypatch, enforce, minutes, is_blocked
):
    slurm.text.update(enforce=enforce, top=f"GrpTRESMins=cpu={minutes}")
    monkeypatch.setattr(client, "_run_sbatch", lambda *_: "Submitted batch job 7")
    url = str(tmp_path / "run")
    executor = SlurmExecutor(replace(SITE, nodes_can_submit=False))
    run_recipe(Recipe(name="r", inputs={}, jobs=(gang(),)), url, executor, detach=True)
    [token] = folders_of(url)["a"].launch_order()
    slurm.text["squeue"] = f"tokenmill-a-{token}-c0|7|me|PENDING|cpu|None"  # SLURM has not examined it yet
    leave_gate(url, executor)
    assert [event.details["cause"] for event in read_events(url).values()] == ["hours"] * is_blocked
    slurm.text["squeue"] = slurm.text["squeue"].replace("None", "Dependency")
    check_queue(url, math.inf)  # as from cron, which would otherwise end the wait and alert again later
    assert WaitEpisode(url, "a").lacks_hours() == is_blocked


@pytest.mark.parametrize(
    ("limit", "site", "ranks", "kind"),
    [
        ({"maxtrespu": "node=2"}, {}, 2, "gate"),
        ({"maxtrespu": "node=3"}, {}, 2, "job"),
        ({"maxtrespu": "gres/gpu=2"}, {}, 2, "job"),
        ({"maxtrespu": "gres/gpu=8"}, {"whole_nodes": True}, 2, "gate"),
        ({"maxjobspu": "1"}, {}, 2, "gate"),
        ({"maxjobspu": "1"}, {"partition": "free", "gpu_partition": "cpu"}, 2, "job"),
        ({}, {"max_jobs": 1}, 2, "gate"),
        ({}, {}, 8, "gate"),
    ],
)
def test_controller_job_switches_to_gate_mode_if_it_would_block_work_under_user_limits(
    slurm, caplog, limit, site, ranks, kind
):
    slurm.qos["part"] = limit
    assert policy(**site).choose_controller("job", [gang(tasks=ranks, gpus=1)]) == kind
    assert ("becomes a gate" in caplog.text) == (kind == "gate")


def test_controller_job_that_would_occupy_a_whole_node_logs_a_warning(slurm, caplog):
    slurm.text["partition"] = "OverSubscribe=EXCLUSIVE"
    assert policy().choose_controller("job", [gang()]) == "job"
    assert "holds a whole node" in caplog.text


@pytest.mark.parametrize("limit", [{"maxsubmitpu": "1"}, {"mintres": "gres/gpu=1"}, {"maxtres": "mem=500M"}])
def test_controller_job_that_the_qos_limits_never_allow_is_rejected(slurm, caplog, limit):
    policy().check_controller("gate")
    slurm.qos["normal"] = limit
    with pytest.raises(SubmissionError, match="write controllers"):
        policy().check_controller("gate")
    policy().check_controller("process")
    assert "no gate can continue" in caplog.text


@pytest.mark.parametrize(
    ("top", "reason", "leaves"),
    [
        ("GrpTRES=cpu=8(1)", "AssocGrpCpuLimit", True),
        ("GrpTRES=cpu=20(19)", "AssocGrpCpuLimit", False),
        ("", "AssocGrpCpuLimit", True),
        ("", "AssocGrpGRES", False),
        ("GrpTRESMins=cpu=900(800)", "AssocGrpCPUMinutesLimit", True),
        ("GrpTRESMins=gres/gpu=900(900)", "AssocGrpGRESMinutes", False),
    ],
)
def test_running_controller_exits_only_if_that_may_unblock_a_pending_job(slurm, top, reason, leaves):
    slurm.text["top"] = top
    [own] = find_smallest_request(gang(tasks=1, cpus=1), SITE, ClusterFacts())
    assert (
        bool(explain_wait(reason, own, find_smallest_request(gang(gpus=1), SITE, ClusterFacts()))) == leaves
    )


def test_last_queue_slot_under_the_submit_limit_is_reserved_for_the_controller_job(slurm):
    slurm.qos["part"] = {"maxsubmitpu": "4"}
    assert policy().has_room_for_standby()
    slurm.text["squeue"] = "cpu|sub|normal\ncpu|sub|other\nfree|sub|normal\n"
    own = policy()
    assert not own.has_room_for_standby()
    own.keep_slot("#SBATCH --array=0-1", Resources())
    own.keeps_slot = True
    own.keep_slot("#SBATCH --array=0-0", Resources())
    own.keep_slot("#SBATCH --array=0-1\n#SBATCH --partition=free", Resources())
    assert not own.leaves_rest_to_gate
    with pytest.raises(QueueFullError):
        own.keep_slot("#SBATCH --array=0-1", Resources())
    assert own.leaves_rest_to_gate


def test_gate_job_requests_10_minutes_and_each_standby_job_requests_more(slurm, tmp_path, monkeypatch):
    names = []
    monkeypatch.setattr(controller, "submit", lambda name, *_: names.append(name) or "1")
    executor = SlurmExecutor(replace(SITE, flags={"time": "120"}))
    controller.start_controller(str(tmp_path), "gate", executor)
    for minutes in (10, 40, 120):
        script = tmp_path / "controllers" / names[-1].split("-")[-2] / "controller.sbatch"
        assert f"--time={minutes}\n" in script.read_text()
        monkeypatch.setenv("SLURM_JOB_NAME", names[-1])
        with executor.standby(str(tmp_path), "gate", str(minutes)):
            pass


def test_time_min_is_added_only_if_a_reservation_would_delay_the_job(slurm):
    script = "#SBATCH --time=600\n"
    slurm.reserve(700)
    slurm.reserve(100, "n[1-3]")
    assert policy().shortener.with_minimum(script, 450) == script
    slurm.reserve(200, "n[4-6]")
    assert policy().shortener.with_minimum(script, 450) == script + "#SBATCH --time-min=100\n"
    assert policy(shorten_jobs=False).shortener.with_minimum(script, 450) == script


@pytest.mark.parametrize(
    ("minutes", "current", "updates"),
    [
        (200, "0:00", [100]),
        (180, "1:40:00", []),
        (120, "1:40:00", [60]),
        (-5, "10:00", [0]),
        (700, "0:00", []),
    ],
)
def test_time_min_of_a_queued_segment_is_updated_to_fit_before_maintenance(
    slurm, tmp_path, minutes, current, updates
):
    slurm.reserve(minutes)
    slurm.text["squeue"] = f"x|7|cpu|10:00:00|{current}|Dependency|"
    record_min_seconds(str(tmp_path), 450)
    shorten_segment(str(tmp_path), "x")
    assert slurm.updates == [f"TimeMin={each}" for each in updates]


def test_hidden_maintenance_reservation_is_detected_from_the_pending_reason(slurm):
    slurm.text["config"] = "PrivateData = jobs,reservations"
    slurm.text["squeue"] = (
        "x|7|cpu|8:00:00|0:00|ReqNodeNotAvail, Reserved for maintenance|\nx|8|cpu|8:00:00|0:00|Priority|"
    )
    Reservations(ClusterFacts()).update_pending({"x": 450})
    assert slurm.updates == ["TimeMin=60"]


@pytest.mark.parametrize(("num_shards", "seconds"), [(None, 0), (3, 0), (8, 990), (800, 450)])
def test_minimum_time_of_an_array_job_covers_one_shard(num_shards, seconds):
    folder = SimpleNamespace(job=replace(gang(), layout="array"), num_shards=lambda: num_shards)
    assert find_min_seconds(Launch(token="t", folder=folder, num_tasks=2), SITE) == seconds


def test_shortened_job_reads_its_deadline_from_the_time_that_slurm_granted(slurm, tmp_path, monkeypatch):
    monkeypatch.setenv("SLURM_JOB_ID", "7")
    slurm.text["squeue"] = "17 5:00\n7 1-01:00:05\n"
    assert find_seconds_left(str(tmp_path)) == math.inf
    record_min_seconds(str(tmp_path), 450)
    assert find_seconds_left(str(tmp_path)) == 90_005
    monkeypatch.setenv("SLURM_JOB_END_TIME", str(int(time.time()) + 6000))
    assert 5000 < find_seconds_left(str(tmp_path)) <= 6000


def test_limit_error_suggests_a_site_section_whose_qos_allows_the_job(slurm):
    slurm.qos["normal"] = {"maxtres": "node=1"}
    sections = {"far": SiteSection(partition="free", qos="other"), "large": SiteSection(qos="other")}
    with pytest.raises(SubmissionError, match=r"--set jobs\.a\.resources\.section=large$"):
        check_limits(policy(sections=sections), [gang()])
