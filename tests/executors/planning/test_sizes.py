"""Shards, time and memory follow from the input, where a recipe names none."""

import itertools
from dataclasses import replace

import pytest
import yaml

from tokenmill import recipes
from tokenmill.backends.local import LocalExecutor
from tokenmill.errors import ConfigError
from tokenmill.executors.demands import JobSize
from tokenmill.executors.planning.forecast import granted_resources
from tokenmill.run_folder.graph import lay_out, write_run
from tokenmill.run_folder.jobs.job import Job, Recipe, Resources, Sharding
from tokenmill.run_folder.jobs.plan import make_plan, sample
from tokenmill.run_folder.jobs.sizes import expected_shards, leave_open, sized_resources
from tokenmill.run_folder.jobs.workload import Workload
from tokenmill.run_folder.listing.input_files import InputFile

EXTRACTION = Workload(seconds_per_gb=1600)


def open_job(workload=EXTRACTION, named=(), **values):
    return leave_open(Job(name="a", entry="x.y", inputs={"x": "pages"}, **values), workload, set(named))


def files(count, num_bytes, suffix=".warc.gz"):
    return [InputFile(url=f"/{k}", name=f"{k:05d}{suffix}", num_bytes=num_bytes) for k in range(count)]


@pytest.mark.parametrize("seconds_per_gb", [20, 300, 1600, 20_000])
def test_automatic_shard_size_and_count_stay_bounded_from_10_mb_to_100_tb(seconds_per_gb):
    job = open_job(Workload(seconds_per_gb=seconds_per_gb))
    sizes = [10**power for power in range(7, 15)]
    counts = [expected_shards(job, size) for size in sizes]
    assert counts == sorted(counts)
    assert counts[-1] <= 200_000
    for size, count in zip(sizes, counts, strict=True):
        assert count == 1 or job.workload.seconds(size / count) >= 1
        assert size / count <= 2e9


def test_planner_derives_the_shard_count_from_the_workload():
    assert len(make_plan(open_job(), {"x": files(10, 10**8)})) == 80
    assert len(make_plan(open_job(sharding=Sharding(mode="count")), {"x": files(10, 10**8)})) == 80


def test_sizes_set_in_the_recipe_are_not_overridden_by_automatic_sizing():
    job = open_job(named=["target_bytes", "memory_bytes"], sharding=Sharding(target_bytes=10**9))
    assert (job.sharding.target_bytes, job.sized) == (10**9, ("time_seconds",))
    assert open_job(None).sharding == Sharding()
    assert open_job(Workload(), sharding=Sharding(mode="count")).sharding.count == 1


def test_requested_time_and_memory_grow_with_the_input_up_to_their_caps():
    job = open_job(replace(EXTRACTION, memory_per_byte=10))
    assert sized_resources(job, 1e7, 8, 8) == Resources()
    large = sized_resources(job, 9e13, 180_000, 1000)
    assert (large.memory_bytes, large.time_seconds) == (6 * 10**9, 8 * 3600)
    capped = replace(job, resources=Resources(max_memory_bytes=3 * 10**9, max_time_seconds=7200))
    assert sized_resources(capped, 9e13, 180_000, 1000).memory_bytes == 3 * 10**9
    assert sized_resources(capped, 9e13, 180_000, 1000).time_seconds == 7200


def test_requested_time_is_capped_by_the_partition_limit():
    class Short(LocalExecutor):
        def bounded(self, resources):
            return replace(resources, max_time_seconds=min(resources.max_time_seconds, 7200))

        def obstacle(self, launch):
            return None

    size = JobSize(input_bytes=9e13, num_shards=180_000)
    assert granted_resources(open_job(), size, Short()) == Resources(time_seconds=7200)


def test_workload_with_a_negative_rate_is_rejected():
    with pytest.raises(ConfigError, match=r"seconds_per_gb\n  expected: 0 or more"):
        Workload(seconds_per_gb=-1)


@pytest.mark.not_quick
@pytest.mark.parametrize("share", [0.001, 0.05, 1.0])
@pytest.mark.parametrize("suffix", [".warc.gz", ".txt"])
def test_input_sample_has_the_requested_share_and_no_overlapping_pieces(share, suffix):
    pieces = [piece for part in sample(files(64_007, 1000, suffix), share) for piece in part]
    assert sum(piece.end - piece.start for piece in pieces) == pytest.approx(share * 64_007_000, rel=0.05)
    spans = sorted((piece.file_index, piece.start, piece.end) for piece in pieces)
    assert all(a[0] < b[0] or a[2] <= b[1] for a, b in itertools.pairwise(spans))
    assert suffix != ".txt" or {span[1:] for span in spans} == {(0, 1000)}


def test_tiny_sample_of_unsplittable_files_still_contains_one_whole_file():
    [[piece]] = sample(files(2, 1000, ".txt"), 0.001)
    assert (piece.start, piece.end) == (0, 1000)


def identities(job, folder):
    child = Job(name="b", entry="x.y", inputs={"x": "a"})
    recipe = Recipe(name="r", inputs={"pages": ("/pages",)}, jobs=(job, child))
    nodes = lay_out(recipe, str(folder))
    write_run(recipe, str(folder), nodes)
    return [node.identity for node in nodes.values()]


def test_removing_explicit_target_bytes_changes_the_job_identity(tmp_path):
    chosen = identities(open_job(named=["target_bytes"], sharding=Sharding(target_bytes=1200)), tmp_path)
    assert not set(identities(open_job(), tmp_path)) & set(chosen)


def test_shipped_recipes_leave_the_sizing_of_data_jobs_automatic():
    for name, path in recipes.list_recipes().items():
        with open(path) as file:
            jobs = yaml.load(file, yaml.CSafeLoader)["jobs"]
        for key, job in jobs.items():
            assert "target_bytes" not in job.get("sharding", {}), (name, key)
            is_data_job = "extends" in job or job["entry"].startswith(
                ("tokenmill.data.", "tokenmill.tokens.")
            )
            if is_data_job and job.get("layout") != "gang":
                assert not {"count", "tasks", "memory_bytes"} & {
                    *job.get("sharding", {}),
                    *job.get("resources", {}),
                }, (name, key)
