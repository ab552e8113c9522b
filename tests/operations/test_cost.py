"""Tests of usage accounting: sums over attempts and tasks, including running, lost and late attempts."""

import time

import ledgers
import pytest
from ledgers import attempt, launch, make_run

from tokenmill import storage
from tokenmill.operations import cost
from tokenmill.operations.cost import Prices, UsageTracker


@pytest.fixture
def folder(tmp_path):
    folder = make_run(tmp_path / "run", {"upper": 4}, {})["upper"]
    launch(folder, "aaaaaaaa")
    return folder


def tried(folder, shard, outcome, **values):
    """An attempt that took ten seconds from second 1000 on, on one task."""
    values = {"started": 1000.0, "ended": 1010.0, "seconds": 10.0, "task": 0, "rank": 0} | values
    return attempt(folder, shard, f"aaaaaaaa-{shard}", outcome, **values)


def test_task_usage_spans_from_its_first_attempt_to_its_last_including_gaps(folder):
    tried(folder, 0, "done", cpu_seconds=7.0, max_rss_bytes=5_000)
    tried(folder, 1, "done", started=1020.0, ended=1030.0, cpu_seconds=2.0, max_rss_bytes=3_000)
    tried(folder, 2, "done", task=1)
    usage = UsageTracker(folder, Prices(core_hour=36.0)).poll()
    assert usage.task_seconds == 40.0  # 30 of task 0, 10 of task 1
    assert usage.attempt_seconds == 30.0
    assert usage.core_hours == pytest.approx(40 / 3600)
    assert usage.used_core_hours == pytest.approx(9 / 3600)
    assert usage.cost == pytest.approx(0.4)
    assert (usage.tasks, usage.launches, usage.max_rss_bytes) == (2, 1, 5_000)
    assert usage.mean_seconds == 10.0


def test_task_usage_includes_idle_time_reported_by_heartbeats(folder):
    tried(folder, 0, "done")
    beat = {"task": 0, "state": "ended", "uptime_seconds": 55.0, "rss_bytes": 9_000, "number": 3}
    storage.write_atomic(folder.at("heartbeats", "aaaaaaaa", "0.json"), storage.dump_json(beat))
    account = UsageTracker(folder)
    for usage in (
        account.poll(),
        account.poll(),
        UsageTracker(folder, Prices()).update(folder.attempts(), alive=True),
    ):
        assert (usage.task_seconds, usage.max_rss_bytes, usage.tasks) == (55.0, 9_000, 1)


def test_usage_tracker_reads_a_limited_number_of_heartbeats_per_poll(folder, monkeypatch):
    monkeypatch.setattr(cost, "_MAX_HEARTBEATS", 3)
    account = UsageTracker(folder)
    for seconds, expected in ((10.0, [80.0]), (20.0, [110.0, 140.0, 160.0])):
        for task in range(8):
            beat = {"task": task, "state": "working", "uptime_seconds": seconds}
            storage.write_atomic(folder.at("heartbeats", "aaaaaaaa", f"{task}.json"), storage.dump_json(beat))
        assert [account.poll().task_seconds for _ in expected] == expected


def test_late_failed_and_lost_attempts_count_as_wasted_core_hours(folder):
    tried(folder, 0, "done")
    tried(folder, 1, "late")
    tried(folder, 2, "error", **{"class": "disk"})
    tried(folder, 3, "lost", **{"class": "node"})
    attempt(folder, 3, "aaaaaaaa-x", "forgiven", started=1.0, ended=2.0, seconds=1.0)
    usage = UsageTracker(folder).poll()
    assert usage.wasted_core_hours == pytest.approx(31 / 3600)
    assert usage.attempts == {"done": 1, "late": 1, "error": 1, "lost": 1, "forgiven": 1}
    assert usage.failures == {"disk": 1, "node": 1, "error": 1}


