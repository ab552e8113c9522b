"""Tests of how array tasks take over shards from dead or slow tasks, and of shards that kill their task."""

import contextlib
import os
import signal
import threading
import time
from pathlib import Path
from typing import Any

import pytest
from entries import make_recipe
from run_folders import attempts, outputs, wait_for_workers

from tokenmill.backends.local import LocalExecutor
from tokenmill.backends.processes import ProcessesExecutor
from tokenmill.backends.queues import recipe_status
from tokenmill.errors import JobError
from tokenmill.executors.array import _ArrayTask
from tokenmill.executors.attempt import TaskPosition
from tokenmill.executors.control.driver import run_recipe
from tokenmill.executors.leasing import MANY_TASKS, MAX_LEASE_CONFLICTS, MAX_STANDBY_TASKS
from tokenmill.executors.stop import Stop
from tokenmill.operations.cancel import cancel_shard
from tokenmill.run_folder.jobs.job import Job, Recipe, Resources, Sharding
from tokenmill.run_folder.leases import (
    Heartbeat,
    HeldShard,
    LaunchMonitor,
    Observer,
    Overtaken,
    choose_takeover,
    straggler_seconds,
)
from tokenmill.run_folder.ledger import JobFolder


def only_upper(recipe: Recipe, **resources: Any) -> Recipe:
    upper = recipe.jobs[0]
    placed = Resources(**(vars(upper.resources) | resources))
    return Recipe(
        name=recipe.name, inputs=recipe.inputs, jobs=(Job(**(vars(upper) | {"resources": placed})),)
    )


def folder_of(run: Path) -> JobFolder:
    return JobFolder(recipe_status(str(run))[0].folder)


def in_thread(action: Any) -> threading.Thread:
    thread = threading.Thread(target=action)
    thread.start()
    return thread


@pytest.mark.not_quick
def test_the_shard_of_a_killed_task_is_taken_over_in_the_same_launch(
    text_folder: Path, tmp_path: Path
) -> None:
    flag = tmp_path / "flag"
    recipe = only_upper(make_recipe(text_folder, shards=8, seconds=0.3, kill_flag=str(flag)))
    run_recipe(recipe, str(tmp_path / "reference"), LocalExecutor())
    run = tmp_path / "run"
    flag.touch()  # a signal from outside could come between two attempts
    run_recipe(recipe, str(run), ProcessesExecutor(3))
    folder = folder_of(run)
    assert outputs(run) == outputs(tmp_path / "reference")
    assert len(folder.launch_order()) == 1
    [lost] = [record for record in attempts(run, "upper") if record["outcome"] not in ("done", "late")]
    leases = folder.leased(folder.launch_order()[0])
    assert leases[int(str(lost["shard"]))] == 1
    assert sum(leases.values()) == 1


@pytest.mark.slow
def test_shard_of_a_frozen_task_is_taken_over_after_its_lease_expires(
    text_folder: Path, tmp_path: Path
) -> None:
    recipe = only_upper(make_recipe(text_folder, shards=6, seconds=0.2), lease_seconds=2.0)
    run = tmp_path / "run"
    frozen: list[int] = []

    def freeze() -> None:
        frozen.append(wait_for_workers(run, 2)[0])
        os.kill(frozen[0], signal.SIGSTOP)

    freezer = in_thread(freeze)
    try:
        run_recipe(recipe, str(run), ProcessesExecutor(2))
    finally:
        freezer.join()
    with pytest.raises(ProcessLookupError):  # it does not outlive the run, or the driver would wait for it
        os.kill(frozen[0], signal.SIGKILL)
    assert folder_of(run).done() == set(range(6))
    assert len(folder_of(run).launch_order()) == 1


@pytest.mark.not_quick
def test_straggling_shard_is_run_by_a_second_task_and_the_slow_attempt_is_interrupted(
    text_folder: Path, tmp_path: Path
) -> None:
    flag = tmp_path / "flag"
    flag.touch()  # the first to come is slow: it removes the flag and sleeps
    recipe = only_upper(
        make_recipe(text_folder, shards=10, seconds=0.05, slow_flag=str(flag), slow_seconds=3600.0),
        lease_seconds=3.0,
    )
    run = tmp_path / "run"
    run_recipe(recipe, str(run), ProcessesExecutor(2))  # it does not wait for the straggler
    tried = attempts(run, "upper")
    assert len(tried) == 11
    deadline = time.monotonic() + 20
    while not any(record["outcome"] == "late" for record in attempts(run, "upper")):
        assert time.monotonic() < deadline, "the straggler was not interrupted"
        time.sleep(0.05)
    data = {path.name.split(".")[1] for path in Path(folder_of(run).at("data")).rglob("*.jsonl")}
    assert data == {str(record["attempt"]) for record in folder_of(run).commits()}


