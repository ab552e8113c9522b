"""Check tokenmill's kernels on this rank's device against float32 references on the CPU.

``doctor.rank`` calls ``check_kernels``. Each kernel is called the way models call it, and both outputs and
gradients are compared. A deviation is relative to the largest value of its tensor. The sizes are not
multiples of the kernels' block sizes, so that the kernels' masks are tested too.
"""

import functools
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from typing import Any

import numpy as np
import torch
from torch import Tensor

from tokenmill.doctor.journal import CheckJournal, CheckResult, error_of
from tokenmill.kernels import adamw, cross_entropy, grouped_mm, norm, packed_products, rope, ssd, swiglu
from tokenmill.kernels.attention import (
    ScoreOptions,
    attention,
    attention_backward,
    attention_reference,
    attention_with_lse,
)
from tokenmill.kernels.attention_masks import Spans, document_spans, packed_sequences
from tokenmill.kernels.convolution import causal_convolution, causal_convolution_reference
from tokenmill.kernels.jit import use_triton
from tokenmill.kernels.libraries.checks import LibraryCheck, measure_deviation
from tokenmill.kernels.log_probabilities import log_probabilities
from tokenmill.kernels.paged_flash import PageTable, count_parts, paged_attention

_TOLERANCES = {torch.float32: 1e-4, torch.bfloat16: 5e-2}
_LENGTHS = (70, 1, 129)
"""Lengths of the documents that are packed into the test sequence."""
_SEQ_LEN = sum(_LENGTHS)
_HEAD_DIM = 64
_WIDTH = 320
_WINDOW = 48
_EPS = 1e-5
# The KV cache of the paged attention case: tokens per sequence, tokens per page, and pages in all.
_CACHED_LENGTHS = (600, 1, 70)
_PAGE_SIZE = 16
_NUM_PAGES = 44


@dataclass(frozen=True)
class KernelCase:
    """A kernel and its reference implementation, both called with random tensors of ``shapes``."""

    kernel: Callable[..., Any]
    reference: Callable[..., Any]
    shapes: Sequence[tuple[int, ...]]
    has_gradients: bool = True


def compare(case: KernelCase, device: torch.device, dtype: torch.dtype) -> CheckResult:
    """Run one case, and return the kernel's largest deviation and the tolerance for ``dtype``."""
    check = LibraryCheck(name="", dtype=dtype, **vars(case))
    return {"error": error_of(measure_deviation(check, device)), "tolerance": _TOLERANCES[dtype]}


def check_kernels(journal: CheckJournal, device: torch.device, dtype: torch.dtype) -> None:
    """Run all kernel test cases, and record the results in the journal."""
    for name, case in kernel_cases().items():
        with journal.check(f"kernel/{name}") as result:
            result.update(compare(case, device, dtype))


def kernel_cases() -> dict[str, KernelCase]:
    """Return all kernel test cases, by name."""
    return _attention_cases() | _layer_cases() | _loss_cases() | _quantised_cases()


def _wrapped_case(
    call: Callable[..., Any],
    kernel: Callable[..., Any],
    reference: Callable[..., Any],
    shapes: Sequence[tuple[int, ...]],
    *,
    has_gradients: bool = True,
) -> KernelCase:
    """Build a case in which one wrapper prepares the arguments for both the kernel and the reference.

    The wrapper is called as ``call(function, *tensors)``.
    """
    return KernelCase(
        functools.partial(call, kernel), functools.partial(call, reference), shapes, has_gradients
    )


def _document_spans(device: torch.device, window: int = _SEQ_LEN) -> Spans:
    """Return the attention spans of the packed test documents, limited to a sliding ``window``."""
    documents = torch.arange(len(_LENGTHS)).repeat_interleave(torch.tensor(_LENGTHS))
    first, end = document_spans(documents[None].to(device))
    return Spans(torch.maximum(first, end - window), end)


