"""Dropout on a LoRA adapter's input, with masks that are computed by hashing instead of sampled.

Every token has an odd 32-bit key, which is a hash of the step and of the text up to that token. Every input
column of an adapter has a random odd key. A value is dropped if the product of the two keys, modulo 2³²,
falls into the lowest part of the range (multiplicative hashing).

A mask therefore does not depend on the ranks or on packing, activation recomputation gets the same mask, and
a checkpoint needs no generator state. Texts of one step that have a common prefix share its masks, just as
they share its computation.

Shapes: B rows, S positions, T tokens, C input columns, R rank of the adapter.
"""

from collections.abc import Iterator
from typing import Any

import torch
from torch import Tensor
from torch.nn import functional

from tokenmill.alignment.microbatches import Microbatch
from tokenmill.kernels.jit import apply

_MAX_MASK_VALUES = 2**23  # per chunk of a mask; small enough for the reserve that the GPU memory plan leaves
_HALF = 2**31
"""Half of the 32-bit range. Subtracting it maps an unsigned 32-bit number to an int32."""


def hash_tokens(batch: Microbatch, step: int) -> Tensor:
    """Return the keys [B, S] of a microbatch's tokens in a step."""
    terms_bs = _mix(_mix(_mix(batch.positions) + step) + batch.ids)
    return _to_keys(batch.sum_prefixes(terms_bs))


def _mix(numbers: Tensor) -> Tensor:
    """Hash the low 32 bits of int64 numbers."""
    numbers = numbers % 2**32
    for _ in range(2):
        numbers = (numbers ^ (numbers >> 16)) * 0x45D9F3B % 2**32
    return numbers ^ (numbers >> 16)


def _to_keys(numbers: Tensor) -> Tensor:
    """Hash int64 numbers into odd int32 keys."""
    return ((_mix(numbers) | 1) - _HALF).int()


class AdapterDropout:
    """The dropout of one adapter.

    Args:
        share: probability that a value is dropped.
        seeds_c: a random int64 number for each of this rank's input columns.

    Attributes:
        token_keys: the keys of the microbatch that is being trained on. If None, nothing is dropped.
    """

    def __init__(self, share: float, seeds_c: Tensor) -> None:
        self.token_keys: Tensor | None = None
        self._share = share
        self._keys_c = _to_keys(seeds_c)

    def linear(self, inputs: Tensor, weight_rc: Tensor) -> Tensor:
        """Return dropout(x) Aᵀ."""
        if self.token_keys is None:
            return functional.linear(inputs, weight_rc)
        inputs_tc = inputs.reshape(-1, inputs.shape[-1])
        keys_t = self.token_keys.flatten()
        if len(keys_t) != len(inputs_tc):  # a custom layer may pass rows that are not the batch's tokens
            keys_t = _to_keys(torch.arange(len(inputs_tc), device=inputs.device) + keys_t.sum())
        outputs_tr: Tensor = apply(_MaskedProduct, inputs_tc, weight_rc, keys_t, self)
        return outputs_tr.view(*inputs.shape[:-1], len(weight_rc)) / (1 - self._share)

    def compute_masks(self, keys_t: Tensor) -> Iterator[tuple[slice, Tensor]]:
        """Yield the dropout mask in chunks, as pairs of a token range and a mask that is true for drops.

        There is always at least one chunk.
        """
        size = max(1, _MAX_MASK_VALUES // max(1, len(self._keys_c)))
        limit = int(self._share * 2**32) - _HALF
        for start in range(0, max(1, len(keys_t)), size):
            rows = slice(start, start + size)
            yield rows, keys_t[rows, None] * self._keys_c < limit


class _MaskedProduct(torch.autograd.Function):
    """Computes (x ∘ mask) Aᵀ, and recomputes the mask in the backward pass.

    Plain autograd would store a mask and a copy of x for every adapter.
    """

    @staticmethod
    def forward(ctx: Any, x_tc: Tensor, weight_rc: Tensor, keys_t: Tensor, dropout: AdapterDropout) -> Tensor:
        ctx.save_for_backward(x_tc, weight_rc)
        ctx.keys_t = keys_t
        ctx.dropout = dropout
        masks = dropout.compute_masks(keys_t)
        return torch.cat([x_tc[rows].masked_fill(mask, 0) @ weight_rc.T for rows, mask in masks])

    @staticmethod
    def backward(ctx: Any, *grad_outputs: Tensor) -> tuple[Tensor, Tensor, None, None]:
        x_tc, weight_rc = ctx.saved_tensors
        [grad_tr] = grad_outputs
        grad_tc = grad_tr @ weight_rc
        grad_rc = torch.zeros_like(weight_rc, dtype=torch.promote_types(weight_rc.dtype, torch.float32))
        for rows, mask in ctx.dropout.compute_masks(ctx.keys_t):
            grad_tc[rows].masked_fill_(mask, 0)
            grad_rc += grad_tr[rows].T @ x_tc[rows].masked_fill(mask, 0)
        return grad_tc, grad_rc.to(weight_rc.dtype), None, None