@pytest.mark.not_quick
def test_task_that_fails_every_shard_stops_before_trying_them_all(text_folder: Path, tmp_path: Path) -> None:
    recipe = only_upper(make_recipe(text_folder, shards=40, fail_on="", broken=True))
    with pytest.raises(JobError, match="of 40 shards failed: shard"):
        run_recipe(recipe, str(tmp_path / "run"), ProcessesExecutor(2))
    assert len(attempts(tmp_path / "run", "upper")) < 40


@pytest.mark.not_quick
def test_out_of_memory_shard_is_retried_with_more_memory_up_to_the_cap(
    text_folder: Path, tmp_path: Path
) -> None:
    recipe = only_upper(
        make_recipe(text_folder, shards=3, hungry_on="line 0 000"),
        memory_bytes=100_000_000,
        max_memory_bytes=200_000_000,
    )
    run = tmp_path / "run"
    with pytest.raises(JobError, match=r"out of memory with 0\.2 GB; raise max_memory_bytes"):
        run_recipe(recipe, str(run), ProcessesExecutor(1))
    failed = [record for record in attempts(run, "upper") if record["shard"] == 0]
    assert [record["memory_bytes"] for record in failed] == [100_000_000, 150_000_000, 200_000_000]
    assert {record["class"] for record in failed} == {"oom"}
    assert folder_of(run).done() == {1, 2}


@pytest.mark.not_quick
def test_shard_that_repeatedly_kills_its_task_fails_without_blocking_other_shards(
    text_folder: Path, tmp_path: Path
) -> None:
    recipe = only_upper(make_recipe(text_folder, shards=5, deadly_on="line 0 000"), max_lost=3)
    run = tmp_path / "run"
    with pytest.raises(JobError, match=r"the shard's task ended 3 times before the shard was done"):
        run_recipe(recipe, str(run), ProcessesExecutor(2))
    assert folder_of(run).done() == {1, 2, 3, 4}
    lost = [record for record in attempts(run, "upper") if record["shard"] == 0]
    assert [record["outcome"] for record in lost] == ["lost"] * 3
    run_recipe(make_recipe(text_folder, shards=5), str(tmp_path / "other"), LocalExecutor())


def test_shard_takeover_prefers_silent_tasks_and_then_the_slowest_straggler() -> None:
    held = [
        HeldShard(shard=1, generation=0, is_silent=False, seconds=9.0),
        HeldShard(shard=2, generation=1, is_silent=False, seconds=99.0),
        HeldShard(shard=3, generation=0, is_silent=False, seconds=12.0),
    ]
    assert choose_takeover(held, 10.0) == held[2]
    assert choose_takeover(held, 20.0) is None
    silent = HeldShard(shard=4, generation=2, is_silent=True, seconds=0.0)
    assert choose_takeover([*held, silent], 10.0) == held[2]  # three tasks of this launch fell silent over it
    silent = HeldShard(shard=4, generation=1, is_silent=True, seconds=0.0)
    assert choose_takeover([*held, silent], 10.0) == silent


def test_straggler_threshold_is_derived_from_the_durations_of_finished_shards() -> None:
    assert straggler_seconds([1.0, 1.0]) == float("inf")
    assert straggler_seconds([1.0] * 99 + [50.0]) == 3.0
    assert straggler_seconds([0.001] * 50) == 0.5


