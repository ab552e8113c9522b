"""The sizes that the planner derives for the jobs of deduplication."""

import math
from collections.abc import Callable
from typing import Any

import pytest

from tokenmill.data.dedup import bloom, minhash
from tokenmill.data.dedup.bloom.merge import BloomMergeConfig, run_merge
from tokenmill.data.dedup.buckets import BucketsConfig
from tokenmill.data.dedup.clusters import ClustersConfig
from tokenmill.data.dedup.index import DedupIndexConfig
from tokenmill.run_folder.jobs.job import Job, Sharding
from tokenmill.run_folder.jobs.plan import make_plan
from tokenmill.run_folder.jobs.workload import Workload, workload_of
from tokenmill.run_folder.listing.input_files import InputFile

DUMP_BYTES = 2.8e12
"""Filtered documents of a dump."""


def declared(entry: Callable[..., None], config: Any) -> Workload:
    found = workload_of(entry, config)
    assert found is not None
    return found


@pytest.mark.parametrize("total", [1e5, 1e9, DUMP_BYTES])
@pytest.mark.parametrize("items", [1000, 30_000_000_000])
def test_fill_and_filter_passes_of_bloom_dedup_get_the_same_shard_size(total: float, items: int) -> None:
    config = bloom.BloomConfig(expected_items=items)
    first = declared(bloom.run_fill, bloom.FillConfig(bloom=config))
    second = declared(bloom.run_filter, bloom.BloomFilterConfig(bloom=config))
    assert first.shard_bytes(total) == second.shard_bytes(total)
    assert second.memory(0) > config.num_bits / 8


def test_planned_minhash_tasks_for_a_crawl_dump_need_under_3_gb_of_memory() -> None:
    signing = declared(minhash.run_signatures, minhash.SignaturesConfig())
    buckets = declared(minhash.run_buckets, BucketsConfig())
    clusters = declared(minhash.run_clusters, ClustersConfig())
    signed = DUMP_BYTES * signing.outputs["signatures"]
    assert (
        math.ceil(DUMP_BYTES / signing.shard_bytes(DUMP_BYTES)) * signed / buckets.shard_bytes(signed) < 2e6
    )
    assert signing.memory(signing.shard_bytes(DUMP_BYTES)) < 3e9
    assert buckets.memory(buckets.shard_bytes(signed)) < 3e9
    assert clusters.memory(signed) < 1e9


@pytest.mark.parametrize("total", [1e9, DUMP_BYTES])
def test_memory_of_an_auto_sized_bloom_filter_scales_with_the_whole_input(total: float) -> None:
    config = bloom.BloomConfig(expected_items=0)
    first = declared(bloom.run_fill, bloom.FillConfig(bloom=config))
    second = declared(bloom.run_filter, bloom.BloomFilterConfig(bloom=config, filters="filters"))
    needed = bloom.BloomConfig(expected_items=int(total / 2)).num_bits / 8
    assert first.shard_bytes(total) == second.shard_bytes(total)
    assert needed < second.memory(second.shard_bytes(total)) < 2 * needed


@pytest.mark.parametrize("total", [1e6, DUMP_BYTES, 10 * DUMP_BYTES])
def test_planned_sparse_bloom_tasks_stay_under_64_gb_and_6_hours(total: float) -> None:
    first = declared(bloom.run_fill, bloom.FillConfig(sparse=True))
    second = declared(bloom.run_filter, bloom.BloomFilterConfig(filters="filters", answers="answers"))
    merge = declared(run_merge, BloomMergeConfig())
    assert first.shard_bytes(total) == second.shard_bytes(total)
    for each, size in ((first, total), (merge, total * first.outputs["filters"]), (second, total)):
        assert each.memory(each.shard_bytes(size)) < 64e9
        assert each.seconds(each.shard_bytes(size)) < 6 * 3600


def test_minhash_shard_size_for_a_small_crawl_accounts_for_a_large_index() -> None:
    search = declared(minhash.run_buckets, BucketsConfig(index="index")).including({"index": 1e5})
    assert search.seconds(search.shard_bytes(1e7)) < 900 < search.seconds(1e7)
    merge = declared(minhash.run_index, DedupIndexConfig(index="index")).including({"index": 1e5})
    assert merge.memory(merge.shard_bytes(1e7)) < 5e9
    assert merge.outputs["index"] * 1e7 > 1e12


@pytest.mark.parametrize(("index_bytes", "num_shards"), [(10**7, 1), (10**12, 201)])
def test_number_of_minhash_bucket_shards_depends_on_the_index_size(index_bytes: int, num_shards: int) -> None:
    search = declared(minhash.run_buckets, BucketsConfig(index="index"))
    job = Job(name="a", entry="a.b", sharding=Sharding(mode="count", count=0), workload=search)
    sizes = {"signatures": 10**8, "index": index_bytes}
    files = {name: [InputFile(url=name, name=name, num_bytes=size)] for name, size in sizes.items()}
    assert len(make_plan(job, files)) == num_shards
