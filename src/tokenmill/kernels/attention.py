"""Scaled dot-product attention with grouped key and value heads, over whole sequences or over documents.

Papers: Attention Is All You Need (arXiv:1706.03762), section 3.2.1; grouped heads: GQA (arXiv:2305.13245).
The Triton kernels are in ``flash``: FlashAttention-2 (arXiv:2307.08691), algorithms 1 and 2.

The default is torch's fused kernel. On a GPU, Triton supplies what that lacks: the log-sum-exp, and document
boundaries without an S × K mask. On a CPU the log-sum-exp comes from torch's kernel too, unless it must be
more precise than the inputs; at reduced matmul precision a CPU uses plain matrix products.
"""

from collections.abc import Callable
from typing import Any, NamedTuple

import torch
from torch import Tensor
from torch.autograd.function import once_differentiable
from torch.nn import functional

from tokenmill.kernels.flash import flash_attention, flash_backward, flash_forward
from tokenmill.kernels.jit import apply, use_triton

_MAX_KEYS = 1024  # up to which all weights of attention are kept on a CPU


class Spans(NamedTuple):
    """The contiguous range of keys that each query attends to. Neither bound decreases along a sequence."""

    first: Tensor
    """[B, S] int32: the first key of each query."""
    end: Tensor
    """[B, S] int32: the key after its last one; no larger than ``first`` if it attends to none."""

    def mask(self, num_keys: int) -> Tensor:
        """The same as a mask [B, 1, S, K]."""
        keys = torch.arange(num_keys, device=self.first.device)
        seen = (keys >= self.first[..., None]) & (keys < self.end[..., None])
        return seen[:, None]


def document_spans(documents: Tensor, *, causal: bool = True) -> Spans:
    """Every token attends to its own document alone.

    Args:
        documents: [B, S] integers, equal within a document, whose tokens are contiguous.
        causal: no token attends to a later one.
    """
    changes = documents[:, 1:] != documents[:, :-1]
    places = torch.arange(documents.shape[1], device=documents.device).expand_as(documents)
    begins = functional.pad(changes, (1, 0), value=True)
    first = places.where(begins, 0).cummax(dim=1).values
    if causal:
        return Spans(first.int(), (places + 1).int())
    ends = functional.pad(changes, (0, 1), value=True)
    end = (places + 1).where(ends, documents.shape[1]).flip(1).cummin(dim=1).values.flip(1)
    return Spans(first.int(), end.int())


def length_spans(cu_seqlens: Tensor, *, causal: bool = True) -> Spans:
    """Spans [1, T] of sequences that are packed into a single row.

    Args:
        cu_seqlens: [N + 1] integers: 0, then the ends of all sequences, T last.
        causal: no token attends to a later one.
    """
    documents = torch.arange(cu_seqlens.shape[0] - 1, device=cu_seqlens.device)
    return document_spans(documents.repeat_interleave(cu_seqlens.diff())[None], causal=causal)


def causal_mask(num_queries: int, num_keys: int, device: torch.device) -> Tensor:
    """Causal mask that aligns the last query with the last key.

    Args:
        num_queries: queries S.
        num_keys: keys K, at least S.
        device: where the mask is made.

    Returns:
        [S, K] bool, True where a query may attend.
    """
    assert num_queries <= num_keys
    last_key = torch.arange(num_keys - num_queries, num_keys, device=device)
    return torch.arange(num_keys, device=device) <= last_key[:, None]


class ScoreOptions(NamedTuple):
    """Treatment of attention's scores in a few families of models."""

    soft_cap: float = 0.0
    """c: a score s becomes c tanh(s / c), as in Gemma 2 (arXiv:2408.00118, section 2); 0: it stays."""
    sinks: Tensor | None = None
    """[H]: every query of a head attends to one more key of this score, whose value is zero, as in gpt-oss
    (arXiv:2309.17453, section 3.1)."""


