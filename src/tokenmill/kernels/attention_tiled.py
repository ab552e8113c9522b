"""Attention in plain torch operations, computed for one tile of queries at a time.

Tiling keeps the memory linear in the number of keys. This version supports every mask, dtype and device, so
``kernels.attention`` falls back on it when no fused kernel fits. The arguments and results are those of
``attention_with_lse`` and ``attention_backward``.

Shape letters: B batch, H query heads, KVH key-value heads, S queries, K keys, D head dim.
"""

from collections.abc import Iterator

import torch
from torch import Tensor

from tokenmill.kernels.attention_masks import Mask, Spans, as_spans

MAX_SCORES = 1 << 25
"""Maximum number of attention scores in a tile. A tile always holds at least one query."""

Triple = tuple[Tensor, Tensor, Tensor]


def soft_capped(scores: Tensor, cap: float) -> Tensor:
    """Limit the scores s smoothly to the range ±cap, as cap · tanh(s / cap)."""
    return (scores / cap).tanh() * cap


def repeat_heads(query: Tensor, shared: Tensor) -> Tensor:
    """Repeat the heads of keys or values [B, KVH, K, D], so that each query head has its own."""
    repeats = query.shape[-3] // shared.shape[-3]
    return shared if repeats == 1 else shared.repeat_interleave(repeats, dim=-3)


def tiled_forward(inputs: Triple, mask: Mask, *, causal: bool, soft_cap: float) -> tuple[Tensor, Tensor]:
    """Return the attention output and the log-sum-exp for ``inputs``, which is (query, key, value)."""
    query, key, value = inputs
    compute_dtype = torch.promote_types(query.dtype, torch.float32)
    key = key.to(compute_dtype)
    value = value.to(compute_dtype)
    out = torch.empty_like(query)
    lse = query.new_empty(query.shape[:-1], dtype=compute_dtype)
    for rows, scores in _tiles(query, key, mask, causal, soft_cap):
        tile_lse = scores.logsumexp(dim=-1)
        lse[:, :, rows] = tile_lse
        out[:, :, rows] = _grouped_matmul(_softmax_from_lse(scores, tile_lse), value)
    return out, lse


def tiled_backward(
    grad_out: Tensor,
    inputs: Triple,
    result: tuple[Tensor, Tensor],
    mask: Mask,
    *,
    causal: bool,
    soft_cap: float,
) -> Triple:
    """Return the gradients of the queries, keys and values, in at least float32."""
    query, key, value = inputs
    out, lse = result
    compute_dtype = torch.promote_types(query.dtype, torch.float32)
    key = key.to(compute_dtype)
    value = value.to(compute_dtype)
    grad_query = torch.empty_like(query, dtype=compute_dtype)
    grad_key = torch.zeros_like(key)
    grad_value = torch.zeros_like(value)
    for rows, scores in _tiles(query, key, mask, causal, soft_cap):
        weights = _softmax_from_lse(scores, lse[:, :, rows].to(compute_dtype))
        grad = grad_out[:, :, rows].to(compute_dtype)
        # The backward pass of softmax is dS = P ∘ (dP - delta), where delta = Σ dO ∘ O for each query.
        delta = (grad * out[:, :, rows].to(compute_dtype)).sum(dim=-1, keepdim=True)
        grad_scores = weights * (_grouped_matmul(grad, value.mT) - delta)
        if soft_cap:
            # The derivative of tanh. A masked score is -inf with weight 0, and would give NaN unless clamped.
            grad_scores = grad_scores * (1 - (scores / soft_cap).clamp(min=-1).square())
        grad_scores = grad_scores * query.shape[-1] ** -0.5
        grad_query[:, :, rows] = _grouped_matmul(grad_scores, key)
        grad_key += _group_heads(grad_scores, key).mT @ _group_heads(query[:, :, rows].to(compute_dtype), key)
        grad_value += _group_heads(weights, key).mT @ _group_heads(grad, key)
    return grad_query, grad_key, grad_value


def _tiles(
    query: Tensor, key: Tensor, mask: Mask, causal: bool, soft_cap: float
) -> Iterator[tuple[slice, Tensor]]:
    """Yield each tile's slice of queries and its masked scores [B, H, ·, K], in the keys' dtype."""
    assert not (causal and mask is not None)
    batch, num_heads, num_queries, head_dim = query.shape
    num_keys = key.shape[2]
    allowed: Tensor | Spans | None = None
    if isinstance(mask, Tensor):
        allowed = mask.expand(*mask.shape[:-2], num_queries, num_keys)
    elif causal or mask is not None:
        allowed = as_spans(mask, query, num_keys)
    queries_per_tile = max(MAX_SCORES // max(batch * num_heads * num_keys, 1), 1)
    for start in range(0, num_queries, queries_per_tile):
        rows = slice(start, start + queries_per_tile)
        scores = _grouped_matmul(query[:, :, rows].to(key.dtype), key.mT) * head_dim**-0.5
        scores = soft_capped(scores, soft_cap) if soft_cap else scores
        if isinstance(allowed, Spans):
            scores.masked_fill_(
                ~Spans(allowed.first[:, rows], allowed.end[:, rows]).mask(num_keys), float("-inf")
            )
        elif allowed is not None:
            scores.masked_fill_(~allowed[..., rows, :], float("-inf"))
        yield rows, scores


def _group_heads(rows: Tensor, shared: Tensor) -> Tensor:
    """Reshape [B, H, S, ·] to [B, KVH, S · H / KVH, ·], grouping the query heads by key-value head.

    The heads of a group can then share their keys and values without a copy.
    """
    num_rows = rows.shape[1] // shared.shape[1] * rows.shape[2]
    return rows.reshape(rows.shape[0], shared.shape[1], num_rows, rows.shape[3])


def _grouped_matmul(rows: Tensor, shared: Tensor) -> Tensor:
    """Multiply [B, H, S, X] by [B, KVH, X, Y], where groups of heads share the second matrix."""
    return (_group_heads(rows, shared) @ shared).view(*rows.shape[:3], shared.shape[3])


def _softmax_from_lse(scores: Tensor, lse: Tensor) -> Tensor:
    """Compute the softmax from the log-sum-exp. A query that attends to no key gets zeros."""
    return (scores - lse.masked_fill(lse.isneginf(), 0.0)[..., None]).exp()
