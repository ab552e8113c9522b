"""Tests of the sentences of ``tokenmill explain``, from hand-written job records and a fake SLURM."""

import os
import re
import socket
import time
from pathlib import Path
from typing import Any

import pytest
from entries import lab_site, make_recipe
from ledgers import attempt, commit, launch, make_run
from run_folders import attempts

from tokenmill import storage
from tokenmill.backends.local import LocalExecutor
from tokenmill.backends.processes import ProcessesExecutor
from tokenmill.backends.slurm.executor import SlurmExecutor
from tokenmill.base.system import start_time
from tokenmill.errors import ConfigError
from tokenmill.executors.control.driver import run_recipe
from tokenmill.operations.explain import Explanation, explain, reason_in_words
from tokenmill.operations.verify import repair, verify
from tokenmill.run_folder.ledger import JobFolder


@pytest.fixture
def run(tmp_path: Path) -> Path:
    return tmp_path / "run ü"


@pytest.fixture
def folders(run: Path) -> dict[str, JobFolder]:
    """upper (4 shards), planned, and count, which comes after it."""
    made = make_run(run, {"upper": 4, "count": 1}, {"count": ("upper",)})
    made["upper"].ensure_plan()
    return made


def drive(run: Path) -> None:
    """Pretend that this process drives the run."""
    value = {"host": socket.gethostname(), "pid": os.getpid(), "started": start_time(os.getpid())}
    (run / "driver.json").write_bytes(storage.dump_json(value))


def reported(run: Path, target: str) -> Explanation:
    return explain(str(run), target, LocalExecutor())


def text_of(run: Path, target: str) -> str:
    return "\n".join(reported(run, target).sentences)


def test_explain_names_the_parent_job_that_a_job_is_waiting_for(
    run: Path, folders: dict[str, JobFolder]
) -> None:
    commit(folders["upper"], 2, "aa-1")
    found = reported(run, "count")
    assert found.state == "waiting"
    assert found.sentences[0].startswith("count is not planned yet")
    expected = f"it is waiting for upper: 1 of 4 shards are done; `tokenmill explain '{run}' upper` says why"
    assert found.sentences[1:] == (expected,)
    folders["upper"].quarantine(3, "ValueError: no")
    assert "1 of 4 shards are done, 1 quarantined, so it will not complete by itself" in text_of(run, "count")


def test_explain_says_why_no_task_is_working_on_a_shard(run: Path, folders: dict[str, JobFolder]) -> None:
    found = reported(run, "upper")
    assert (found.state, found.sentences) == (
        "waiting",
        (
            "upper is not complete: 0 of 4 shards are done",
            f"nothing is working on the run; continue with `tokenmill resume '{run}'`",
        ),
    )
    assert reported(run, "upper/1").sentences[0] == "upper/1 has not been picked up by a task yet"
    drive(run)
    assert "the driver has not launched it yet" in text_of(run, "upper/1")
    launch(folders["upper"], "aa")
    assert "launch aa is working through the job's shards" in text_of(run, "upper/1")


def test_explain_ignores_the_times_of_a_heartbeat_about_another_shard(
    run: Path, folders: dict[str, JobFolder]
) -> None:
    drive(run)
    launch(folders["upper"], "aa")
    attempt(folders["upper"], 1, "aa-1", "running", started=time.time() - 60)
    heartbeat = {"task": 0, "pid": 4, "state": "working", "seconds": 3600.0, "uptime_seconds": 7200.0}
    folders["upper"].write_heartbeat("aa", heartbeat | {"shard": 0})
    assert "UTC (1 min" in text_of(run, "upper/1")
    folders["upper"].write_heartbeat("aa", heartbeat | {"shard": 1})
    assert "UTC (1 h" in text_of(run, "upper/1")


def test_explain_shows_host_duration_and_progress_message_of_a_running_attempt(
    run: Path, folders: dict[str, JobFolder]
) -> None:
    drive(run)
    launch(folders["upper"], "aa")
    attempt(folders["upper"], 1, "aa-1", "running", started=time.time() - 75, host="n7")
    storage.write_atomic(folders["upper"].at("now.json"), storage.dump_json({"shard": 1, "text": "half way"}))
    found = reported(run, "upper/1")
    assert found.state == "running"
    assert found.sentences[0] == "upper/1 is running"
    pattern = (
        r"attempt aa-1 has been running since .* UTC \(1 min 1[5-9] s\) on n7; "
        r"it says: half way; log: .*00001.aa-1.log"
    )
    assert re.fullmatch(pattern, found.sentences[1])
    job = reported(run, "upper")
    assert job.state == "running"
    assert re.fullmatch("shard 1: " + pattern, job.sentences[1])
    assert len(job.sentences) == 2
    assert "half way" not in text_of(run, "upper/2")


