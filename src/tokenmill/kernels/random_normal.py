"""Normal random values that depend only on a key and on their index, for initialising weights.

Any rectangular slice ("box") of a tensor can therefore be sampled on its own, so a rank can initialise its
shard without building the whole tensor.

The value at index i is a quantile of the distribution, chosen by the top bits of the i-th output of
SplitMix64 (Steele, Lea and Flood, "Fast Splittable Pseudorandom Number Generators", 2014). Only integers are
computed on the device, so every device gives the same bits.
"""

import functools
import math

import torch
from torch import Tensor

_BITS = 16  # random bits per value, which index a table of quantiles
_BOUND = 3.0
"""Bound at which the distribution is truncated, in standard deviations."""
_GAMMA = 0x9E3779B97F4A7C15  # SplitMix64 adds this to its state for every output
_ROUNDS = ((30, 0xBF58476D1CE4E5B9), (27, 0x94D049BB133111EB))
"""The shift and the multiplier of each mixing round.

SplitMix64's final shift is left out, because it would not change the top bits.
"""
_CPU_CHUNK = 1 << 16
"""Values sampled at once on a CPU, few enough to stay in its cache."""
_GPU_CHUNK = 1 << 24
"""Values sampled at once on a GPU, many enough to need few kernel launches."""


def fill_normal(
    target: Tensor,
    shape: tuple[int, ...],
    offset: tuple[int, ...],
    *,
    deviation: float,
    key: int,
    is_cut: bool = True,
) -> None:
    """Fill ``target`` with one rectangular slice of a larger tensor of normally distributed values.

    Args:
        target: the slice, of any floating dtype. The values are rounded to that dtype from float32.
        shape: the shape of the whole tensor.
        offset: the index at which the slice starts, in every dim.
        deviation: the standard deviation before truncation.
        key: the seed of the whole tensor.
        is_cut: whether to truncate at three standard deviations. Otherwise the outermost quantile is at 4.3.
    """
    bound = _BOUND if is_cut else math.inf
    table = (_quantiles(bound) * deviation).float().to(target.device, non_blocking=True)
    strides = [math.prod(shape[dim + 1 :]) for dim in range(len(shape))]
    first_index = sum(start * stride for start, stride in zip(offset, strides, strict=True))
    _fill(target, strides, key + (first_index + 1) * _GAMMA, table)


def _fill(target: Tensor, strides: list[int], state: int, table: Tensor) -> None:
    """Fill a rectangular slice of a tensor, given the generator's state at the slice's first element."""
    # Halve a large box until the pieces fit in a chunk.
    if target.numel() > (_CPU_CHUNK if target.is_cpu else _GPU_CHUNK):
        dim = next(dim for dim, size in enumerate(target.shape) if size > 1)
        first_half, second_half = target.chunk(2, dim)
        _fill(first_half, strides, state, table)
        _fill(second_half, strides, state + first_half.shape[dim] * strides[dim] * _GAMMA, table)
        return
    # The state of each element is that of the first, plus its distance in the whole tensor times _GAMMA.
    bits = torch.full((), _signed(state), dtype=torch.int64, device=target.device)
    for size, stride in zip(target.shape, strides, strict=True):
        bits = bits[..., None] + torch.arange(size, device=target.device) * _signed(stride * _GAMMA)
    for shift, factor in _ROUNDS:
        bits.bitwise_xor_(_shifted(bits, shift)).mul_(_signed(factor))
    target.copy_(table.index_select(0, _shifted(bits, 64 - _BITS).flatten()).view(target.shape))


def _shifted(bits: Tensor, shift: int) -> Tensor:
    """Shift int64 values to the right as if they were unsigned."""
    return (bits >> shift).bitwise_and_((1 << (64 - shift)) - 1)


def _signed(number: int) -> int:
    """Return the int64 that has the same low 64 bits as ``number``."""
    return (number + (1 << 63)) % (1 << 64) - (1 << 63)


@functools.cache
def _quantiles(bound: float) -> Tensor:
    """Return the float64 table of quantiles of the standard normal, truncated at ±``bound``."""
    probabilities = (torch.arange(1 << _BITS, dtype=torch.float64, device="cpu") + 0.5) / (1 << _BITS)
    return ((2 * probabilities - 1) * math.erf(bound / math.sqrt(2))).erfinv() * math.sqrt(2)
