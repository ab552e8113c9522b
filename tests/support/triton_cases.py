"""Every Triton kernel against float64, beside torch's written-out version in the kernel's own dtype.

A program: it prints one JSON object, case -> list of rows [what, error, torch's error, dtype]. Without a GPU
it needs TRITON_INTERPRET=1. The interpreter cuts numbers off where bfloat16 rounds them, so the short dtype
that it is measured in is float16; in bfloat16 it only has to come near.

    TRITON_INTERPRET=1 python tests/support/triton_cases.py
    python tests/support/triton_cases.py --device cuda
"""

import argparse
import contextlib
import functools
import gc
import importlib
import json
import math
import sys
import traceback
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from unittest import mock

with contextlib.suppress(ImportError):  # first: torch for CPUs does not make tokenmill import it
    import triton  # noqa: F401

import torch
from torch import Tensor
from torch.nn import functional

from tokenmill import kernels
from tokenmill.inference.generation.paged_cache import PagedSpan
from tokenmill.inference.gpu.attention import PassIndices
from tokenmill.kernels.attention import (
    ScoreOptions,
    attention_reference,
    attention_triton,
    attention_with_lse,
    soft_capped_backward,
)
from tokenmill.kernels.attention_masks import Spans, document_spans
from tokenmill.kernels.attention_merge import merge_attention
from tokenmill.kernels.convolution import causal_convolution_reference, causal_convolution_triton
from tokenmill.kernels.cross_entropy import IGNORED, VocabularyRows, chunk_reference, chunk_triton
from tokenmill.kernels.flash import flash_backward, flash_forward
from tokenmill.kernels.grouped_mm import _zero_idle_kernel, grouped_mm_reference, grouped_mm_triton
from tokenmill.kernels.matmuls.fp8 import E4M3, E5M2, Quantized, quantize_reference, quantize_triton
from tokenmill.kernels.norm import rms_norm_reference, rms_norm_triton
from tokenmill.kernels.packed_products import KINDS, pack, product_triton, unpacked_reference, unpacked_triton
from tokenmill.kernels.paged_flash import paged_attention_reference, paged_attention_triton
from tokenmill.kernels.rope import apply_rope_reference, apply_rope_triton, rope_tables
from tokenmill.kernels.ssd import ssd_chunked, ssd_triton
from tokenmill.kernels.swiglu import scaled_swiglu_triton, swiglu_reference, swiglu_triton
from tokenmill.models.presets import preset
from tokenmill.models.transformer import Transformer
from tokenmill.parallel.context_parallel import _merge

DTYPES = ("float32", "float16", "bfloat16")
Row = tuple[str, float, float, str]
Function = Callable[..., Tensor | tuple[Tensor, ...]]


