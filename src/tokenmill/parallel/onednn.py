"""Multiply with oneDNN in place of MKL on an AMD processor with AVX-512.

torch contains both libraries, and calls MKL for float32. MKL uses AVX-512 only on Intel's processors, so on
Zen 5 oneDNN is twice as fast. Without AVX-512, oneDNN is the slower one.

Training (``ParallelModel``) and inference (``Engine``) pass every model to ``choose_matmuls``.
"""

from collections.abc import Sequence

import torch
from torch import Tensor, nn

from tokenmill.base import system
from tokenmill.base.environment import set_defaults
from tokenmill.base.internals import has_internal
from tokenmill.kernels.checking.fast_paths import is_on
from tokenmill.parallel.linear import GradientTarget
from tokenmill.parallel.tensor_parallel import ColumnLinear, RowLinear

_MIN_HIDDEN_SIZE = 128
"""A narrower model spends too little of its time in matmuls to gain from oneDNN."""
_MIN_ROWS = 64
"""For fewer tokens, as in a step of decoding, a call of oneDNN costs more than it saves."""
_MIN_MULTIPLICATIONS = 2**22
"""For a smaller product of tokens and the hidden size squared, preparing a shape costs more than it saves."""
_CACHE_LIMITS = {"ONEDNN_PRIMITIVE_CACHE_CAPACITY": "64", "LRU_CACHE_CAPACITY": "64"}
"""The numbers of prepared shapes that oneDNN and torch's wrapper around it keep.

A microbatch needs about a dozen. Microbatches differ in length, so the default of 1,024 would take over 1 GB.
"""


def is_onednn_faster() -> bool:
    """Return whether oneDNN multiplies large float32 matrices faster than MKL on this machine."""
    has_avx512 = torch.backends.cpu.get_cpu_capability() == "AVX512"
    if not has_avx512 or "AMD" not in system.read_processor_name():
        return False
    return has_internal("torch.ops.mkldnn._linear_pointwise", "X W B attr scalars algorithm")


def suits_onednn(hidden_size: int, device: torch.device, dtype: torch.dtype) -> bool:
    """Return whether oneDNN is faster than torch's usual matmuls for a model on this machine."""
    if device.type != "cpu" or dtype != torch.float32 or hidden_size < _MIN_HIDDEN_SIZE:
        return False
    return is_onednn_faster()


def choose_matmuls(model: nn.Module, hidden_size: int, device: torch.device, dtype: torch.dtype) -> None:
    """Make the dense linear layers of a model, or of a chunk of it, use oneDNN if that is faster."""
    if not suits_onednn(hidden_size, device, dtype):
        return
    set_defaults(_CACHE_LIMITS)  # each cache reads its limit when it is first used
    matmuls = OneDnnMatmuls(min_rows=max(_MIN_ROWS, _MIN_MULTIPLICATIONS // hidden_size**2))
    for module in model.modules():
        if isinstance(module, ColumnLinear | RowLinear):
            module.matmuls = matmuls


class OneDnnMatmuls:
    """``Matmuls`` in float32 on a CPU. They belong to the fast path ``cpu_kernels``.

    Args:
        min_rows: inputs with fewer tokens are left to torch's usual matmuls.
    """

    def __init__(self, min_rows: int = _MIN_ROWS) -> None:
        self._min_rows = min_rows

    def suits(self, inputs: Tensor) -> bool:
        """Return whether the inputs have many rows, and are to be multiplied in float32 on a CPU."""
        if not inputs.is_cpu or inputs.dtype != torch.float32 or inputs.shape[:-1].numel() < self._min_rows:
            return False
        precision = torch.backends.mkldnn.matmul.fp32_precision  # type: ignore[attr-defined]  # torch's
        if precision == "bf16" or torch.is_autocast_enabled("cpu"):
            return False
        return is_on("cpu_kernels")

    def outputs(self, rows: Tensor, weights: Sequence[Tensor]) -> list[Tensor]:
        """Return X Wᵀ for each weight."""
        return [_multiply_transposed(rows, weight) for weight in weights]

    def input_gradient(self, grads: Sequence[Tensor], weights: Sequence[Tensor]) -> Tensor:
        """Return Σ dY W."""
        total = _multiply_transposed(grads[0], weights[0].t())
        for grad, weight in zip(grads[1:], weights[1:], strict=True):
            total += _multiply_transposed(grad, weight.t())
        return total

    def weight_gradient(self, grad: Tensor, rows: Tensor, target: GradientTarget | None) -> Tensor | None:
        """Return dYᵀ X, or add it to a target."""
        product = _multiply_transposed(grad.t(), rows.t())
        if target is None:
            return product
        total, accumulates = target
        if accumulates:
            total += product
        else:
            total.copy_(product)
        return None


def _multiply_transposed(left: Tensor, right: Tensor) -> Tensor:
    """Return ``left @ right.T``."""
    # oneDNN reads a matrix or its transpose in place. With any other strides it is slow.
    if not right.t().is_contiguous():
        right = right.contiguous()
    product: Tensor = torch.ops.mkldnn._linear_pointwise(left, right, None, "none", [], "")
    return product