def test_running_attempt_counts_until_now_and_its_usage_is_updated_when_it_ends(folder):
    record = tried(folder, 0, "running", started=time.time() - 100)
    account = UsageTracker(folder)
    assert 100 <= account.poll().task_seconds < 160
    dead = account.poll(alive=False)
    assert dead.task_seconds == 0.0  # the time of its death is unknown
    assert (dead.attempts, dead.failures) == ({"lost": 1}, {"lost": 1})
    assert account.poll(alive=False) == dead
    folder.write_attempt(record | {"outcome": "done", "seconds": 5.0})
    assert account.poll().task_seconds == 5.0
    assert account.poll().attempts == {"done": 1}


def test_attempt_that_died_after_committing_counts_as_done_in_usage(folder):
    folder.ensure_plan()
    attempt(folder, 0, "aaaaaaaa-0", "running", started=time.time(), task=0)
    attempt(folder, 0, "aaaaaaaa-1", "running", started=time.time(), task=1)
    ledgers.commit(folder, 0, "aaaaaaaa-0", seconds=4.0)
    usage = UsageTracker(folder).poll(alive=False)
    assert usage.attempts == {"done": 1, "lost": 1}
    assert (usage.failures, usage.done_seconds) == ({"lost": 1}, 4.0)
    assert usage == UsageTracker(folder, Prices()).update(folder.attempts(), alive=False)


def test_usage_of_a_running_attempt_is_capped_by_its_last_heartbeat(folder):
    tried(folder, 0, "running", started=time.time() - 1000)
    beat = {"task": 0, "state": "working", "uptime_seconds": 30.0, "shard": 0, "seconds": 20.0}
    storage.write_atomic(folder.at("heartbeats", "aaaaaaaa", "0.json"), storage.dump_json(beat))
    assert UsageTracker(folder).poll().task_seconds == 30.0
    dead = UsageTracker(folder).poll(alive=False)
    assert dead.task_seconds == 30.0
    assert dead.wasted_core_hours == pytest.approx(20 / 3600)


def test_usage_tracker_reads_finished_attempt_records_only_once(folder, monkeypatch):
    for shard in range(4):
        tried(folder, shard, "done")
    account = UsageTracker(folder)
    first = account.poll()
    monkeypatch.setattr(storage, "read_json", pytest.fail)
    assert account.poll() == first


def test_gang_ranks_count_as_separate_tasks_but_one_attempt(folder):
    tried(folder, 0, "done")
    attempt(folder, 0, "aaaaaaaa-0", "done", rank=1, task=0, started=1000.0, seconds=10.0)
    usage = UsageTracker(folder).poll()
    assert (usage.tasks, usage.attempts, usage.task_seconds) == (2, {"done": 1}, 20.0)


def test_usage_total_adds_counts_and_hours_and_takes_the_maximum_of_memory(folder):
    one = cost.Usage(attempts={"done": 2}, failures={"oom": 1}, core_hours=1.0, max_rss_bytes=5, cost=2.0)
    two = cost.Usage(attempts={"done": 1, "late": 1}, core_hours=0.5, max_rss_bytes=9, memory_bytes=10)
    both = cost.total([one, two])
    assert both.attempts == {"done": 3, "late": 1}
    assert (both.core_hours, both.max_rss_bytes, both.memory_bytes, both.cost) == (1.5, 9, 10, 2.0)
    assert cost.total([]) == cost.Usage()
    assert cost.Usage().mean_seconds == 0.0


def test_recorded_prices_are_read_back_from_the_run_folder(tmp_path):
    assert cost.prices_of(str(tmp_path)) == Prices()
    cost.record_prices(str(tmp_path), Prices(core_hour=0.5, gpu_hour=2.0))
    assert cost.prices_of(str(tmp_path)) == Prices(core_hour=0.5, gpu_hour=2.0)


def test_cost_includes_both_core_hours_and_gpu_hours(tmp_path, monkeypatch):
    folder = make_run(tmp_path / "run", {"upper": 1}, {})["upper"]
    tried(folder, 0, "done", seconds=3600.0)
    record = folder.record
    record["job"]["resources"] |= {"gpus": 4, "cpus": 8}
    usage = UsageTracker(folder, Prices(core_hour=0.1, gpu_hour=2.0)).update(folder.attempts(), alive=True)
    assert (usage.core_hours, usage.gpu_hours) == (8.0, 4.0)
    assert usage.cost == pytest.approx(8.8)
