"""Decides whether torch's fused GPU attention kernels, FlashAttention and memory-efficient, may be called.

``kernels.attention`` uses this module because ``scaled_dot_product_attention`` hides features of these
kernels: variable lengths, sliding windows, the log-sum-exp, and a causal mask that ends at the last key. That
function also silently builds the full score matrix when no kernel fits. On Hopper it prefers cuDNN, which
makes a plan for every new shape. So ``libraries.attention_operators`` calls the kernels directly.

On ROCm, another library implements these operators, with conventions that differ between its releases. There,
each form of attention is checked before its first use (see ``libraries.attention_forms``).

Tensors are [B, H, S, D], as in ``attention``. ``inputs`` is the tuple (query, key, value).
"""

from typing import Any

import torch
from torch import Tensor
from torch.backends import cuda

from tokenmill.base.internals import has_internal
from tokenmill.kernels.attention_masks import Mask, PackedSequences, SlidingWindow
from tokenmill.kernels.attention_tiled import Triple
from tokenmill.kernels.libraries.attention_forms import AttentionForm, AttentionResult, find_form, passes_form
from tokenmill.kernels.libraries.flash_versions import choose_flash

_MAX_GRID = 65_535
"""CUDA's limit on the second and third dims of a launch grid, which limits the batch size."""
_FLASH_OPTIONS = "cum_seq_q cum_seq_k max_q max_k dropout_p is_causal"
_ARGUMENTS = {
    "_flash_attention_forward": f"query key value {_FLASH_OPTIONS} return_debug_mask",
    "_flash_attention_backward": f"grad_out query key value out logsumexp {_FLASH_OPTIONS} rng_state unused",
    "_efficient_attention_forward": "query key value bias cu_seqlens_q cu_seqlens_k max_seqlen_q "
    "max_seqlen_k dropout_p custom_mask_type compute_log_sumexp",
}
"""torch's private operators, each with the names of the arguments that are passed by position."""


def has_flash(inputs: Triple, mask: Mask, *, causal: bool = True, result: AttentionResult = "output") -> bool:
    """Return whether torch's FlashAttention supports these inputs and this mask.

    ``causal`` is the argument of the intended call, and ``result`` is what the caller needs from that call.
    As a side effect, this selects the version of FlashAttention.
    """
    query = inputs[0]
    if not query.is_cuda or not (mask is None or isinstance(mask, SlidingWindow | PackedSequences)):
        return False
    if isinstance(mask, PackedSequences) and max(mask.query_lengths, default=0) <= 1:
        return False  # the kernel would regroup the heads, and needs exactly one query in every sequence
    num_sequences = len(mask.query_lengths) if isinstance(mask, PackedSequences) else query.shape[0]
    # torch pads a head_dim that is not a multiple of 8 before it calls the kernel. This module does not.
    if query.shape[-1] % 8 or num_sequences > _MAX_GRID:
        return False
    has_operators = _has_operator("_flash_attention_forward") and _has_operator("_flash_attention_backward")
    if not has_operators or not cuda.can_use_flash_attention(_parameters(inputs, is_grouped=True)):
        return False
    if torch.version.hip:
        form = find_form("flash", inputs, mask, causal=causal, result=result)
        return passes_form(form, query.shape[-1], query.dtype, query.device)
    choose_flash(query)
    return True


def can_compile_attention(query: Tensor) -> bool:
    """Return whether causal self-attention may stay in a compiled graph, where torch chooses the kernel."""
    if not torch.version.hip:
        return True
    return _passes_self_attention(query.shape[-1], query.dtype, query.device)


def _passes_self_attention(head_dim: int, dtype: torch.dtype, device: torch.device) -> bool:
    """Return whether the kernel that torch prefers for a dtype passes its check of causal self-attention."""
    is_16_bits = dtype.itemsize < torch.float32.itemsize
    form = AttentionForm(kernel="flash" if is_16_bits else "efficient", result="gradients")
    return passes_form(form, head_dim, dtype, device)


# As for ``checks.passes``, torch.compile calls this function once while it traces, and keeps the result.
_passes_self_attention._dynamo_marked_constant = True  # type: ignore[attr-defined]


def has_efficient(inputs: Triple, mask: Mask) -> bool:
    """Return whether the memory-efficient kernel supports these inputs and this mask.

    This kernel also supports float32. It is not used with a sliding window, because torch's backward pass of
    the kernel ignores the window.
    """
    query = inputs[0]
    is_supported_mask = (
        mask is None or isinstance(mask, Tensor) or (isinstance(mask, PackedSequences) and not mask.window)
    )
    if not query.is_cuda or not is_supported_mask or query.shape[0] > _MAX_GRID:
        return False
    if not _has_operator("_efficient_attention_forward"):
        return False
    one_head = inputs[0][:, :1], inputs[1][:, :1], inputs[2][:, :1]  # heads are repeated for this kernel
    if not cuda.can_use_efficient_attention(_parameters(one_head, is_grouped=False)):
        return False
    # A bool mask goes through torch's public function, which leaves no convention to get wrong.
    if torch.version.hip and not isinstance(mask, Tensor):
        form = find_form("efficient", inputs, mask, causal=True, result="output")
        return passes_form(form, query.shape[-1], query.dtype, query.device)
    return True


def _has_operator(name: str) -> bool:
    return has_internal(f"torch.ops.aten.{name}", _ARGUMENTS[name])


def _parameters(inputs: Triple, *, is_grouped: bool) -> Any:
    """Describe the inputs for torch's ``can_use_…`` checks, without a mask, dropout or the causal flag."""
    return cuda.SDPAParams(*inputs, None, 0.0, False, is_grouped)
