"""Choose a job's shard size, time limit and memory, where the recipe does not set them.

The choice is based on the job's *workload*, which is its declared cost per byte of input (see ``workload``).
The bytes are those of the *measured input*, the one input whose size determines the work. ``leave_open``
marks the values to choose when a recipe is loaded, and the other functions compute them once the input's size
is known.
"""

import math
from collections.abc import Mapping, Set
from dataclasses import replace

from tokenmill.run_folder.jobs.job import Job, Resources, Sharding
from tokenmill.run_folder.jobs.workload import Workload

_DEFAULT_WORKLOAD = Workload(max_shard_bytes=Sharding.target_bytes)
_SIZED = ("memory_bytes", "time_seconds")
_TIME_MARGIN = 3.0
"""The safety factor on estimated time. The data, processor or storage may be this much slower than usual."""
_MAX_TASK_SECONDS = 8 * 3600
"""The longest time limit that is chosen. Longer ones wait long in the queue, and tasks can be continued."""


def leave_open(job: Job, workload: Workload | None, named: Set[str]) -> Job:
    """Attach a workload to a job, and mark the sizes that will be chosen from it.

    Args:
        job: the job as its recipe defines it.
        workload: the declared cost of the job's entry. If it is None, or if the job is a gang, only the cores
            are chosen, and the default time limit is fitted to the cluster.
        named: the keys of sharding and resources that the recipe sets. Their values are kept.
    """
    resources = job.resources
    chooses_cpus = bool(resources.gpus) and not resources.parts and "cpus" not in named
    cpu_keys = ("cpus",) if chooses_cpus else ()
    if workload is None or job.layout != "array":
        time_keys = () if "time_seconds" in named else ("time_seconds",)
        return replace(job, sized=time_keys + cpu_keys)
    # A shard size or count of 0 means that it is chosen from the workload.
    sharding = job.sharding
    if sharding.mode == "pieces" and "target_bytes" not in named:
        sharding = replace(sharding, target_bytes=0)
    if sharding.mode == "count" and "count" not in named and workload.seconds_per_gb:
        sharding = replace(sharding, count=0)
    unset_keys = tuple(name for name in _SIZED if name not in named)
    return replace(job, sharding=sharding, workload=workload, sized=unset_keys + cpu_keys)


def measured_input(job: Job) -> str:
    """Return the name of the input whose size determines a job's work, or "" if it has no input."""
    declared = job.workload.over if job.workload and job.sharding.mode != "pieces" else ""
    candidates = (name for name in job.inputs if name != job.sharding.each)
    return declared or job.sharding.over or next(candidates, "")


def list_other_inputs(job: Job) -> list[str]:
    """Return the inputs whose sizes add to a job's work, besides the input that mainly determines it."""
    return list(job.workload.other_inputs) if job.workload and job.sharding.mode != "pieces" else []


def with_other_inputs(job: Job, sizes: Mapping[str, float]) -> Job:
    """Return the job with a workload adjusted for its other inputs and for splitting into shards.

    ``sizes`` has the bytes of each input by name.
    """
    division = job.kind.division
    if division and job.workload and expected_shards(job, sizes.get(measured_input(job), 0)) > 1:
        job = replace(job, workload=division.apply(job.workload))
    other_inputs = list_other_inputs(job)
    if job.workload is None or not other_inputs:
        return job
    measured_bytes = max(1.0, sizes.get(measured_input(job), 0))
    ratios = {name: sizes.get(name, 0) / measured_bytes for name in other_inputs}
    return replace(job, workload=job.workload.including(ratios))


def estimate_scratch(job: Job, shard_bytes: float) -> int:
    """Return the bytes of temporary files that a task needs for a shard."""
    workload = job.workload or _DEFAULT_WORKLOAD
    return job.resources.scratch_bytes or int(workload.scratch_per_byte * workload.read_bytes(shard_bytes))


def estimate_folder_scratch(job: Job, total_bytes: float) -> float:
    """Return the bytes of scratch files that a job with a ``Division`` writes into its folder.

    An input that fits into the job's base memory needs none.
    """
    division = job.kind.division
    if division is None or job.workload is None or total_bytes <= job.workload.memory_bytes:
        return 0.0
    return division.disk_per_byte * total_bytes


def target_bytes(job: Job, total_bytes: float) -> int:
    """Return the target size of a job's shards in bytes, given the total size of its main input."""
    configured_bytes = job.sharding.target_bytes if job.sharding.mode == "pieces" else 0
    return configured_bytes or (job.workload or _DEFAULT_WORKLOAD).shard_bytes(total_bytes)


def expected_shards(job: Job, total_bytes: float) -> int:
    """Return the number of shards for ``total_bytes`` of input, assuming that files can be cut anywhere."""
    if job.sharding.mode == "count" and job.sharding.count:
        # The count is part of the job's identity and so stays as it is, but empty shards are not planned.
        num_items = job.workload.num_items if job.workload and not job.sharding.each else 0
        return min(job.sharding.count, num_items or job.sharding.count)
    if job.layout == "gang":
        return 1
    if job.sharding.mode == "whole":
        division = job.kind.division if job.workload and not job.sharding.each else None
        return division.count_shards(total_bytes) if division else 1
    return max(1, math.ceil(total_bytes / target_bytes(job, total_bytes)))


def sized_resources(job: Job, total_bytes: float, num_shards: int, num_tasks: int) -> Resources:
    """Return a job's resources, with the time and memory estimated where the recipe does not set them.

    Memory is rounded up to whole GB and time to whole hours. Neither falls below its default, nor exceeds a
    cap that the recipe sets.
    """
    resources = job.resources
    workload = job.workload
    if workload is None or job.layout != "array":
        return resources
    shard_bytes = total_bytes / max(1, num_shards)
    if "memory_bytes" in job.sized:
        needed = math.ceil(workload.memory(shard_bytes) / 1e9) * 10**9
        capped = min(needed, resources.max_memory_bytes or needed)
        resources = replace(resources, memory_bytes=max(resources.memory_bytes, capped))
    if "time_seconds" in job.sized:
        shard_seconds = _TIME_MARGIN * workload.seconds(shard_bytes)
        shards_per_task = min(math.ceil(num_shards / max(1, num_tasks)), resources.max_shards or num_shards)
        # A task must have time for one shard, even beyond _MAX_TASK_SECONDS.
        task_seconds = max(shard_seconds, min(shard_seconds * shards_per_task, _MAX_TASK_SECONDS))
        needed = math.ceil(task_seconds / 3600) * 3600
        capped = min(needed, resources.max_time_seconds or needed)
        resources = replace(resources, time_seconds=max(resources.time_seconds, capped))
    return resources