def test_explain_reports_an_attempt_as_lost_when_its_launch_or_process_has_ended(
    run: Path, folders: dict[str, JobFolder]
) -> None:
    launch(folders["upper"], "aa")
    attempt(folders["upper"], 1, "aa-1", "running")
    pattern = r"attempt aa-1 was lost: it started at 2023-11-14 .* on n7, but its launch aa has ended.*"
    found = reported(run, "upper/1")
    assert found.state == "waiting"
    assert found.sentences[0] == "upper/1 is not done, and no task is working on it"
    assert re.fullmatch(pattern, found.sentences[1])
    assert "tokenmill resume" in found.sentences[2]
    assert re.search("shard 1: " + pattern, text_of(run, "upper"))
    drive(run)
    launch(folders["upper"], "bb")  # the driver works, on a newer launch
    assert "aa-1 was lost" in text_of(run, "upper/1")
    mine = {"host": socket.gethostname(), "pid": 2**22 + 1}
    attempt(folders["upper"], 2, "bb-1", "running", **mine)
    assert "bb-1 was lost" in text_of(run, "upper/2")
    attempt(folders["upper"], 2, "bb-2", "running", **(mine | {"pid": os.getpid()}))
    assert reported(run, "upper/2").state == "running"


def test_explain_lists_failed_attempts_and_how_to_retry_a_quarantined_shard(
    run: Path, folders: dict[str, JobFolder]
) -> None:
    upper = folders["upper"]
    attempt(upper, 1, "aa-1", "forgiven", error="ValueError: old")
    attempt(upper, 1, "aa-2", "error", error="ValueError: bad\nline", started=1_700_000_100.0)
    found = reported(run, "upper/1")
    assert found.sentences[0].endswith("; it failed 1 time and will be quarantined after 2 failures")
    assert "aa-1 failed after 10 s on n7, but no longer counts since a resume" in found.sentences[1]
    assert "resume: ValueError: old" in found.sentences[1]
    log = upper.log_url(1, "aa-2")
    assert found.sentences[2] == f"attempt aa-2 failed after 10 s on n7: ValueError: bad line; log: {log}"
    attempt(upper, 1, "aa-3", "error", error="ValueError: worse {x}", started=1_700_000_200.0)
    upper.quarantine(1, "ValueError: worse {x}")
    found = reported(run, "upper/1")
    assert found.state == "failed"
    assert found.sentences[0] == "upper/1 is quarantined after 2 failed attempts: ValueError: worse {x}"
    assert found.sentences[1] == f"`tokenmill resume '{run}'` retries it"
    assert len(found.sentences) == 5
    job = reported(run, "upper")
    assert job.state == "failed"
    assert (
        f"shard 1 is quarantined: ValueError: worse {{x}}; log: {upper.log_url(1, 'aa-3')}" in job.sentences
    )
    assert f"`tokenmill resume '{run}'` retries 1 shard" in job.sentences


def test_explain_reports_an_attempt_that_stopped_on_request(run: Path, folders: dict[str, JobFolder]) -> None:
    attempt(folders["upper"], 0, "aa", "stopped")
    assert "attempt aa stopped on request after 10 s on n7" in text_of(run, "upper/0")


def test_explain_describes_done_shards_late_attempts_and_death_after_commit(
    run: Path, folders: dict[str, JobFolder]
) -> None:
    upper = folders["upper"]
    for shard, seconds in enumerate((10.0, 10.0, 30.0)):
        attempt(upper, shard, f"aa-{shard}", "running" if shard == 1 else "done")
        commit(upper, shard, f"aa-{shard}", seconds=seconds)
    attempt(upper, 2, "bb-1", "late")
    attempt(upper, 2, "bb-2", "running")
    found = reported(run, "upper/2")
    assert found.state == "done"
    assert found.sentences[0] == (
        "upper/2 is done, by attempt aa-2 on n7 at 2023-11-14 22:13:50 UTC; "
        "it took 30 s, 3.0 times the median of 10 s over 3 done shards"
    )
    assert found.sentences[1].startswith("attempt bb-1 was too late: attempt aa-2 committed the shard first")
    assert found.sentences[2].startswith("attempt bb-2 was lost")
    assert len(found.sentences) == 3
    assert "aa-1 committed the shard and died before it could record that" in text_of(run, "upper/1")
    commit(upper, 3, "aa-3", seconds=10.0)
    upper.publish_manifest()
    job = reported(run, "upper")
    assert job.state == "complete"
    assert job.sentences[0].endswith(": 4 shards with a median of 10 s; the slowest, shard 2, took 30 s")
    assert reported(run, "upper/0").state == "done"


def test_explain_reports_a_cancelled_job_and_suggests_resume(
    run: Path, folders: dict[str, JobFolder]
) -> None:
    storage.write_atomic(folders["upper"].at("cancelled.json"), storage.dump_json({"cancelled": 0.5}))
    found = reported(run, "upper")
    assert found.state == "cancelled"
    assert found.sentences[-1].startswith(
        "the job was cancelled at 1970-01-01 00:00:00 UTC; continue with `tokenmill resume"
    )
    assert reported(run, "upper/0").sentences[-1] == found.sentences[-1]


