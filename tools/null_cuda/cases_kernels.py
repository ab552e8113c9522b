"""Triton's real compiler builds every kernel as it is launched, and it must fit the shared memory.

The interpreter accepts what the compiler does not, such as a value that changes its type in a loop.
"""

import functools
import os
import re
from collections.abc import Callable
from pathlib import Path
from typing import Any

import torch
import triton
from tools.lib.program import new_row
from tools.null_cuda.cases import Rows, case
from tools.null_cuda.device import MAX_SHARED_BYTES, allowed_configs
from torch import Tensor
from triton.backends.compiler import GPUTarget
from triton.runtime.autotuner import Autotuner
from triton.runtime.jit import JITFunction

from tokenmill.inference.generation.paged_cache import PagedSpan
from tokenmill.inference.gpu.attention import PassIndices
from tokenmill.kernels import (
    attention,
    convolution,
    cross_entropy,
    flash,
    gated_delta,
    grouped_mm,
    norm,
    rope,
    ssd,
    swiglu,
)
from tokenmill.kernels.attention_masks import document_spans
from tokenmill.kernels.attention_merge import merge_attention
from tokenmill.kernels.jit import Value, jit, tl
from tokenmill.kernels.matmuls import fp8
from tokenmill.kernels.packed_products import KINDS, pack, product_triton, unpacked_triton
from tokenmill.kernels.paged_flash import paged_attention_triton
from tokenmill.models.presets import PRESETS

_MAX_SHARED_AMD_BYTES = 65_536
_compile = JITFunction.run  # before the stand-in replaces it


def _shared_bytes(launch: Callable[[], None], limit: int) -> dict[str, int]:
    """Kernel -> most shared memory of its launches; of a tuned one, with its first blocks that fit."""
    found: dict[str, int] = {}

    def needed(kernel: Any, arguments: Any, options: Any) -> int:
        return int(_compile(kernel, *arguments, **{**options, "warmup": True}).metadata.shared)

    def record(kernel: Any, num_bytes: int) -> None:
        name = f"{kernel.__module__.rpartition('.')[2]}.{kernel.__name__}"
        found[name] = max(found.get(name, 0), num_bytes)

    def run(self: Any, *arguments: Any, **options: Any) -> None:
        record(self, needed(self, arguments, options))

    def tune(self: Any, *arguments: Any, **options: Any) -> None:
        for config in allowed_configs(self, arguments, options):
            num_bytes = needed(self.fn, arguments, options | config.all_kwargs())
            if num_bytes <= limit:
                break  # the autotuner passes over blocks that do not fit
        record(self.fn, num_bytes)

    JITFunction.run, Autotuner.run = run, tune
    launch()
    return found


