"""The warning of tasks that fit no node."""

from unittest.mock import create_autospec

import pytest

from tokenmill import recipes
from tokenmill.backends.local import LocalExecutor
from tokenmill.backends.slurm.executor import SlurmExecutor
from tokenmill.executors.demands import JobSize
from tokenmill.executors.planning.shortages import describe_shortages
from tokenmill.run_folder.jobs.job import Job, Resources


def warnings(num_bytes, executor):
    whole = recipes.load_recipe("dclm", ["jobs.ngrams.config.sparse=false"], need_inputs=False)
    [job] = [job for job in whole.jobs if job.name == "ngrams"]
    lines = describe_shortages(job, JobSize(input_bytes=num_bytes, num_shards=16), executor)
    return [line for line in lines if "memory" in line]


def test_plan_warns_when_a_bloom_filter_exceeds_local_memory():
    assert not warnings(1e6, LocalExecutor())
    [line] = warnings(1e14, LocalExecutor())
    assert "each task of ngrams is expected to need 67" in line


@pytest.mark.parametrize(("limit", "count"), [(10**11, 1), (10**12, 0), (Resources().memory_bytes, 0)])
def test_memory_shortage_warning_on_slurm_uses_the_known_node_memory(limit, count):
    executor = create_autospec(SlurmExecutor, instance=True)
    executor.bounded.return_value = Resources(max_memory_bytes=limit)
    assert len(warnings(1e12, executor)) == count


def test_plan_warns_when_scratch_space_exceeds_the_local_disk(monkeypatch):
    monkeypatch.setattr("tokenmill.base.system.is_in_memory", lambda _: False)
    little, much = (Job(name="a", entry="a.b", resources=Resources(scratch_bytes=n)) for n in (1, 10**18))
    assert not describe_shortages(little, JobSize(), LocalExecutor())
    assert "set TMPDIR to a larger disk" in describe_shortages(much, JobSize(), LocalExecutor())[0]
