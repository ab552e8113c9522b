"""Run the linear layers of a custom or transformers model with the CPU decoder's matmul kernel.

``PagedModel`` uses this for a model that the CPU decoder cannot run as a whole. A step of batched decoding
multiplies only a few rows by each matrix. BLAS first copies the matrix into its own layout, and that copy
then takes most of the time. Our kernel reads the matrix in place.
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


class CpuMatmuls:
    """Replacement kernels for those linear layers of a model's blocks that are float32 on a CPU.

    The weights must not move while this object is in use. Without Numba it does nothing.
    """

    def __init__(self, model: Transformer) -> None:
        self._forwards: dict[ColumnLinear, Any] = {}
        layers = [
            layer for layer in model.layers.modules() if type(layer) is ColumnLinear and _is_supported(layer)
        ]
        if not layers:
            return
        try:
            programs = importlib.import_module("tokenmill.kernels.cpu.pass_program")
        except MissingExtraError:
            return
        buffer = functools.cache(_make_buffer)  # layers run one at a time, so equal widths share buffers
        for layer in layers:
            inputs = buffer("inputs", layer.weight.shape[1])
            outputs = buffer("outputs", layer.weight.shape[0])
            program = programs.Program()
            program.multiply(inputs, layer.weight.detach(), outputs, layer.bias)
            self._forwards[layer] = functools.partial(_multiply, layer.forward, program, inputs, outputs)

    @contextlib.contextmanager
    def applied(self) -> Iterator[None]:
        """Make the layers use the kernels inside the block, for a forward pass without gradients."""
        for layer, forward in self._forwards.items():
            vars(layer)["forward"] = forward
        try:
            yield
        finally:
            for layer in self._forwards:
                del vars(layer)["forward"]


@torch.inference_mode(mode=False)  # the buffer must be writable both inside and outside inference mode
def _make_buffer(purpose: str, width: int) -> Tensor:
    """Allocate a buffer of ``MAX_TOKENS`` rows. ``purpose`` serves only as a part of the cache key."""
    return torch.empty(MAX_TOKENS, width, dtype=torch.float32)


def _is_supported(layer: ColumnLinear) -> bool:
    """Return whether the kernel, which takes addresses, can read the layer's weight and bias."""
    return all(
        parameter.is_cpu and parameter.dtype == torch.float32 and parameter.is_contiguous()
        for parameter in layer.parameters()
    )


def _multiply(plain: Any, program: Any, inputs: Tensor, outputs: Tensor, x: Tensor) -> Tensor:
    """Apply a linear layer to ``x`` with the kernel ``program``, through the layer's fixed buffers.

    ``plain`` is the layer's own forward method, which is used for one row or more than ``MAX_TOKENS`` rows.
    """
    count = x.numel() // inputs.shape[1]
    if not 1 < count <= MAX_TOKENS:  # a single row is memory-bound in any kernel, so there is no gain
        result: Tensor = plain(x)
        return result
    inputs[:count] = x.reshape(count, -1)
    program.run(count)
    return outputs[:count].view(*x.shape[:-1], -1).clone()
