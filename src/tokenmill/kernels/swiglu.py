"""SwiGLU, the gated linear unit with a SiLU gate (arXiv:2002.05202, section 2).

The models call ``swiglu``, which chooses a version: a Triton kernel on a GPU, a Numba kernel or a
hand-written backward pass on a CPU, or the reference. ``scaled_swiglu`` also multiplies each row by a factor,
in the same kernel.

Tolerance of the Triton version: measured against float64, its outputs and gradients have at most twice the
error of the reference in the same dtype.
"""

from typing import Any

import torch
from torch import Tensor
from torch.autograd.function import once_differentiable
from torch.nn import functional

from tokenmill.base.internals import has_internal
from tokenmill.kernels.checking.fast_paths import is_on
from tokenmill.kernels.cpu.one_thread import find_training_kernels, numba_kernels, read_rows, rows_of
from tokenmill.kernels.jit import Value, apply, constexpr, divide_up, jit, tl, use_manual_backward, use_triton

_BLOCK = 1024  # values that a Triton program loads at once


def swiglu_reference(gate: Tensor, up: Tensor) -> Tensor:
    """Compute ``swiglu`` in plain torch operations."""
    return functional.silu(gate) * up


def swiglu_by_hand(gate: Tensor, up: Tensor) -> Tensor:
    """Compute ``swiglu`` with a hand-written backward pass that needs few operations."""
    if not torch.is_grad_enabled():
        return functional.silu(gate).mul_(up)
    gated: Tensor = apply(_SwiGLUByHand, gate, up)
    return gated


def swiglu_triton(gate: Tensor, up: Tensor) -> Tensor:
    """Compute ``swiglu`` with a Triton kernel that saves only its inputs for the backward pass."""
    gated: Tensor = apply(_SwiGLU, gate, up)
    return gated


def swiglu(gate: Tensor, up: Tensor) -> Tensor:
    """Return SiLU(gate) · up.

    Args:
        gate: [..., F]. In inference mode, the result may overwrite it.
        up: [..., F].

    Returns:
        [..., F].
    """
    if use_triton(gate, up) and gate.dtype == up.dtype and is_on("swiglu"):
        return swiglu_triton(gate, up)
    if kernels := numba_kernels(gate, up):
        kernels.swiglu(rows_of(gate), rows_of(up))
        return gate
    if use_manual_backward(gate, up):
        return swiglu_by_hand(gate, up)
    return swiglu_reference(gate, up)


def scaled_swiglu(gate: Tensor, up: Tensor, factors: Tensor) -> Tensor:
    """Return ``swiglu`` of inputs [R, F], with each row multiplied by its entry of ``factors`` [R, 1]."""
    if use_triton(gate, up, factors) and gate.dtype == up.dtype and is_on("swiglu"):
        return scaled_swiglu_triton(gate, up, factors)
    return swiglu(gate, up) * factors.to(up.dtype)


def scaled_swiglu_triton(gate: Tensor, up: Tensor, factors: Tensor) -> Tensor:
    """Compute ``scaled_swiglu`` with a Triton kernel that saves only its inputs for the backward pass."""
    gated: Tensor = apply(_ScaledSwiGLU, gate.contiguous(), up.contiguous(), factors.contiguous())
    return gated


@jit
def _forward_kernel(gate: Value, up: Value, outputs: Value, size: Value, BLOCK: constexpr) -> None:
    offsets = tl.program_id(0).to(tl.int64) * BLOCK + tl.arange(0, BLOCK)
    inside = offsets < size
    x = tl.load(gate + offsets, mask=inside, other=0.0).to(tl.float32)
    y = tl.load(up + offsets, mask=inside, other=0.0).to(tl.float32)
    tl.store(outputs + offsets, (x * tl.sigmoid(x) * y).to(outputs.dtype.element_ty), mask=inside)


@jit
def _backward_kernel(
    grads: Value, gate: Value, up: Value, grad_gate: Value, grad_up: Value, size: Value, BLOCK: constexpr
) -> None:
    offsets = tl.program_id(0).to(tl.int64) * BLOCK + tl.arange(0, BLOCK)
    inside = offsets < size
    grad = tl.load(grads + offsets, mask=inside, other=0.0).to(tl.float32)
    x = tl.load(gate + offsets, mask=inside, other=0.0).to(tl.float32)
    y = tl.load(up + offsets, mask=inside, other=0.0).to(tl.float32)
    sigmoid = tl.sigmoid(x)
    dtype = grad_gate.dtype.element_ty
    silu_derivative = sigmoid * (1.0 + x * (1.0 - sigmoid))
    tl.store(grad_gate + offsets, (grad * y * silu_derivative).to(dtype), mask=inside)
    tl.store(grad_up + offsets, (grad * x * sigmoid).to(dtype), mask=inside)


@jit
def _scaled_forward_kernel(
    gate: Value, up: Value, factors: Value, outputs: Value, width: Value, BLOCK: constexpr
) -> None:
    row = tl.program_id(0).to(tl.int64)
    columns = tl.program_id(1) * BLOCK + tl.arange(0, BLOCK)
    offsets = row * width + columns
    x = tl.load(gate + offsets, mask=columns < width, other=0.0).to(tl.float32)
    y = tl.load(up + offsets, mask=columns < width, other=0.0).to(tl.float32)
    result = x * tl.sigmoid(x) * y * tl.load(factors + row).to(tl.float32)
    tl.store(outputs + offsets, result.to(outputs.dtype.element_ty), mask=columns < width)


