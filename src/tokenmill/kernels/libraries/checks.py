"""Comparison of a library's kernel with its reference, on the device of a job, before the job uses it.

Libraries pick their code by GPU, driver and compiler, and some combinations compute wrong gradients without
an error. So the caller of such a kernel asks ``passes`` first, and takes its own code if the answer is no.
``tokenmill doctor`` runs the same checks, from the table in ``doctor.library_checks``.

>>> square = LibraryCheck(name="square", kernel=torch.square, reference=lambda x: x * x, shapes=[(8,)])
>>> passes(square, torch.device("cpu"))
True
"""

import contextvars
import logging
import types
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from typing import Any

import torch
from torch import Tensor

__all__ = ["TOLERANCE", "LibraryCheck", "assume_passed", "measure_deviation", "passes"]

TOLERANCE = 0.1
"""Rounding to bfloat16 gives deviations of up to a tenth of this, and a wrong kernel ten times as much."""

_log = logging.getLogger("tokenmill.kernels")
_verdicts: dict[tuple[str, torch.dtype, torch.device], bool] = {}
_switch = types.SimpleNamespace(is_assumed=False)


@dataclass(frozen=True, kw_only=True)
class LibraryCheck:
    """A kernel and its reference: functions of the same random tensors, which return one or more tensors."""

    name: str
    """Name in warnings; a process runs one check of each name and dtype."""
    kernel: Callable[..., Any]
    """Gets tensors of ``dtype`` on the device. It must not ask ``passes`` about this check."""
    reference: Callable[..., Any]
    """Gets the same values in float32 on the CPU."""
    shapes: Sequence[tuple[int, ...]]
    """Shapes of the inputs, whose values are standard normal."""
    dtype: torch.dtype = torch.bfloat16
    tolerance: float = TOLERANCE
    """Largest result of ``measure_deviation`` that passes."""
    has_gradients: bool = True


def passes(check: LibraryCheck, device: torch.device) -> bool:
    """Return whether a kernel agrees with its reference; the first call compares them and warns if not.

    It may be called in any forward or backward pass, and leaves torch's random state as it was. A CUDA graph
    that is being captured cannot wait for a result, so it gets False unless a warm-up pass has asked before.
    """
    if _switch.is_assumed:
        return True
    is_gpu = device.type == "cuda"
    if device == torch.device("cuda"):
        device = torch.device("cuda", torch.cuda.current_device())
    key = check.name, check.dtype, device
    if key not in _verdicts:
        if is_gpu and torch.cuda.is_current_stream_capturing():
            return False
        # A new thread has none of the caller's inference mode, autocast, dispatch modes and hooks on saved
        # tensors, by which recomputation would take the check for a part of its block.
        with ThreadPoolExecutor(max_workers=1) as thread:
            fault = thread.submit(contextvars.copy_context().run, _find_fault, check, device).result()
        if fault:
            _log.warning(
                "warning: %s failed its check on %s, so the slower reference takes over: %s. "
                "To report it, run `tokenmill doctor` and send its doctor.json",
                *(check.name, torch.cuda.get_device_name(device) if is_gpu else "the CPU", fault),
            )
        _verdicts[key] = not fault
    return _verdicts[key]


# This is torch.compiler.assume_constant_result, without the seconds that it takes to import the compiler.
passes._dynamo_marked_constant = True  # type: ignore[attr-defined]


def assume_passed(*, is_assumed: bool = True) -> None:
    """Let every check of this process pass without running; for tools whose device computes no values."""
    _switch.is_assumed = is_assumed


def is_assumed_passed() -> bool:
    """Return whether ``assume_passed`` is in effect."""
    return bool(_switch.is_assumed)


def measure_deviation(check: LibraryCheck, device: torch.device) -> float:
    """Return the largest error of outputs and gradients, each relative to the largest value of its tensor.

    It is NaN if the kernel gives a NaN, and infinite if it gives other shapes.
    """
    random = torch.Generator().manual_seed(0)
    inputs = [torch.randn(shape, generator=random).to(check.dtype) for shape in check.shapes]
    actual = _results(check.kernel, [each.to(device) for each in inputs], has_gradients=check.has_gradients)
    expected = _results(check.reference, [each.float() for each in inputs], has_gradients=check.has_gradients)
    if [each.shape for each in actual] != [each.shape for each in expected]:
        return float("inf")
    pairs = zip(actual, expected, strict=True)
    return float(torch.stack([(ours - exact).abs().max() / exact.abs().max() for ours, exact in pairs]).max())


def _results(function: Callable[..., Any], inputs: Sequence[Tensor], *, has_gradients: bool) -> list[Tensor]:
    """Outputs, then the gradients of the inputs for random gradients of the outputs."""
    leaves = [each.clone().requires_grad_(has_gradients) for each in inputs]
    result = function(*leaves)
    outputs = [result] if isinstance(result, Tensor) else list(result)
    if has_gradients:
        random = torch.Generator().manual_seed(1)
        weights = [torch.randn(each.shape, generator=random).bfloat16().to(each) for each in outputs]
        outputs += torch.autograd.grad(outputs, leaves, weights)
    return [each.detach().cpu().float() for each in outputs]


def _find_fault(check: LibraryCheck, device: torch.device) -> str:
    """Return the reason why a check fails; empty if it passes."""
    gpus = [device] if device.type == "cuda" else []
    if gpus:
        torch.cuda.set_device(device)  # every thread begins on the first GPU
    try:
        # Autograd's own thread for this GPU may be the one that waits for the check.
        with torch.random.fork_rng(gpus), torch.autograd.set_multithreading_enabled(False):
            deviation = measure_deviation(check, device)
    except Exception as error:  # whatever a library, its import or its compiler raises
        return f"{type(error).__name__}: {' '.join(str(error).split()).rstrip('.')}"
    if deviation <= check.tolerance:
        return ""
    return f"expected a deviation of at most {check.tolerance:g}, got {deviation:.2g}"
