"""The forms in which jobs call torch's attention operators, and a check of each against the reference.

A *form* is a kind of call: the kernel, the mask, whether there are as many queries as keys, and the result
that the caller needs. A library can be right in one form and wrong in the next. Two examples from ROCm:

- With fewer queries than keys, a sliding window is aligned to the first key instead of the last
  (pytorch#201930). The inference engine makes that call for the later chunks of a prompt.
- Older builds pad the log-sum-exp of packed sequences to [sequences, H, longest] (pytorch#187872). The output
  is right, so only callers that merge results, or add attention sinks, are affected.

On ROCm, ``attention_cuda`` calls ``passes_form`` for each call, and takes the next kernel if the form fails.
``flash_versions`` checks FlashAttention-3 and 4 in all forms at once.

Tensors are [B, H, S, D], as in ``attention``.
"""

import functools
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Literal

import torch
from torch import Tensor

from tokenmill.kernels.attention_masks import Mask, PackedSequences, SlidingWindow, packed_sequences
from tokenmill.kernels.attention_tiled import Triple, repeat_heads
from tokenmill.kernels.libraries.attention_operators import (
    efficient_attention,
    torch_flash_backward,
    torch_flash_forward,
)
from tokenmill.kernels.libraries.checks import LibraryCheck, passes

AttentionKernel = Literal["flash", "efficient"]
AttentionResult = Literal["output", "gradients", "lse", "gradients_from_lse"]
"""The result that a caller needs.

``gradients`` come from autograd. ``gradients_from_lse`` come from a direct call of the backward operator,
which is given the log-sum-exp.
"""
_QueryCount = Literal["equal", "fewer", "more"]

_PREREQUISITES: Mapping[AttentionResult, AttentionResult] = {
    "gradients": "output",
    "lse": "output",
    "gradients_from_lse": "lse",
}
"""For a result, the simpler result that must pass its check first.

One fault then causes one warning. And the backward operator never gets a log-sum-exp in a layout that it does
not expect, beyond whose end it might read.
"""

# The sequences of a check. Their lengths are no multiples of a kernel's block size, and exceed the window.
_LONG_LENGTHS = (70, 1, 229)
_SHORT_LENGTHS = (33, 1, 100)
_WINDOW = 48


@dataclass(frozen=True, kw_only=True)
class AttentionForm:
    """A kind of call of an attention operator. The defaults describe causal self-attention."""

    kernel: AttentionKernel = "flash"
    is_packed: bool = False
    is_causal: bool = True
    has_window: bool = False
    queries: _QueryCount = "equal"
    """The number of queries, compared with the number of keys."""
    result: AttentionResult = "output"

    def describe(self) -> str:
        """Describe the mask, the lengths and the result, for a warning."""
        phrases = ["causal" if self.is_causal else "not causal"]
        if self.is_packed:
            phrases.append("packed sequences")
        if self.has_window:
            phrases.append("sliding window")
        if self.queries != "equal":
            phrases.append(f"{self.queries} queries than keys")
        phrases.append(self.result.replace("_", " ").replace("lse", "log-sum-exp"))
        return ", ".join(phrases)

    @property
    def query_lengths(self) -> tuple[int, ...]:
        """The number of queries of each sequence in a row of this form's check."""
        lengths = _SHORT_LENGTHS if self.queries == "fewer" else _LONG_LENGTHS
        return lengths if self.is_packed else (sum(lengths),)

    @property
    def key_lengths(self) -> tuple[int, ...]:
        """The number of keys of each sequence in a row of this form's check."""
        lengths = _SHORT_LENGTHS if self.queries == "more" else _LONG_LENGTHS
        return lengths if self.is_packed else (sum(lengths),)


def _list_flash_forms() -> tuple[AttentionForm, ...]:
    """Return every mask and number of queries, once for the gradients and once for the log-sum-exp."""
    masks = (
        AttentionForm(),
        AttentionForm(is_causal=False),
        AttentionForm(has_window=True),
        AttentionForm(is_packed=True),
        AttentionForm(is_packed=True, has_window=True),
    )
    forms = [*masks, *(replace(mask, queries="fewer") for mask in masks)]
    forms.append(AttentionForm(is_causal=False, queries="more"))  # as over a short shared prefix
    results: tuple[AttentionResult, ...] = ("gradients", "lse")
    return tuple(replace(form, result=result) for form in forms for result in results)


FLASH_FORMS = _list_flash_forms()
"""The forms in which FlashAttention is checked if it is not known which of them a job will use."""


def find_form(
    kernel: AttentionKernel, inputs: Triple, mask: Mask, *, causal: bool, result: AttentionResult
) -> AttentionForm:
    """Return the form of a call. An output that autograd will differentiate also needs right gradients."""
    if result == "output" and torch.is_grad_enabled() and any(tensor.requires_grad for tensor in inputs):
        result = "gradients"
    is_packed = isinstance(mask, PackedSequences)
    has_window = bool(mask.window) if isinstance(mask, PackedSequences) else isinstance(mask, SlidingWindow)
    is_causal = causal or mask is not None

    num_queries = inputs[0].shape[2]
    num_keys = inputs[1].shape[2]
    queries: _QueryCount = "fewer"
    if num_queries == num_keys:
        queries = "equal"
    elif num_queries > num_keys and not is_causal:  # a causal mask has a key for every query
        queries = "more"
    return AttentionForm(
        kernel=kernel,
        is_packed=is_packed,
        is_causal=is_causal,
        has_window=has_window,
        queries=queries,
        result=result,
    )


