"""Scaled dot-product attention with grouped KV heads, over whole sequences or packed documents.

Models call ``attention``, which picks a kernel for the device, dtype and mask. Context parallelism and shared
prefixes use ``attention_with_lse``, whose results over different keys can be merged.

Papers: Attention Is All You Need (arXiv:1706.03762), section 3.2.1; grouped heads: GQA (arXiv:2305.13245).
The Triton kernels are in ``flash``: FlashAttention-2 (arXiv:2307.08691), algorithms 1 and 2.

On a GPU, ``attention`` tries these kernels in order. They avoid keeping an S × K matrix of scores:

    attention_cuda    torch's FlashAttention: 16 bits; causal, sliding window or packed sequences
    attention_cuda    torch's memory-efficient kernel: float32 too; causal, packed sequences or a bool mask
    flash             Triton: spans, and the soft cap
    attention_tiled   torch's operations, tile by tile: every other case

On a CPU the default is torch's fused kernel. It also gives the log-sum-exp, unless that must be more precise
than the inputs. Causal attention in float32 may use plain matmuls instead, under torch.compile or at reduced
matmul precision. Single-threaded training on short sequences uses ``cpu/training_ops``.

Shape letters: B batch, H query heads, KVH key-value heads, S queries, K keys, D head dim.
"""

from collections.abc import Callable
from typing import Any, NamedTuple

import torch
from torch import Tensor
from torch.autograd.function import once_differentiable
from torch.nn import functional
from torch.nn.attention import SDPBackend, sdpa_kernel

from tokenmill.base.internals import has_internal
from tokenmill.kernels.attention_cuda import can_compile_attention, has_efficient, has_flash
from tokenmill.kernels.attention_masks import (
    Mask,
    PackedSequences,
    SlidingWindow,
    Spans,
    as_spans,
    causal_mask,
)
from tokenmill.kernels.attention_tiled import Triple, repeat_heads, soft_capped, tiled_backward, tiled_forward
from tokenmill.kernels.checking.fast_paths import is_on
from tokenmill.kernels.cpu.training_ops import short_attention, suits_short_attention
from tokenmill.kernels.flash import flash_attention, flash_backward, flash_forward, max_head_dim
from tokenmill.kernels.jit import apply, use_triton
from tokenmill.kernels.libraries.attention_operators import (
    efficient_attention,
    torch_flash_backward,
    torch_flash_forward,
)

_MAX_KEYS = 1024  # longest sequence for attention_by_hand, which keeps all attention weights


class ScoreOptions(NamedTuple):
    """Modifications of the attention scores that a few model families use."""

    soft_cap: float = 0.0
    """The soft cap c, which turns a score s into c tanh(s / c), or 0 for none.

    Gemma 2 uses it (arXiv:2408.00118, section 2).
    """
    sinks: Tensor | None = None
    """Attention sinks [H]: each head has one extra key with this score and a value of zero.

    gpt-oss uses them (arXiv:2309.17453, section 3.1).
    """


def attention_reference(
    query: Tensor,
    key: Tensor,
    value: Tensor,
    mask: Tensor | None = None,
    options: ScoreOptions | None = None,
) -> Tensor:
    """Compute reference attention, with the softmax in at least float32. See ``attention``."""
    key = repeat_heads(query, key)
    value = repeat_heads(query, value)
    compute_dtype = torch.promote_types(query.dtype, torch.float32)
    scores = (query.to(compute_dtype) @ key.to(compute_dtype).transpose(-1, -2)) * query.shape[-1] ** -0.5
    if options and options.soft_cap:
        scores = soft_capped(scores, options.soft_cap)
    if mask is None:
        mask = causal_mask(query.shape[-2], key.shape[-2], query.device)
    scores = scores.masked_fill(~mask, float("-inf"))
    if options and options.sinks is not None:
        sinks = options.sinks.to(compute_dtype)[:, None, None].expand(*scores.shape[:-1], 1)
        scores = torch.cat([scores, sinks], dim=-1)
    # Drop the column of the sinks, if there is one. Their value is zero, so they add nothing to the output.
    weights = scores.softmax(dim=-1)[..., : key.shape[-2]]
    out: Tensor = weights @ value.to(compute_dtype)
    return out.to(query.dtype)


