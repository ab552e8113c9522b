"""Numba kernels for one CPU thread, which make one pass over memory where torch makes several.

This module needs Numba, which takes a while to load, so torch code gets it lazily through ``one_thread``.
Unless a signature says otherwise, arrays are contiguous float32 with T rows. NaNs in the inputs propagate to
the outputs.
"""

import math
from typing import Any

import numpy as np
import numpy.typing as npt

from tokenmill.base.jit import compiled_lean, compiled_numeric

Floats = npt.NDArray[np.float32]
Doubles = npt.NDArray[np.float64]
Places = npt.NDArray[np.int64]

# These constants are float32, because Python floats would promote a kernel's float32 to float64.
_ZERO = np.float32(0)
_HALF = np.float32(0.5)
_ONE = np.float32(1)
_HALF_LOG2_E = np.float32(0.5 / math.log(2))
_LOG_2 = np.float32(math.log(2))
# The coefficients 1 / n! of the Taylor series of the exponential.
_2, _3, _4, _5, _6, _7 = (np.float32(1 / math.factorial(n)) for n in range(2, 8))
# ``exp_of_negative`` computes 2ʷ as (1 << (30 + w)) · 2⁻³⁰, which limits w to at least -30.
_SHIFT_BIAS = np.int32(30)
_INT_ONE = np.int32(1)
_SHIFT_SCALE = np.float32(2.0**-30)
_MIN_EXPONENT = np.float32(-41)


@compiled_numeric
def exp_of_negative(x: np.float32) -> Any:
    """Return exp(x) for x ≤ 0, accurate to 1e-7. Below -41, the result stays at 1.6e-18.

    It computes exp(x / 2) = 2ʷ eʳ with |r| ≤ log(2) / 2, and squares that. With half the exponent, 2ʷ can be
    built with an integer shift, which vector instructions support.
    """
    x = _MIN_EXPONENT if x < _MIN_EXPONENT else x
    w = np.floor(x * _HALF_LOG2_E + _HALF)
    r = x * _HALF - w * _LOG_2
    series = ((((((_7 * r + _6) * r + _5) * r + _4) * r + _3) * r + _2) * r + _ONE) * r + _ONE
    # Numba widens integers to 64 bits, which AVX2 cannot convert to floats. The mask and the cast undo that.
    half_exp = series * np.float32(np.int32(_INT_ONE << ((_SHIFT_BIAS + np.int32(w)) & 31))) * _SHIFT_SCALE
    return half_exp * half_exp


@compiled_numeric
def swiglu(gate: Floats, up: Floats) -> None:
    """Overwrite ``gate`` with SiLU(gate) · up. Both arrays are [T, F]."""
    for row in range(gate.shape[0]):
        for column in range(gate.shape[1]):
            x = gate[row, column]
            # The sigmoid is 1 / (1 + e⁻ˣ) for x ≥ 0, and eˣ / (1 + eˣ) below, so the exponent is never
            # positive.
            power = exp_of_negative(-abs(x))
            gate[row, column] = x * (power if x < _ZERO else _ONE) / (_ONE + power) * up[row, column]


@compiled_numeric
def swiglu_backward(grad: Floats, gate: Floats, up: Floats, grad_gate: Floats, grad_up: Floats) -> None:
    """Write the gradients of SiLU(gate) · up to ``grad_gate`` and ``grad_up``. All arrays are flat."""
    for index in range(len(gate)):
        x = gate[index]
        power = exp_of_negative(-abs(x))
        sigmoid = (power if x < _ZERO else _ONE) / (_ONE + power)
        grad_gate[index] = grad[index] * up[index] * sigmoid * (_ONE + x * (_ONE - sigmoid))
        grad_up[index] = grad[index] * x * sigmoid


@compiled_numeric
def rms_norm(inputs: Floats, weight: Floats, eps: float, outputs: Floats) -> None:
    """Write the RMSNorm of ``inputs`` [T, H], with ``weight`` [H], to ``outputs``."""
    for row in range(inputs.shape[0]):
        sum_squares = _ZERO
        for column in range(inputs.shape[1]):
            sum_squares += inputs[row, column] * inputs[row, column]
        scale = np.float32(1 / math.sqrt(sum_squares / inputs.shape[1] + eps))
        for column in range(inputs.shape[1]):
            outputs[row, column] = inputs[row, column] * scale * weight[column]


