"""Find the jobs whose tasks are expected to need more memory, scratch space or time than they can get.

Each shortage is described in one sentence that includes a fix. Plans show these sentences before a run
starts, and the driver warns again once a job's real input size is known. ``job.sized`` names the resources
that tokenmill chooses itself, because the recipe does not set them.
"""

import math
from dataclasses import replace

from tokenmill.base import system
from tokenmill.executors.adapter import ExecutorAdapter
from tokenmill.executors.demands import JobSize
from tokenmill.executors.launch import Executor
from tokenmill.executors.planning.forecast import granted_resources, num_tasks_of, with_full_workload
from tokenmill.executors.planning.scratch import find_scratch_bytes, is_scratch_in_memory
from tokenmill.run_folder.jobs.job import Job
from tokenmill.run_folder.jobs.sizes import estimate_scratch
from tokenmill.run_folder.reporting import units

PILOT_ADVICE = "; `tokenmill plan --pilot` measures the real need"
_MAX_QUIET_SCRATCH_BYTES = 10**10
"""Scratch space that nearly every node has, so that a smaller need is not worth a warning."""


def describe_shortages(job: Job, size: JobSize, executor: Executor) -> list[str]:
    """Return a sentence with a fix for each of memory, time and scratch space that a job cannot get."""
    lines = [
        _describe_memory(job, size, executor),
        _describe_time(job, size, executor, num_cores=1),
        _describe_scratch(job, size, executor),
    ]
    return [line for line in lines if line]


def describe_refusals(job: Job, size: JobSize, executor: Executor) -> list[str]:
    """Return a sentence with a fix for each shortage that is certain enough to refuse a run."""
    # Workloads count CPU seconds, and an entry may use all cores of its task.
    lines = [_describe_time(job, size, executor, num_cores=max(1, job.resources.cpus))]
    lines.append(_describe_scratch(job, size, executor))
    if not _is_memory_fixed(job, executor):  # an estimate does not overrule a site's flag
        lines.insert(0, _describe_memory(job, size, executor))
    return [line for line in lines if line]


def describe_unchecked_scratch(job: Job, size: JobSize, executor: Executor) -> list[str]:
    """Return a warning if a job needs much scratch space, and the site does not say how much a node has."""
    needed = estimate_scratch(job, size.shard_bytes)
    if not needed or find_scratch_bytes(job, executor) is not None or is_scratch_in_memory(job, executor):
        return []
    needed *= _count_node_tasks(job, size, executor)
    if needed <= _MAX_QUIET_SCRATCH_BYTES:
        return []
    return [
        f"{job.name} is expected to need {units.size(needed)} in a node's TMPDIR, which was not checked; "
        "set scratch_bytes_per_node: BYTES, or scratch_in_memory: true, in the site's file"
    ]


def _count_node_tasks(job: Job, size: JobSize, executor: Executor) -> int:
    """Return how many of a job's tasks may run on one node at once, or 1 if the nodes are unknown."""
    job = replace(job, resources=granted_resources(job, size, executor))
    tasks_per_node = job.resources.tasks_per_node or ExecutorAdapter(executor).find_ceiling(job).node_tasks
    if not tasks_per_node:
        tasks_per_node = 1 if executor.queues else system.count_cores()
    return min(tasks_per_node, num_tasks_of(job, size.num_shards, executor))