def with_sinks(result: tuple[Tensor, Tensor], sinks: Tensor) -> tuple[Tensor, Tensor]:
    """Add attention sinks to a result of ``attention_with_lse``, and return the new output and lse."""
    out, lse = result
    merged_lse = torch.logaddexp(lse, sinks.to(lse.dtype)[:, None])
    return (out * (lse - merged_lse).exp()[..., None]).to(out.dtype), merged_lse


def sinks_gradient(grad_out: Tensor, result: tuple[Tensor, Tensor], sinks: Tensor) -> Tensor:
    """Return the gradient of the sinks [H]: -Σ e^(sink - lse) Σ dO ∘ O.

    ``result`` is the output and the log-sum-exp that include the sinks.
    """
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
    mask: Mask = None,
    soft_cap: float = 0.0,
) -> tuple[Tensor, Tensor]:
    """Compute attention and the log-sum-exp of its scores, with which partial results can be merged.

    Over two sets of keys: lse = log(e^lse₁ + e^lse₂), out = out₁ e^(lse₁ - lse) + out₂ e^(lse₂ - lse). Any
    floating dtype works. The function is not differentiable, so use ``attention_backward`` for gradients.

    Args:
        query: [B, H, S, D].
        key: [B, KVH, K, D], H a multiple of KVH.
        value: [B, KVH, K, D].
        causal: use a causal mask, with the last query aligned to the last key.
        mask: as in ``attention``, except that None lets every query attend to every key. It cannot be
            combined with ``causal``.
        soft_cap: as in ``ScoreOptions``.

    Returns:
        out [B, H, S, D] in the dtype of the query and lse [B, H, S] in at least float32. A query that attends
        to no key has zeros and -∞.
    """
    inputs = query, key, value
    if not soft_cap and has_flash(inputs, mask, causal=causal, result="lse"):
        out, lse = torch_flash_forward(inputs, mask, causal=causal)
        return out.detach(), lse
    if not isinstance(mask, Tensor) and _has_triton(inputs):
        return flash_forward(*inputs, _triton_spans(mask, inputs), causal=causal, soft_cap=soft_cap)
    if query.is_cpu and isinstance(mask, PackedSequences):
        # Attend within each sequence separately, and concatenate the results.
        window = SlidingWindow(mask.window) if mask.window else None
        results = [
            attention_with_lse(*sequence, causal=window is None, mask=window, soft_cap=soft_cap)
            for sequence in mask.split(*inputs)
        ]
        return torch.cat([out for out, _ in results], dim=2), torch.cat([lse for _, lse in results], dim=2)
    if (
        query.is_cpu
        and query.dtype in (torch.float32, torch.float64)
        and not soft_cap
        and _has_fused_cpu_kernel()
    ):
        return _fused_with_lse(query, key, value, causal, mask)
    with torch.no_grad():
        return tiled_forward(inputs, mask, causal=causal, soft_cap=soft_cap)


def _has_triton(inputs: Triple) -> bool:
    return use_triton(*inputs) and inputs[0].shape[-1] <= max_head_dim(inputs[0].dtype) and is_on("attention")


def _triton_spans(mask: Spans | SlidingWindow | PackedSequences | None, inputs: Triple) -> Spans | None:
    return None if mask is None else as_spans(mask, inputs[0], inputs[1].shape[2])


def _as_tensor(mask: Mask, query: Tensor, num_keys: int) -> Tensor | None:
    """Convert any form of mask to a bool tensor. None is returned unchanged."""
    if mask is None or isinstance(mask, Tensor):
        return mask
    if isinstance(mask, Spans):
        return mask.mask(num_keys)
    return as_spans(mask, query[:1], num_keys).mask(num_keys)


def _has_fused_cpu_kernel() -> bool:
    name = "torch.ops.aten._scaled_dot_product_flash_attention_for_cpu"
    return has_internal(name, "query key value dropout_p is_causal")


def _fused_with_lse(
    query: Tensor, key: Tensor, value: Tensor, causal: bool, mask: Mask
) -> tuple[Tensor, Tensor]:
    """Call torch's fused CPU attention kernel, which keeps no scores and returns the log-sum-exp."""
    num_queries = query.shape[-2]
    num_keys = key.shape[-2]
    if causal and num_queries != num_keys:  # torch would align the first query to the first key
        causal = False
        mask = causal_mask(num_queries, num_keys, query.device)
    mask = _as_tensor(mask, query, num_keys)
    bias = None if mask is None else query.new_zeros(mask.shape).masked_fill_(~mask, float("-inf"))
    key = repeat_heads(query, key)
    value = repeat_heads(query, value)
    out, lse = torch.ops.aten._scaled_dot_product_flash_attention_for_cpu(
        query, key, value, 0.0, causal, attn_mask=bias
    )
    if mask is not None:
        lse = lse.where(mask.any(dim=-1), float("-inf"))  # -∞ for a query that attends to no key
    return out, lse


