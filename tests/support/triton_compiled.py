"""Compiles every Triton kernel for a Hopper GPU, on a machine without one, as the presets would start it.

    python tests/kernels/triton_compiled.py          # bfloat16, sizes of a model of 1e9 parameters
    python tests/kernels/triton_compiled.py --all    # and float32, float16, all sizes of the presets

A program: it prints one JSON object, kernel -> largest shared memory of its block sizes, or an error.
The kernels are started by the code that starts them on a GPU; their launches only compile.
The interpreter forgives what the compiler does not: other names, values that change their type in a loop.
"""

import argparse
import json
from collections.abc import Callable
from typing import Any

import torch
import triton
from torch import Tensor
from triton.backends.compiler import GPUTarget
from triton.runtime import driver
from triton.runtime.autotuner import Autotuner
from triton.runtime.jit import JITFunction

from tokenmill.inference.gpu.attention import PassIndices
from tokenmill.inference.paged_cache import PagedSpan
from tokenmill.kernels import adamw, attention, cross_entropy, flash, grouped_mm, norm, rope, ssd, swiglu
from tokenmill.kernels.packed_products import KINDS, pack, product_triton, unpacked_triton
from tokenmill.kernels.paged_flash import paged_attention_triton
from tokenmill.models.presets import PRESETS, preset

found: dict[str, int | str] = {}
run_function = JITFunction.run


class NoGpu:
    """Answers what Triton asks a driver before it compiles."""

    def get_current_target(self) -> GPUTarget:
        """A Hopper GPU."""
        return GPUTarget("cuda", 90, 32)

    def get_current_device(self) -> int:
        """The first."""
        return 0

    def get_current_stream(self, _device: int = 0) -> int:
        """The default one."""
        return 0


def compile_alone(self: Any, *arguments: Any, grid: Any, warmup: bool, **options: Any) -> None:
    """Stand-in for a launch."""
    del warmup
    name = f"{self.__module__.rsplit('.')[-1]}.{self.__name__}"
    try:
        kernel = run_function(self, *arguments, grid=grid, warmup=True, **options)
    except Exception as error:
        found[name] = f"{error!r}"[-2000:]
        return
    before = found.get(name, 0)
    if isinstance(before, int):
        found[name] = max(before, int(kernel.metadata.shared))


def compile_all(self: Any, *arguments: Any, **options: Any) -> None:
    """Stand-in for the autotuner."""
    named = dict(zip(self.arg_names, arguments, strict=False))
    for config in self.early_config_prune(self.configs, named, **options):
        self.fn.run(*arguments, **{**options, **config.all_kwargs()})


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
        """The norms."""
        inputs = self.draw(64, width), self.draw(64, width), self.draw(width)
        both_ways(lambda x, w: norm.rms_norm_triton(x, w, 1e-5), inputs[0], inputs[2])
        both_ways(lambda x, r, w: norm.add_rms_norm_triton(x, r, w, 1e-5), *inputs)

    def heads(self, numbers: tuple[int, int], head_dim: int) -> None:
        """Rotation and attention: causal, over documents, and parts of a ring."""
        shapes = [(1, 128, number, head_dim) for number in (numbers[0], numbers[1], numbers[1])]
        query, key, value = (self.draw(*shape).transpose(1, 2) for shape in shapes)
        tables = rope.rope_tables(torch.arange(128)[None], head_dim, 1e4, self.dtype)
        both_ways(lambda x: rope.apply_rope_triton(x, *tables), query)
        spans = attention.document_spans(torch.arange(128)[None] // 40)
        both_ways(attention.attention_triton, query, key, value)
        both_ways(lambda q, k, v: attention.attention_triton(q, k, v, spans), query, key, value)
        for cap in (0.0, 50.0):
            result = flash.flash_forward(query, key, value, None, causal=False, soft_cap=cap)
            options = {"causal": False, "dtype": torch.float32, "soft_cap": cap}
            flash.flash_backward(query, (query, key, value), result, None, **options)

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

    def scan(self, head_dim: int, state_size: int) -> None:
        """The scan of Mamba-2."""
        rates = torch.rand(1, 128, 4), -torch.rand(4)
        keys = self.draw(1, 128, 1, state_size)
        with torch.no_grad():
            ssd.ssd_triton(self.draw(1, 128, 4, head_dim), *rates, keys, keys)

    def packed(self) -> None:
        """Products with weights of few bits."""
        for kind in KINDS:
            packed = pack(self.draw(64, 2048), kind)
            unpacked_triton(packed, self.dtype)
            for num_inputs in (1, 16, 32, 64, 256):
                product_triton(self.draw(num_inputs, 2048), packed)

    def others(self) -> None:
        """The gate, and the output layer's loss, alone and divided among ranks."""
        both_ways(swiglu.swiglu_triton, self.draw(64, 8192), self.draw(64, 8192))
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


def update() -> None:
    """The optimizer, whose numbers are always float32."""
    lists: list[list[Tensor]] = [[torch.zeros(5000)] for _ in range(4)]
    tensors = adamw.Tensors(masters=lists[0], means=lists[1], squares=lists[2], gradients=lists[3])
    constants = {"beta1": 0.9, "beta2": 0.95, "eps": 1e-8, "decay": 0.1, "learning_rate": 0.1, "scale": 1.0}
    adamw.update_triton(tensors, adamw.AdamWConstants(**constants, mean_bias=0.1, square_bias=0.05))


def compile_kernels(dtypes: tuple[torch.dtype, ...]) -> None:
    """All of them, at sizes of a model of 1e9 parameters."""
    for dtype in dtypes:
        sizes = Sizes(dtype)
        sizes.rows(2048)
        sizes.heads((32, 8), 64)
        sizes.paged((32, 8), 64)
        sizes.experts(8, 1024, 2048)
        sizes.scan(64, 128)
        sizes.packed()
        sizes.others()
    update()


def compile_presets(dtypes: tuple[torch.dtype, ...]) -> None:
    """Kernels that depend on the sizes of a model, for all presets."""
    models = [preset(name, 1000) for name in PRESETS]
    scans = {(model.mamba.head_dim, model.mamba.state_size) for model in models if model.mamba}
    for sizes in map(Sizes, dtypes):
        for width in {model.hidden_size for model in models}:
            sizes.rows(width)
        for head_dim in {model.head_dim for model in models}:
            sizes.heads((4, 2), head_dim)
            sizes.paged((4, 2), head_dim)
        for number in {model.experts.num_experts for model in models if model.experts}:
            sizes.experts(number, 256, 512)
        for scan in scans:
            sizes.scan(*scan)


def main() -> None:
    """Compile and report."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--all", action="store_true", help="all dtypes and the sizes of all presets")
    given = parser.parse_args()
    assert not triton.knobs.runtime.interpret
    driver.set_active(NoGpu())
    JITFunction.run, Autotuner.run = compile_alone, compile_all
    compile_kernels((torch.bfloat16,))
    if given.all:
        compile_kernels((torch.float32, torch.float16))
        compile_presets((torch.bfloat16, torch.float32))
    print(json.dumps(found))


if __name__ == "__main__":
    main()
