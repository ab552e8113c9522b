"""The three matmuls of a linear layer in FP8, using torch's scaled matmul (arXiv:2209.05433).

FP8 training uses ``Fp8Matmuls`` for a layer's output, input gradient and weight gradient. Each operand is
scaled so that its largest magnitude becomes the largest value of its format: E4M3 for weights and
activations, E5M2 for gradients. The scales are computed from the current tensors, as in torchao's tensorwise
recipe, so there is no state to checkpoint.

Tensor cores need the inner dim of both operands to be contiguous and a multiple of 16. On a GPU, one kernel
scales, rounds, transposes and pads.
"""

from collections.abc import Sequence
from typing import NamedTuple

import torch
from torch import Tensor
from torch.nn import functional

from tokenmill.base.internals import has_internal
from tokenmill.kernels.checking.fast_paths import is_on
from tokenmill.kernels.jit import Value, constexpr, divide_up, jit, tl, use_triton
from tokenmill.kernels.libraries.checks import LibraryCheck

MULTIPLE = 16
"""FP8 matmuls need both dims of a weight to be multiples of this number."""
E4M3 = torch.float8_e4m3fn
E5M2 = torch.float8_e5m2
_MIN_CAPABILITY = (8, 9)
_MIN_MAGNITUDE = 1e-30  # a tensor of zeros must not get an infinite scale
_BLOCK = 64


class Quantized(NamedTuple):
    """An FP8 matrix with its scale. The original matrix is approximately ``values * scale``."""

    values: Tensor
    scale: Tensor


def quantize_reference(matrix: Tensor, dtype: torch.dtype) -> Quantized:
    """Quantize a matrix with any strides to FP8, in plain torch operations.

    The result is contiguous, and is padded with columns of zeros to a multiple of ``MULTIPLE``.
    """
    limit = torch.finfo(dtype).max
    factor = limit / matrix.abs().amax().float().clamp(min=_MIN_MAGNITUDE)
    scaled = functional.pad((matrix.float() * factor).clamp_(-limit, limit), (0, -matrix.shape[1] % MULTIPLE))
    return Quantized(scaled.contiguous().to(dtype), 1 / factor)


def quantize_triton(matrix: Tensor, dtype: torch.dtype) -> Quantized:
    """Compute the result of ``quantize_reference`` with one reduction and one Triton kernel."""
    num_rows, width = matrix.shape
    largest = torch.linalg.vector_norm(matrix if matrix.is_contiguous() else matrix.t(), ord=float("inf"))
    values = matrix.new_empty(num_rows, width + -width % MULTIPLE, dtype=dtype)
    scale = matrix.new_empty((), dtype=torch.float32)
    _quantize_kernel[divide_up(num_rows, _BLOCK), divide_up(width, _BLOCK)](
        matrix, largest, values, scale, num_rows, width, values.shape[1], *matrix.stride(),
        LIMIT=torch.finfo(dtype).max, MIN_MAGNITUDE=_MIN_MAGNITUDE, BLOCK=_BLOCK,
    )  # fmt: skip
    return Quantized(values, scale)


@jit
def _quantize_kernel(
    matrix: Value, largest: Value, values: Value, scale: Value, num_rows: Value, width: Value,
    padded_width: Value, by_row: Value, by_column: Value,
    LIMIT: constexpr, MIN_MAGNITUDE: constexpr, BLOCK: constexpr,
) -> None:  # fmt: skip
    rows = tl.program_id(0).to(tl.int64) * BLOCK + tl.arange(0, BLOCK)[:, None]
    columns = tl.program_id(1).to(tl.int64) * BLOCK + tl.arange(0, BLOCK)[None, :]
    max_magnitude = tl.load(largest).to(tl.float32)
    # Unlike a maximum, this comparison keeps a NaN, so that the guard against non-finite values sees it.
    factor = LIMIT / tl.where(max_magnitude < MIN_MAGNITUDE, MIN_MAGNITUDE, max_magnitude)
    inside = (rows < num_rows) & (columns < width)
    block = tl.load(matrix + rows * by_row + columns * by_column, mask=inside, other=0.0).to(tl.float32)
    rounded = tl.minimum(tl.maximum(block * factor, -LIMIT), LIMIT).to(values.dtype.element_ty)
    tl.store(
        values + rows * padded_width + columns, rounded, mask=(rows < num_rows) & (columns < padded_width)
    )
    # Only the first program writes the scale.
    tl.store(scale, 1.0 / factor, mask=tl.program_id(0) + tl.program_id(1) == 0)


