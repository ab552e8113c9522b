"""The calling conventions of torch's private operators for FlashAttention and memory-efficient attention.

``attention_cuda`` decides when these functions may be called, and ``attention_forms`` checks them. The
conventions follow torch/nn/attention/bias.py and varlen.py.

Tensors are [B, H, S, D], as in ``attention``. The kernels take [B, S, H, D], or [T, H, D] for packed
sequences. ``inputs`` is the tuple (query, key, value).
"""

from typing import Any

import torch
from torch import Tensor

from tokenmill.kernels.attention_masks import Mask, PackedSequences, SlidingWindow
from tokenmill.kernels.attention_tiled import Triple, repeat_heads

_LOWER_RIGHT = 2
"""``CausalVariant.LOWER_RIGHT``, as the memory-efficient kernel takes it."""


def torch_flash_forward(inputs: Triple, mask: Mask, *, causal: bool) -> tuple[Tensor, Tensor]:
    """Run torch's FlashAttention, and return the output and the log-sum-exp.

    The output is differentiable. The log-sum-exp is [B, H, S] in float32.
    """
    mask_args, window_kwargs = _flash_arguments(inputs, mask, causal)
    tensors = (_to_kernel_layout(tensor, mask) for tensor in inputs)
    return_debug_mask = False
    out, lse, *_ = torch.ops.aten._flash_attention_forward(
        *tensors, *mask_args, return_debug_mask, **window_kwargs
    )
    # For packed sequences, the kernel's log-sum-exp has no batch dim.
    return _from_kernel_layout(out), lse[None] if isinstance(mask, PackedSequences) else lse


def torch_flash_backward(
    grad_out: Tensor, inputs: Triple, result: tuple[Tensor, Tensor], mask: Mask, *, causal: bool
) -> Triple:
    """Return the gradients of the queries, keys and values in float32.

    ``result`` holds the output and the log-sum-exp of attention over all keys.
    """
    out, lse = result
    mask_args, window_kwargs = _flash_arguments(inputs, mask, causal)
    tensors = (_to_kernel_layout(tensor, mask).contiguous() for tensor in (grad_out, *inputs, out))
    lse = (lse[0] if isinstance(mask, PackedSequences) else lse).float().contiguous()
    # The operator requires the random state of dropout. Dropout is off, so empty tensors will do.
    rng_state = grad_out.new_empty(2, dtype=torch.uint64), grad_out.new_empty((), dtype=torch.uint64)
    grads = torch.ops.aten._flash_attention_backward(*tensors, lse, *mask_args, *rng_state, **window_kwargs)
    grad_query, grad_key, grad_value = (_from_kernel_layout(grad).float() for grad in grads)
    return grad_query, grad_key, grad_value


def _flash_arguments(inputs: Triple, mask: Mask, causal: bool) -> tuple[tuple[Any, ...], dict[str, int]]:
    """Return the positional and the keyword arguments that describe a mask to FlashAttention.

    The positional arguments are the lengths, the dropout and the causal flag. The keyword arguments set the
    sliding window, and are empty if there is no window.
    """
    window_size = mask.size if isinstance(mask, SlidingWindow) else 0
    lengths: tuple[Any, ...] = None, None, inputs[0].shape[2], inputs[1].shape[2]
    if isinstance(mask, PackedSequences):
        window_size = mask.window
        lengths = _packed_lengths(mask)
    # The kernel's window counts only the keys to the left of the query, without the query's own key.
    window_kwargs = {"window_size_left": window_size - 1, "window_size_right": 0} if window_size else {}
    dropout_p = 0.0
    is_causal = causal or mask is not None  # sliding windows and packed sequences are causal too
    return (*lengths, dropout_p, is_causal), window_kwargs


def _packed_lengths(mask: PackedSequences) -> tuple[Tensor, Tensor, int, int]:
    """Return the cumulative lengths of the queries and of the keys, and then their maximum lengths."""
    return *mask.bounds, max(mask.query_lengths), max(mask.key_lengths)


def efficient_attention(inputs: Triple, mask: PackedSequences | None) -> Tensor:
    """Compute differentiable causal attention with the memory-efficient kernel."""
    tensors = [repeat_heads(inputs[0], tensor).transpose(1, 2) for tensor in inputs]
    lengths = (None,) * 4 if mask is None else _packed_lengths(mask)
    needs_lse = torch.is_grad_enabled() and any(tensor.requires_grad for tensor in inputs)
    bias = None
    dropout_p = 0.0
    out, *_ = torch.ops.aten._efficient_attention_forward(
        *tensors, bias, *lengths, dropout_p, _LOWER_RIGHT, needs_lse
    )
    return _from_kernel_layout(out)


def _to_kernel_layout(tensor: Tensor, mask: Mask) -> Tensor:
    """Convert [B, H, S, D] to the kernels' layout: [B, S, H, D], or [T, H, D] if packed."""
    # Use squeeze, because the backward pass of indexing would copy the gradient.
    return (tensor.squeeze(0) if isinstance(mask, PackedSequences) else tensor).transpose(-3, -2)


def _from_kernel_layout(tensor: Tensor) -> Tensor:
    """Convert a tensor from the kernels' layout back to [B, H, S, D]."""
    is_packed = tensor.dim() == len("THD")
    return (tensor[None] if is_packed else tensor).transpose(1, 2)
