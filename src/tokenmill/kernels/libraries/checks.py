"""Self-checks that compare a library's kernel with a reference, on the job's device, before its use.

Libraries choose their code by GPU, driver and compiler, and some combinations silently compute wrong
gradients. So the caller of such a kernel first calls ``passes``, and falls back on its own code if the check
fails. ``tokenmill doctor`` runs the same checks, from the table in ``doctor.library_checks``.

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

TOLERANCE = 0.1
"""Default limit on the relative deviation of a kernel from its reference.

Rounding to bfloat16 causes up to a tenth of this, and a wrong kernel about ten times as much.
"""

_log = logging.getLogger("tokenmill.kernels")
_verdicts: dict[tuple[str, torch.dtype, torch.device], bool] = {}
_switch = types.SimpleNamespace(is_assumed=False)


@dataclass(frozen=True, kw_only=True)
class LibraryCheck:
    """A kernel and its reference, to be compared on the same random tensors.

    Both functions return one tensor or several.
    """

    name: str
    """The kernel's name in warnings. A process runs one check per name, dtype and device."""
    kernel: Callable[..., Any]
    """The function under test, which gets tensors of ``dtype`` on the device.

    It must not call ``passes`` for this same check.
    """
    reference: Callable[..., Any]
    """The trusted function, which gets the same values in float32 on the CPU."""
    shapes: Sequence[tuple[int, ...]]
    """Shapes of the inputs, whose values are standard normal."""
    dtype: torch.dtype = torch.bfloat16
    tolerance: float = TOLERANCE
    """Largest result of ``measure_deviation`` that passes."""
    has_gradients: bool = True
    """Whether the gradients of the inputs are compared too."""


def passes(check: LibraryCheck, device: torch.device) -> bool:
    """Return whether a kernel agrees with its reference.

    The first call runs the comparison and warns if it fails. The result is cached. This function may be
    called in any forward or backward pass, and leaves torch's random state unchanged. During CUDA graph
    capture, it cannot wait for a result, so it returns False unless a warm-up pass has already run the check.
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
        # Run the check in a new thread, which does not inherit the caller's inference mode, autocast,
        # dispatch modes or hooks on saved tensors. With those hooks, activation recomputation would treat the
        # check as a part of its block.
        with ThreadPoolExecutor(max_workers=1) as thread:
            fault = thread.submit(contextvars.copy_context().run, _find_fault, check, device).result()
        if fault:
            _log.warning(
                "warning: %s failed its check on %s, so the slower reference implementation is used: %s. "
                "To report it, run `tokenmill doctor` and send its doctor.json",
                *(check.name, torch.cuda.get_device_name(device) if is_gpu else "the CPU", fault),
            )
        _verdicts[key] = not fault
    return _verdicts[key]


# This does the same as torch.compiler.assume_constant_result, but avoids the slow import of the compiler.
passes._dynamo_marked_constant = True  # type: ignore[attr-defined]


def assume_passed(*, is_assumed: bool = True) -> None:
    """Make every check in this process pass without running, for tools that simulate a device."""
    _switch.is_assumed = is_assumed


def is_assumed_passed() -> bool:
    """Return whether ``assume_passed`` is in effect."""
    return bool(_switch.is_assumed)


def measure_deviation(check: LibraryCheck, device: torch.device) -> float:
    """Run a check, and return the largest error among the kernel's outputs and gradients.

    Each error is relative to the largest magnitude in the reference's tensor. The result is NaN if the kernel
    gives a NaN, and infinity if its shapes differ from the reference's.
    """
    random = torch.Generator().manual_seed(0)
    inputs = [torch.randn(shape, generator=random).to(check.dtype) for shape in check.shapes]
    device_inputs = [tensor.to(device) for tensor in inputs]
    actual = _results(check.kernel, device_inputs, has_gradients=check.has_gradients)
    float_inputs = [tensor.float() for tensor in inputs]
    expected = _results(check.reference, float_inputs, has_gradients=check.has_gradients)
    if [tensor.shape for tensor in actual] != [tensor.shape for tensor in expected]:
        return float("inf")
    pairs = zip(actual, expected, strict=True)
    return float(
        torch.stack(
            [(result - reference).abs().max() / reference.abs().max() for result, reference in pairs]
        ).max()
    )


def _results(function: Callable[..., Any], inputs: Sequence[Tensor], *, has_gradients: bool) -> list[Tensor]:
    """Return a function's outputs, followed by its input gradients for random output gradients."""
    leaves = [tensor.clone().requires_grad_(has_gradients) for tensor in inputs]
    result = function(*leaves)
    outputs = [result] if isinstance(result, Tensor) else list(result)
    if has_gradients:
        random = torch.Generator().manual_seed(1)
        grad_outputs = [
            torch.randn(output.shape, generator=random).bfloat16().to(output) for output in outputs
        ]
        outputs += torch.autograd.grad(outputs, leaves, grad_outputs)
    return [output.detach().cpu().float() for output in outputs]


def _find_fault(check: LibraryCheck, device: torch.device) -> str:
    """Run a check, and return the reason why it fails, or an empty string if it passes."""
    gpus = [device] if device.type == "cuda" else []
    if gpus:
        torch.cuda.set_device(device)  # every new thread starts on the first GPU
    try:
        # Run the backward pass in this thread. Autograd's own thread for this GPU may be the one that is
        # waiting for the check.
        with torch.random.fork_rng(gpus), torch.autograd.set_multithreading_enabled(False):
            deviation = measure_deviation(check, device)
    except Exception as error:  # whatever a library, its import or its compiler raises
        return f"{type(error).__name__}: {' '.join(str(error).split()).rstrip('.')}"
    if deviation <= check.tolerance:
        return ""
    return f"expected a deviation of at most {check.tolerance:g}, got {deviation:.2g}"
