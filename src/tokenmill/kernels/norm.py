"""Root mean square normalisation (arXiv:1910.07467, section 4), alone and fused with a residual sum.

Tolerances of the Triton version against float64: at most twice the error of the reference in the
same dtype, outputs and gradients.
"""

from typing import Any

import torch
from torch import Tensor
from torch.autograd.function import once_differentiable

from tokenmill.kernels.checking.fast_paths import is_on
from tokenmill.kernels.cpu.one_thread import numba_kernels, rows_of
from tokenmill.kernels.jit import (
    Value,
    apply,
    constexpr,
    divide_up,
    jit,
    power_of_two,
    tl,
    use_manual_backward,
    use_triton,
)

__all__ = ["add_rms_norm", "add_rms_norm_reference", "rms_norm", "rms_norm_reference"]

_MAX_COLUMNS = 16_384  # a row is held in registers
_TILE_VALUES = 2048  # with one narrow row at a time, as of a head, a program would only wait for memory
_PROGRAMS = 512  # of the backward pass: each adds up its rows' gradient of the weight


def rms_norm_reference(inputs: Tensor, weight: Tensor, eps: float) -> Tensor:
    """Reference normalisation; arguments as in ``rms_norm``."""
    exact = inputs.to(torch.promote_types(inputs.dtype, torch.float32))
    scale = torch.rsqrt(exact.square().mean(dim=-1, keepdim=True) + eps)
    return weight * (exact * scale).to(inputs.dtype)


def rms_norm_by_hand(inputs: Tensor, weight: Tensor, eps: float) -> Tensor:
    """Normalisation with a manual backward pass of few operations; arguments as in ``rms_norm``."""
    normed: Tensor = apply(_RMSNormByHand, inputs, weight, eps)
    return normed


def rms_norm_triton(inputs: Tensor, weight: Tensor, eps: float) -> Tensor:
    """Normalisation in one kernel; arguments as in ``rms_norm``."""
    normed: Tensor = apply(_RMSNorm, inputs, weight, eps)
    return normed


def rms_norm(inputs: Tensor, weight: Tensor, eps: float) -> Tensor:
    """Divide by the root mean square: x / √(mean(x²) + eps) · weight, the mean in at least float32.

    Args:
        inputs: [..., H].
        weight: [H].
        eps: added to the mean of squares, inside the root.

    Returns:
        [..., H]. As in Llama of Hugging Face the cast to the input's dtype comes before the weight.
    """
    if _fits(inputs, weight):
        return rms_norm_triton(inputs, weight, eps)
    if kernels := numba_kernels(inputs, weight):
        outputs = torch.empty_like(inputs)
        kernels.rms_norm(rows_of(inputs), weight.detach().numpy(), eps, rows_of(outputs))
        return outputs
    if use_manual_backward(inputs, weight):
        return rms_norm_by_hand(inputs, weight, eps)
    return rms_norm_reference(inputs, weight, eps)


def add_rms_norm_reference(
    inputs: Tensor, residual: Tensor, weight: Tensor, eps: float
) -> tuple[Tensor, Tensor]:
    """Reference sum and normalisation; arguments as in ``add_rms_norm``."""
    summed = inputs + residual
    return rms_norm_reference(summed, weight, eps), summed


def add_rms_norm_by_hand(
    inputs: Tensor, residual: Tensor, weight: Tensor, eps: float
) -> tuple[Tensor, Tensor]:
    """Sum and normalisation with a backward pass of few operations; arguments as in ``add_rms_norm``."""
    normed, summed = apply(_AddRMSNormByHand, inputs, residual, weight, eps)
    return normed, summed


def add_rms_norm_triton(
    inputs: Tensor, residual: Tensor, weight: Tensor, eps: float
) -> tuple[Tensor, Tensor]:
    """Sum and normalisation in one kernel; arguments as in ``add_rms_norm``."""
    normed, summed = apply(_AddRMSNorm, inputs, residual, weight, eps)
    return normed, summed


def add_rms_norm(inputs: Tensor, residual: Tensor, weight: Tensor, eps: float) -> tuple[Tensor, Tensor]:
    """Add to the residual stream and normalise the sum.

    Args:
        inputs: [..., H], the output of a layer.
        residual: [..., H], the stream before it.
        weight: [H].
        eps: as in ``rms_norm``.

    Returns:
        The normalised sum and the sum itself, both [..., H].
    """
    if _fits(inputs, weight) and residual.dtype == inputs.dtype:
        return add_rms_norm_triton(inputs, residual, weight, eps)
    if kernels := numba_kernels(inputs, residual, weight):
        outputs, sums = torch.empty_like(inputs), torch.empty_like(inputs)
        arrays = rows_of(inputs), rows_of(residual), weight.detach().numpy()
        kernels.add_rms_norm(*arrays, eps, rows_of(outputs), rows_of(sums))
        return outputs, sums
    if use_manual_backward(inputs, residual, weight):
        return add_rms_norm_by_hand(inputs, residual, weight, eps)
    return add_rms_norm_reference(inputs, residual, weight, eps)