class Comparison:
    """Runs a kernel and what is written out on the same numbers."""

    def __init__(self, device: str, dtypes: Sequence[str]) -> None:
        self.device = device
        self.rows: list[Row] = []
        self.dtypes: tuple[torch.dtype, ...] = tuple(getattr(torch, name) for name in dtypes)
        self.generator = torch.Generator().manual_seed(0)

    def without_bfloat16(self) -> None:
        """Leave a dtype out on a CPU: the interpreter's matrix products take its bits for integers."""
        if self.device == "cpu":
            self.dtypes = tuple(dtype for dtype in self.dtypes if dtype != torch.bfloat16)

    def draw(self, *shape: int) -> Tensor:
        """Normal numbers in float64."""
        return torch.randn(*shape, generator=self.generator, dtype=torch.float64)

    def gradients(self, label: str, inputs: Sequence[Tensor], mine: Function, theirs: Function) -> None:
        """Compare outputs and the gradients of all inputs, in float32 and short dtypes."""
        for dtype in self.dtypes:
            rounded = [value.to(dtype).double() for value in inputs]
            with_exact = self._run(theirs, rounded, torch.float64)
            got = self._run(mine, rounded, dtype)
            wanted = self._run(theirs, rounded, dtype)
            self.rows_of(f"{label} {str(dtype)[6:]}", got, wanted, with_exact)

    def values(self, label: str, inputs: Sequence[Tensor], mine: Function, theirs: Function) -> None:
        """Compare outputs, in float32 and short dtypes."""
        for dtype in self.dtypes:
            rounded = [value.to(dtype).double() for value in inputs]
            found = []
            for function, device, kind in (
                (mine, self.device, dtype),
                (theirs, self.device, dtype),
                (theirs, "cpu", torch.float64),
            ):
                outputs = function(*(value.to(device, kind) for value in rounded))
                outputs = outputs if isinstance(outputs, tuple) else (outputs,)
                found.append({f"output {index}": value for index, value in enumerate(outputs)})
            self.rows_of(f"{label} {str(dtype)[6:]}", *found)

    def rows_of(
        self, label: str, got: Mapping[str, Tensor], want: Mapping[str, Tensor], exact: Mapping[str, Tensor]
    ) -> None:
        """Add a row for every tensor."""
        for name, value in got.items():
            assert value.dtype == want[name].dtype, (label, name, value.dtype, want[name].dtype)
            assert value.shape == want[name].shape, (label, name, value.shape, want[name].shape)
            assert exact[name].norm() > 0, (label, name)
            error, theirs = distance(value, exact[name]), distance(want[name], exact[name])
            if value.dtype == torch.bfloat16 and self.device == "cpu":
                theirs *= 4.0
            self.rows.append((f"{label} {name}", error, theirs, str(value.dtype)[6:]))

    def _run(self, function: Function, inputs: Sequence[Tensor], dtype: torch.dtype) -> dict[str, Tensor]:
        device = self.device if dtype != torch.float64 else "cpu"
        leaves = [value.to(device=device, dtype=dtype).requires_grad_() for value in inputs]
        outputs = function(*leaves)
        outputs = outputs if isinstance(outputs, tuple) else (outputs,)
        generator = torch.Generator().manual_seed(1)
        weights = [torch.randn(value.shape, generator=generator, dtype=torch.float64) for value in outputs]
        weights = [weight.bfloat16().to(device, dtype) for weight in weights]
        found = torch.autograd.grad(outputs, leaves, weights)
        named = {f"output {index}": value.detach() for index, value in enumerate(outputs)}
        return named | {f"gradient {index}": value for index, value in enumerate(found)}


def distance(value: Tensor, exact: Tensor) -> float:
    """Relative error in the Frobenius norm."""
    return float((value.double().cpu() - exact.double()).norm() / exact.double().norm())


def norm(compare: Comparison) -> None:
    """Rows shorter than a block, and more rows than programs of the backward pass."""
    for shape in ((3, 5, 48), (21, 7)):
        inputs, weight = compare.draw(*shape), compare.draw(shape[-1])
        with mock.patch.object(kernels.norm, "_PROGRAMS", 16):
            compare.gradients(
                f"{shape}",
                [inputs, weight],
                lambda x, w: rms_norm_triton(x, w, 1e-3),
                lambda x, w: rms_norm_reference(x, w, 1e-3),
            )


def rope(compare: Comparison) -> None:
    """Odd numbers of heads and half dimensions; a view with heads stored after positions."""
    positions = torch.tensor([[0, 1, 2, 3, 4], [7, 8, 1000, 3, 2]])

    def rotate(function: Function) -> Function:
        def run(inputs: Tensor) -> Tensor:
            tables = rope_tables(positions.to(inputs.device), inputs.shape[-1], 100.0, inputs.dtype)
            result = function(inputs.transpose(1, 2), *tables)
            assert isinstance(result, Tensor)
            return result

        return run

    for num_heads, head_dim in ((3, 12), (8, 16)):
        inputs = compare.draw(2, 5, num_heads, head_dim)
        compare.gradients(
            f"{num_heads} heads", [inputs], rotate(apply_rope_triton), rotate(apply_rope_reference)
        )


def swiglu(compare: Comparison) -> None:
    """More than one block, the last one not full."""
    inputs = [compare.draw(3, 555), compare.draw(3, 555)]
    compare.gradients("", inputs, swiglu_triton, swiglu_reference)
    inputs = [compare.draw(9, 1100), compare.draw(9, 1100), compare.draw(9, 1)]
    compare.gradients(
        "scaled", inputs, scaled_swiglu_triton, lambda x, y, factors: swiglu_reference(x, y) * factors
    )