@compiled_numeric
def add_rms_norm(
    inputs: Floats, residual: Floats, weight: Floats, eps: float, outputs: Floats, sums: Floats
) -> None:
    """Write ``inputs + residual`` [T, H] to ``sums``, and the RMSNorm of that sum to ``outputs``."""
    for row in range(inputs.shape[0]):
        sum_squares = _ZERO
        for column in range(inputs.shape[1]):
            value = inputs[row, column] + residual[row, column]
            sums[row, column] = value
            sum_squares += value * value
        scale = np.float32(1 / math.sqrt(sum_squares / inputs.shape[1] + eps))
        for column in range(inputs.shape[1]):
            outputs[row, column] = sums[row, column] * scale * weight[column]


@compiled_numeric
def _mean_product(first: Floats, second: Floats, third: Floats) -> Any:
    """Return the mean of the elementwise product of three vectors."""
    total = _ZERO
    for index in range(len(first)):
        total += first[index] * second[index] * third[index]
    return total / np.float32(len(first))


# Not ``compiled_numeric``. Whether a loop with stores is vectorised depends on the addresses of small arrays,
# and the rounding must not depend on them.
@compiled_lean
def rms_norm_backward(
    grad: Floats, inputs: Floats, scales: Floats, weight: Floats, grad_inputs: Floats, grad_weight: Doubles
) -> None:
    """Write RMSNorm's input gradient [T, H], and add the weight's gradient to ``grad_weight`` [H].

    ``scales`` [T, 1] holds 1 / RMS of each row, from the forward pass.
    """
    for row in range(inputs.shape[0]):
        scale = scales[row, 0]
        mean = _mean_product(grad[row], inputs[row], weight) * scale
        for column in range(inputs.shape[1]):
            normalised = inputs[row, column] * scale
            grad_weight[column] += grad[row, column] * normalised
            grad_inputs[row, column] = (grad[row, column] * weight[column] - normalised * mean) * scale


@compiled_lean
def rotate_exactly(inputs: Floats, cos: Floats, sin: Floats, outputs: Floats) -> None:
    """Apply RoPE like ``rotate``, but to heads [T, N, 2, D / 2] and with the rounding of torch."""
    for row in range(inputs.shape[0]):
        position = row % cos.shape[0]
        for head in range(inputs.shape[1]):
            for dim in range(inputs.shape[3]):
                first = inputs[row, head, 0, dim]
                second = inputs[row, head, 1, dim]
                cosine = cos[position, dim]
                sine = sin[position, dim]
                outputs[row, head, 0, dim] = first * cosine - second * sine
                outputs[row, head, 1, dim] = second * cosine + first * sine


@compiled_numeric
def rotate(inputs: Floats, cos: Floats, sin: Floats, outputs: Floats) -> None:
    """Apply RoPE to heads [T, N, D]. Row t uses row t mod S of the tables [S, D]."""
    half = inputs.shape[2] // 2
    for row in range(inputs.shape[0]):
        position = row % cos.shape[0]
        for head in range(inputs.shape[1]):
            for dim in range(half):
                first = inputs[row, head, dim]
                second = inputs[row, head, dim + half]
                cosine = cos[position, dim]
                sine = sin[position, dim]
                outputs[row, head, dim] = first * cosine - second * sine
                outputs[row, head, dim + half] = second * cosine + first * sine


@compiled_numeric
def add_shares(text: Floats, shares: Floats, mixed: Floats, places: Places) -> None:
    """Merge the attention outputs over two sets of keys, in place: text = text · share + mixed.

    Args:
        text: [T · KVH, G, D], the output over the first set of keys.
        shares: [R, G], the softmax weight of the first set.
        mixed: [R, G, D], the output over the second set, already weighted.
        places: [T · KVH], the row of ``shares`` and ``mixed`` that belongs to each row of ``text``.
    """
    for row in range(text.shape[0]):
        other_row = places[row]
        for head in range(text.shape[1]):
            share = shares[other_row, head]
            for dim in range(text.shape[2]):
                text[row, head, dim] = text[row, head, dim] * share + mixed[other_row, head, dim]