def test_missing_heartbeats_are_timed_by_the_observers_own_clock(tmp_path: Path) -> None:
    now = 0.0
    folder = JobFolder(str(tmp_path))
    folder.write_job(Job(name="j", entry="x.y"), "0" * 64, {})
    observer = Observer(folder, "one", lease_seconds=0.2, clock=lambda: now)
    elsewhere = {"task": 0, "state": "working", "machine": "another", "pid": 1, "process_started": "1"}
    assert not observer.is_silent(0, elsewhere | {"number": 1})
    now += 0.3
    assert not observer.is_silent(0, elsewhere | {"number": 2})
    now += 0.3
    assert observer.is_silent(0, elsewhere | {"number": 2})
    assert observer.is_silent(1, elsewhere | {"number": 9, "state": "ended"})
    gone = elsewhere | {"number": 3, "machine": observer._machine, "pid": 2**22 - 1}
    assert observer.is_silent(2, gone)


@pytest.mark.parametrize(
    ("left", "alive"), [({0}, False), (set(), False), ({0, 1}, True), ({1}, True), (None, True)]
)
def test_launch_counts_as_alive_while_one_of_its_tasks_may_still_start(
    tmp_path: Path, left: set[int] | None, alive: bool
) -> None:
    folder = JobFolder(str(tmp_path))
    folder.write_job(Job(name="j", entry="x.y"), "0" * 64, {})
    now = 0.0
    vital = LaunchMonitor(lambda: now)

    def is_alive() -> bool:
        return vital.is_alive(folder, "one", 2, lease_seconds=3.0, left=lambda: left)

    assert is_alive(), "none has begun"
    folder.write_heartbeat("one", {"task": 0, "number": 1, "state": "working", "machine": "another"})
    now = 1.0
    assert is_alive()
    now = 3.9
    assert is_alive()
    now = 4.5  # task 0 is frozen; task 1 waits, or died before its first word
    assert is_alive() is alive


def test_shard_lease_age_is_measured_by_the_storage_clock(tmp_path: Path) -> None:
    folder = JobFolder(str(tmp_path))
    folder.write_job(Job(name="j", entry="x.y"), "0" * 64, {})
    folder.lease("one", 3, {"task": 7})
    lease = Path(folder.at("leases/one/00003.json"))
    folder.write_heartbeat("one", {"task": 0, "state": "idle"})
    own = Path(folder.at("heartbeats/one/0.json"))
    for path, moment in ((lease, 1_000.0), (own, 1_040.0)):  # a store whose clock is decades behind
        os.utime(path, (moment, moment))
    observer = Observer(folder, "one", lease_seconds=60.0, clock=lambda: 7.0)
    assert observer.held({3})[0].seconds == 0.0
    observer.set_clock(0)
    assert observer.held({3})[0].seconds == 40.0


def test_task_whose_shard_is_committed_is_interrupted_only_in_interruptible_sections(tmp_path: Path) -> None:
    folder = JobFolder(str(tmp_path))
    folder.write_job(Job(name="j", entry="x.y", resources=Resources(lease_seconds=0.3)), "0" * 64, {})
    folder.commit({"shard": 4})
    with Heartbeat(folder, "one", 0, "here") as heart, heart.working_on(4):
        time.sleep(0.2)  # a commit, say: nothing happens
        with pytest.raises(Overtaken), heart.interruptible():
            time.sleep(30)
        beat = folder.heartbeat("one", 0)
        assert beat is not None
        assert (beat["shard"], beat["state"]) == (4, "working")
    ended = folder.heartbeat("one", 0)
    assert ended is not None
    assert ended["state"] == "ended"
    assert ended["number"] > beat["number"]


@pytest.mark.not_quick
def test_cancelled_shard_is_interrupted_while_the_other_shards_continue(
    text_folder: Path, tmp_path: Path
) -> None:
    recipe = only_upper(
        make_recipe(text_folder, shards=6, slow_flag=str(tmp_path / "flag"), slow_seconds=60.0),
        lease_seconds=2.0,
    )
    (tmp_path / "flag").touch()
    run = tmp_path / "run"
    reported: list[str] = []

    def cancel_it() -> None:
        wait_for_workers(run, 1)
        [slow] = [record["shard"] for record in attempts(run, "upper") if record["outcome"] == "running"]
        reported.append(cancel_shard(str(run), f"upper/{slow}"))

    thread = in_thread(cancel_it)
    with pytest.raises(JobError, match=r"1 of 6 shards failed: shard \d: cancelled by hand"):
        run_recipe(recipe, str(run), ProcessesExecutor(1))
    thread.join()
    assert "quarantined" in reported[0]
    run_recipe(recipe, str(run), ProcessesExecutor(1), retry_failed=True)
    assert folder_of(run).done() == set(range(6))
    assert cancel_shard(str(run), "upper/0") == "upper/0: the shard is already done"