def merge(compare: Comparison) -> None:
    """Into a part of the queries, some of which have seen no key so far."""

    def merged(
        function: Callable[..., None], out: Tensor, lse: Tensor, *part: Tensor
    ) -> tuple[Tensor, Tensor]:
        exact = torch.promote_types(out.dtype, torch.float32)
        whole = out.to(exact, copy=True).transpose(1, 2), lse.to(exact, copy=True)
        whole[1][:, :, 5:8] = float("-inf")
        function([each[:, :, 4:] for each in whole], (part[0], part[1].to(exact)))
        return whole[0].to(out.dtype), whole[1].to(out.dtype)

    inputs = [compare.draw(*shape) for shape in ((2, 25, 3, 12), (2, 3, 25), (2, 3, 21, 12), (2, 3, 21))]
    compare.values(
        "", inputs, lambda *each: merged(merge_attention, *each), lambda *each: merged(_merge, *each)
    )


def fp8(compare: Comparison) -> None:
    """Scales, strides and padding. The values need no rounding, which the interpreter gets wrong for FP8."""

    def restored(function: Callable[..., Quantized], matrix: Tensor) -> tuple[Tensor, ...]:
        both = function(matrix, E4M3), function(matrix.t(), E5M2)
        return tuple((values.float() * scale).to(matrix.dtype) for values, scale in both)

    inputs = [(3 * compare.draw(70, 67)).round().clamp(-7, 7)]
    compare.values(
        "", inputs, lambda x: restored(quantize_triton, x), lambda x: restored(quantize_reference, x)
    )


def _heads(compare: Comparison, num_queries: int, num_keys: int, heads: tuple[int, int, int]) -> list[Tensor]:
    num_heads, num_kv_heads, head_dim = heads
    shapes = [(num_queries, num_heads), (num_keys, num_kv_heads), (num_keys, num_kv_heads)]
    return [compare.draw(2, places, number, head_dim).transpose(1, 2) for places, number in shapes]


def attention_causal(compare: Comparison) -> None:
    """Blocks that are whole, cut by the diagonal or by the end; more keys than queries; grouped heads."""
    compare.without_bfloat16()
    for num_queries, num_keys, heads in ((70, 70, (2, 2, 24)), (33, 129, (4, 2, 16)), (96, 96, (3, 1, 16))):
        inputs = _heads(compare, num_queries, num_keys, heads)
        label = f"{num_queries} of {num_keys}"
        compare.gradients(label, inputs, attention_triton, attention_reference)


def attention_documents(compare: Comparison) -> None:
    """Documents of one token, of a block and of several, other ones in each row."""
    compare.without_bfloat16()
    lengths = [[1, 64, 3, 32, 40], [100, 39, 1]]
    rows = [[index for index, length in enumerate(row) for _ in range(length)] for row in lengths]
    for causal in (True, False):
        spans = document_spans(torch.tensor(rows), causal=causal)
        mask = spans.mask(140)

        def mine(query: Tensor, key: Tensor, value: Tensor, spans: Spans = spans) -> Tensor:
            moved = Spans(*(bound.to(query.device) for bound in spans))
            return attention_triton(query, key, value, moved)

        def theirs(query: Tensor, key: Tensor, value: Tensor, mask: Tensor = mask) -> Tensor:
            return attention_reference(query, key, value, mask.to(query.device))

        inputs = _heads(compare, 140, 140, (4, 2, 16))
        compare.gradients("causal" if causal else "both ways", inputs, mine, theirs)


def attention_parts(compare: Comparison) -> None:
    """Parts of ring attention: log-sum-exp, gradients from merged results; all keys, and clipped spans."""
    compare.without_bfloat16()
    first = 3 * torch.arange(40)[None].expand(2, -1) - 40  # the first queries see nothing, the last neither
    clipped = Spans(first.int(), (first + 30).int())
    for label, spans, mask, soft_cap in (
        ("all", None, torch.ones(40, 75, dtype=torch.bool), 0.0),
        ("spans", clipped, clipped.mask(75), 0.0),
        ("spans, soft cap", clipped, clipped.mask(75), 1.5),
    ):
        _part(compare, label, spans, mask, soft_cap)


