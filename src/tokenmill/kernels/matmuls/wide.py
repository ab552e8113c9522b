"""Matmuls of 16-bit numbers whose results stay in float32.

The product of two bfloat16 numbers is exact in float32, and tensor cores add in float32. So on a GPU this
equals a float32 matmul of the same values, at the speed of bfloat16 and without copies.
"""

from typing import Any

import torch
from torch import Tensor
from torch.nn import functional

from tokenmill.kernels.jit import apply

__all__ = ["add_matmul", "wide_linear"]


def add_matmul(total: Tensor, left: Tensor, right: Tensor) -> None:
    """Add ``left @ right`` to a matrix whose dtype may be wider."""
    if total.dtype == left.dtype:
        torch.addmm(total, left, right, out=total)
    elif _has_wide_results(left):
        torch.addmm(total, left, right, out_dtype=total.dtype, out=total)
    else:
        total += left @ right


def wide_linear(inputs: Tensor, weight: Tensor) -> Tensor:
    """Return inputs Wᵀ in at least float32, from [..., K] and [N, K]."""
    exact = torch.promote_types(inputs.dtype, torch.float32)
    if inputs.dtype == exact or inputs.dtype != weight.dtype or not _has_wide_results(inputs):
        return functional.linear(inputs.to(exact), weight.to(exact))
    outputs: Tensor = apply(_WideLinear, inputs.flatten(0, -2), weight)
    return outputs.view(*inputs.shape[:-1], len(weight))


def _has_wide_results(tensor: Tensor) -> bool:
    """Return whether torch's matmuls take ``out_dtype``, which for bfloat16 needs Ampere."""
    if not tensor.is_cuda or torch.compiler.is_compiling() or torch.version.hip:
        return False
    return torch.cuda.get_device_capability(tensor.device) >= (8, 0)


class _WideLinear(torch.autograd.Function):
    @staticmethod
    def forward(ctx: Any, rows: Tensor, weight: Tensor) -> Tensor:
        ctx.save_for_backward(rows, weight)
        return torch.mm(rows, weight.t(), out_dtype=torch.float32)

    @staticmethod
    def backward(ctx: Any, *gradients: Tensor) -> tuple[Tensor, Tensor]:
        rows, weight = ctx.saved_tensors
        grad = gradients[0].to(rows.dtype)  # as that of every other layer's outputs is
        return grad @ weight, grad.t() @ rows