def attention_reference(
    query: Tensor,
    key: Tensor,
    value: Tensor,
    mask: Tensor | None = None,
    options: ScoreOptions | None = None,
) -> Tensor:
    """Reference attention, softmax in at least float32; arguments as in ``attention``."""
    key, value = _repeat_heads(query, key), _repeat_heads(query, value)
    exact = torch.promote_types(query.dtype, torch.float32)
    scores = (query.to(exact) @ key.to(exact).transpose(-1, -2)) * query.shape[-1] ** -0.5
    if options and options.soft_cap:
        scores = soft_capped(scores, options.soft_cap)
    if mask is None:
        mask = causal_mask(query.shape[-2], key.shape[-2], query.device)
    scores = scores.masked_fill(~mask, float("-inf"))
    if options and options.sinks is not None:
        sinks = options.sinks.to(exact)[:, None, None].expand(*scores.shape[:-1], 1)
        scores = torch.cat([scores, sinks], dim=-1)
    weights = scores.softmax(dim=-1)[..., : key.shape[-2]]
    mixed: Tensor = weights @ value.to(exact)
    return mixed.to(query.dtype)


def soft_capped(scores: Tensor, cap: float) -> Tensor:
    """Scores s within ±c: c tanh(s / c)."""
    return (scores / cap).tanh() * cap


def with_sinks(result: tuple[Tensor, Tensor], sinks: Tensor) -> tuple[Tensor, Tensor]:
    """Out and log-sum-exp of ``attention_with_lse`` with one more key for each head, see ``ScoreOptions``."""
    out, lse = result
    total = torch.logaddexp(lse, sinks.to(lse.dtype)[:, None])
    return (out * (lse - total).exp()[..., None]).to(out.dtype), total


def sinks_gradient(grad_out: Tensor, result: tuple[Tensor, Tensor], sinks: Tensor) -> Tensor:
    """Gradient of sinks [H], given out and log-sum-exp with them: -Σ e^(sink - lse) Σ dO ∘ O."""
    out, lse = result
    weights = (sinks.to(lse.dtype)[:, None] - lse).exp()
    delta = (grad_out.to(lse.dtype) * out.to(lse.dtype)).sum(dim=-1)
    return -(weights * delta).sum(dim=(0, 2)).to(sinks.dtype)


def attention_with_lse(
    query: Tensor,
    key: Tensor,
    value: Tensor,
    *,
    causal: bool = False,
    mask: Tensor | Spans | None = None,
    soft_cap: float = 0.0,
) -> tuple[Tensor, Tensor]:
    """Attention and the log-sum-exp of its scores, by which parts over other keys can be merged.

    Over two sets of keys: lse = log(e^lse₁ + e^lse₂), out = out₁ e^(lse₁ - lse) + out₂ e^(lse₂ - lse).
    Not differentiable: see ``attention_backward``. Any floating dtype.

    Args:
        query: [B, H, S, D].
        key: [B, KVH, K, D], H a multiple of KVH.
        value: [B, KVH, K, D].
        causal: the last query is aligned with the last key, and none attends to a key after its own.
        mask: bool, broadcast to [B, H, S, K], True where a query may attend, or spans; not together with
            ``causal``.
        soft_cap: as in ``ScoreOptions``.

    Returns:
        out [B, H, S, D] in the dtype of the query and lse [B, H, S] in at least float32. A query that attends
        to no key has zeros and -∞.
    """
    if use_triton(query, key, value) and not isinstance(mask, Tensor):
        return flash_forward(query, key, value, mask, causal=causal, soft_cap=soft_cap)
    if query.is_cpu and query.dtype in (torch.float32, torch.float64) and not soft_cap:
        return _fused_with_lse(query, key, value, causal, mask)
    scores = _scores(query, key, causal, mask, soft_cap)
    lse = scores.logsumexp(dim=-1)
    out = _weights(scores, lse) @ _repeat_heads(query, value).to(scores.dtype)
    return out.to(query.dtype), lse


