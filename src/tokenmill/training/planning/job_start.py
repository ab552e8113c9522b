"""Find the GPU memory limits at the start of a job, and record the automatic options that it chose.

Pretraining and alignment jobs on GPUs call these functions around their choice of options:

    every rank ──► gather_gpu_limits ──► the job chooses ──► record_options ──► progress/options.json

Every attempt chooses again, since it may run on other GPUs than the last one.
"""

from collections.abc import Mapping
from dataclasses import dataclass, replace
from typing import Any

from tokenmill import storage
from tokenmill.kernels.jit import triton_obstacle
from tokenmill.parallel.collectives import World, gather_objects
from tokenmill.run_folder.files.checkpoint_index import list_steps
from tokenmill.run_folder.jobs.job import Task
from tokenmill.training.planning.calibration import describe_gpu
from tokenmill.training.planning.fitting import usable_bytes

Options = Mapping[str, int | str]
"""The values that a job runs with for its automatic options, by their dotted key in the config."""


@dataclass(frozen=True, kw_only=True)
class MemoryBudget:
    """The GPU memory that a job may plan for and allocate.

    After an out-of-memory error, ``out_of_memory`` lowers it and stores it for the next attempt.
    """

    usable_bytes: int
    """Usable memory of the GPUs for which this budget was made."""
    limit_bytes: int
    """The memory limit that automatic options are chosen for, in place of the usable memory."""
    allocator_share: float
    """Share of a GPU's memory that torch's allocator may hold."""
    num_failures: int = 0
    """Number of attempts that have run out of memory."""


@dataclass(frozen=True, kw_only=True)
class GpuLimits:
    """The limits of a job's weakest GPUs, for which all of its ranks choose their options."""

    memory_bytes: float
    """Memory of the smallest GPU, in bytes."""
    usable_bytes: int
    """Bytes that tensors may take on the GPU with the least usable memory."""
    has_triton: bool
    """Whether Triton's kernels run on all GPUs."""
    recorded: MemoryBudget | None = None
    """The budget that an earlier attempt stored after it ran out of memory, if any."""

    @property
    def budget(self) -> MemoryBudget:
        """The memory budget of this attempt.

        It is the full usable memory, unless an earlier attempt has recorded a lower budget on GPUs that were
        at least as large.
        """
        usable = self.usable_bytes
        full = MemoryBudget(
            usable_bytes=usable, limit_bytes=usable, allocator_share=usable / self.memory_bytes
        )
        recorded = self.recorded
        if recorded is None or recorded.usable_bytes < usable:
            return full
        if recorded.usable_bytes == usable:
            return recorded
        # The job has moved to smaller GPUs, so only the recorded limit carries over.
        return replace(
            full, limit_bytes=min(usable, recorded.limit_bytes), num_failures=recorded.num_failures
        )


def locate_budget(task: Task) -> str:
    """Return the URL of the file that stores the job's ``MemoryBudget``."""
    return storage.join(task.progress_url, "gpu_memory.json")


def gather_gpu_limits(task: Task, world: World, *, wants_triton: bool) -> GpuLimits | None:
    """Return the limits of the weakest GPU of all ranks, or None if a rank has no GPU.

    All ranks must call it, and get the same result.

    Raises:
        GangError: a rank is lost.
    """
    own_limits = _own_limits(task, world, wants_triton=wants_triton) if world.device.type == "cuda" else None
    limits_by_rank = gather_objects(own_limits, world.everyone)
    if None in limits_by_rank:
        return None
    memory_by_rank, usable_by_rank, has_triton_by_rank, budgets = zip(*limits_by_rank, strict=True)
    # Every rank reads the file, since the node that wrote it may see it before the others do.
    newest_budget = max(filter(None, budgets), key=lambda budget: budget["num_failures"], default=None)
    return GpuLimits(
        memory_bytes=min(memory_by_rank),
        usable_bytes=min(usable_by_rank),
        has_triton=all(has_triton_by_rank),
        recorded=MemoryBudget(**newest_budget) if newest_budget else None,
    )


def _own_limits(task: Task, world: World, *, wants_triton: bool) -> tuple[float, int, bool, Any]:
    """Return this rank's GPU memory, its usable part, whether Triton works, and any stored budget."""
    planned = task.hardware
    gpu = describe_gpu(planned, world.device)
    if task.rank == 0 and planned is not None and planned.device_name not in ("", gpu.device_name):
        task.log.warning(
            "the run was planned for %s, whose device_name is %r, but this GPU is %r: reserved_bytes and "
            "peak_flops of that description are not used. To describe this GPU, run with --hardware FILE",
            planned.name,
            planned.device_name,
            gpu.device_name,
        )
    has_triton = wants_triton and not triton_obstacle()
    url = locate_budget(task)
    budget = storage.read_json(url) if storage.exists(url) else None
    return gpu.memory_bytes, usable_bytes(gpu.memory_bytes, gpu.reserved_bytes), has_triton, budget


def record_options(task: Task, options: Options) -> None:
    """Record the automatic options of this attempt, and warn if they differ from the last attempt's.

    Args:
        task: any rank's task. Only rank 0 acts.
        options: the values that this attempt runs with.
    """
    if task.rank != 0:
        return
    url = storage.join(task.progress_url, "options.json")
    recorded = storage.read_json(url) if storage.exists(url) else None
    if recorded == options:
        return
    is_resuming = bool(list_steps(task.progress_url))
    if is_resuming and recorded is not None:
        changes = [
            f"{key} was {recorded[key]} and is {value}"
            for key, value in options.items()
            if recorded.get(key, value) != value
        ]
        if changes:
            task.log.warning(
                "the job resumes with different automatic options: %s. They affect memory and speed, but "
                "change the results only by rounding",
                ", ".join(changes),
            )
    storage.write_atomic(url, storage.dump_json(dict(options)))