def _part(compare: Comparison, label: str, spans: Spans | None, mask: Tensor, soft_cap: float) -> None:
    def on(device: torch.device) -> Spans | None:
        return None if spans is None else Spans(*(bound.to(device) for bound in spans))

    def forward(query: Tensor, key: Tensor, value: Tensor) -> tuple[Tensor, Tensor]:
        out, lse = flash_forward(query, key, value, on(query.device), causal=False, soft_cap=soft_cap)
        return out, lse.masked_fill(lse.isneginf(), 0.0)

    def forward_reference(query: Tensor, key: Tensor, value: Tensor) -> tuple[Tensor, Tensor]:
        out, lse = attention_with_lse(query, key, value, mask=mask.to(query.device), soft_cap=soft_cap)
        return out, lse.masked_fill(lse.isneginf(), 0.0)

    inputs, grad = _heads(compare, 40, 75, (4, 2, 16)), compare.draw(2, 4, 40, 16)
    compare.values(f"forward, {label}", inputs, forward, forward_reference)
    query, key, value = inputs
    out, lse = attention_with_lse(query, key, value, mask=mask, soft_cap=soft_cap)
    shifted = lse + 0.5  # as if further keys had been merged

    def backward(query: Tensor, key: Tensor, value: Tensor, grad: Tensor, out: Tensor) -> tuple[Tensor, ...]:
        result = (out, shifted.to(query.device, torch.float32))
        parts = (query, key, value)
        options = {"causal": False, "dtype": query.dtype, "soft_cap": soft_cap}
        return flash_backward(grad, parts, result, on(query.device), **options)

    def reference(query: Tensor, key: Tensor, value: Tensor, grad: Tensor, out: Tensor) -> tuple[Tensor, ...]:
        result = (out, shifted.to(query.device, torch.promote_types(query.dtype, torch.float32)))
        found = soft_capped_backward(soft_cap)(grad, query, key, value, result, mask=mask.to(query.device))
        return tuple(gradient.to(query.dtype) for gradient in found)

    compare.values(f"backward, {label}", [*inputs, grad, out], backward, reference)


def cross_entropy(compare: Comparison) -> None:
    """Losses and gradients of scores: ignored labels, labels of other ranks, a block that is not full."""
    scores = compare.draw(9, 2500) * 5
    labels = torch.randint(0, 2500, (9,), generator=compare.generator)
    labels[2] = IGNORED
    rows = VocabularyRows(first=1000, vocab_size=5000, reduce=_reduced)

    def over(function: Function, rows: VocabularyRows | None) -> Function:
        def run(scores: Tensor) -> Tensor | tuple[Tensor, ...]:
            loss, gradient = function(scores.clone(), labels.to(scores.device), 1e-3, rows)
            return loss, gradient.to(scores.dtype)

        return run

    for label, part in (("all rows", None), ("some rows", rows)):
        compare.values(label, [scores], over(chunk_triton, part), over(chunk_reference, part))


def _reduced(tensor: Tensor, operation: str) -> Tensor:
    """Stand-in for another rank with half as large numbers."""
    if operation == "max":
        return tensor.add_(1.0)
    return tensor.mul_(1.5)


def grouped_mm(compare: Comparison) -> None:
    """Experts with no tokens, one token, a tile and more; sizes that are no multiples of a block."""
    compare.without_bfloat16()
    ends = torch.tensor([0, 33, 33, 34, 107], dtype=torch.int32)
    inputs = [compare.draw(107, 24), compare.draw(5, 41, 24)]

    def over(function: Function) -> Function:
        def run(tokens: Tensor, weight: Tensor) -> Tensor | tuple[Tensor, ...]:
            return function(tokens, weight, ends.to(tokens.device))

        return run

    compare.gradients("", inputs, over(grouped_mm_triton), over(grouped_mm_reference))


def ssd(compare: Comparison) -> None:
    """Two chunks, the last one not full; two groups of heads; sizes that are no powers of two."""
    compare.without_bfloat16()
    x, b, c = compare.draw(2, 81, 4, 20), compare.draw(2, 81, 2, 17), compare.draw(2, 81, 2, 17)
    dt, a = functional.softplus(compare.draw(2, 81, 4)), -compare.draw(4).exp()
    state = compare.draw(2, 4, 20, 17)
    compare.gradients("", [x, dt, a, b, c, state], ssd_triton, ssd_chunked)