def _fused_with_lse(
    query: Tensor, key: Tensor, value: Tensor, causal: bool, mask: Tensor | Spans | None
) -> tuple[Tensor, Tensor]:
    """The kernel of torch's own attention on a CPU, which keeps no scores and knows their log-sum-exp."""
    num_queries, num_keys = query.shape[-2], key.shape[-2]
    if causal and num_queries != num_keys:  # torch would align the first query to the first key
        causal, mask = False, causal_mask(num_queries, num_keys, query.device)
    if isinstance(mask, Spans):
        mask = mask.mask(num_keys)
    bias = None if mask is None else query.new_zeros(mask.shape).masked_fill_(~mask, float("-inf"))
    key, value = _repeat_heads(query, key), _repeat_heads(query, value)
    out, lse = torch.ops.aten._scaled_dot_product_flash_attention_for_cpu(
        query, key, value, 0.0, causal, attn_mask=bias
    )
    return out, lse if mask is None else lse.where(mask.any(dim=-1), float("-inf"))


def attention_backward(
    grad_out: Tensor,
    query: Tensor,
    key: Tensor,
    value: Tensor,
    result: tuple[Tensor, Tensor],
    *,
    causal: bool = False,
    mask: Tensor | Spans | None = None,
) -> tuple[Tensor, Tensor, Tensor]:
    """Gradients of attention, with the weights recomputed from the log-sum-exp.

        P = e^(Q Kᵀ / √D - lse)      dS = P ∘ (dO Vᵀ - Σ dO ∘ O)
        dV = Pᵀ dO      dQ = dS K / √D      dK = dSᵀ Q / √D

    With ``result`` merged over all keys and ``key`` and ``value`` a part of them, it gives the part's dK and
    dV, and its share of dQ. FlashAttention-2 (arXiv:2307.08691), algorithm 2.

    Args:
        grad_out: [B, H, S, D].
        query: [B, H, S, D].
        key: [B, KVH, K, D].
        value: [B, KVH, K, D].
        result: out [B, H, S, D] and lse [B, H, S] of ``attention_with_lse``.
        causal: as in the forward pass.
        mask: as in the forward pass.

    Returns:
        Gradients of query [B, H, S, D], key and value [B, KVH, K, D], in at least float32.
    """
    return soft_capped_backward(0.0)(grad_out, query, key, value, result, causal=causal, mask=mask)


def soft_capped_backward(soft_cap: float) -> Callable[..., tuple[Tensor, Tensor, Tensor]]:
    """``attention_backward`` for scores with a soft cap, see ``ScoreOptions``."""

    def backward(
        grad_out: Tensor,
        query: Tensor,
        key: Tensor,
        value: Tensor,
        result: tuple[Tensor, Tensor],
        *,
        causal: bool = False,
        mask: Tensor | Spans | None = None,
    ) -> tuple[Tensor, Tensor, Tensor]:
        if use_triton(query, key, value) and not isinstance(mask, Tensor):
            inputs, dtype = (query, key, value), torch.float32
            return flash_backward(
                grad_out, inputs, result, mask, causal=causal, dtype=dtype, soft_cap=soft_cap
            )
        out, lse = result
        scores = _scores(query, key, causal, mask, soft_cap)
        exact = scores.dtype
        weights, grad = _weights(scores, lse.to(exact)), grad_out.to(exact)
        delta = (grad * out.to(exact)).sum(dim=-1, keepdim=True)
        grad_scores = weights * (grad @ _repeat_heads(query, value).to(exact).transpose(-1, -2) - delta)
        if soft_cap:  # a masked score has no weight, and must not produce NaN
            grad_scores = grad_scores * (1 - (scores / soft_cap).clamp(min=-1).square())
        grad_scores = grad_scores * query.shape[-1] ** -0.5
        grad_query = grad_scores @ _repeat_heads(query, key).to(exact)
        grad_key = _sum_heads(grad_scores.transpose(-1, -2) @ query.to(exact), key)
        return grad_query, grad_key, _sum_heads(weights.transpose(-1, -2) @ grad, value)

    return backward