def _quantize(matrix: Tensor, dtype: torch.dtype) -> Quantized:
    if use_triton(matrix) and is_on("fp8_cast"):
        return quantize_triton(matrix, dtype)
    return quantize_reference(matrix, dtype)


def _multiply(left: Quantized, right: Quantized, dtype: torch.dtype) -> Tensor:
    """Multiply ``left`` by the transpose of ``right``, and return the result in ``dtype``."""
    if not has_internal("torch._scaled_mm"):
        return (left.values.float() @ right.values.float().t() * (left.scale * right.scale)).to(dtype)
    return torch._scaled_mm(left.values, right.values.t(), left.scale, right.scale, out_dtype=dtype)


class Fp8Matmuls:
    """FP8 implementation of the ``Matmuls`` of ``parallel.linear``. Results have the inputs' dtype."""

    def suits(self, inputs: Tensor) -> bool:
        """Return whether gradients are being computed, since only training uses FP8."""
        return torch.is_grad_enabled()

    def outputs(self, rows: Tensor, weights: Sequence[Tensor]) -> list[Tensor]:
        """Return the output X Wᵀ for each of the weights, quantizing the input X only once."""
        quantized_rows = _quantize(rows, E4M3)
        return [_multiply(quantized_rows, _quantize(weight, E4M3), rows.dtype) for weight in weights]

    def input_gradient(self, grads: Sequence[Tensor], weights: Sequence[Tensor]) -> Tensor:
        """Return the input's gradient, Σ dY W, summed over the weights."""
        terms = (
            _multiply(_quantize(grad, E5M2), _quantize(weight.t(), E4M3), grad.dtype)
            for grad, weight in zip(grads, weights, strict=True)
        )
        first_term = next(terms)
        return sum(terms, start=first_term)

    def weight_gradient(
        self, grad: Tensor, rows: Tensor, target: tuple[Tensor, bool] | None
    ) -> Tensor | None:
        """Return the weight's gradient dYᵀ X, or write it to ``target`` and return None.

        ``target`` is a buffer, and a flag that says whether to add to the buffer instead of overwriting it.
        """
        result = _multiply(_quantize(grad.t(), E5M2), _quantize(rows.t(), E4M3), grad.dtype)
        if target is None:
            return result
        buffer, should_accumulate = target
        if should_accumulate:
            buffer.add_(result)
        else:
            buffer.copy_(result)
        return None


def _all_matmuls(rows: Tensor, weight: Tensor, grad: Tensor) -> list[Tensor | None]:
    """Run a linear layer's three FP8 matmuls for the self-check, and return the output and gradients."""
    matmuls = Fp8Matmuls()
    gradients = matmuls.input_gradient([grad], [weight]), matmuls.weight_gradient(grad, rows, None)
    return [*matmuls.outputs(rows, [weight]), *gradients]


FP8_CHECK = LibraryCheck(
    name="FP8 matmul",
    kernel=_all_matmuls,
    reference=_all_matmuls,  # on a CPU, the same function rounds and multiplies with different code
    shapes=[(200, 128), (96, 128), (200, 96)],
    has_gradients=False,
)


def has_fp8(device: torch.device) -> bool:
    """Return whether a device supports FP8: NVIDIA GPUs from Ada on, and CPUs by emulation."""
    if device.type != "cuda":
        return True
    return not torch.version.hip and torch.cuda.get_device_capability(device) >= _MIN_CAPABILITY


def fp8_checks(device: torch.device) -> list[LibraryCheck]:
    """Return the self-check of FP8 matmuls, or no check if the device does not support FP8."""
    return [FP8_CHECK] if has_fp8(device) else []
