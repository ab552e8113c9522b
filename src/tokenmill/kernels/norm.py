"""RMSNorm (arXiv:1910.07467, section 4), alone or together with the residual addition before it.

The models call ``rms_norm`` and ``add_rms_norm``, which choose a version. A GPU uses torch's fused kernel, or
a Triton kernel for narrow rows. A CPU uses a Numba kernel or a hand-written backward pass where they apply,
and the reference otherwise.

Tolerance of the Triton version: measured against float64, its outputs and gradients have at most twice the
error of the reference in the same dtype.
"""

from typing import Any

import numpy as np
import torch
from torch import Tensor
from torch.autograd.function import once_differentiable
from torch.nn import functional

from tokenmill.kernels.checking.fast_paths import is_on
from tokenmill.kernels.cpu.one_thread import find_training_kernels, numba_kernels, read_rows, rows_of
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

MIN_TORCH_WIDTH = 2048
"""Narrowest rows for which torch's GPU kernel is preferred to the Triton kernel.

torch sums the weight's gradient with one thread block per 32 columns (layer_norm_kernel.cu), so narrower rows
leave most of a GPU idle. docs/development/internals.md has the cost.
"""
# Values per tile of the backward kernel. With one narrow row at a time, such as one attention head, a
# program would mostly wait for memory.
_TILE_VALUES = 2048
# Maximum number of programs of the backward kernel. Each sums the weight's gradient over its own rows.
_PROGRAMS = 512


def rms_norm_reference(inputs: Tensor, weight: Tensor, eps: float) -> Tensor:
    """Compute ``rms_norm`` in plain torch operations."""
    upcast = inputs.to(torch.promote_types(inputs.dtype, torch.float32))
    scale = torch.rsqrt(upcast.square().mean(dim=-1, keepdim=True) + eps)
    return weight * (upcast * scale).to(inputs.dtype)


def rms_norm_by_hand(inputs: Tensor, weight: Tensor, eps: float) -> Tensor:
    """Compute ``rms_norm`` with a hand-written backward pass that needs few operations."""
    normed: Tensor = apply(_RMSNormByHand, inputs, weight, eps)
    return normed


def rms_norm_triton(inputs: Tensor, weight: Tensor, eps: float) -> Tensor:
    """Compute ``rms_norm`` with one Triton kernel per pass."""
    normed: Tensor = apply(_RMSNorm, inputs, weight, eps)
    return normed


def rms_norm(inputs: Tensor, weight: Tensor, eps: float) -> Tensor:
    """Return x / √(mean(x²) + eps) · weight, with the mean computed in at least float32.

    Args:
        inputs: [..., H].
        weight: [H].
        eps: added to the mean of squares, inside the root.

    Returns:
        [..., H]. As in Hugging Face's Llama, the values are cast to the input's dtype before they are
        multiplied by the weight. The GPU kernels, however, round only the final result.
    """
    if inputs.is_cuda and inputs.dtype == weight.dtype and not torch.compiler.is_compiling():
        if inputs.shape[-1] < MIN_TORCH_WIDTH and use_triton(inputs, weight) and is_on("norm"):
            return rms_norm_triton(inputs, weight, eps)
        # Make the inputs contiguous once, or torch would copy them in both the forward and the backward pass.
        return functional.rms_norm(inputs.contiguous(), inputs.shape[-1:], weight, eps)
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
    """Compute ``add_rms_norm`` in plain torch operations."""
    summed = inputs + residual
    return rms_norm_reference(summed, weight, eps), summed


def add_rms_norm_by_hand(
    inputs: Tensor, residual: Tensor, weight: Tensor, eps: float
) -> tuple[Tensor, Tensor]:
    """Compute ``add_rms_norm`` with a hand-written backward pass that needs few operations."""
    normed, summed = apply(_AddRMSNormByHand, inputs, residual, weight, eps)
    return normed, summed


def add_rms_norm(inputs: Tensor, residual: Tensor, weight: Tensor, eps: float) -> tuple[Tensor, Tensor]:
    """Add a layer's output to the residual stream, and apply RMSNorm to the sum.

    Args:
        inputs: [..., H], the output of a layer.
        residual: [..., H], the residual stream before that layer.
        weight: [H].
        eps: as in ``rms_norm``.

    Returns:
        The normalised sum and the sum itself, both [..., H].
    """
    if inputs.is_cuda:
        summed = inputs + residual
        return rms_norm(summed, weight, eps), summed
    if kernels := numba_kernels(inputs, residual, weight):
        outputs = torch.empty_like(inputs)
        sums = torch.empty_like(inputs)
        arrays = rows_of(inputs), rows_of(residual), weight.detach().numpy()
        kernels.add_rms_norm(*arrays, eps, rows_of(outputs), rows_of(sums))
        return outputs, sums
    if use_manual_backward(inputs, residual, weight):
        return add_rms_norm_by_hand(inputs, residual, weight, eps)
    return add_rms_norm_reference(inputs, residual, weight, eps)


def _scales(inputs: Tensor, eps: float) -> Tensor:
    """Return 1 / RMS of each row, as [..., 1], rounded as in the reference and in transformers."""
    return inputs.square().mean(dim=-1, keepdim=True).add_(eps).rsqrt_()


