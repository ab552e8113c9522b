"""A task starts one extraction process for all its shards, and each shard is charged its own time."""

from types import SimpleNamespace

import pytest

from tokenmill.data.extraction import reuse
from tokenmill.data.extraction.budget import Budget
from tokenmill.data.extraction.worker import Worker

TEXT = "The river rose through the night, and the old bridge was closed on Monday."
PAGE = f"<html><body><article><p>{TEXT}</p></article></body></html>"


@pytest.fixture(autouse=True)
def _end_kept_processes():
    reuse._idle.clear()
    yield
    reuse._idle.clear()


def run_shard(index, budget=None):
    task = SimpleNamespace(shard=SimpleNamespace(index=index), num_shards=3, helper_cpu_seconds=0.0)
    with reuse.reusing(Worker("article", budget=budget), task) as worker:
        result = worker.extract(PAGE)
    return worker, result, task.helper_cpu_seconds


def test_shards_share_one_process_that_ends_with_the_last_shard():
    workers, results, charges = zip(*map(run_shard, range(3)), strict=True)
    assert [result.text for result in results] == [TEXT] * 3
    assert workers[0] is workers[2]
    assert workers[0].num_starts == 1
    assert workers[0]._child.running is None
    # The system charges the last shard for the whole process, so that shard gives back the others' time.
    first, second = (result.cpu_seconds for result in results[:2])
    assert charges == pytest.approx((first, second, -first - second))


def test_process_is_not_shared_with_other_settings_or_after_an_error():
    first, _, _ = run_shard(0)
    _, result, _ = run_shard(1, Budget(max_tags=2))
    assert result.reason == "too_many_tags"
    assert first._child.running is None
    with pytest.raises(ZeroDivisionError), reuse.reusing(first, SimpleNamespace(helper_cpu_seconds=0.0)):
        raise ZeroDivisionError
    assert not reuse._idle


@pytest.mark.slow
def test_kept_process_that_was_killed_is_replaced():
    worker, _, _ = run_shard(0)
    worker._child.running.process.kill()
    assert run_shard(1)[1].text == TEXT
    assert worker.num_starts == 2