def _masked_attention_case(
    mask_of: Callable[[torch.device], Any], shapes: Sequence[tuple[int, ...]], window: int
) -> KernelCase:
    """Build a case for attention over the packed documents, with the mask that ``mask_of`` returns."""

    def reference(query: Tensor, key: Tensor, value: Tensor) -> Tensor:
        return attention_reference(query, key, value, _document_spans(query.device, window).mask(_SEQ_LEN))

    def kernel(query: Tensor, key: Tensor, value: Tensor) -> Tensor:
        return attention(query, key, value, mask_of(query.device))

    return KernelCase(kernel, reference, shapes)


def _call_with_cap_and_sinks(
    function: Callable[..., Tensor], query: Tensor, key: Tensor, value: Tensor, sinks: Tensor
) -> Tensor:
    return function(query, key, value, None, ScoreOptions(soft_cap=5.0, sinks=sinks))


def _ring_step(query: Tensor, key: Tensor, value: Tensor, gradient: Tensor) -> list[Tensor]:
    """Run the forward and backward kernels that one step of ring attention uses."""
    result = attention_with_lse(query, key, value, causal=True)
    return [result[0], *attention_backward(gradient, query, key, value, result, causal=True)]


def _ring_step_reference(query: Tensor, key: Tensor, value: Tensor, gradient: Tensor) -> list[Tensor]:
    leaves = [tensor.requires_grad_() for tensor in (query, key, value)]
    out = attention_reference(query, key, value)
    return [out, *torch.autograd.grad(out, leaves, gradient)]