def convolution(compare: Comparison) -> None:
    """A tile spans two sequences; then with a bias, earlier inputs, and documents shorter than the taps."""
    inputs = [compare.draw(2, 41, 70), compare.draw(70, 1, 4), compare.draw(70), compare.draw(2, 3, 70)]
    positions = torch.tensor([[2, 3, 4, 0, 0, 1, *range(35)], [*range(7, 29), *range(19)]])

    def whole(function: Function) -> Function:
        return lambda x, weight: function(x, weight, None, None, None)

    def masked(function: Function) -> Function:
        return lambda *parts: function(*parts, positions.to(parts[0].device))

    compare.without_bfloat16()
    versions = causal_convolution_triton, causal_convolution_reference
    compare.gradients("whole", inputs[:2], *map(whole, versions))
    compare.gradients("documents", inputs, *map(masked, versions))


def idle_experts(compare: Comparison) -> None:
    """The gradient of an expert without tokens becomes zero, whatever it was."""
    ends = torch.tensor([0, 3, 3, 4], dtype=torch.int32)

    def zeroed(grad: Tensor) -> Tensor:
        grad = grad.clone()
        grad[::2] = float("nan")
        _zero_idle_kernel[(4, 2)](grad, ends.to(grad.device), grad.shape[1], BLOCK=16)
        return grad

    compare.values(
        "", [compare.draw(4, 70)], zeroed, lambda grad: grad * grad.new_tensor([[0], [1], [0], [1]])
    )


def whole_model(compare: Comparison) -> None:
    """A decoder with all its kernels: none leaves a wrong gradient to the next."""
    compare.without_bfloat16()
    ids = torch.randint(0, 300, (2, 33), generator=compare.generator)

    def gradients(dtype: torch.dtype, device: str, *, fused: bool) -> dict[str, Tensor]:
        model = Transformer(preset("test", 300)).to(device, dtype)
        attend = attention_triton if fused else attention_reference
        with contextlib.ExitStack() as stack:
            for name in ("_CHUNK_VALUES", "_GPU_CHUNK_VALUES"):  # so small that there are several chunks
                stack.enter_context(mock.patch.object(kernels.cross_entropy, name, 3000))
            normalise = rms_norm_triton if fused else rms_norm_reference
            stack.enter_context(mock.patch("tokenmill.models.norms.rms_norm", normalise))
            for module in (kernels.rope, kernels.swiglu, kernels.cross_entropy):
                stack.enter_context(mock.patch.object(module, "use_triton", return_value=fused))
            hidden = model(ids[:, :-1].to(device), attend=attend)
            loss = model.loss(hidden, ids[:, 1:].to(device)) / ids.numel()
            named = dict(model.named_parameters())
            return dict(zip(named, torch.autograd.grad(loss, list(named.values())), strict=True))

    exact = gradients(torch.float64, "cpu", fused=False)
    for dtype in compare.dtypes:
        got, want = (gradients(dtype, compare.device, fused=fused) for fused in (True, False))
        compare.rows_of(str(dtype)[6:], got, want, exact)


def packed_products(compare: Comparison) -> None:
    """Rows and blocks that do not fill a program."""
    for kind in KINDS:
        packed = pack(compare.draw(19, 600).to(compare.device), kind)
        compare.values(
            kind,
            [compare.draw(1, 2, 600)],
            lambda x, packed=packed: product_triton(x, packed),
            lambda x, packed=packed: x @ unpacked_reference(packed).to(x).t(),
        )
        compare.values(
            f"{kind} unpacked",
            [compare.draw(1)],
            lambda x, packed=packed: unpacked_triton(packed, x.dtype).to(x),
            lambda x, packed=packed: unpacked_reference(packed).to(x),
        )


def packed_matmuls(compare: Comparison) -> None:
    """Every tile, with inputs, rows and blocks that do not fill the last one."""
    compare.without_bfloat16()
    for kind in KINDS:
        for num_inputs, num_rows in ((3, 35), (17, 35), (50, 70), (130, 130)):
            packed = pack(compare.draw(num_rows, 300).to(compare.device), kind)
            compare.values(
                f"{kind}, {num_inputs} inputs",
                [compare.draw(1, num_inputs, 300)],
                lambda x, packed=packed: product_triton(x, packed),
                lambda x, packed=packed: x @ unpacked_reference(packed).to(x).t(),
            )