def _describe_scratch(job: Job, size: JobSize, executor: Executor) -> str:
    """Describe a lack of space for temporary files, with a fix, or return "" if none is expected."""
    task_bytes = estimate_scratch(job, size.shard_bytes)
    if not task_bytes:
        return ""
    text = f"each task of {job.name} is expected to need {units.size(task_bytes)} in TMPDIR"
    setting = f"--set jobs.{job.name}.resources"

    # Temporary files in RAM must fit into the memory that the recipe has set.
    memory_bytes = job.resources.memory_bytes
    exceeds_set_memory = "memory_bytes" not in job.sized and task_bytes >= memory_bytes
    if exceeds_set_memory and is_scratch_in_memory(job, executor):
        return (
            f"{text}, which is in memory, but the task has only {units.size(memory_bytes)} of memory; "
            f"{setting}.memory_bytes={memory_bytes + task_bytes}, or set TMPDIR to a disk"
        )

    # The tasks on one node share its scratch space.
    node_bytes = find_scratch_bytes(job, executor)
    num_tasks = _count_node_tasks(job, size, executor)
    if node_bytes is None or task_bytes * num_tasks <= node_bytes:
        return ""
    node_cores = ExecutorAdapter(executor).find_ceiling(job).node_cores
    num_fitting_tasks = node_bytes // task_bytes
    if task_bytes > node_bytes:
        fix = "choose smaller shards"
    elif job.layout == "gang":
        fix = "spread the ranks over more nodes"
    elif node_cores:
        fix = f"{setting}.cpus={math.ceil(node_cores / num_fitting_tasks)} puts fewer tasks on a node"
    else:
        fix = f"{setting}.tasks={num_fitting_tasks}"
    return (
        f"{text}, but a node has only {units.size(node_bytes)} for {num_tasks:,} of these tasks; {fix}, or "
        f"set TMPDIR to a larger disk; to try anyway, "
        f"{setting}.scratch_bytes={max(1, node_bytes // num_tasks)}"
    )


def _is_memory_fixed(job: Job, executor: Executor) -> bool:
    return ExecutorAdapter(executor).find_ceiling(job).is_memory_fixed


def _describe_memory(job: Job, size: JobSize, executor: Executor) -> str:
    """Describe a lack of memory, with a fix. Return "" if none is expected or the recipe sets the memory."""
    job = with_full_workload(job, size, executor)
    if job.workload is None or "memory_bytes" not in job.sized:
        return ""
    needed = job.workload.memory(size.shard_bytes)
    limit = _find_limit(job, needed, executor)
    if needed <= limit:
        return ""
    text = (
        f"each task of {job.name} is expected to need {units.size(needed)} of memory, but "
        f"can get at most {units.size(limit)}"
    )
    scratch_bytes = estimate_scratch(job, size.shard_bytes)
    if scratch_bytes and is_scratch_in_memory(job, executor):
        text += f" (the estimate includes {units.size(scratch_bytes)} of files in TMPDIR, which is in memory)"
    if _is_memory_fixed(job, executor):
        return f"{text}; raise or remove the flag for memory or cores in the site's file"
    text += "; run the input in parts, or on larger nodes"
    if executor.queues:
        text += f"; to try anyway, --set jobs.{job.name}.resources.memory_bytes={limit}"
    return text


def _describe_time(job: Job, size: JobSize, executor: Executor, *, num_cores: int) -> str:
    """Describe that a shard would outlast the cluster's time limit on ``num_cores`` cores, or return ""."""
    if job.layout != "array" or not size.seconds:
        return ""
    needed = size.seconds / max(1, size.num_shards) / num_cores
    ceiling = ExecutorAdapter(executor).find_ceiling(job)
    # A user who sets the time to the cluster's limit has chosen to try anyway.
    is_risk_accepted = "time_seconds" not in job.sized and job.resources.time_seconds >= ceiling.seconds
    if needed <= ceiling.seconds or is_risk_accepted:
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
    """Suggest how to make the shards small enough to take half of the time limit.

    ``excess`` is the ratio of a shard's current duration to the limit. The user has to make this change,
    since shards determine the output files, and so must not depend on the site.
    """
    num_parts = math.ceil(2 * excess)
    num_shards = num_parts * size.num_shards
    if job.workload and job.sharding.mode == "pieces" and num_shards <= job.workload.max_shards:
        return f"--set jobs.{job.name}.sharding.target_bytes={math.ceil(size.input_bytes / num_shards)}"
    return f"run the input in {num_parts} parts"


def _find_limit(job: Job, needed: int, executor: Executor) -> int:
    """Return the most memory that a task can get, in bytes.

    Returns ``needed`` if the limit is unknown, and may do so if the limit is higher.
    """
    adapter = ExecutorAdapter(executor)
    if adapter.limit_policy:
        return int(min(needed, adapter.find_ceiling(job).memory_bytes))
    if adapter.scheduler:
        limit = adapter.scheduler.bounded(replace(job.resources, max_memory_bytes=needed)).max_memory_bytes
        # A site that sets the memory itself lets no request grow, however large its nodes are.
        return limit if limit > job.resources.memory_bytes else needed
    if executor.queues:
        return needed
    return system.read_physical_bytes()