@jit
def _scaled_backward_kernel(
    grads: Value, gate: Value, up: Value, factors: Value, grad_gate: Value, grad_up: Value,
    grad_factors: Value, width: Value, BLOCK: constexpr,
) -> None:  # fmt: skip
    """Compute the gradients of one whole row, since the factor's gradient is a sum over the row."""
    row = tl.program_id(0).to(tl.int64)
    factor = tl.load(factors + row).to(tl.float32)
    grad_factor_terms = tl.zeros([BLOCK], dtype=tl.float32)
    for start in range(0, width, BLOCK):
        columns = start + tl.arange(0, BLOCK)
        offsets = row * width + columns
        inside = columns < width
        grad = tl.load(grads + offsets, mask=inside, other=0.0).to(tl.float32)
        x = tl.load(gate + offsets, mask=inside, other=0.0).to(tl.float32)
        y = tl.load(up + offsets, mask=inside, other=0.0).to(tl.float32)
        sigmoid = tl.sigmoid(x)
        grad_factor_terms += grad * x * sigmoid * y
        grad *= factor
        silu_derivative = sigmoid * (1.0 + x * (1.0 - sigmoid))
        tl.store(
            grad_gate + offsets, (grad * y * silu_derivative).to(grad_gate.dtype.element_ty), mask=inside
        )
        tl.store(grad_up + offsets, (grad * x * sigmoid).to(grad_up.dtype.element_ty), mask=inside)
    tl.store(grad_factors + row, tl.sum(grad_factor_terms, axis=0).to(grad_factors.dtype.element_ty))


class _ScaledSwiGLU(torch.autograd.Function):
    """SwiGLU times a factor per row, with the Triton kernels."""

    @staticmethod
    def forward(ctx: Any, gate: Tensor, up: Tensor, factors: Tensor) -> Tensor:
        ctx.save_for_backward(gate, up, factors)
        outputs = torch.empty_like(gate)
        num_rows, width = gate.shape
        if num_rows:
            grid = (num_rows, divide_up(width, _BLOCK))
            _scaled_forward_kernel[grid](gate, up, factors, outputs, width, BLOCK=_BLOCK)
        return outputs

    @staticmethod
    def backward(ctx: Any, *grad_outputs: Tensor) -> tuple[Tensor, ...]:
        inputs = ctx.saved_tensors
        grads = tuple(map(torch.empty_like, inputs))
        num_rows, width = inputs[0].shape
        if num_rows:
            _scaled_backward_kernel[(num_rows,)](
                grad_outputs[0].contiguous(), *inputs, *grads, width, BLOCK=_BLOCK
            )
        return grads


class _SwiGLUByHand(torch.autograd.Function):
    """SwiGLU on a CPU, with a hand-written backward pass."""

    @staticmethod
    def forward(ctx: Any, gate: Tensor, up: Tensor) -> Tensor:
        activated = functional.silu(gate)
        ctx.kernels = find_training_kernels(gate) if gate.shape == up.shape else None
        if ctx.kernels:
            # The backward kernel recomputes SiLU(gate), so it need not be saved and can be overwritten.
            ctx.save_for_backward(gate, up)
            return activated.mul_(up)
        ctx.save_for_backward(gate, up, activated)
        return activated * up

    @staticmethod
    @once_differentiable
    def backward(ctx: Any, *grad_outputs: Tensor) -> tuple[Tensor, Tensor]:
        if ctx.kernels:
            gate, up = ctx.saved_tensors
            grads = gate.new_empty(gate.shape), up.new_empty(up.shape)
            arrays = [read_rows(tensor).ravel() for tensor in (*grad_outputs, gate, up, *grads)]
            ctx.kernels.swiglu_backward(*arrays)
            return grads
        gate, up, activated = ctx.saved_tensors
        grad_gate = grad_outputs[0] * up
        if has_internal("torch.ops.aten.silu_backward.grad_input"):
            torch.ops.aten.silu_backward.grad_input(grad_gate, gate, grad_input=grad_gate)
        else:
            grad_gate *= activated + gate.sigmoid() * (1 - activated)
        return grad_gate, grad_outputs[0] * activated


class _SwiGLU(torch.autograd.Function):
    """SwiGLU with the Triton kernels."""

    @staticmethod
    def forward(ctx: Any, gate: Tensor, up: Tensor) -> Tensor:
        gate = gate.contiguous()
        up = up.contiguous()
        ctx.save_for_backward(gate, up)
        outputs = torch.empty_like(gate)
        size = gate.numel()
        _forward_kernel[(divide_up(size, _BLOCK),)](gate, up, outputs, size, BLOCK=_BLOCK)
        return outputs

    @staticmethod
    def backward(ctx: Any, *grad_outputs: Tensor) -> tuple[Tensor, Tensor]:
        gate, up = ctx.saved_tensors
        grads = (torch.empty_like(gate), torch.empty_like(up))
        size = gate.numel()
        grid = (divide_up(size, _BLOCK),)
        _backward_kernel[grid](grad_outputs[0].contiguous(), gate, up, *grads, size, BLOCK=_BLOCK)
        return grads