def _page_table(device: torch.device) -> PageTable:
    """Build a page table for decoding one token per sequence, with the pages stored in reverse order."""
    lengths = np.array(_CACHED_LENGTHS)
    num_pages = -(-lengths // _PAGE_SIZE)  # rounded up
    num_parts = count_parts(lengths)
    arrays = {
        "entries": _NUM_PAGES - 1 - np.arange(_NUM_PAGES),
        "pages": num_pages.cumsum() - num_pages,
        "forks": lengths,  # there are no draft tokens, so all keys are in pages
        "paths": np.zeros_like(lengths),
        "lengths": lengths,
        "first_parts": num_parts.cumsum() - num_parts,
        "num_parts": num_parts,
        "owners": np.arange(len(lengths)).repeat(num_parts),
    }
    tensors = {name: torch.from_numpy(array).to(device) for name, array in arrays.items()}
    return PageTable(**tensors, host_lengths=lengths, page_size=_PAGE_SIZE)


def _paged_kernel(query: Tensor, keys: Tensor, values: Tensor) -> Tensor:
    return paged_attention(query, (keys, values), _page_table(query.device))


def _paged_reference(query: Tensor, keys: Tensor, values: Tensor) -> Tensor:
    """Gather each sequence's keys and values from the paged cache, and attend to them in plain torch."""
    table = _page_table(query.device)
    outputs = []
    for sequence, length in enumerate(_CACHED_LENGTHS):
        positions = torch.arange(length)
        page_numbers = table.entries[table.pages[sequence] + positions // _PAGE_SIZE]
        slots = page_numbers * _PAGE_SIZE + positions % _PAGE_SIZE
        key = keys[slots].transpose(0, 1)
        value = values[slots].transpose(0, 1)
        outputs.append(attention_reference(query[sequence, :, None], key, value)[:, 0])
    return torch.stack(outputs)


def _attention_cases() -> dict[str, KernelCase]:
    # (batch, heads, tokens, head_dim), with four query heads that share two KV heads
    query_shape = (1, 4, _SEQ_LEN, _HEAD_DIM)
    kv_shape = (1, 2, _SEQ_LEN, _HEAD_DIM)
    qkv_shapes = [query_shape, kv_shape, kv_shape]
    sinks_shape = (4,)
    decode_query_shape = (len(_CACHED_LENGTHS), 4, _HEAD_DIM)
    cache_shape = (_NUM_PAGES * _PAGE_SIZE, 2, _HEAD_DIM)
    return {
        "attention, causal": KernelCase(attention, attention_reference, qkv_shapes),
        "attention, cached prefix": KernelCase(
            attention, attention_reference, [(1, 4, 37, _HEAD_DIM), kv_shape, kv_shape]
        ),
        "attention, packed sequences": _masked_attention_case(
            lambda device: packed_sequences(_LENGTHS, device=device), qkv_shapes, _SEQ_LEN
        ),
        "attention, sliding window": _masked_attention_case(
            lambda device: packed_sequences(_LENGTHS, window=_WINDOW, device=device), qkv_shapes, _WINDOW
        ),
        "attention, spans": _masked_attention_case(_document_spans, qkv_shapes, _SEQ_LEN),
        "attention, soft cap and sinks": _wrapped_case(
            _call_with_cap_and_sinks, attention, attention_reference, [*qkv_shapes, sinks_shape]
        ),
        "attention, paged": KernelCase(
            _paged_kernel,
            _paged_reference,
            [decode_query_shape, cache_shape, cache_shape],
            has_gradients=False,
        ),
        "attention, ring step": KernelCase(
            _ring_step, _ring_step_reference, [*qkv_shapes, query_shape], has_gradients=False
        ),
    }


def _call_rope(function: Callable[..., Any], query: Tensor, key: Tensor) -> Any:
    positions = torch.arange(_SEQ_LEN, device=query.device)[None]
    return function(query, key, *rope.rope_tables(positions, _HEAD_DIM, 10_000.0, query.dtype))


def _rope_reference(query: Tensor, key: Tensor, cos: Tensor, sin: Tensor) -> list[Tensor]:
    return [rope.apply_rope_reference(heads, cos, sin) for heads in (query, key)]


def _call_grouped_mm(function: Callable[..., Tensor], inputs: Tensor, weight: Tensor) -> Tensor:
    # The four groups include an empty one and one with a single row.
    ends = torch.tensor([70, 70, 71, _SEQ_LEN], dtype=torch.int32, device=inputs.device)
    return function(inputs, weight, ends)


def _call_scan(function: Callable[..., Any], x: Tensor, dt: Tensor, a: Tensor, b: Tensor, c: Tensor) -> Any:
    """Call an SSD scan with ``dt`` made small and positive, and ``a`` made negative."""
    return function(x, 0.1 * dt.float().sigmoid(), -a.float().exp(), b, c)


def _fallback_scan(x: Tensor, *other_inputs: Tensor) -> Any:
    """Run tokenmill's own SSD scan, the fallback for the fla-core scan that ``library_checks`` tests."""
    return ssd.ssd_triton(x, *other_inputs) if use_triton(x) else ssd.ssd(x, *other_inputs)


def _call_convolution(function: Callable[..., Tensor], x: Tensor, weight: Tensor, bias: Tensor) -> Tensor:
    positions = torch.cat([torch.arange(length) for length in _LENGTHS])
    return function(x, weight, bias, None, positions[None].to(x.device))


def _layer_cases() -> dict[str, KernelCase]:
    rows_shape = (_SEQ_LEN, _WIDTH)
    weight_shape = (_WIDTH,)
    large_width = norm.MIN_TORCH_WIDTH + _WIDTH
    query_and_key_shapes = [(1, num_heads, _SEQ_LEN, _HEAD_DIM) for num_heads in (4, 2)]
    # The SSD scan takes x, dt, a, b and c. It has two heads here, and a state of 32 values.
    x_shape = (1, _SEQ_LEN, 2, _HEAD_DIM)
    b_and_c_shape = (1, _SEQ_LEN, 1, 32)
    scan_shapes = [x_shape, (1, _SEQ_LEN, 2), (2,), b_and_c_shape, b_and_c_shape]

    def call_norm(function: Callable[..., Any], *tensors: Tensor) -> Any:
        return function(*tensors, _EPS)

    return {
        "RMSNorm": _wrapped_case(
            call_norm, norm.rms_norm, norm.rms_norm_reference, [rows_shape, weight_shape]
        ),
        "RMSNorm, wide rows": _wrapped_case(
            call_norm, norm.rms_norm, norm.rms_norm_reference, [(_SEQ_LEN, large_width), (large_width,)]
        ),
        "add and RMSNorm": _wrapped_case(
            call_norm, norm.add_rms_norm, norm.add_rms_norm_reference, [rows_shape, rows_shape, weight_shape]
        ),
        "RoPE": _wrapped_case(_call_rope, rope.rotate_heads, _rope_reference, query_and_key_shapes),
        "SwiGLU": KernelCase(swiglu.swiglu, swiglu.swiglu_reference, [rows_shape, rows_shape]),
        "SwiGLU of experts": KernelCase(
            swiglu.scaled_swiglu,
            lambda x, y, gates: swiglu.swiglu_reference(x, y) * gates,
            [rows_shape, rows_shape, (_SEQ_LEN, 1)],
        ),
        "skip connection of Mamba-2": KernelCase(
            ssd.add_skip, lambda y, x, d: y + d[:, None] * x, [x_shape, x_shape, (2,)]
        ),
        "grouped matmul": _wrapped_case(
            _call_grouped_mm,
            grouped_mm.grouped_mm,
            grouped_mm.grouped_mm_reference,
            [rows_shape, (4, 96, _WIDTH)],
        ),
        "SSD scan": _wrapped_case(_call_scan, _fallback_scan, ssd.ssd_reference, scan_shapes),
        "causal convolution": _wrapped_case(
            _call_convolution,
            causal_convolution,
            causal_convolution_reference,
            [(1, *rows_shape), (_WIDTH, 1, 4), weight_shape],
        ),
        # This is the fallback for torch's fused AdamW, which ``library_checks`` tests.
        "AdamW": _wrapped_case(
            adamw.trial_update,
            adamw.update_together,
            adamw.update_reference,
            [(5000,)] * 4,
            has_gradients=False,
        ),
    }


def _call_with_labels(function: Callable[..., Tensor], hidden: Tensor, weight: Tensor) -> Tensor:
    """Call a loss function with arbitrary fixed labels, and a head scaled down to keep the logits small."""
    labels = torch.arange(len(hidden), device=hidden.device) * 7 % len(weight)
    return function(hidden, weight / 16, labels)


def _log_probabilities_reference(hidden: Tensor, weight: Tensor, labels: Tensor) -> Tensor:
    return (hidden @ weight.T).log_softmax(dim=-1).gather(1, labels[:, None])[:, 0]


def _loss_cases() -> dict[str, KernelCase]:
    shapes = [(_SEQ_LEN, _WIDTH), (1000, _WIDTH)]
    fused = cross_entropy.cross_entropy_fused
    reference = cross_entropy.cross_entropy_reference
    return {
        "cross entropy": _wrapped_case(_call_with_labels, fused, reference, shapes),
        "log-probabilities": _wrapped_case(
            _call_with_labels, log_probabilities, _log_probabilities_reference, shapes
        ),
    }


def _quantised_case(kind: str, num_inputs: int) -> KernelCase:
    """Build a case for a matmul of ``num_inputs`` rows with a weight that is quantized as ``kind``."""

    def weight() -> packed_products.PackedWeight:
        """Quantize the weight on the CPU, because another device may round a tie the other way."""
        return packed_products.pack(torch.randn(96, _WIDTH, generator=torch.Generator().manual_seed(2)), kind)

    def kernel(inputs: Tensor) -> Tensor:
        packed = weight()
        parts = {name: getattr(packed, name).to(inputs.device) for name in ("values", "scales", "lows")}
        return packed_products.product(inputs, replace(packed, **parts))

    def reference(inputs: Tensor) -> Tensor:
        return inputs @ packed_products.unpacked(weight()).T

    return KernelCase(kernel, reference, [(num_inputs, _WIDTH)], has_gradients=False)


def _quantised_cases() -> dict[str, KernelCase]:
    return {
        f"{kind} matmul, {name}": _quantised_case(kind, num_inputs)
        for kind in packed_products.KINDS
        for name, num_inputs in (("one row", 1), ("batch", 70))
    }