def attention_fused(query: Tensor, key: Tensor, value: Tensor, mask: Tensor | None = None) -> Tensor:
    """Attention by torch's fused kernel of the device; arguments as in ``attention``."""
    if not query.is_cuda:  # there the kernels read a shared head several times
        key, value = _repeat_heads(query, key), _repeat_heads(query, value)
    shared = query.shape[-3] != key.shape[-3]
    num_queries, num_keys = query.shape[-2], key.shape[-2]
    if mask is None and num_queries == num_keys:
        return functional.scaled_dot_product_attention(query, key, value, is_causal=True, enable_gqa=shared)
    if mask is None:  # torch aligns its own causal mask to the first key, a cache needs the last
        mask = causal_mask(num_queries, num_keys, query.device)
    return functional.scaled_dot_product_attention(query, key, value, attn_mask=mask, enable_gqa=shared)


def attention_by_hand(query: Tensor, key: Tensor, value: Tensor) -> Tensor:
    """Causal attention of as many queries as keys, all weights kept; arguments as in ``attention``."""
    key, value = _repeat_heads(query, key), _repeat_heads(query, value)
    if torch.compiler.is_compiling():
        return _mixed(query, key, value)[0].view(query.shape)
    mixed: Tensor = apply(_CausalByHand, query, key, value)
    return mixed


def attention_triton(query: Tensor, key: Tensor, value: Tensor, spans: Spans | None = None) -> Tensor:
    """Attention by Triton's kernels; arguments as in ``attention``, for causal attention or spans."""
    return flash_attention(query, key, value, spans)


def attention_with_options(
    query: Tensor, key: Tensor, value: Tensor, mask: Tensor | Spans | None, options: ScoreOptions
) -> Tensor:
    """Attention whose gradients come from the log-sum-exp; arguments as in ``attention``."""
    if torch.compiler.is_compiling():
        mask = mask.mask(key.shape[-2]) if isinstance(mask, Spans) else mask
        return attention_reference(query, key, value, mask, options)
    mixed: Tensor = apply(_WithOptions, query, key, value, options.sinks, options.soft_cap, mask)
    return mixed


def attention(
    query: Tensor,
    key: Tensor,
    value: Tensor,
    mask: Tensor | Spans | None = None,
    options: ScoreOptions | None = None,
) -> Tensor:
    """Attention: softmax(Q Kᵀ / √D) V.

    Args:
        query: [B, H, S, D].
        key: [B, KVH, K, D], H a multiple of KVH.
        value: [B, KVH, K, D].
        mask: bool, broadcast to [B, H, S, K], True where a query may attend, or spans of keys; None: causal,
            the last query at the last key. A row of a mask without any True is undefined.
        options: soft cap and sinks; None: neither.

    Returns:
        [B, H, S, D].
    """
    if options is not None:
        return attention_with_options(query, key, value, mask, options)
    if isinstance(mask, Spans):
        if use_triton(query, key, value):
            return attention_triton(query, key, value, mask)
        mask = mask.mask(key.shape[-2])
    if mask is None and _suits_by_hand(query, key):
        return attention_by_hand(query, key, value)
    return attention_fused(query, key, value, mask)


def _suits_by_hand(query: Tensor, key: Tensor) -> bool:
    """Whether torch's fused kernel is slower: under torch.compile, or at reduced matmul precision."""
    if not query.is_cpu:
        return False
    if not torch.compiler.is_compiling() and torch.get_float32_matmul_precision() == "highest":
        return False  # in this order: asking for the precision would cut a compiled graph in two
    same = query.shape[-2] == key.shape[-2] <= _MAX_KEYS and query.dtype == key.dtype
    return same and query.dtype == torch.float32


def _mixed(query: Tensor, key: Tensor, value: Tensor) -> tuple[Tensor, tuple[Tensor, ...]]:
    """Mixed values [B H, S, D]; and queries, keys and values [B H, S, D] and weights [B H, S, S]."""
    rows = [tensor.reshape(-1, *tensor.shape[-2:]) for tensor in (query, key, value)]
    size = query.shape[-2]
    later = torch.full((size, size), float("-inf"), dtype=query.dtype, device=query.device).triu(1)
    scores = torch.baddbmm(later, rows[0], rows[1].transpose(1, 2), alpha=query.shape[-1] ** -0.5)
    weights = scores.softmax(dim=-1)
    return torch.bmm(weights, rows[2]), (*rows, weights)


