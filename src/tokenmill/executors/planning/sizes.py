"""The sizes of a job that its recipe leaves open: shards, time and memory, from its workload and input."""

import math
from collections.abc import Set
from dataclasses import replace

from tokenmill.executors.job import Job, Resources, Sharding
from tokenmill.executors.planning.workload import Workload

__all__ = ["expected_shards", "leave_open", "measured_input", "sized_resources", "target_bytes"]

_UNDECLARED = Workload(max_shard_bytes=Sharding.target_bytes)
_SIZED = ("memory_bytes", "time_seconds")
_TIME_MARGIN = 3.0
"""Workloads are typical figures: the pages, the processor or the store may be this much slower."""
_MAX_TASK_SECONDS = 8 * 3600
"""Longer requests wait long in the queue; tasks that reach their limit are continued."""


def leave_open(job: Job, workload: Workload | None, named: Set[str]) -> Job:
    """The job with a workload, from which all follows that is not among the ``named`` keys of its recipe."""
    if workload is None or job.layout != "array":
        return replace(job, sized=())
    sharding = job.sharding
    if sharding.mode == "pieces" and "target_bytes" not in named:
        sharding = replace(sharding, target_bytes=0)
    if sharding.mode == "count" and "count" not in named and workload.seconds_per_gb:
        sharding = replace(sharding, count=0)
    sized = tuple(name for name in _SIZED if name not in named)
    return replace(job, sharding=sharding, workload=workload, sized=sized)


def measured_input(job: Job) -> str:
    """Name of the input whose size determines a job's work; empty if it has none."""
    declared = job.workload.over if job.workload and job.sharding.mode != "pieces" else ""
    others = (name for name in job.inputs if name != job.sharding.each)
    return declared or job.sharding.over or next(others, "")


def target_bytes(job: Job, total_bytes: float) -> int:
    """Size of a job's shards for a measured input of this size."""
    named = job.sharding.target_bytes if job.sharding.mode == "pieces" else 0
    return named or (job.workload or _UNDECLARED).shard_bytes(total_bytes)


def expected_shards(job: Job, total_bytes: float) -> int:
    """Number of shards for a measured input of this size, if its files can be cut anywhere."""
    if job.sharding.mode == "count" and job.sharding.count:
        return job.sharding.count
    if job.sharding.mode == "whole" or job.layout == "gang":
        return 1
    return max(1, math.ceil(total_bytes / target_bytes(job, total_bytes)))


def sized_resources(job: Job, total_bytes: float, num_shards: int, num_tasks: int) -> Resources:
    """A job's resources with the time and memory that it needs, where the recipe leaves them open.

    Neither falls below its default, nor passes a cap that the recipe names.
    """
    own, workload = job.resources, job.workload
    if workload is None:
        return own
    shard_bytes = total_bytes / max(1, num_shards)
    if "memory_bytes" in job.sized:
        needed = math.ceil(workload.memory(shard_bytes) / 1e9) * 10**9
        own = replace(own, memory_bytes=max(own.memory_bytes, min(needed, own.max_memory_bytes or needed)))
    if "time_seconds" in job.sized:
        one = _TIME_MARGIN * workload.seconds(shard_bytes)
        turns = min(math.ceil(num_shards / max(1, num_tasks)), own.max_shards or num_shards)
        needed = math.ceil(max(one, min(one * turns, _MAX_TASK_SECONDS)) / 3600) * 3600
        own = replace(own, time_seconds=max(own.time_seconds, min(needed, own.max_time_seconds or needed)))
    return own
