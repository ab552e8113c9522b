"""Errors in the passes of a first-step check, and the verdicts that follow from them."""

import re

import torch

from tokenmill.errors import GpuMemoryError
from tokenmill.kernels.checking.fast_paths import FAST_PATHS, in_plain_mode
from tokenmill.kernels.checking.search import find_suspect
from tokenmill.kernels.checking.verdicts import CheckVerdict, read_verdicts, write_verdict

__all__: list[str] = []

_MAX_CHARACTERS = 300
_PASSES_IF_EQUAL = 2
_LIBRARY_ERROR = re.compile(r"(?i:cuda|hip)\b.*\bout of memory|_STATUS_ALLOC_FAILED|Failed to CUDA \w*alloc")
"""The words of CUDA, Triton, cuBLAS and NCCL, which have no class of exception for this."""
_NODE_ERROR = re.compile(r"(CUDA|HIP)( driver)? error|can't allocate memory")
_ARGUMENT_ERROR = re.compile(
    r"NOT_SUPPORTED|INVALID_VALUE|invalid (configuration )?argument|no kernel image|too many resources"
)
"""CUDA's and cuBLAS's words for a call that would fail on every node."""
_STICKY_ERROR = re.compile(
    r"illegal (memory access|instruction)|misaligned address|device-side assert|launch failure|uncorrectable"
)


def describe_error(error: BaseException) -> str:
    """Return an error as a part of one sentence."""
    return f"{type(error).__name__}: {' '.join(str(error).split())[:_MAX_CHARACTERS].rstrip('.')}"


def doubt_mismatch(detail: str, noise_failure: str) -> str:
    """Return the description of a mismatch, with a caveat if a pass with noise has failed."""
    if not noise_failure:
        return detail
    return f"{detail}. This may be a false alarm, since a pass that measures rounding failed: {noise_failure}"


def find_memory_error(error: BaseException | None) -> BaseException | None:
    """Return the exception, or the cause of it, that says that a GPU's memory is used up."""
    while error is not None and not isinstance(error, torch.OutOfMemoryError):
        if isinstance(error, RuntimeError) and _LIBRARY_ERROR.search(str(error)):
            break
        error = error.__cause__
    return error


def raise_if_only_the_check_ran_out(error: Exception, *, num_passes: int) -> None:
    """Replace a lack of memory in a pass that the job itself never runs, so that its budget stays.

    Only the second pass runs as configured. The others are in plain mode, or search with fast paths off.

    Raises:
        GpuMemoryError: it has no cause, since a job takes smaller options for any error with such a cause.
    """
    if num_passes != _PASSES_IF_EQUAL and (cause := find_memory_error(error)):
        outlook = "runs in plain mode" if num_passes > _PASSES_IF_EQUAL else "goes on unchecked"
        raise GpuMemoryError(
            "the GPU ran out of memory while fast paths were turned off for a comparison",
            where=f"pass {num_passes} of the first-step check",
            got=str(cause),
            fix=f"none is needed: the next attempt does not repeat the check, and {outlook}",
        ) from None


def is_sticky(error: Exception) -> bool:
    """Return whether an error has ended CUDA's context. Some later call raises it, whatever its cause was."""
    return _STICKY_ERROR.search(str(error)) is not None


def _may_be_of_node(error: Exception) -> bool:
    """Return whether a GPU, its driver or the host may be at fault, so that another node would do."""
    if isinstance(error, OSError | MemoryError) or "NCCL" in str(error):
        return True
    return _NODE_ERROR.search(str(error)) is not None and not _ARGUMENT_ERROR.search(str(error))


def spare_next_attempt(url: str, subject: str, error: Exception, *, rank: int, num_passes: int) -> None:
    """Store what the next attempt must leave out, so that it does not end with the same error.

    Call it while the switches are still those of the pass, which is the last of ``num_passes``.
    """
    if is_sticky(error):  # a bad GPU must not cost the job its check or a sound kernel on all others
        return
    detail = f"a pass on rank {rank} raised {describe_error(error)}"
    if find_memory_error(error) or in_plain_mode():
        verdict = CheckVerdict(outcome="unchecked", detail=detail)
        if num_passes > _PASSES_IF_EQUAL:
            detail = f"the results differ from plain mode, and then {detail}"
            verdict = CheckVerdict(outcome="unexplained", off=tuple(FAST_PATHS), detail=detail)
        write_verdict(url, subject, verdict)
    elif suspect := find_suspect(error):  # the subject stays open, so the other fast paths get checked
        write_verdict(url, suspect, CheckVerdict(outcome="faulty", off=(suspect,), detail=detail))
    elif not _may_be_of_node(error) and subject not in read_verdicts(url):
        # An error in torch's own backward passes names no fast path, but plain mode has just worked.
        write_verdict(url, subject, CheckVerdict(outcome="unexplained", off=tuple(FAST_PATHS), detail=detail))