@pytest.mark.not_quick
def test_explain_reports_a_commit_that_was_withdrawn_by_a_repair(text_folder: Path, run: Path) -> None:
    run_recipe(make_recipe(text_folder, shards=3), str(run), ProcessesExecutor(2))
    assert reported(run, "gang").sentences[0].endswith(": 1 shard")
    assert reported(run, "gang/0").state == "done"
    assert len(reported(run, "gang/0").sentences) == 1
    [path, *_] = sorted(run.glob("jobs/upper-*/data/lines/00001.*"))
    path.unlink()
    repair(str(run), verify(str(run)).damages, LocalExecutor())
    assert "was done after" in text_of(run, "upper/1")
    assert "but its commit record was withdrawn" in text_of(run, "upper/1")
    assert "it is waiting for upper: 2 of 3 shards are done" in text_of(run, "count")


def test_explain_shows_the_error_of_the_failing_rank_for_each_gang_attempt(
    text_folder: Path, run: Path
) -> None:
    folder = make_run(run, {"gang": 1}, {})["gang"]
    folder.ensure_plan()
    attempt(folder, 0, "aa", "error", error="GangError: a rank did not finish", rank=0)
    attempt(folder, 0, "aa", "error", error="ValueError: rank 1", rank=1)
    attempt(folder, 0, "bb", "stopped", rank=0, started=1_700_000_100.0)
    attempt(folder, 0, "bb", "error", error="ValueError: rank 2", rank=2, started=1_700_000_100.0)
    sentences = reported(run, "gang/0").sentences
    assert "it failed 2 times" in sentences[0]
    assert "aa failed after 10 s on n7: GangError: a rank did not finish" in sentences[1]
    assert "bb failed after 10 s on n7: ValueError: rank 2" in sentences[2]
    assert sentences[2].endswith("00000.bb.rank2.log")


@pytest.mark.parametrize(
    ("reason", "words"),
    [
        ("Resources", "cores, memory or GPUs"),
        ("Priority", "higher priority"),
        ("Dependency", "have not ended"),
        ("QOSMaxJobsPerUserLimit", "limit of running jobs"),
        ("PartitionTimeLimit", "lower the job's time_seconds"),
        ("ReqNodeNotAvail, UnavailableNodes:n[1-3]", "down, drained or reserved"),
        ("(ReqNodeNotAvail)", "down, drained or reserved"),
        ("QOSGrpNodeLimit", "quality of service"),
        ("AssocGrpBilling", "your account"),
        ("NewInSlurm30", "man squeue"),
    ],
)
def test_slurm_pending_reasons_are_explained_in_plain_words(reason: str, words: str) -> None:
    assert reason_in_words(reason).startswith(f"{reason}: ")
    assert words in reason_in_words(reason)


def test_explain_rejects_an_unknown_job_or_shard(run: Path, folders: dict[str, JobFolder]) -> None:
    for target, message in (("uper", "did you mean 'upper'"), ("upper/4", "below 4"), ("upper/", "nothing")):
        with pytest.raises(ConfigError, match=message):
            reported(run, target)


@pytest.mark.not_quick
def test_explain_on_fake_slurm_covers_running_pending_unreachable_and_lost_tasks(
    text_folder: Path, run: Path, fake_slurm: Any
) -> None:
    # Submit three tasks, of which only one may run, and wait for its first attempt.
    fake_slurm.configure(max_running=1)
    executor = SlurmExecutor(lab_site())
    recipe = make_recipe(text_folder, shards=3, seconds=30.0)
    run_recipe(recipe, str(run), executor, detach=True)
    end = time.monotonic() + 30
    while not attempts(run, "upper") and time.monotonic() < end:
        time.sleep(0.05)
    [first] = attempts(run, "upper")
    shard = first["shard"]

    # One shard is running, two tasks are pending, and the next job waits for its dependency.
    found = explain(str(run), f"upper/{shard}", executor)
    assert found.state == "running"
    assert f"attempt {first['attempt']} has been running since" in found.sentences[1]
    launched = first["launch"]
    upper = explain(str(run), "upper", executor)
    assert upper.state == "running"
    queued = [sentence for sentence in upper.sentences if "queued" in sentence]
    [pending] = {entry["reason"] for entry in fake_slurm.queue()["entries"] if entry["index"] in (1, 2)} - {
        "None"
    }
    assert queued == [f"2 tasks of launch {launched} queued at SLURM: {reason_in_words(pending)}"]
    count = explain(str(run), "count", executor)
    assert count.sentences[1].startswith("it is waiting for upper: 0 of 3 shards are done")
    assert re.fullmatch("1 task of launch .* queued at SLURM: Dependency: .*", count.sentences[2])

    # While squeue fails, explain says that it cannot know the state.
    fake_slurm.fail("squeue", "slurm_load_jobs error: Unable to contact slurm controller", times=-1)
    assert "only the scheduler knows whether it is still running" in "".join(
        explain(str(run), f"upper/{shard}", executor).sentences
    )
    other = (int(str(shard)) + 1) % 3
    assert "SLURM is not responding" in explain(str(run), f"upper/{other}", executor).sentences[-1]

    # Once SLURM has ended all jobs, the attempt is reported as lost.
    fake_slurm.mend("squeue")
    assert fake_slurm.stop()
    lost = explain(str(run), f"upper/{shard}", executor)
    assert "was lost" in lost.sentences[1]