def _fits(inputs: Tensor, weight: Tensor) -> bool:
    suits = inputs.dtype == weight.dtype and inputs.shape[-1] <= _MAX_COLUMNS
    return suits and use_triton(inputs, weight) and is_on("norm")


def _scales(inputs: Tensor, eps: float) -> Tensor:
    """One over the root mean square of each row, [..., 1], rounded as in the reference and transformers."""
    return inputs.square().mean(dim=-1, keepdim=True).add_(eps).rsqrt_()


def _gradients(ctx: Any, grad: Tensor) -> tuple[Tensor, Tensor]:
    """Gradients of the sum and the weight: s (g w - u mean(g w u)) and Σ g u, where u = x s."""
    summed, weight, scales = ctx.saved_tensors
    units = summed * scales
    products = grad * units
    shares = torch.mv(products.flatten(0, -2), weight).div_(-weight.shape[0]).view(scales.shape)
    grad_weight = products.flatten(0, -2).sum(dim=0)
    grad_inputs = torch.mul(grad, weight, out=products)
    return grad_inputs.addcmul_(units, shares).mul_(scales), grad_weight


class _RMSNormByHand(torch.autograd.Function):
    @staticmethod
    def forward(ctx: Any, inputs: Tensor, weight: Tensor, eps: float) -> Tensor:
        scales = _scales(inputs, eps)
        ctx.save_for_backward(inputs, weight, scales)
        return (inputs * scales).mul_(weight)

    @staticmethod
    @once_differentiable
    def backward(ctx: Any, *grad_outputs: Tensor) -> tuple[Tensor, Tensor, None]:
        return *_gradients(ctx, grad_outputs[0]), None


class _AddRMSNormByHand(torch.autograd.Function):
    @staticmethod
    def forward(
        ctx: Any, inputs: Tensor, residual: Tensor, weight: Tensor, eps: float
    ) -> tuple[Tensor, Tensor]:
        summed = inputs + residual
        scales = _scales(summed, eps)
        ctx.save_for_backward(summed, weight, scales)
        return (summed * scales).mul_(weight), summed

    @staticmethod
    @once_differentiable
    def backward(ctx: Any, *grad_outputs: Tensor) -> tuple[Tensor, Tensor, Tensor, None]:
        grad, grad_weight = _gradients(ctx, grad_outputs[0])
        grad = grad.add_(grad_outputs[1])
        return grad, grad, grad_weight, None


@jit
def _forward_kernel(
    inputs: Value,
    residual: Value,
    weight: Value,
    normed: Value,
    summed: Value,
    scales: Value,
    width: Value,
    eps: Value,
    ADDS: constexpr,
    BLOCK: constexpr,
) -> None:
    row = tl.program_id(0).to(tl.int64)
    columns = tl.arange(0, BLOCK)
    inside = columns < width
    places = row * width + columns
    value = tl.load(inputs + places, mask=inside, other=0.0).to(tl.float32)
    if ADDS:
        value += tl.load(residual + places, mask=inside, other=0.0).to(tl.float32)
        rounded = value.to(summed.dtype.element_ty)  # the norm sees what the stream holds
        tl.store(summed + places, rounded, mask=inside)
        value = rounded.to(tl.float32)
    scale = 1.0 / tl.sqrt(tl.sum(value * value, axis=0) / width + eps)
    tl.store(scales + row, scale)
    factor = tl.load(weight + columns, mask=inside, other=0.0).to(tl.float32)
    result = (value * scale).to(normed.dtype.element_ty).to(tl.float32) * factor
    tl.store(normed + places, result.to(normed.dtype.element_ty), mask=inside)