def _gradients(ctx: Any, grad: Tensor) -> tuple[Tensor, Tensor]:
    """Return the gradients of RMSNorm's input x and of its weight w, given the output's gradient g.

    With the scale s = 1 / RMS and u = x s, they are s (g w - u mean(g w u)) and Σ g u.
    """
    inputs, weight, scales = ctx.saved_tensors
    if kernels := find_training_kernels(inputs):
        grad_inputs = inputs.new_empty(inputs.shape)
        grad_weight_sums = np.zeros(len(weight))
        arrays = map(read_rows, (grad, inputs, scales))
        kernels.rms_norm_backward(*arrays, weight.clone().numpy(), read_rows(grad_inputs), grad_weight_sums)
        return grad_inputs, torch.from_numpy(grad_weight_sums).float()
    normalised = inputs * scales  # u
    products = grad * normalised  # g u
    negated_means = torch.mv(products.flatten(0, -2), weight).div_(-weight.shape[0]).view(scales.shape)
    grad_weight = products.flatten(0, -2).sum(dim=0)
    grad_inputs = torch.mul(grad, weight, out=products)  # g w, in the memory of g u
    return grad_inputs.addcmul_(normalised, negated_means).mul_(scales), grad_weight


class _RMSNormByHand(torch.autograd.Function):
    """RMSNorm on a CPU, with a hand-written backward pass."""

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
    """A residual addition followed by RMSNorm on a CPU, with a hand-written backward pass."""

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
        # The sum is also an output, so add its own gradient. Both summands then get the same gradient.
        grad = grad.add_(grad_outputs[1])
        return grad, grad, grad_weight, None


@jit
def _forward_kernel(
    inputs: Value,
    weight: Value,
    normed: Value,
    scales: Value,
    width: Value,
    eps: Value,
    BLOCK: constexpr,
) -> None:
    """Normalise one row, and save its scale (1 / RMS) for the backward pass."""
    row = tl.program_id(0).to(tl.int64)
    columns = tl.arange(0, BLOCK)
    inside = columns < width
    offsets = row * width + columns
    x = tl.load(inputs + offsets, mask=inside, other=0.0).to(tl.float32)
    scale = 1.0 / tl.sqrt(tl.sum(x * x, axis=0) / width + eps)
    tl.store(scales + row, scale)
    w = tl.load(weight + columns, mask=inside, other=0.0).to(tl.float32)
    result = x * scale * w
    tl.store(normed + offsets, result.to(normed.dtype.element_ty), mask=inside)


@jit
def _backward_kernel(
    grad_normed: Value,
    inputs: Value,
    weight: Value,
    scales: Value,
    grad_inputs: Value,
    grad_weights: Value,
    num_rows: Value,
    width: Value,
    BLOCK: constexpr,
    ROWS: constexpr,
) -> None:
    """Compute the input gradients of this program's rows, and their partial sum for the weight."""
    program = tl.program_id(0)
    num_programs = tl.num_programs(0)
    columns = tl.arange(0, BLOCK)
    w = tl.load(weight + columns, mask=columns < width, other=0.0).to(tl.float32)[None, :]
    grad_weight = tl.zeros([ROWS, BLOCK], dtype=tl.float32)
    for first_row in range(program * ROWS, num_rows, num_programs * ROWS):
        rows = tl.cast(first_row, tl.int64) + tl.arange(0, ROWS)[:, None]
        offsets = rows * width + columns[None, :]
        inside = (rows < num_rows) & (columns < width)[None, :]
        scale = tl.load(scales + rows, mask=rows < num_rows, other=0.0)
        normalised = tl.load(inputs + offsets, mask=inside, other=0.0).to(tl.float32) * scale
        grad = tl.load(grad_normed + offsets, mask=inside, other=0.0).to(tl.float32)
        grad_weight += grad * normalised
        grad *= w
        # See ``_gradients`` for the formula.
        grad = scale * (grad - normalised * (tl.sum(grad * normalised, axis=1)[:, None] / width))
        tl.store(grad_inputs + offsets, grad.to(grad_inputs.dtype.element_ty), mask=inside)
    tl.store(grad_weights + program * width + columns, tl.sum(grad_weight, axis=0), mask=columns < width)


class _RMSNorm(torch.autograd.Function):
    """RMSNorm with the Triton kernels."""

    @staticmethod
    def forward(ctx: Any, inputs: Tensor, weight: Tensor, eps: float) -> Tensor:
        inputs = inputs.contiguous()
        width = inputs.shape[-1]
        num_rows = inputs.numel() // width
        normed = torch.empty_like(inputs)
        scales = torch.empty(num_rows, dtype=torch.float32, device=inputs.device)
        if num_rows:
            _forward_kernel[(num_rows,)](
                inputs, weight, normed, scales, width, eps, BLOCK=power_of_two(width)
            )
        ctx.save_for_backward(inputs, weight, scales)
        return normed

    @staticmethod
    def backward(ctx: Any, *grad_outputs: Tensor) -> tuple[Tensor, Tensor, None]:
        inputs, weight, scales = ctx.saved_tensors
        width = inputs.shape[-1]
        block = power_of_two(width)
        tile_rows = max(1, _TILE_VALUES // block)
        num_programs = max(1, min(_PROGRAMS, divide_up(len(scales), tile_rows)))
        grad_inputs = torch.empty_like(inputs)
        grad_weights = torch.empty(num_programs, width, dtype=torch.float32, device=inputs.device)
        _backward_kernel[(num_programs,)](
            grad_outputs[0].contiguous(), inputs, weight, scales, grad_inputs, grad_weights, len(scales),
            width, BLOCK=block, ROWS=tile_rows,
        )  # fmt: skip
        return grad_inputs, grad_weights.sum(dim=0).to(weight.dtype), None