def attention_backward(
    grad_out: Tensor,
    query: Tensor,
    key: Tensor,
    value: Tensor,
    result: tuple[Tensor, Tensor],
    *,
    causal: bool = False,
    mask: Mask = None,
) -> tuple[Tensor, Tensor, Tensor]:
    """Compute the gradients of attention, recomputing the weights from the log-sum-exp.

        P = e^(Q Kᵀ / √D - lse)      dS = P ∘ (dO Vᵀ - Σ dO ∘ O)
        dV = Pᵀ dO      dQ = dS K / √D      dK = dSᵀ Q / √D

    If ``result`` is merged over all keys while ``key`` and ``value`` are only a part of them, it returns that
    part's dK and dV, and its share of dQ. See FlashAttention-2 (arXiv:2307.08691), algorithm 2.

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
    """Return a version of ``attention_backward`` for scores with this soft cap."""

    def backward(
        grad_out: Tensor,
        query: Tensor,
        key: Tensor,
        value: Tensor,
        result: tuple[Tensor, Tensor],
        *,
        causal: bool = False,
        mask: Mask = None,
    ) -> tuple[Tensor, Tensor, Tensor]:
        inputs = query, key, value
        if not soft_cap and has_flash(inputs, mask, causal=causal, result="gradients_from_lse"):
            return torch_flash_backward(grad_out, inputs, result, mask, causal=causal)
        if not isinstance(mask, Tensor) and _has_triton(inputs):
            spans = _triton_spans(mask, inputs)
            dtype = torch.float32
            return flash_backward(
                grad_out, inputs, result, spans, causal=causal, dtype=dtype, soft_cap=soft_cap
            )
        return tiled_backward(grad_out, inputs, result, mask, causal=causal, soft_cap=soft_cap)

    return backward


def attention_fused(query: Tensor, key: Tensor, value: Tensor, mask: Tensor | None = None) -> Tensor:
    """Compute attention with ``scaled_dot_product_attention``. See ``attention`` for the arguments."""
    # Only FlashAttention supports grouped heads. Repeat them otherwise, or torch would use its math kernel.
    is_flash = query.is_cuda and query.element_size() < torch.float32.itemsize and mask is None
    if not is_flash or query.shape[-2] != key.shape[-2]:
        key = repeat_heads(query, key)
        value = repeat_heads(query, value)
    if mask is not None and mask.shape[-1] != key.shape[-2]:  # the GPU's kernel does not broadcast over keys
        mask = mask.expand(*mask.shape[:-1], key.shape[-2]).contiguous()
    is_gqa = query.shape[-3] != key.shape[-3]
    num_queries = query.shape[-2]
    num_keys = key.shape[-2]
    if mask is None and num_queries == num_keys:
        return functional.scaled_dot_product_attention(query, key, value, is_causal=True, enable_gqa=is_gqa)
    if mask is None:  # torch aligns its causal mask to the first key, but a KV cache needs the last
        mask = causal_mask(num_queries, num_keys, query.device)
    return functional.scaled_dot_product_attention(query, key, value, attn_mask=mask, enable_gqa=is_gqa)


def attention_by_hand(query: Tensor, key: Tensor, value: Tensor) -> Tensor:
    """Compute causal self-attention with plain matmuls, keeping all attention weights.

    There must be as many queries as keys. See ``attention`` for the arguments.
    """
    key = repeat_heads(query, key)
    value = repeat_heads(query, value)
    if torch.compiler.is_compiling():
        return _causal_by_matmuls(query, key, value)[0].view(query.shape)
    out: Tensor = apply(_CausalByHand, query, key, value)
    return out


def attention_triton(query: Tensor, key: Tensor, value: Tensor, spans: Spans | None = None) -> Tensor:
    """Compute attention with the Triton kernels, causally or within ``spans``. See ``attention``."""
    return flash_attention(query, key, value, spans)


def attention_with_options(
    query: Tensor, key: Tensor, value: Tensor, mask: Mask, options: ScoreOptions
) -> Tensor:
    """Compute attention with a soft cap or sinks. Gradients are recomputed from the log-sum-exp.

    See ``attention`` for the arguments.
    """
    if torch.compiler.is_compiling():
        if query.is_cpu:
            return attention_reference(query, key, value, _as_tensor(mask, query, key.shape[-2]), options)
        return _outside_graph(attention_with_options)(query, key, value, mask, options)
    out: Tensor = apply(_WithOptions, query, key, value, options.sinks, options.soft_cap, mask)
    return out


def attention(
    query: Tensor,
    key: Tensor,
    value: Tensor,
    mask: Mask = None,
    options: ScoreOptions | None = None,
) -> Tensor:
    """Compute softmax(Q Kᵀ / √D) V with the best kernel for the device, dtype and mask.

    Args:
        query: [B, H, S, D].
        key: [B, KVH, K, D], H a multiple of KVH.
        value: [B, KVH, K, D].
        mask: None for causal attention, with the last query aligned to the last key. Or one of the forms in
            ``attention_masks``. Or a bool tensor that broadcasts to [B, H, S, K], True where a query may
            attend. The result for a row without any True is undefined.
        options: soft cap and sinks, or None for neither.

    Returns:
        [B, H, S, D].
    """
    if isinstance(mask, SlidingWindow) and mask.size >= key.shape[-2]:
        mask = None  # a window that covers all keys is a plain causal mask
    if query.is_cpu and isinstance(mask, PackedSequences):
        # Attend within each sequence separately, and concatenate the outputs.
        window = SlidingWindow(mask.window) if mask.window else None
        outputs = [
            attention(*sequence, window, options).transpose(1, 2)
            for sequence in mask.split(query, key, value)
        ]
        return torch.cat(outputs, dim=1).transpose(1, 2)
    if options is not None:
        return attention_with_options(query, key, value, mask, options)
    if query.is_cuda:
        # Under torch.compile, only plain causal self-attention stays in the graph.
        can_run_inline = not torch.compiler.is_compiling() or (
            mask is None and query.shape[-2] == key.shape[-2] and can_compile_attention(query)
        )
        run = _attention_on_gpu if can_run_inline else _outside_graph(_attention_on_gpu)
        return run((query, key, value), mask)

    # Without CUDA, try the two CPU kernels for short causal sequences before torch's fused kernel.
    key = repeat_heads(query, key)
    value = repeat_heads(query, value)
    if mask is None and suits_short_attention(query, key, value):
        return short_attention(query, key, value)
    if mask is None and _suits_by_hand(query, key):
        return attention_by_hand(query, key, value)
    return attention_fused(query, key, value, _as_tensor(mask, query, key.shape[-2]))


def _attention_on_gpu(inputs: Triple, mask: Mask) -> Tensor:
    """Compute attention with the first GPU kernel that supports the inputs and the mask."""
    query, key, _ = inputs
    is_causal_self_attention = mask is None and query.shape[-2] == key.shape[-2]
    # Let torch choose, which may be cuDNN. Its plans pay off in training, where the shapes repeat.
    if is_causal_self_attention and (
        torch.compiler.is_compiling() or (query.requires_grad and has_flash(inputs, mask))
    ):
        return attention_fused(*inputs)
    if has_flash(inputs, mask):
        return torch_flash_forward(inputs, mask, causal=True)[0]
    if isinstance(mask, Tensor) and has_efficient(inputs, mask):
        with sdpa_kernel(SDPBackend.EFFICIENT_ATTENTION):
            return attention_fused(*inputs, mask)
    if isinstance(mask, PackedSequences | None) and has_efficient(inputs, mask):
        return efficient_attention(inputs, mask)
    if not isinstance(mask, Tensor) and _has_triton(inputs):
        return attention_triton(*inputs, _triton_spans(mask, inputs))
    # Without options, this ends in the tiled version, which supports every case.
    return attention_with_options(*inputs, mask, ScoreOptions())


def _outside_graph(function: Callable[..., Tensor]) -> Callable[..., Tensor]:
    """Wrap a function to run eagerly under torch.compile, whose graph would keep all scores."""
    eager: Callable[..., Tensor] = torch.compiler.disable(function)  # type: ignore[no-untyped-call]  # torch's
    return eager


def _suits_by_hand(query: Tensor, key: Tensor) -> bool:
    """Return whether to use ``attention_by_hand`` instead of torch's fused CPU kernel.

    Plain matmuls are faster under torch.compile, and at reduced matmul precision. They are used for float32
    self-attention over at most ``_MAX_KEYS`` keys.
    """
    if not query.is_cpu:
        return False
    # Test is_compiling first, because asking for the precision would cause a graph break.
    if not torch.compiler.is_compiling() and torch.get_float32_matmul_precision() == "highest":
        return False
    is_short_self_attention = query.shape[-2] == key.shape[-2] <= _MAX_KEYS
    return is_short_self_attention and query.dtype == key.dtype == torch.float32 and is_on("cpu_kernels")


def _causal_by_matmuls(query: Tensor, key: Tensor, value: Tensor) -> tuple[Tensor, tuple[Tensor, ...]]:
    """Compute causal attention with plain matmuls.

    Returns:
        The output [B H, S, D], and the tensors for the backward pass: queries, keys and values
        [B H, S, D], and the attention weights [B H, S, S].
    """
    queries, keys, values = [tensor.reshape(-1, *tensor.shape[-2:]) for tensor in (query, key, value)]
    seq_len = query.shape[-2]
    causal_bias = torch.full((seq_len, seq_len), float("-inf"), dtype=query.dtype, device=query.device).triu(
        1
    )
    scores = torch.baddbmm(causal_bias, queries, keys.transpose(1, 2), alpha=query.shape[-1] ** -0.5)
    weights = scores.softmax(dim=-1)
    return torch.bmm(weights, values), (queries, keys, values, weights)


class _CausalByHand(torch.autograd.Function):
    """Causal attention in plain matmuls, whose backward pass reuses the saved attention weights."""

    @staticmethod
    def forward(ctx: Any, query: Tensor, key: Tensor, value: Tensor) -> Tensor:
        out, saved = _causal_by_matmuls(query, key, value)
        ctx.save_for_backward(*saved)
        return out.view(query.shape)

    @staticmethod
    @once_differentiable
    def backward(ctx: Any, *grad_outputs: Tensor) -> tuple[Tensor, Tensor, Tensor]:
        query, key, value, weights = ctx.saved_tensors
        shape = grad_outputs[0].shape
        grad = grad_outputs[0].reshape(query.shape)
        grad_value = torch.bmm(weights.transpose(1, 2), grad)
        grad_weights = torch.bmm(grad, value.transpose(1, 2))
        if has_internal("torch._softmax_backward_data"):
            grad_scores = torch._softmax_backward_data(grad_weights, weights, -1, weights.dtype)
        else:
            grad_scores = weights * (grad_weights - (grad_weights * weights).sum(dim=-1, keepdim=True))
        scale = query.shape[-1] ** -0.5
        grad_query = torch.bmm(grad_scores, key).mul_(scale)
        grad_key = torch.bmm(grad_scores.transpose(1, 2), query).mul_(scale)
        return grad_query.view(shape), grad_key.view(shape), grad_value.view(shape)


class _WithOptions(torch.autograd.Function):
    """Attention with an optional soft cap and sinks, whose backward pass recomputes the weights."""

    @staticmethod
    def forward(
        ctx: Any,
        query: Tensor,
        key: Tensor,
        value: Tensor,
        sinks: Tensor | None,
        soft_cap: float,
        mask: Mask,
    ) -> Tensor:
        ctx.soft_cap = soft_cap
        ctx.options = {"causal": mask is None, "mask": mask}
        result = attention_with_lse(query, key, value, **ctx.options, soft_cap=soft_cap)
        if sinks is None:
            ctx.save_for_backward(query, key, value, *result)
        else:
            result = with_sinks(result, sinks)
            ctx.save_for_backward(query, key, value, *result, sinks)
        return result[0]

    @staticmethod
    @once_differentiable
    def backward(ctx: Any, *grad_outputs: Tensor) -> tuple[Tensor | None, ...]:
        query, key, value, out, lse, *sinks = ctx.saved_tensors
        result = out, lse
        backward = soft_capped_backward(ctx.soft_cap)
        grads = backward(grad_outputs[0], query, key, value, result, **ctx.options)
        grad_sinks = sinks_gradient(grad_outputs[0], result, sinks[0]) if sinks else None
        return *(grad.to(query.dtype) for grad in grads), grad_sinks, None, None