@jit
def _backward_kernel(
    grad_normed: Value,
    grad_summed: Value,
    summed: Value,
    weight: Value,
    scales: Value,
    grad_inputs: Value,
    grad_weights: Value,
    num_rows: Value,
    width: Value,
    ADDS: constexpr,
    BLOCK: constexpr,
    ROWS: constexpr,
) -> None:
    program, num_programs = tl.program_id(0), tl.num_programs(0)
    columns = tl.arange(0, BLOCK)
    factor = tl.load(weight + columns, mask=columns < width, other=0.0).to(tl.float32)[None, :]
    grad_weight = tl.zeros([ROWS, BLOCK], dtype=tl.float32)
    for first in range(program * ROWS, num_rows, num_programs * ROWS):
        rows = tl.cast(first, tl.int64) + tl.arange(0, ROWS)[:, None]
        places = rows * width + columns[None, :]
        inside = (rows < num_rows) & (columns < width)[None, :]
        scale = tl.load(scales + rows, mask=rows < num_rows, other=0.0)
        unit = tl.load(summed + places, mask=inside, other=0.0).to(tl.float32) * scale
        grad = tl.load(grad_normed + places, mask=inside, other=0.0).to(tl.float32)
        grad_weight += grad * unit
        grad *= factor
        grad = scale * (grad - unit * (tl.sum(grad * unit, axis=1)[:, None] / width))
        if ADDS:
            grad += tl.load(grad_summed + places, mask=inside, other=0.0).to(tl.float32)
        tl.store(grad_inputs + places, grad.to(grad_inputs.dtype.element_ty), mask=inside)
    tl.store(grad_weights + program * width + columns, tl.sum(grad_weight, axis=0), mask=columns < width)


def _forward(
    inputs: Tensor, residual: Tensor | None, weight: Tensor, eps: float
) -> tuple[Tensor, Tensor, Tensor]:
    """Normed, summed, and one over the root mean square of each row."""
    inputs = inputs.contiguous()
    width, num_rows = inputs.shape[-1], inputs.numel() // inputs.shape[-1]
    normed = torch.empty_like(inputs)
    summed = inputs if residual is None else torch.empty_like(inputs)
    scales = torch.empty(num_rows, dtype=torch.float32, device=inputs.device)
    block = power_of_two(width)
    other = inputs if residual is None else residual.contiguous()
    if num_rows:
        _forward_kernel[(num_rows,)](
            inputs, other, weight, normed, summed, scales, width, eps,
            ADDS=residual is not None, BLOCK=block, num_warps=_num_warps(block),
        )  # fmt: skip
    return normed, summed, scales


def _backward(ctx: Any, grad_normed: Tensor, grad_summed: Tensor | None) -> tuple[Tensor, Tensor]:
    """Gradients of the sum and of the weight."""
    summed, weight, scales = ctx.saved_tensors
    width, num_rows = summed.shape[-1], scales.shape[0]
    block = power_of_two(width)
    tile_rows = max(1, _TILE_VALUES // block)
    programs = max(1, min(_PROGRAMS, divide_up(num_rows, tile_rows)))
    grad_inputs = torch.empty_like(summed)
    grad_weights = torch.empty(programs, width, dtype=torch.float32, device=summed.device)
    grad_normed = grad_normed.contiguous()
    other = grad_normed if grad_summed is None else grad_summed.contiguous()
    _backward_kernel[(programs,)](
        grad_normed, other, summed, weight, scales, grad_inputs, grad_weights, num_rows, width,
        ADDS=grad_summed is not None, BLOCK=block, ROWS=tile_rows, num_warps=_num_warps(block),
    )  # fmt: skip
    return grad_inputs, grad_weights.sum(dim=0).to(weight.dtype)


def _num_warps(block: int) -> int:
    return min(16, max(4, block // 512))


class _RMSNorm(torch.autograd.Function):
    @staticmethod
    def forward(ctx: Any, inputs: Tensor, weight: Tensor, eps: float) -> Tensor:
        normed, summed, scales = _forward(inputs, None, weight, eps)
        ctx.save_for_backward(summed, weight, scales)
        return normed

    @staticmethod
    def backward(ctx: Any, *grad_outputs: Tensor) -> tuple[Tensor, Tensor, None]:
        return *_backward(ctx, grad_outputs[0], None), None


class _AddRMSNorm(torch.autograd.Function):
    @staticmethod
    def forward(
        ctx: Any, inputs: Tensor, residual: Tensor, weight: Tensor, eps: float
    ) -> tuple[Tensor, Tensor]:
        normed, summed, scales = _forward(inputs, residual, weight, eps)
        ctx.save_for_backward(summed, weight, scales)
        return normed, summed

    @staticmethod
    def backward(ctx: Any, *grad_outputs: Tensor) -> tuple[Tensor, Tensor, Tensor, None]:
        grad, grad_weight = _backward(ctx, *grad_outputs)
        return grad, grad, grad_weight, None
