"""GPTQ weight quantization (arXiv:2210.17323, section 3), for ``inference.quantization.gptq``.

A weight is rounded one column at a time. After each column, the columns that are not yet rounded are adjusted
to compensate for its rounding error, using the Hessian of the layer's inputs.

Shapes: a weight has N rows and K columns. Neighbouring columns form G groups, and each group has one scale
per row.
"""

from typing import NamedTuple

import torch
from torch import Tensor

_COLUMNS = 128
"""Number of columns whose errors are propagated to the later columns in one batched update."""
_MIN_SCALE = 2.0**-14
"""The smallest normal float16, the dtype in which scales are stored."""
_SHARES = tuple(1 - step / 20 for step in range(11))
"""Candidates for a group's range, as fractions of its largest value."""


class Rounded(NamedTuple):
    """A quantized weight, with its scales and the error that quantization caused."""

    weight: Tensor
    """[N, K] float32: the dequantized weight, that is, integers times their scales."""
    scales: Tensor
    """[N, G] float32: the scale of each group, exactly representable in float16."""
    loss: float
    """The error ½ tr(Δ H Δᵀ), where Δ is the change of the weight.

    With H = 2 XᵀX / n, this is the mean squared error of the layer's outputs.
    """


def scales_of(weight: Tensor, *, bits: int, group_size: int) -> Tensor:
    """Search for the scales [N, G] that give each group the smallest squared rounding error.

    The candidates cover 100% down to 50% of a group's largest magnitude, so large values may be clipped.
    """
    groups = weight.float().view(len(weight), -1, group_size)
    max_abs = groups.abs().amax(-1).clamp(min=_MIN_SCALE)
    best_scales = max_abs
    best_errors = torch.full_like(max_abs, torch.inf)
    for share in _SHARES:
        scales = (max_abs * share * 2 / (2**bits - 1)).half().float().clamp(min=_MIN_SCALE)
        errors = (_nearest(groups, scales[..., None], bits) - groups).square().sum(-1)
        best_scales = scales.where(errors < best_errors, best_scales)
        best_errors = errors.minimum(best_errors)
    return best_scales


def nearest(weight: Tensor, scales: Tensor, bits: int) -> Tensor:
    """Round a weight [N, K] to the nearest quantized values, given its scales [N, G]."""
    return _nearest(weight.float(), scales.repeat_interleave(weight.shape[1] // scales.shape[1], 1), bits)


def _nearest(values: Tensor, scales: Tensor, bits: int) -> Tensor:
    """Round values to signed integers of ``bits`` bits times their scales."""
    half = 1 << (bits - 1)
    return (values / scales).round().clamp(-half, half - 1) * scales


def gptq(
    weight: Tensor,
    hessian: Tensor,
    *,
    bits: int,
    group_size: int,
    by_size: bool = True,
    damping: float = 0.01,
) -> Rounded:
    """Quantize a weight with GPTQ, so that the layer's outputs change as little as possible.

    Args:
        weight: [N, K].
        hessian: [K, K], equal to 2 XᵀX / n for the layer's inputs X [n, K].
        bits: the number of bits per quantized value.
        group_size: the number of columns that share a scale. It must divide K.
        by_size: whether to start with the columns whose inputs are largest (``act-order``).
        damping: the fraction of the mean diagonal that is added to the Hessian's diagonal.
    """
    scales = scales_of(weight, bits=bits, group_size=group_size)
    diagonal = hessian.diagonal()
    natural_order = torch.arange(len(diagonal), device=hessian.device)
    order = diagonal.argsort(descending=True, stable=True) if by_size else natural_order
    # Transpose the weight, because everything below works on whole columns.
    remaining_kn = weight.float().t()[order]
    scales_kn = scales.repeat_interleave(group_size, 1).t()[order]
    cholesky = _inverse_cholesky(hessian[order][:, order], damping)
    rounded_kn = torch.empty_like(remaining_kn)
    loss = 0.0
    # Within a batch of columns, each error is applied at once. The columns after the batch get all its errors
    # in one matmul.
    for start in range(0, len(order), _COLUMNS):
        end = min(start + _COLUMNS, len(order))
        errors = torch.empty_like(remaining_kn[start:end])
        for column in range(start, end):
            values = remaining_kn[column]
            rounded_kn[column] = _nearest(values, scales_kn[column], bits)
            torch.div(values - rounded_kn[column], cholesky[column, column], out=errors[column - start])
            remaining_kn[column:end].addr_(cholesky[column, column:end], errors[column - start], alpha=-1)
        remaining_kn[end:].addmm_(cholesky[start:end, end:].t(), errors, alpha=-1)
        loss += float(errors.double().square().sum()) / 2
    return Rounded(rounded_kn[order.argsort()].t().contiguous(), scales, loss)


def _inverse_cholesky(hessian: Tensor, damping: float) -> Tensor:
    """Return the upper triangular U with H⁻¹ = Uᵀ U, for the damped Hessian H.

    U is the inverse of the Cholesky factor of H, computed with the rows and columns in reverse order. Inputs
    that are always zero are decoupled from the others.
    """
    damped = hessian.double().clone()
    diagonal = damped.diagonal()
    diagonal += damping * diagonal.mean()
    diagonal.masked_fill_(diagonal == 0, 1)
    lower = torch.linalg.cholesky(damped.flip(0, 1))
    del damped, diagonal  # frees 6.6 GB for the widest layer of Llama 70B
    identity = torch.eye(len(lower), dtype=lower.dtype, device=lower.device)
    inverse: Tensor = torch.linalg.solve_triangular(lower, identity, upper=False)
    return inverse.float().flip(0, 1)