def passes_form(form: AttentionForm, head_dim: int, dtype: torch.dtype, device: torch.device) -> bool:
    """Return whether ROCm's kernel agrees with the reference in a form. Only the first call compares them."""
    prerequisite = _PREREQUISITES.get(form.result)
    if prerequisite and not passes_form(replace(form, result=prerequisite), head_dim, dtype, device):
        return False
    return passes(build_form_check(form, head_dim, dtype), device)


@functools.cache
def build_form_check(form: AttentionForm, head_dim: int, dtype: torch.dtype) -> LibraryCheck:
    """Build the check of ROCm's kernel in one form."""
    title = "FlashAttention" if form.kernel == "flash" else "memory-efficient attention"
    name = f"ROCm's {title} ({form.describe()}, head dim {head_dim})"
    return build_joint_check(name, [form], head_dim, dtype)


def build_joint_check(
    name: str, forms: Sequence[AttentionForm], head_dim: int, dtype: torch.dtype
) -> LibraryCheck:
    """Build a check that fails if torch's operators are wrong in any of the forms."""
    return LibraryCheck(
        name=name,
        kernel=functools.partial(_run_forms, _run_operator, forms),
        reference=functools.partial(_run_forms, _run_reference, forms),
        # The inputs are the output's gradient, the queries, the keys and the values, each [B, S, H, D].
        shapes=[(2, sum(_LONG_LENGTHS), num_heads, head_dim) for num_heads in (4, 4, 2, 2)],
        dtype=dtype,
        has_gradients=False,  # the forms that need gradients return them as results
    )


def _run_forms(
    run: Callable[[AttentionForm, Tensor, Triple], Sequence[Tensor]],
    forms: Sequence[AttentionForm],
    *tensors: Tensor,
) -> list[Tensor]:
    """Cut a check's random tensors to the lengths of each form, and return the results of all forms."""
    results: list[Tensor] = []
    for form in forms:
        batch_size = 1 if form.is_packed else len(tensors[0])
        num_queries = sum(form.query_lengths)
        num_keys = sum(form.key_lengths)
        grad_out, query, key, value = (
            tensor[:batch_size, :length].contiguous().transpose(1, 2).detach()
            for tensor, length in zip(tensors, (num_queries, num_queries, num_keys, num_keys), strict=True)
        )
        results += run(form, grad_out, (query, key, value))
    return results


def _run_operator(form: AttentionForm, grad_out: Tensor, inputs: Triple) -> Sequence[Tensor]:
    """Compute a form's result with the same functions that jobs call."""
    for tensor in inputs:
        tensor.requires_grad_(form.result == "gradients")
    packed = None
    if form.is_packed:
        window = _WINDOW if form.has_window else 0
        packed = packed_sequences(form.query_lengths, form.key_lengths, window=window, device=grad_out.device)
    mask = SlidingWindow(_WINDOW) if form.has_window and not form.is_packed else packed

    if form.kernel == "efficient":
        out = efficient_attention(inputs, packed)
    else:
        out, lse = torch_flash_forward(inputs, mask, causal=form.is_causal)
        if form.result == "lse":
            return [out, lse]
        if form.result == "gradients_from_lse":
            return torch_flash_backward(grad_out, inputs, (out, lse), mask, causal=form.is_causal)
    return torch.autograd.grad(out, inputs, grad_out) if form.result == "gradients" else [out]


def _run_reference(form: AttentionForm, grad_out: Tensor, inputs: Triple) -> Sequence[Tensor]:
    """Compute a form's result from the full score matrix."""
    query, key, value = (tensor.requires_grad_() for tensor in inputs)
    scores = query @ repeat_heads(query, key).mT * query.shape[-1] ** -0.5
    scores = scores.masked_fill(~_build_full_mask(form), float("-inf"))
    out = scores.softmax(dim=-1) @ repeat_heads(query, value)
    if form.result == "output":
        return [out]
    if form.result == "lse":
        return [out, scores.logsumexp(dim=-1)]
    return torch.autograd.grad(out, inputs, grad_out)


def _build_full_mask(form: AttentionForm) -> Tensor:
    """Return a form's mask [S, K], in which the last query of each sequence is aligned with its last key."""
    blocks = []
    for num_queries, num_keys in zip(form.query_lengths, form.key_lengths, strict=True):
        is_attended = torch.ones(num_queries, num_keys, dtype=torch.bool)
        if form.is_causal:
            is_attended = is_attended.tril(num_keys - num_queries)
        if form.has_window:
            is_attended = is_attended.triu(num_keys - num_queries - _WINDOW + 1)
        blocks.append(is_attended)
    mask: Tensor = torch.block_diag(*blocks)  # type: ignore[no-untyped-call]  # torch's
    return mask
