"""Attention under every mask and dtype, with and without Triton: values, and memory at real size."""

import functools
import itertools
from collections.abc import Callable, Mapping

import torch
from tools.lib.program import new_row
from tools.null_cuda.cases import Rows, case, same_as_cpu
from tools.null_cuda.device import counting
from torch import Tensor

from tokenmill.kernels.attention import ScoreOptions, attention
from tokenmill.kernels.attention_masks import Mask, SlidingWindow, document_spans, packed_sequences
from tokenmill.kernels.jit import triton_kernels


def _documents(size: int, device: torch.device) -> Mask:
    return document_spans(torch.arange(size, device=device)[None] // (size // 3))


MASKS: Mapping[str, tuple[int, Callable[[int, torch.device], Mask]]] = {
    "causal": (1, lambda size, device: None),
    "after a prefix": (2, lambda size, device: None),
    "window": (1, lambda size, device: SlidingWindow(size // 4)),
    "window after a prefix": (2, lambda size, device: SlidingWindow(size // 4)),
    "packed": (1, lambda size, device: packed_sequences([3, size - 3], device=device)),
    "packed after prefixes": (
        2,
        lambda size, device: packed_sequences([1, size - 1], [size] * 2, device=device),
    ),
    "packed with a window": (
        1,
        lambda size, device: packed_sequences([3, size - 3], window=5, device=device),
    ),
    "documents": (1, _documents),
    "bools": (2, lambda size, device: torch.arange(2 * size, device=device)[None, None, None] % 3 < 2),
    "one bool": (1, lambda size, device: torch.ones((1, 1, 1, 1), dtype=torch.bool, device=device)),
}
"""Name -> keys for each query, and the mask of a number of queries."""


def _inputs(shape: tuple[int, int, int], factor: int, dtype: torch.dtype, device: str) -> list[Tensor]:
    size, num_heads, head_dim = shape
    shapes = [(1, size, num_heads, head_dim), *[(1, size * factor, num_heads // 2, head_dim)] * 2]
    if size > 1000:  # values do not matter at real size
        parts = [torch.empty(each, dtype=dtype, device=device) for each in shapes]
    else:
        generator = torch.Generator().manual_seed(0)
        parts = [torch.randn(each, generator=generator).to(dtype).to(device) for each in shapes]
    return [part.transpose(1, 2).requires_grad_() for part in parts]


def _both_ways(inputs: list[Tensor], mask: Mask, options: str) -> list[Tensor]:
    query, key, value = inputs
    sinks = torch.ones(query.shape[1], device=query.device)
    known = {"plain": None, "sinks": ScoreOptions(sinks=sinks), "soft cap": ScoreOptions(soft_cap=2.0)}
    out = attention(query, key, value, mask, known[options])
    return [out.detach(), *torch.autograd.grad(out, inputs, out.detach())]


def _values(dtype: torch.dtype, options: str, device: str) -> Tensor:
    results = []
    for factor, make in MASKS.values():
        inputs = _inputs((12, 4, 16), factor, dtype, device)
        if device == "cpu":
            inputs = [part.detach().double().requires_grad_() for part in inputs]
        results += _both_ways(inputs, make(12, inputs[0].device), options)
    return torch.cat([result.double().flatten().cpu() for result in results])


@case(mode="compute", is_quick=True)
def values() -> Rows:
    """Outputs and gradients against float64."""
    limits = {torch.float32: 1e-5, torch.bfloat16: 4e-2}
    for dtype, options, has_triton in itertools.product(
        limits, ("plain", "sinks", "soft cap"), (True, False)
    ):
        with triton_kernels(is_on=has_triton):
            name = f"{len(MASKS)} masks, {dtype}, {options}, {'with' if has_triton else 'without'} Triton"
            yield same_as_cpu(name, functools.partial(_values, dtype, options), at_most=limits[dtype])


@case(mode="count", is_quick=True)
def memory() -> Rows:
    """16,384 queries in 8 heads, whose scores would take 8.6 GB in float32 and more after a prefix."""
    dtypes = torch.bfloat16, torch.float32
    for dtype, head_dim, has_triton in itertools.product(dtypes, (64, 256), (True, False)):
        peaks = []
        for (factor, make), options in itertools.product(MASKS.values(), ("plain", "soft cap")):
            inputs = _inputs((16_384, 8, head_dim), factor, dtype, "cuda")
            with triton_kernels(is_on=has_triton), counting() as counts:
                _both_ways(inputs, make(16_384, inputs[0].device), options)
            assert counts.stream_syncs == 0, f"{counts.stream_syncs} syncs"
            peaks.append(counts.peak_bytes)
        name = (
            f"{len(MASKS)} masks, {dtype}, heads of {head_dim}, {'with' if has_triton else 'without'} Triton"
        )
        yield new_row(name, max(peaks) / 1e9, "GB", 2, at_most=2.5)


@case(mode="count", is_quick=True)
def kernel_choice() -> Rows:
    """In 16 bits torch's kernels take all that they can, and ours the rest."""
    ours = set()
    for name, (factor, make) in MASKS.items():
        with counting() as counts:
            _both_ways(
                _inputs((2048, 8, 128), factor, torch.bfloat16, "cuda"),
                make(2048, torch.device("cuda")),
                "plain",
            )
        assert not counts.matmuls, f"{name}: no fused kernel"
        ours |= {name} if counts.triton else set()
    yield new_row(
        f"masks that Triton takes: {', '.join(sorted(ours))}", len(ours), "masks", ok=ours == {"documents"}
    )


@case(mode="compute", is_quick=True)
def single_queries() -> Rows:
    """Packed sequences of at most one query, which FlashAttention treats in a way of its own."""

    def work(device: str) -> Tensor:
        mask = packed_sequences([1, 0, 1], [3, 2, 1], device=torch.device(device))
        results = _both_ways(_inputs((2, 4, 16), 3, torch.bfloat16, device), mask, "sinks")
        return torch.cat([result.flatten().cpu() for result in results])

    yield same_as_cpu("bfloat16", work, at_most=4e-2)


@case(mode="compute", is_quick=True)
def graphs() -> Rows:
    """The stand-in itself: a replay reads the captured addresses, and a sync within a capture fails."""
    inputs, graph = torch.ones(4, device="cuda"), torch.cuda.CUDAGraph()
    with torch.cuda.graph(graph):
        doubled = inputs * 2
    inputs.fill_(3)
    graph.replay()
    yield new_row("sum after a replay", float(doubled.sum()), "", ok=doubled.tolist() == [6] * 4)
    try:
        with torch.cuda.graph(torch.cuda.CUDAGraph()):
            inputs.sum().item()
    except RuntimeError as error:
        yield new_row("a sync within a capture is refused", 1, "", ok="capturing" in str(error))
    else:
        yield new_row("a sync within a capture is refused", 0, "", at_least=1)