def test_task_lists_the_leases_again_after_repeated_lease_conflicts(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    folder = JobFolder(str(tmp_path))
    folder.write_job(Job(name="j", entry="x.y", sharding=Sharding(mode="count", count=60)), "0" * 64, {})
    sharer = _ArrayTask(
        folder, TaskPosition(launch="one", num_tasks=2), Stop(), Heartbeat(folder, "one", 0, "here")
    )
    shards = iter(sharer._lease_next, None)
    assert [next(shards).index, next(shards).index] == [0, 1]  # the second one was listed
    for index in range(2, 50):
        assert folder.lease("one", index, {"task": 1})
    tried: list[int] = []
    lease = folder.lease
    monkeypatch.setattr(
        folder, "lease", lambda launch, index, holder: tried.append(index) or lease(launch, index, holder)
    )
    assert [shard.index for shard in shards] == list(range(50, 60))
    assert tried == [*range(2, 2 + MAX_LEASE_CONFLICTS), *range(50, 60)]


def test_only_a_limited_number_of_idle_tasks_stay_on_standby(tmp_path: Path) -> None:
    folder = JobFolder(str(tmp_path))
    folder.write_job(Job(name="j", entry="x.y"), "0" * 64, {})

    def stay(num_held: int) -> list[bool]:
        launch = f"l{num_held}"
        places = [TaskPosition(launch=launch, index=index, num_tasks=MANY_TASKS + 1) for index in range(20)]
        hearts = [Heartbeat(folder, launch, place.index, "here") for place in places]
        pairs = zip(places, hearts, strict=True)
        return [_ArrayTask(folder, place, Stop(), heart)._claim_standby(num_held) for place, heart in pairs]

    assert sum(stay(3)) == 3
    assert stay(100) == [True] * MAX_STANDBY_TASKS + [False] * (20 - MAX_STANDBY_TASKS)
    assert folder.launch_order() == []


def test_two_tasks_finishing_together_do_not_both_abandon_an_unfinished_shard(
    tmp_path: Path, monkeypatch: Any
) -> None:
    folder = JobFolder(str(tmp_path))
    job = Job(name="j", entry="entries.numbered", sharding=Sharding(mode="count", count=1))
    folder.write_job(job, "0" * 64, {})
    with Heartbeat(folder, "one", 2, "here"):  # this task ends without its shard
        folder.lease("one", 0, {"task": 2})
    count = _ArrayTask._claim_standby

    def work(index: int) -> None:
        with Heartbeat(folder, "one", index, "here") as heartbeat:
            place = TaskPosition(launch="one", index=index, num_tasks=3)
            _ArrayTask(folder, place, Stop(), heartbeat).run(None)

    def count_after_the_other(task: _ArrayTask, num_held: int) -> bool:
        """Task 1 decides while task 0 is about to, and task 0 then leaves."""
        if task._place.index == 0:
            work(1)
            return False
        return count(task, num_held)

    monkeypatch.setattr(_ArrayTask, "_claim_standby", count_after_the_other)
    work(0)
    assert folder.done() == {0}


def test_task_takes_over_the_shards_of_dead_tasks_before_exiting(tmp_path: Path) -> None:
    folder = JobFolder(str(tmp_path))
    folder.write_job(
        Job(name="j", entry="entries.numbered", sharding=Sharding(mode="count", count=4)), "0" * 64, {}
    )
    with contextlib.ExitStack() as stack:
        hearts = [stack.enter_context(Heartbeat(folder, "one", task, "here")) for task in range(4)]
        for task in (1, 2, 3):
            stack.enter_context(hearts[task].working_on(task))
            folder.lease("one", task, {"task": task})
            folder.lease("one.hands", task - 1, {"task": 9})
        for beat in sorted(tmp_path.glob("*beats/one/*"))[2:]:
            os.utime(beat, (0, 0))
        _ArrayTask(folder, TaskPosition(launch="one", num_tasks=MANY_TASKS + 1), Stop(), hearts[0]).run(None)
    assert folder.done() == {0, 2, 3}
