"""Recover when a GPU runs out of memory although the job's memory plan said that it would fit.

    any rank runs out ──► progress/gpu_memory.json ──► restart ──► gather_gpu_limits ──► a smaller choice

Pretraining and alignment run inside ``guarding_memory``. A *choice* is a setting of the automatic options,
such as the microbatch size, that the planner picks for a memory limit. After a failure, the job records a
lower limit for its next attempt.

The new limit is a share of the failed choice's planned peak. A share of the GPU's memory would not work,
because a choice that was planned far below that limit would simply be made again.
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

_NEXT_SHARES = (0.9, 0.8, 0.6)
"""The new limit after each of the first failures, as a share of the planned peak that failed.

After that many failures, the smallest choice is taken.
"""
_MIN_GAIN_SHARE = 0.01
"""The share of the planned peak that a smaller choice must save to be worth a restart."""
_LIBRARY_SHARE = 0.05
"""The fraction by which torch's allocator limit is lowered when another library runs out of memory."""


@dataclass(frozen=True, kw_only=True)
class MemoryChoice:
    """An attempt's memory limits and its planner, in a form that pretraining and alignment share."""

    gpus: GpuLimits
    plan_peak: Callable[[float], float]
    """A function from usable bytes to the planned peak of the options that are chosen for them."""
    find_fix: Callable[[float], str]
    """A function from a number of bytes to the overrides that keep the planned peak below it."""


@contextlib.contextmanager
def guarding_memory(task: Task, device: torch.device, choice: MemoryChoice | None) -> Iterator[None]:
    """Cap torch's allocator in the block, and lower the job's memory budget if a GPU runs out.

    ``choice`` is None for a job without a GPU, for which nothing is done.

    Raises:
        GpuMemoryError: a GPU ran out of memory, and the next attempt will use smaller options.
        JobError: a GPU ran out of memory, and there are no smaller options.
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
            "a GPU ran out of memory earlier in this job, so the automatic options keep a lower memory "
            "budget; to reset the budget, remove %s",
            locate_budget(task),
        )
    translate = functools.partial(_translate, task, choice)
    with capped_allocator(device, budget.allocator_share), translating_errors(translate):
        yield


def _translate(task: Task, choice: MemoryChoice, error: BaseException) -> BaseException:
    """Turn an out-of-memory error into the error that ends the attempt. Keep any other error.

    Calling this twice records the same budget.
    """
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
    # The planner fills only MAX_SHARE of a limit, so divide by that to aim at `share` of the failed peak.
    limit_bytes = max(1, min(budget.limit_bytes, int(share * peak / MAX_SHARE)))
    next_peak = choice.plan_peak(limit_bytes)
    can_shrink = next_peak <= (1 - _MIN_GAIN_SHARE) * peak
    if not isinstance(cause, torch.OutOfMemoryError):  # another library ran out, so leave it more memory
        budget = replace(budget, allocator_share=(1 - _LIBRARY_SHARE) * budget.allocator_share)
    elif not can_shrink:  # as a last resort, let torch use the reserve that the libraries have left free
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
            fix=f"the next attempt uses options that need {next_peak / 2**30:.1f} GiB; "
            "resume the run if it has ended",
        )
    return JobError(
        "the GPU ran out of memory, and no automatic option can reduce memory use further",
        where=f"job {task.job.name}",
        expected=expected,
        got=str(cause),
        fix=f"unless nvidia-smi shows another process on the GPU: {choice.find_fix(_NEXT_SHARES[0] * peak)}",
    )
