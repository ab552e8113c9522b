"""Kernels of tools.bench.train, each beside torch's own way, at the sizes of a Llama of 1.24e9 parameters."""

import statistics
from collections.abc import Callable, Mapping, Sequence
from typing import Any

import torch
from tools.lib.program import Row, new_row
from torch import Tensor
from torch.nn import functional
from torch.nn.attention import SDPBackend, sdpa_kernel

from tokenmill.kernels.attention import attention_triton
from tokenmill.kernels.attention_masks import document_spans
from tokenmill.kernels.cross_entropy import cross_entropy_fused
from tokenmill.kernels.grouped_mm import grouped_mm_torch, grouped_mm_triton
from tokenmill.kernels.norm import rms_norm_triton
from tokenmill.kernels.rope import apply_rope_reference, apply_rope_triton, rope_tables
from tokenmill.kernels.ssd import ssd_chunked, ssd_triton
from tokenmill.kernels.swiglu import swiglu_reference, swiglu_triton

Function = Callable[..., Any]

BATCH, SEQ_LEN, HIDDEN, FFN, VOCAB = 4, 4096, 2048, 8192, 128_256
HEADS, KV_HEADS, HEAD_DIM = 32, 8, 64
_L2_BYTES = 1 << 28  # larger than any cache: each repeat begins without what the last one left


def draw(*shape: int, dtype: torch.dtype = torch.bfloat16) -> Tensor:
    """Normal numbers on the GPU."""
    return torch.randn(*shape, device="cuda", dtype=dtype)


def times(function: Function, quick: bool) -> list[float]:
    """Milliseconds of a call, repeated, in order of size."""
    flush = torch.empty(_L2_BYTES, dtype=torch.uint8, device="cuda")
    for _ in range(3):
        function()
    spans = []
    for _ in range(5 if quick else 20):
        flush.zero_()
        start, end = _event(), _event()
        start.record()
        function()
        end.record()
        spans.append((start, end))
    torch.cuda.synchronize()
    return sorted(start.elapsed_time(end) for start, end in spans)


def _event() -> Any:
    return torch.cuda.Event(enable_timing=True)  # type: ignore[no-untyped-call]  # torch's


def compare(work: str, ours: Function, peers: Mapping[str, Function], quick: bool) -> Row:
    """Row of our time against the fastest of torch's implementations."""
    mine = times(ours, quick)
    theirs: dict[str, list[float]] = {}
    for name, peer in peers.items():
        try:
            theirs[name] = times(peer, quick)
        except RuntimeError as error:  # a way that this device or build does not have
            print(f"{work}: {name}: {str(error)[:200]}")
    row = new_row(work, statistics.median(mine), "ms", 4, spread=[mine[0], mine[-1]])
    if theirs:
        best = min(theirs, key=lambda name: statistics.median(theirs[name]))
        row["peer"], row["peer_name"] = round(statistics.median(theirs[best]), 4), best
        row["ratio"] = round(row["peer"] / row["value"], 3)
    return row


def forward_backward(function: Function, inputs: Sequence[Tensor]) -> Function:
    """A call that computes outputs and the gradients of all inputs."""
    leaves = [value.detach().requires_grad_() for value in inputs]
    outputs = function(*leaves)
    outputs = outputs if isinstance(outputs, tuple) else (outputs,)
    grads = [torch.randn_like(value) for value in outputs]

    def run() -> None:
        result = function(*leaves)
        torch.autograd.grad(result, leaves, grads if isinstance(result, tuple) else grads[0])

    return run


def rows_of(
    name: str, ours: Function, peers: Mapping[str, Function], inputs: Sequence[Tensor], quick: bool
) -> list[Row]:
    """A row for the forward pass and one for forward and backward."""

    def forward(function: Function) -> Function:
        def run() -> None:
            with torch.no_grad():
                function(*inputs)

        return run

    one = compare(f"{name}, forward", forward(ours), {k: forward(v) for k, v in peers.items()}, quick)
    backward = {key: forward_backward(peer, inputs) for key, peer in _working(peers, inputs).items()}
    return [one, compare(f"{name}, forward and backward", forward_backward(ours, inputs), backward, quick)]


def _working(peers: Mapping[str, Function], inputs: Sequence[Tensor]) -> dict[str, Function]:
    result = {}
    for name, peer in peers.items():
        try:
            forward_backward(peer, inputs)
            result[name] = peer
        except RuntimeError as error:
            print(f"{name}: {str(error)[:200]}")
    return result


def _heads(batch: int) -> list[Tensor]:
    numbers = (HEADS, KV_HEADS, KV_HEADS)
    return [draw(batch, SEQ_LEN, number, HEAD_DIM).transpose(1, 2) for number in numbers]


def attention(quick: bool) -> list[Row]:
    """Causal, grouped heads."""

    def with_backend(backend: SDPBackend) -> Function:
        def run(query: Tensor, key: Tensor, value: Tensor) -> Tensor:
            with sdpa_kernel(backend):
                return functional.scaled_dot_product_attention(
                    query, key, value, is_causal=True, enable_gqa=True
                )

        return run

    peers = {
        "flash": with_backend(SDPBackend.FLASH_ATTENTION),
        "cuDNN": with_backend(SDPBackend.CUDNN_ATTENTION),
    }
    inputs = _heads(BATCH)
    rows = rows_of("attention, causal", attention_triton, peers, inputs, quick)
    products = 2 * BATCH * HEADS * SEQ_LEN**2 * HEAD_DIM  # two of them, half of each is masked
    for row, passes in zip(rows, (1.0, 3.5), strict=True):
        row["tflops"] = round(passes * products / row["value"] / 1e9, 1)
    return rows


