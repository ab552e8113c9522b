"""Imitates on a CPU how a GPU rounds in bfloat16, with and without the kernels of a Llama model.

Triton's interpreter would take hours for a published model. Here each kernel is torch's operations, which
round at other places than plain mode does. Matmuls add in float32, which is also fast on any CPU.
"""

import contextlib
import functools
import math
import warnings
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator
from typing import Any
from unittest import mock

import torch
from tools.lib import injection
from tools.lib.parity_runs import gpu_paths
from torch import Tensor
from torch.nn import functional

from tokenmill.kernels import cross_entropy, norm, rope, swiglu
from tokenmill.kernels.checking.fast_paths import is_on, turned_off

KERNELS = ("norm", "rope", "swiglu", "attention", "cross_entropy")
IMITATED = {
    ("norm._forward_kernel", "forward"),
    ("norm._backward_kernel", "backward"),
    ("rope._rotate_kernel", "forward"),
    ("rope._rotate_kernel", "backward"),
    ("swiglu._forward_kernel", "forward"),
    ("swiglu._backward_kernel", "backward"),
    ("cross_entropy._statistics_kernel", "forward"),
    ("cross_entropy._gradient_kernel", "forward"),
}
"""The Triton kernels for which these stand, with the pass that launches each. Attention is a library's."""
FAULTS: dict[tuple[str, str], float] = {}
"""Kernel and direction -> the relative error of its outputs."""


def _spoil(kernel: str, direction: str, values: Tensor) -> Tensor:
    """Multiply by 1 ± the error, as on the stand-in; the other direction stays right."""
    size = FAULTS.get((kernel, direction))
    if not size or not injection.is_on():
        return values
    signs = 2.0 * torch.randint(2, values.shape, generator=torch.Generator().manual_seed(0)) - 1
    return (values + size * signs * values.detach()).to(values.dtype)


def _enter(kernel: str, values: Tensor) -> Tensor:
    """Return an input in float32, whose gradient a fault of the backward pass spoils."""
    wide = values.float()
    if wide.requires_grad:
        wide.register_hook(functools.partial(_spoil, kernel, "backward"))  # type: ignore[no-untyped-call]
    return wide


def _norm(real: Callable[..., Tensor], x: Tensor, weight: Tensor, eps: float) -> Tensor:
    if not is_on("norm"):  # torch's own kernel for GPUs rounds once
        return real(x.float(), weight.float(), eps).to(x.dtype)
    return _spoil("norm", "forward", real(_enter("norm", x).to(x.dtype), weight, eps))


def _rope(real: Callable[..., Tensor], x: Tensor, cos: Tensor, sin: Tensor) -> Tensor:
    if not is_on("rope"):
        return real(x, cos, sin)
    return _spoil("rope", "forward", real(_enter("rope", x), cos.float(), sin.float())).to(x.dtype)


def _swiglu(real: Callable[..., Tensor], gate: Tensor, up: Tensor) -> Tensor:
    if not is_on("swiglu"):
        return real(gate, up)
    return _spoil("swiglu", "forward", real(_enter("swiglu", gate), up.float())).to(up.dtype)


def _attention(
    real: Callable[..., Tensor], query: Tensor, key: Tensor, value: Tensor, *others: Any, **options: Any
) -> Tensor:
    if not is_on("attention"):
        return real(query, key, value, *others, **options)
    wide = real(_enter("attention", query), key.float(), value.float(), *others, **options)
    return _spoil("attention", "forward", wide).to(query.dtype)


def _exp(values: Tensor) -> Tensor:
    """Triton's exponential on a GPU, which rounds its argument once more."""
    return torch.exp2(values * math.log2(math.e))


def _write_statistics(scores: Tensor, places: Tensor, found: Tensor, *_sizes: int, **options: int) -> None:
    """``_statistics_kernel``: each lane keeps a running maximum, and rescales its sum to it."""
    blocks = scores.float().view(len(scores), -1, options["BLOCK"]).unbind(1)
    largest, total = blocks[0], torch.zeros_like(blocks[0])
    for block in blocks:
        new = largest.maximum(block)
        total = total * _exp(largest - new) + _exp(block - new)
        largest = new
    found[0] = largest.amax(dim=1)
    found[1] = (total * _exp(largest - found[0, :, None])).sum(dim=1)
    found[2] = scores.gather(1, places[:, None])[:, 0]


def _write_gradient(
    scores: Tensor, places: Tensor, normaliser: Tensor, factor: Tensor, width: int, **_options: int
) -> None:
    """``_gradient_kernel``."""
    probabilities = _exp(scores.float() - normaliser[:, None]) * factor[:, None]
    scores.copy_(probabilities - functional.one_hot(places, width))


def _cross_entropy(real: Callable[..., tuple[Tensor, Tensor]], *arguments: Any) -> tuple[Tensor, Tensor]:
    if not is_on("cross_entropy"):
        return real(*arguments)
    with mock.patch.multiple(
        cross_entropy,
        _statistics_kernel=defaultdict(lambda: _write_statistics),  # for any grid
        _gradient_kernel=defaultdict(lambda: _write_gradient),
    ):
        loss, gradient = cross_entropy.chunk_triton(*arguments)
    return _spoil("cross_entropy", "forward", loss), _spoil("cross_entropy", "backward", gradient)


def _multiply(wide: dict[int, Tensor], left: Tensor, right: Tensor) -> Tensor:
    dtype = torch.promote_types(left.dtype, torch.float32)
    kept = wide.get(right.data_ptr())
    right = right.to(dtype) if kept is None else kept.as_strided(right.shape, right.stride())
    return torch.mm(left.to(dtype), right, out=right.new_empty(0)).to(left.dtype)


def _add_product(
    real: Any, total: Tensor, left: Tensor, right: Tensor, *, out: Tensor | None = None
) -> Tensor:
    summed = real(total.float(), left.float(), right.float())
    return summed.to(total.dtype) if out is None else out.copy_(summed)


@contextlib.contextmanager
def imitating_gpu(constants: Iterable[Tensor]) -> Iterator[None]:
    """Compute as a GPU does for a while; some matrices that never change are converted only once."""
    wide = {each.data_ptr(): each.detach().float() for each in constants}
    with contextlib.ExitStack() as stack:
        library = stack.enter_context(torch.library._scoped_library("aten", "IMPL"))
        with warnings.catch_warnings(action="ignore"):  # that this overrides torch's kernel
            library.impl("mm", functools.partial(_multiply, wide), "CPU")
        for module, name, kernel in (
            (torch, "addmm", _add_product),
            (norm, "rms_norm_reference", _norm),
            (rope, "apply_rope_reference", _rope),
            (swiglu, "swiglu_reference", _swiglu),
            (functional, "scaled_dot_product_attention", _attention),
            (cross_entropy, "chunk_reference", _cross_entropy),
        ):
            stack.enter_context(
                mock.patch.object(module, name, functools.partial(kernel, getattr(module, name)))
            )
        fused = cross_entropy.cross_entropy_fused
        stack.enter_context(mock.patch("tokenmill.models.transformer.cross_entropy", fused))
        stack.enter_context(gpu_paths())
        stack.enter_context(turned_off(["cpu_kernels"]))
        yield
