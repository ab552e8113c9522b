"""Handling of exceptions that are raised during a first-step check.

The first-step check of a training run or an inference engine computes the same step several times, each time
called a *pass*. Pass 1 runs in plain mode (all fast paths off), and pass 2 runs as configured. Further passes
investigate a mismatch between the two. If a pass raises, this module classifies the error from its text and
traceback. It then stores a verdict, so that the job's next attempt avoids the same error.
"""

import re

import torch

from tokenmill.errors import GpuMemoryError
from tokenmill.kernels.checking.fast_paths import FAST_PATHS, in_plain_mode
from tokenmill.kernels.checking.search import find_suspect
from tokenmill.kernels.checking.verdicts import CheckVerdict, read_verdicts, write_verdict

_MAX_CHARACTERS = 300  # of an error's text that a description quotes
_CONFIGURED_PASS = 2  # number of the pass that runs as configured; later passes follow only after a mismatch
_LIBRARY_ERROR = re.compile(r"(?i:cuda|hip)\b.*\bout of memory|_STATUS_ALLOC_FAILED|Failed to CUDA \w*alloc")
"""Out-of-memory messages of CUDA, Triton, cuBLAS and NCCL, which have no exception class for it."""
_NODE_ERROR = re.compile(r"(CUDA|HIP)( driver)? error|can't allocate memory")
"""Messages of errors that may be caused by the node's GPU, driver or host memory."""
_ARGUMENT_ERROR = re.compile(
    r"NOT_SUPPORTED|INVALID_VALUE|invalid (configuration )?argument|no kernel image|too many resources"
)
"""Messages of CUDA and cuBLAS for a call that would fail on every node."""
_STICKY_ERROR = re.compile(
    r"illegal (memory access|instruction)|misaligned address|device-side assert|launch failure|uncorrectable"
)
"""Messages of errors that leave the CUDA context unusable."""


def describe_error(error: BaseException) -> str:
    """Return an exception's type and shortened text on one line, for use inside a sentence."""
    return f"{type(error).__name__}: {' '.join(str(error).split())[:_MAX_CHARACTERS].rstrip('.')}"


def doubt_mismatch(detail: str, noise_failure: str) -> str:
    """Return the description of a mismatch, with a caveat if rounding noise could not be measured.

    ``noise_failure`` describes the error of the pass that measures the noise. It is empty if there was none.
    """
    if not noise_failure:
        return detail
    return f"{detail}. This may be a false alarm, since a pass that measures rounding failed: {noise_failure}"


def find_memory_error(error: BaseException | None) -> BaseException | None:
    """Return the GPU out-of-memory error in an exception's chain of causes, or None."""
    while error is not None:
        if isinstance(error, torch.OutOfMemoryError):
            return error
        if isinstance(error, RuntimeError) and _LIBRARY_ERROR.search(str(error)):
            return error
        error = error.__cause__
    return None


def raise_if_only_the_check_ran_out(error: Exception, *, num_passes: int) -> None:
    """Raise ``GpuMemoryError`` if memory ran out in a pass that only the check runs.

    The second pass runs as the job is configured. The others usually run in plain mode or with some fast
    paths off, so their lack of memory must not reduce the job's memory budget. ``num_passes`` counts the
    passes so far, including the failed one.

    Raises:
        GpuMemoryError: raised without a cause, because a job switches to options that need less memory after
            any exception that was caused by an out-of-memory error.
    """
    if num_passes == _CONFIGURED_PASS:
        return
    if cause := find_memory_error(error):
        outlook = "runs in plain mode" if num_passes > _CONFIGURED_PASS else "continues unchecked"
        raise GpuMemoryError(
            "the GPU ran out of memory while fast paths were turned off for a comparison",
            where=f"pass {num_passes} of the first-step check",
            got=str(cause),
            fix=f"none is needed: the next attempt does not repeat the check, and {outlook}",
        ) from None


def is_sticky(error: Exception) -> bool:
    """Return whether an error has left the CUDA context unusable.

    Such an error is raised by some later call, so its traceback does not show the cause.
    """
    return _STICKY_ERROR.search(str(error)) is not None


def _may_be_node_fault(error: Exception) -> bool:
    """Return whether the GPU, its driver or the host may be at fault, so another node might work."""
    if isinstance(error, OSError | MemoryError) or "NCCL" in str(error):
        return True
    return _NODE_ERROR.search(str(error)) is not None and not _ARGUMENT_ERROR.search(str(error))


def spare_next_attempt(url: str, subject: str, error: Exception, *, rank: int, num_passes: int) -> None:
    """Store a verdict that keeps the job's next attempt from failing with the same error.

    Call this while the fast paths are still switched as they were in the failed pass. Nothing is stored after
    an error that leaves the CUDA context unusable. Nor is the job moved to plain mode for an error that names
    no fast path and may be the node's fault.

    Args:
        url: the folder of the verdicts.
        subject: the name under which the verdict of this check is stored.
        error: the exception that the pass raised.
        rank: the rank on which it was raised.
        num_passes: the number of passes so far, including the failed one.
    """
    # A faulty GPU may be the cause. That must not disable the check, or a correct kernel, on all other GPUs.
    if is_sticky(error):
        return
    detail = f"a pass on rank {rank} raised {describe_error(error)}"
    if find_memory_error(error) or in_plain_mode():
        # The error points to no particular fast path, but the check cannot finish.
        has_seen_mismatch = num_passes > _CONFIGURED_PASS
        if has_seen_mismatch:
            detail = f"the results differ from plain mode, and then {detail}"
            verdict = CheckVerdict(outcome="unexplained", off=tuple(FAST_PATHS), detail=detail)
        else:
            verdict = CheckVerdict(outcome="unchecked", detail=detail)
        write_verdict(url, subject, verdict)
    elif suspect := find_suspect(error):
        # Store the verdict under the suspect's name. The check then runs again, for the other fast paths.
        write_verdict(url, suspect, CheckVerdict(outcome="faulty", off=(suspect,), detail=detail))
    elif not _may_be_node_fault(error) and subject not in read_verdicts(url):
        # The traceback names no fast path, as with an error in one of torch's own backward passes. But plain
        # mode has just worked, so fall back on it.
        write_verdict(url, subject, CheckVerdict(outcome="unexplained", off=tuple(FAST_PATHS), detail=detail))