class Sizes:
    """Settings that affect the compilation of kernels.

    Args:
        dtype: of parameters and activations.
    """

    def __init__(self, dtype: torch.dtype) -> None:
        self.dtype = dtype

    def draw(self, *shape: int) -> Tensor:
        """Numbers."""
        return torch.randn(*shape).to(self.dtype)

    def rows(self, width: int) -> None:
        """The norm."""
        both_ways(lambda x, w: norm.rms_norm_triton(x, w, 1e-5), self.draw(64, width), self.draw(width))

    def heads(self, numbers: tuple[int, int], head_dim: int) -> None:
        """Rotation, and attention over documents; with the soft cap, causal."""
        shapes = [(1, 128, number, head_dim) for number in (numbers[0], numbers[1], numbers[1])]
        query, key, value = (self.draw(*shape).transpose(1, 2) for shape in shapes)
        tables = rope.rope_tables(torch.arange(128)[None], head_dim, 1e4, self.dtype)
        both_ways(lambda x: rope.apply_rope_triton(x, *tables), query)
        if head_dim > flash.max_head_dim(self.dtype):
            return
        spans = document_spans(torch.arange(128)[None] // 40)
        both_ways(lambda q, k, v: attention.attention_triton(q, k, v, spans), query, key, value)
        options: dict[str, Any] = {"causal": True, "soft_cap": 50.0}
        result = flash.flash_forward(query, key, value, None, **options)
        flash.flash_backward(query, (query, key, value), result, None, dtype=torch.float32, **options)

    def paged(self, numbers: tuple[int, int], head_dim: int) -> None:
        """Attention to a paged KV cache: plain, and with window, soft cap and sinks."""
        indices = PassIndices([PagedSpan(pages=[0], start=0, end=2)])
        _, table = indices.split(torch.from_numpy(indices.array))
        query, memory = self.draw(2, numbers[0], head_dim), self.draw(16, numbers[1], head_dim)
        for window, options in ((0, None), (4096, attention.ScoreOptions(50.0, self.draw(numbers[0])))):
            paged_attention_triton(query, (memory, memory), table, window, options)

    def experts(self, number: int, width: int, inner: int) -> None:
        """Grouped products."""
        ends = torch.linspace(10, 128, number).int()
        inputs, weight = self.draw(128, inner), self.draw(number, width, inner)
        both_ways(lambda x, w: grouped_mm.grouped_mm_triton(x, w, ends), inputs, weight)
        grouped_mm._zero_idle_kernel[(number, 1)](weight, ends, width * inner, BLOCK=grouped_mm._ZERO_BLOCK)

    def scan(self, head_dim: int, state_size: int) -> None:
        """The scan of Mamba-2, and its convolution with and without bias and documents."""
        rates = torch.rand(1, 128, 4), -torch.rand(4)
        keys = self.draw(1, 128, 1, state_size)
        with torch.no_grad():
            ssd.ssd_triton(self.draw(1, 128, 4, head_dim), *rates, keys, keys)
        inputs = self.draw(1, 128, 256), self.draw(256, 1, 4)
        for bias, positions in ((None, None), (self.draw(256), torch.arange(128)[None])):
            options: dict[str, Any] = {"bias": bias, "before": None, "positions": positions}
            both_ways(functools.partial(convolution.causal_convolution_triton, **options), *inputs)

    def packed(self) -> None:
        """Products with weights of few bits."""
        for kind in KINDS:
            packed = pack(self.draw(64, 2048), kind)
            unpacked_triton(packed, self.dtype)
            for num_inputs in (1, 16, 32, 64, 256):
                product_triton(self.draw(num_inputs, 2048), packed)

    def others(self) -> None:
        """Gates, merged attention, FP8, and the output layer's loss, alone and divided among ranks."""
        both_ways(swiglu.swiglu_triton, self.draw(64, 8192), self.draw(64, 8192))
        both_ways(swiglu.scaled_swiglu_triton, self.draw(64, 768), self.draw(64, 768), torch.ones(64, 1))
        out = self.draw(1, 8, 64, 128)
        merge_attention((out.float(), torch.zeros(1, 8, 64)), (out, torch.zeros(1, 8, 64)))
        for dtype in (fp8.E4M3, fp8.E5M2) if fp8.has_fp8(torch.device("cuda")) else (fp8.E5M2,):
            fp8.quantize_triton(out[0, 0], dtype)
            fp8.quantize_triton(out[0, 0].t(), dtype)
        labels = torch.zeros(8, dtype=torch.int64)
        rows = cross_entropy.VocabularyRows(
            first=64, vocab_size=128_256, reduce=lambda tensor, _operation: tensor
        )
        for part in (None, rows):
            cross_entropy.chunk_triton(self.draw(8, 64_128), labels, 1e-4, part)


def both_ways(function: Callable[..., Any], *inputs: Tensor) -> None:
    """Forward and backward."""
    leaves = [value.detach().requires_grad_() for value in inputs]
    outputs = function(*leaves)
    outputs = outputs if isinstance(outputs, tuple) else (outputs,)
    torch.autograd.grad(outputs, leaves, [torch.zeros_like(value) for value in outputs])


def _all_kernels(dtype: torch.dtype) -> None:
    """Every kernel, at the largest sizes of the presets, and with heads of 256 as in Gemma."""
    sizes, models = Sizes(dtype), PRESETS.values()
    sizes.rows(128)
    sizes.rows(norm.MIN_TORCH_WIDTH - 16)
    for head_dim in (64, 256) if dtype == torch.float32 else (128, 256):
        sizes.heads((32, 8), head_dim)
        sizes.paged((32, 8), head_dim)
    sizes.experts(8, 1024, 2048)
    sizes.scan(*max((model.mamba.head_dim, model.mamba.state_size) for model in models if model.mamba))
    sizes.packed()
    sizes.others()


def _fit(dtype: torch.dtype, limit: int = 0) -> Rows:
    limit = limit or MAX_SHARED_BYTES[os.environ["NULL_GPU_ARCH"]]
    found = _shared_bytes(functools.partial(_all_kernels, dtype), limit)
    kernels = {
        f"{path.stem}.{name}"
        for path in Path(flash.__file__).parent.rglob("*.py")
        if "cpu" not in path.parent.name
        for name in re.findall(r"^def (\w+_kernel)\(", path.read_text(), re.MULTILINE)
    }
    missing = sorted(kernels - found.keys())
    yield new_row(f"of {len(kernels)} kernels, not compiled: {missing}", len(missing), "kernels", at_most=0)
    yield from _memory_rows(found, limit)


def _memory_rows(found: dict[str, int], limit: int) -> Rows:
    largest = max(found, key=found.__getitem__)
    for name in sorted(name for name in found if name == largest or found[name] > limit):
        yield new_row(f"shared memory of {name}", found[name], "bytes", at_most=limit)


@case(mode="count")
def fla() -> Rows:
    """The kernels of fla-core, as the doctor's checks launch them."""
    gpu = torch.device("cuda", 0)

    def launch() -> None:
        for check in (*gated_delta.gated_delta_checks(gpu), *ssd.ssd_checks(gpu)):
            both_ways(
                check.kernel, *(torch.empty(each, dtype=check.dtype, device=gpu) for each in check.shapes)
            )

    limit = MAX_SHARED_BYTES[os.environ["NULL_GPU_ARCH"]]
    found = _shared_bytes(launch, limit)
    yield new_row("compiled", len(found), "kernels", at_least=12)
    yield from _memory_rows(found, limit)


@case(mode="count")
def rocm() -> Rows:
    """Our kernels in bfloat16 by Triton's backend for AMD, for an MI300 on every architecture."""
    triton.runtime.driver.active.get_current_target = lambda: GPUTarget("hip", "gfx942", 64)
    torch.version.hip = "7.0"
    return _fit(torch.bfloat16, _MAX_SHARED_AMD_BYTES)


for _dtype in ("bfloat16", "float32"):
    case(_dtype, mode="count")(functools.partial(_fit, getattr(torch, _dtype)))


@jit
def _rounding_kernel(values: Value, rounded: Value, squares: Value) -> None:
    places = tl.arange(0, 4096)
    value = tl.load(values + places)
    tl.store(rounded + places, value.to(rounded.dtype.element_ty))
    short = value.to(tl.bfloat16)
    tl.store(squares + places, (short * short).to(tl.float32))


@case(mode="compute", is_quick=True)
def rounding() -> Rows:
    """The interpreter rounds as torch does, also ties and within a kernel."""
    values = torch.randn(4096, generator=torch.Generator().manual_seed(0))
    values[:1024] = torch.arange(1024) / 256
    for dtype in (torch.bfloat16, fp8.E4M3, fp8.E5M2):
        rounded, squares = (torch.empty(4096, dtype=each, device="cuda") for each in (dtype, torch.float32))
        _rounding_kernel[(1,)](values.cuda(), rounded, squares)
        is_wrong = rounded.cpu().float() != values.to(dtype).float()
        is_wrong |= squares.cpu() != values.bfloat16().square()
        yield new_row(str(dtype), int(is_wrong.sum()), "wrong values", at_most=0)
