"""Recovery from a GPU that runs out of memory although the job's plan fits.

    any rank runs out ──► progress/gpu_memory.json ──► restart ──► gather_gpu_limits ──► a smaller choice

The new limit follows from the planned peak of the choice that failed. A share of the GPU would not do: a
choice that was planned far below it would be made again.
"""

import contextlib
import functools
import gc
from collections.abc import Callable, Iterator
from dataclasses import asdict, dataclass, replace

import torch

from tokenmill import storage
from tokenmill.errors import GpuMemoryError, JobError, TokenmillError
from tokenmill.executors.gangs.ending import translating_errors
from tokenmill.kernels.checking.failed_passes import find_memory_error
from tokenmill.parallel.devices import capped_allocator
from tokenmill.run_folder.jobs.job import Task
from tokenmill.training.planning.fitting import MAX_SHARE
from tokenmill.training.planning.job_start import GpuLimits, locate_budget
from tokenmill.training.torch_setup import allow_varying_sizes

__all__: list[str] = []

_NEXT_SHARES = (0.9, 0.8, 0.6)
"""Of the planned peak that has failed, for the first failures; after them the smallest choice is taken."""
_MIN_GAIN_SHARE = 0.01
"""A choice that saves less is not worth a restart."""
_LIBRARY_SHARE = 0.05
"""Share of a GPU that the allocator gives up when a library beside it has run out."""


@dataclass(frozen=True, kw_only=True)
class MemoryChoice:
    """The automatic options of an attempt, in terms that pretraining and alignment share."""

    gpus: GpuLimits
    plan_peak: Callable[[float], float]
    """Usable bytes -> the planned peak of the choice for them."""
    find_fix: Callable[[float], str]
    """Bytes -> overrides with which the planned peak is at most that."""


@contextlib.contextmanager
def guarding_memory(task: Task, device: torch.device, choice: MemoryChoice | None) -> Iterator[None]:
    """Cap the allocator, and lower the job's budget if the block runs out of memory; None: it has no GPU.

    Raises:
        GpuMemoryError: the next attempt takes a smaller choice.
        JobError: there is no smaller choice.
    """
    if choice is None:
        yield
        return
    budget = choice.gpus.budget
    if budget.num_failures:
        gc.collect()  # the failed attempt may have run in this process
        torch.cuda.empty_cache()
        allow_varying_sizes(device)
    if budget.num_failures and task.rank == 0:
        task.log.warning(
            "a GPU has run out of memory in this job, so its automatic options stay small; to choose them "
            "anew, remove %s",
            locate_budget(task),
        )
    translate = functools.partial(_translate, task, choice)
    with capped_allocator(device, budget.allocator_share), translating_errors(translate):
        yield


def _translate(task: Task, choice: MemoryChoice, error: BaseException) -> BaseException:
    """Return the error that ends the attempt; a second call records the same budget."""
    if (cause := find_memory_error(error)) is None:
        return error
    translated = _lower_budget(task, choice, cause)
    translated.__cause__ = error
    return translated


def _lower_budget(task: Task, choice: MemoryChoice, cause: BaseException) -> TokenmillError:
    """Record the next attempt's budget and return this one's error, without waiting for another rank."""
    budget = choice.gpus.budget
    peak = choice.plan_peak(budget.limit_bytes)
    share = _NEXT_SHARES[budget.num_failures] if budget.num_failures < len(_NEXT_SHARES) else 0.0
    limit_bytes = max(1, min(budget.limit_bytes, int(share * peak / MAX_SHARE)))
    next_peak = choice.plan_peak(limit_bytes)
    can_shrink = next_peak <= (1 - _MIN_GAIN_SHARE) * peak
    if not isinstance(cause, torch.OutOfMemoryError):
        budget = replace(budget, allocator_share=(1 - _LIBRARY_SHARE) * budget.allocator_share)
    elif not can_shrink:  # the last resort is what the libraries leave of their reserve
        budget = replace(budget, allocator_share=1.0)
    budget = replace(budget, num_failures=budget.num_failures + 1, limit_bytes=limit_bytes)
    storage.write_atomic(locate_budget(task), storage.dump_json(asdict(budget)))
    expected = f"a peak of {peak / 2**30:.1f} GiB, of {budget.usable_bytes / 2**30:.1f} available"
    if can_shrink:
        return GpuMemoryError(
            "the GPU ran out of memory",
            where=f"job {task.job.name}",
            expected=expected,
            got=str(cause),
            fix=f"the next attempt takes options for {next_peak / 2**30:.1f} GiB; "
            "resume the run if it has ended",
        )
    return JobError(
        "the GPU ran out of memory, and no automatic option can take less",
        where=f"job {task.job.name}",
        expected=expected,
        got=str(cause),
        fix=f"unless nvidia-smi shows another process on the GPU: {choice.find_fix(_NEXT_SHARES[0] * peak)}",
    )