def paged(compare: Comparison) -> None:
    """Long and short sequences, a draft tree, sizes that fill no block; unused slots hold NaNs."""
    compare.without_bfloat16()
    parts = [
        PagedSpan(pages=[3], start=0, end=1),
        PagedSpan(pages=range(40, 5, -1), start=530, end=531),
        PagedSpan(pages=[4, 1], start=14, end=18, parents=(0, 0, 2)),
    ]
    indices, used = PassIndices(parts, 600), [slot for part in parts for slot in part.slots]

    def attend(function: Function, window: int, cap: float, *inputs: Tensor) -> Tensor:
        query, key, value, sinks = inputs
        memory = [torch.full_like(key, math.nan), torch.full_like(value, math.nan)]
        memory[0][used], memory[1][used] = key[used], value[used]
        _, table = indices.split(torch.from_numpy(indices.array).to(query.device))
        return function(query, memory, table, window, ScoreOptions(cap, sinks) if cap else None)

    for num_heads, num_kv_heads, head_dim, window, cap in ((6, 2, 24, 0, 0.0), (18, 1, 16, 70, 3.0)):
        memory = [compare.draw(41 * 16, num_kv_heads, head_dim) for _ in range(2)]
        compare.values(
            f"window {window}",
            [compare.draw(6, num_heads, head_dim), *memory, compare.draw(num_heads)],
            functools.partial(attend, paged_attention_triton, window, cap),
            functools.partial(attend, paged_attention_reference, window, cap),
        )


CASES: dict[str, Callable[[Comparison], None]] = {
    "norm": norm,
    "rope": rope,
    "swiglu": swiglu,
    "merge": merge,
    "fp8": fp8,
    "cross_entropy": cross_entropy,
    "grouped_mm": grouped_mm,
    "packed_products": packed_products,
    "packed_matmuls": packed_matmuls,
    "ssd": ssd,
    "convolution": convolution,
    "idle_experts": idle_experts,
    "attention_causal": attention_causal,
    "attention_documents": attention_documents,
    "attention_parts": attention_parts,
    "paged": paged,
    "whole_model": whole_model,
}


def run(device: str, names: Sequence[str], dtypes: Sequence[str] = DTYPES) -> dict[str, list[Row] | str]:
    """Rows of every case, or the traceback that it ended in."""
    results: dict[str, list[Row] | str] = {}
    for name in names:
        compare = Comparison(device, dtypes)
        try:
            CASES[name](compare)
            results[name] = compare.rows
        except Exception:
            results[name] = traceback.format_exc()
    return results


def too_large(rows: Sequence[Row]) -> list[str]:
    """Rows whose error is over twice torch's own; in float32 one unit in the last place is allowed."""
    found = []
    for what, error, theirs, dtype in rows:
        least = torch.finfo(torch.float32).eps if dtype == "float32" else 0.0
        if not error <= max(2 * theirs, least):
            found.append(f"{what}: error {error:.2e}, torch's {theirs:.2e}")
    return found


def report(results: Mapping[str, list[Row] | str]) -> int:
    """Print every case in a line; gives the number of those that are not as they should be."""
    bad = 0
    for name, rows in results.items():
        wrong = [rows] if isinstance(rows, str) else too_large(rows)
        bad += bool(wrong)
        print(f"{'FAILED' if wrong else 'ok':<8}{name}", *wrong, sep="\n        " if wrong else "")
    return bad


def main() -> None:
    """Print the rows of all cases, or of those named."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--device", default="cpu")
    parser.add_argument(
        "--check", action="store_true", help="say what is too large, exit with the number of cases"
    )
    parser.add_argument("--dtypes", type=lambda text: text.split(","), default=DTYPES)
    parser.add_argument("cases", nargs="*", default=list(CASES))
    given = parser.parse_args()
    torch.set_num_threads(1)
    gc.freeze()
    if given.device == "cpu":
        sys.path.insert(0, str(Path(__file__).parents[2]))
        importlib.import_module("tools.lib.triton_interpreter").speed_up()
    results = run(given.device, given.cases or list(CASES), given.dtypes)
    if given.check:
        sys.exit(report(results))
    print(json.dumps(results))


if __name__ == "__main__":
    main()
