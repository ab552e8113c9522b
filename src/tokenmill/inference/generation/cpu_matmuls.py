"""The linear layers of a whole model, by the matmul kernel of the CPU decoder.

A step of batched decoding multiplies a few rows by each matrix. BLAS first copies the matrix into its own
layout, which then takes most of the time; that kernel reads it where it is.
"""

import contextlib
import functools
import importlib
from collections.abc import Iterator
from typing import Any

import torch
from torch import Tensor

from tokenmill.errors import MissingExtraError
from tokenmill.inference.generation.cpu_decoder import MAX_TOKENS
from tokenmill.models.transformer import Transformer
from tokenmill.parallel.tensor_parallel import ColumnLinear

__all__: list[str] = []


class CpuMatmuls:
    """Kernels for the linear layers in the blocks of a model, as far as they are in float32 on a CPU.

    Weights must not move while it is used. Without Numba it does nothing.
    """

    def __init__(self, model: Transformer) -> None:
        self._forwards: dict[ColumnLinear, Any] = {}
        layers = [each for each in model.layers.modules() if type(each) is ColumnLinear and _suits(each)]
        if not layers:
            return
        try:
            programs = importlib.import_module("tokenmill.kernels.cpu.pass_program")
        except MissingExtraError:
            return
        buffer = functools.cache(_make_buffer)  # layers take turns, so those of one width share them
        for layer in layers:
            inputs = buffer("inputs", layer.weight.shape[1])
            outputs = buffer("outputs", layer.weight.shape[0])
            program = programs.Program()
            program.multiply(inputs, layer.weight.detach(), outputs, layer.bias)
            self._forwards[layer] = functools.partial(_multiply, layer.forward, program, inputs, outputs)

    @contextlib.contextmanager
    def applied(self) -> Iterator[None]:
        """Let the layers use the kernels, for one forward pass without gradients."""
        for layer, forward in self._forwards.items():
            vars(layer)["forward"] = forward
        try:
            yield
        finally:
            for layer in self._forwards:
                del vars(layer)["forward"]


@torch.inference_mode(mode=False)  # it may be written in either mode
def _make_buffer(purpose: str, width: int) -> Tensor:
    return torch.empty(MAX_TOKENS, width, dtype=torch.float32)


def _suits(layer: ColumnLinear) -> bool:
    """Return whether the kernel, which takes addresses, can read the layer's weight and bias."""
    return all(
        each.is_cpu and each.dtype == torch.float32 and each.is_contiguous() for each in layer.parameters()
    )


def _multiply(plain: Any, program: Any, inputs: Tensor, outputs: Tensor, x: Tensor) -> Tensor:
    count = x.numel() // inputs.shape[1]
    if not 1 < count <= MAX_TOKENS:  # one row is bound by memory in any kernel
        result: Tensor = plain(x)
        return result
    inputs[:count] = x.reshape(count, -1)
    program.run(count)
    return outputs[:count].view(*x.shape[:-1], -1).clone()