def documents(quick: bool) -> list[Row]:
    """Documents of 512 tokens on average; torch's way is a mask."""
    cuts = torch.rand(2, SEQ_LEN, generator=torch.Generator().manual_seed(0)) < 1 / 512
    spans = document_spans(cuts.cumsum(dim=1).cuda())
    mask = spans.mask(SEQ_LEN)

    def masked(query: Tensor, key: Tensor, value: Tensor) -> Tensor:
        key, value = (part.repeat_interleave(HEADS // KV_HEADS, dim=1) for part in (key, value))
        return functional.scaled_dot_product_attention(query, key, value, attn_mask=mask)

    def ours(query: Tensor, key: Tensor, value: Tensor) -> Tensor:
        return attention_triton(query, key, value, spans)

    return rows_of("attention over documents", ours, {"mask": masked}, _heads(2), quick)


def norm(quick: bool) -> list[Row]:
    """Rows that are too narrow for torch's kernel."""
    width = 768
    return rows_of(
        "norm of narrow rows",
        lambda x, w: rms_norm_triton(x, w, 1e-5),
        {"fused": lambda x, w: functional.rms_norm(x, (width,), w, 1e-5)},
        [draw(BATCH * SEQ_LEN, width), draw(width)],
        quick,
    )


def rope(quick: bool) -> list[Row]:
    """All query heads."""
    positions = torch.arange(SEQ_LEN, device="cuda").expand(BATCH, -1)
    tables = rope_tables(positions, HEAD_DIM, 5e5, torch.bfloat16)
    compiled = torch.compile(apply_rope_reference)
    return rows_of(
        "rotation",
        lambda x: apply_rope_triton(x, *tables),
        {"compiled": lambda x: compiled(x, *tables)},
        _heads(BATCH)[:1],
        quick,
    )


def swiglu(quick: bool) -> list[Row]:
    """The gate."""
    inputs = [draw(BATCH * SEQ_LEN, FFN), draw(BATCH * SEQ_LEN, FFN)]
    return rows_of("gate", swiglu_triton, {"compiled": torch.compile(swiglu_reference)}, inputs, quick)


def cross_entropy(quick: bool) -> list[Row]:
    """Output layer and loss of 8192 tokens, and the memory they take."""
    num_tokens = 8192
    labels = torch.randint(0, VOCAB, (num_tokens,), device="cuda")
    inputs = [draw(num_tokens, HIDDEN), draw(VOCAB, HIDDEN) * 0.02]

    def plain(hidden: Tensor, weight: Tensor) -> Tensor:
        scores = functional.linear(hidden, weight).float()
        return functional.cross_entropy(scores, labels, reduction="sum")

    def ours(hidden: Tensor, weight: Tensor) -> Tensor:
        return cross_entropy_fused(hidden, weight, labels)

    compiled = torch.compile(plain)
    row = compare(
        "cross-entropy of 8192 tokens, forward and backward",
        forward_backward(ours, inputs),
        {"compiled": forward_backward(compiled, inputs)},
        quick,
    )
    peaks = [_peak_gigabytes(forward_backward(function, inputs)) for function in (ours, compiled)]
    memory = new_row("cross-entropy of 8192 tokens, memory", peaks[0], "GB")
    return [row, memory | {"peer": peaks[1], "ratio": round(peaks[1] / peaks[0], 3)}]


def _peak_gigabytes(function: Function) -> float:
    torch.cuda.empty_cache()
    before = torch.cuda.memory_allocated()
    torch.cuda.reset_peak_memory_stats()
    function()
    return round((torch.cuda.max_memory_allocated() - before) / 1e9, 3)


def grouped_mm(quick: bool) -> list[Row]:
    """Eight experts, uneven."""
    num_tokens = BATCH * SEQ_LEN
    shares = torch.tensor([0.02, 0.3, 0.05, 0.13, 0.1, 0.2, 0.0, 0.2]).cumsum(0)
    ends = (shares * num_tokens).round().int().cuda()
    ends[-1] = num_tokens
    inputs = [draw(num_tokens, HIDDEN), draw(8, 1024, HIDDEN)]
    return rows_of(
        "products of 8 experts",
        lambda x, w: grouped_mm_triton(x, w, ends),
        {"grouped_mm": lambda x, w: grouped_mm_torch(x, w, ends)},
        inputs,
        quick,
    )


def ssd(quick: bool) -> list[Row]:
    """A layer of Mamba-2 as wide as the Llama."""
    num_heads, head_dim, state_dim = 64, 64, 128
    x, b, c = (
        draw(2, SEQ_LEN, num_heads, head_dim),
        draw(2, SEQ_LEN, 1, state_dim),
        draw(2, SEQ_LEN, 1, state_dim),
    )
    dt, a = functional.softplus(draw(2, SEQ_LEN, num_heads).float() - 4), -torch.rand(num_heads).cuda() - 0.5
    compiled = torch.compile(ssd_chunked)
    return rows_of("scan of Mamba-2", ssd_triton, {"compiled": compiled}, [x, dt, a, b, c], quick)


WORKS: dict[str, Callable[[bool], list[Row]]] = {
    "attention": attention,
    "documents": documents,
    "norm": norm,
    "rope": rope,
    "swiglu": swiglu,
    "cross_entropy": cross_entropy,
    "grouped_mm": grouped_mm,
    "ssd": ssd,
}
"""Name -> measures it, quickly or not."""
