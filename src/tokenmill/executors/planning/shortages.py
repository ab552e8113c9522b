"""Finds the jobs whose tasks are expected to need more memory or time than they can get."""

import math
import os
from collections.abc import Mapping
from dataclasses import replace

from tokenmill.executors.adapter import ExecutorAdapter
from tokenmill.executors.launch import Executor
from tokenmill.executors.planning.forecast import JobSize
from tokenmill.html import units
from tokenmill.run_folder.jobs.job import Job, Recipe

__all__ = ["describe_memory_shortages"]


def describe_memory_shortages(recipe: Recipe, sizes: Mapping[str, JobSize], executor: Executor) -> list[str]:
    """Return a warning for each job of ``sizes`` that lacks memory, unless the recipe names its memory."""
    lines = [_describe_memory(job, sizes[job.name], executor) for job in recipe.jobs if job.name in sizes]
    return [f"warning: {line}" for line in lines if line]


def describe_shortages(job: Job, size: JobSize, executor: Executor) -> list[str]:
    """Return a sentence with a fix for each of memory and time that one shard of a job cannot get."""
    lines = [_describe_memory(job, size, executor), _describe_time(job, size, executor, num_cores=1)]
    return [line for line in lines if line]


def describe_refusals(job: Job, size: JobSize, executor: Executor) -> list[str]:
    """Return those of ``describe_shortages`` that are certain enough to refuse a run."""
    # Workloads count CPU seconds, and an entry may use all cores of its task.
    lines = [_describe_time(job, size, executor, num_cores=max(1, job.resources.cpus))]
    if not _is_memory_fixed(job, executor):  # an estimate does not overrule a site's flag
        lines.insert(0, _describe_memory(job, size, executor))
    return [line for line in lines if line]


def _is_memory_fixed(job: Job, executor: Executor) -> bool:
    return ExecutorAdapter(executor).find_ceiling(job).is_memory_fixed


def _describe_memory(job: Job, size: JobSize, executor: Executor) -> str:
    if job.workload is None or "memory_bytes" not in job.sized:
        return ""
    needed = job.workload.memory(size.input_bytes / max(1, size.num_shards))
    limit = _find_limit(job, needed, executor)
    if needed <= limit:
        return ""
    text = (
        f"each task of {job.name} is expected to need {units.size(needed)} of memory, and "
        f"can get at most {units.size(limit)}"
    )
    if _is_memory_fixed(job, executor):
        return f"{text}; raise or remove the flag for memory or cores in the site's file"
    text += "; run the input in parts, or on larger nodes"
    if executor.queues:
        text += f"; to try anyway, --set jobs.{job.name}.resources.memory_bytes={limit}"
    return text


def _describe_time(job: Job, size: JobSize, executor: Executor, *, num_cores: int) -> str:
    if job.layout != "array" or not size.seconds:
        return ""
    needed = size.seconds / max(1, size.num_shards) / num_cores
    ceiling = ExecutorAdapter(executor).find_ceiling(job)
    is_accepted = "time_seconds" not in job.sized and job.resources.time_seconds >= ceiling.seconds
    if needed <= ceiling.seconds or is_accepted:
        return ""
    duration = units.duration(needed)
    if num_cores < job.resources.cpus:
        duration += f" if it uses only one of its {job.resources.cpus} cores,"
    return (
        f"each shard of {job.name} is expected to take {duration} and saves no progress, but "
        f"{ceiling.time_source} allows {units.duration(ceiling.seconds)}; "
        f"{_describe_split(job, size, needed / ceiling.seconds)}, or choose a partition with a longer limit; "
        f"to try anyway, --set jobs.{job.name}.resources.time_seconds={int(ceiling.seconds)}"
    )


def _describe_split(job: Job, size: JobSize, excess: float) -> str:
    """Return a way to shards that take half of the time limit, of which they now take ``excess`` times.

    The user has to choose it, since shards determine the output files, and so must not depend on the site.
    """
    num_parts = math.ceil(2 * excess)
    num_shards = num_parts * size.num_shards
    if job.workload and job.sharding.mode == "pieces" and num_shards <= job.workload.max_shards:
        return f"--set jobs.{job.name}.sharding.target_bytes={math.ceil(size.input_bytes / num_shards)}"
    return f"run the input in {num_parts} parts"


def _find_limit(job: Job, needed: int, executor: Executor) -> int:
    """Return the bytes that a task can get; ``needed`` if that is unknown."""
    adapter = ExecutorAdapter(executor)
    if adapter.limit_policy:
        return int(min(needed, adapter.find_ceiling(job).memory_bytes))
    if adapter.scheduler:
        limit = adapter.scheduler.bounded(replace(job.resources, max_memory_bytes=needed)).max_memory_bytes
        # A site that sets the memory itself lets no request grow, however large its nodes are.
        return limit if limit > job.resources.memory_bytes else needed
    return needed if executor.queues else os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE")