class _CausalByHand(torch.autograd.Function):
    @staticmethod
    def forward(ctx: Any, query: Tensor, key: Tensor, value: Tensor) -> Tensor:
        mixed, kept = _mixed(query, key, value)
        ctx.save_for_backward(*kept)
        return mixed.view(query.shape)

    @staticmethod
    @once_differentiable
    def backward(ctx: Any, *grad_outputs: Tensor) -> tuple[Tensor, Tensor, Tensor]:
        query, key, value, weights = ctx.saved_tensors
        shape, grad = grad_outputs[0].shape, grad_outputs[0].reshape(query.shape)
        grad_value = torch.bmm(weights.transpose(1, 2), grad)
        grad_weights = torch.bmm(grad, value.transpose(1, 2))
        grad_scores = torch._softmax_backward_data(grad_weights, weights, -1, weights.dtype)
        scale = query.shape[-1] ** -0.5
        grad_query = torch.bmm(grad_scores, key).mul_(scale)
        grad_key = torch.bmm(grad_scores.transpose(1, 2), query).mul_(scale)
        return grad_query.view(shape), grad_key.view(shape), grad_value.view(shape)


class _WithOptions(torch.autograd.Function):
    @staticmethod
    def forward(
        ctx: Any,
        query: Tensor,
        key: Tensor,
        value: Tensor,
        sinks: Tensor | None,
        soft_cap: float,
        mask: Tensor | Spans | None,
    ) -> Tensor:
        ctx.soft_cap, ctx.options = soft_cap, {"causal": mask is None, "mask": mask}
        result = attention_with_lse(query, key, value, **ctx.options, soft_cap=soft_cap)
        result = result if sinks is None else with_sinks(result, sinks)
        ctx.save_for_backward(query, key, value, *result, *(() if sinks is None else (sinks,)))
        return result[0]

    @staticmethod
    @once_differentiable
    def backward(ctx: Any, *grad_outputs: Tensor) -> tuple[Tensor | None, ...]:
        query, key, value, out, lse, *sinks = ctx.saved_tensors
        result = out, lse
        backward = soft_capped_backward(ctx.soft_cap)
        grads = backward(grad_outputs[0], query, key, value, result, **ctx.options)
        of_sinks = sinks_gradient(grad_outputs[0], result, sinks[0]) if sinks else None
        return *(grad.to(query.dtype) for grad in grads), of_sinks, None, None


def _repeat_heads(query: Tensor, shared: Tensor) -> Tensor:
    """Keys or values [B, KVH, K, D] once for each query head."""
    repeats = query.shape[-3] // shared.shape[-3]
    return shared if repeats == 1 else shared.repeat_interleave(repeats, dim=-3)


def _sum_heads(gradient: Tensor, shared: Tensor) -> Tensor:
    """Gradients [B, H, K, D] added up over the query heads of each key head."""
    num_kv_heads = shared.shape[-3]
    shape = (*gradient.shape[:-3], num_kv_heads, gradient.shape[-3] // num_kv_heads, *gradient.shape[-2:])
    return gradient.reshape(shape).sum(dim=-3)


def _scores(query: Tensor, key: Tensor, causal: bool, mask: Tensor | Spans | None, soft_cap: float) -> Tensor:
    """Masked scores [B, H, S, K] in at least float32."""
    assert not (causal and mask is not None)
    exact = torch.promote_types(query.dtype, torch.float32)
    scores: Tensor = query.to(exact) @ _repeat_heads(query, key).to(exact).transpose(-1, -2)
    scores = scores * query.shape[-1] ** -0.5
    scores = soft_capped(scores, soft_cap) if soft_cap else scores
    if causal:
        mask = causal_mask(query.shape[-2], key.shape[-2], query.device)
    if isinstance(mask, Spans):
        mask = mask.mask(key.shape[-2])
    return scores if mask is None else scores.masked_fill(~mask, float("-inf"))


def _weights(scores: Tensor, lse: Tensor) -> Tensor:
    """Softmax from the log-sum-exp; zeros where a query attends to nothing."""
    return (scores - lse.masked_fill(lse.isneginf(), 0.0)[..., None]).exp()
