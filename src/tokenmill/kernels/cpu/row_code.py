"""Code generators for the CPU kernels that work row by row: norms, activations and scaled sums.

``pass_program`` compiles them, and ``step_code`` explains the form of a kernel. A unit of work is one token,
which has ``size`` rows of ``width`` floats.
"""

import math
import operator
from collections.abc import Callable, Mapping

from tokenmill.kernels.cpu.machine_code import LANES
from tokenmill.kernels.cpu.step_code import StepCode, Value

_ERFC_SLOPE = 0.3275911
_ERFC_SERIES = (0.0, 0.254829592, -0.284496736, 1.421413741, -1.453152027, 1.061405429)
"""Coefficients of an approximation of erfc, with an error below 1.5e-7.

Source: Abramowitz and Stegun, Handbook of Mathematical Functions, formula 7.1.26.
"""


def normal_cdf(step: StepCode, x: Value) -> Value:
    """Return Φ(x), the cumulative distribution function of the standard normal distribution."""
    ratio = step.constant(1.0) / x.call("fabs").times_plus(_ERFC_SLOPE / math.sqrt(2), 1.0)
    tail = ratio.polynomial(_ERFC_SERIES) * (x * x * -0.5).exp() * 0.5
    return x.if_below(0.0, tail, step.constant(1.0) - tail)


def _gelu_tanh(step: StepCode, x: Value) -> Value:
    """Return the tanh approximation of GELU (arXiv:1606.08415, section 2).

    It is computed with (1 + tanh(y)) / 2 = sigmoid(2 y).
    """
    return x * ((x * x).times_plus(0.044715, 1.0) * x * math.sqrt(8 / math.pi)).sigmoid()


FUNCTIONS: Mapping[str, Callable[[StepCode, Value], Value]] = {
    "silu": lambda _, x: x * x.sigmoid(),
    "gelu": lambda step, x: x * normal_cdf(step, x),
    "gelu_tanh": _gelu_tanh,
    "sigmoid": lambda _, x: x.sigmoid(),
    "scale": lambda step, x: x * step["factor"],
    "soft_cap": lambda step, x: x.soft_capped(step["factor"]),
}


def apply(step: StepCode, first: Value, end: Value, *, function: str, multiplies: bool, adds: bool) -> None:
    """Emit the elementwise kernel outputs = function(inputs) · weight + added.

    Each operand has its own row stride. ``multiplies`` and ``adds`` say whether ``weight`` and ``added`` are
    used.
    """

    def one_row(row: Value) -> None:
        inputs = step["inputs"] + row * step["stride"]
        factors = step["weight"] + row * step["row_bytes"]
        added = step["added"] + row * step["added_stride"]
        outputs = step["outputs"] + row * step["width"] * 4

        def one_vector(offset: Value, count: int) -> None:
            result = FUNCTIONS[function](step, (inputs + offset).floats(count))
            if multiplies:
                result *= (factors + offset).floats(count)
            if adds:
                result += (added + offset).floats(count)
            (outputs + offset).store(result)

        step.across(step["width"], one_vector)

    step.loop((first * step["size"], end * step["size"], 1), one_row)


def normalise(step: StepCode, first: Value, end: Value, *, is_layer_norm: bool) -> None:
    """Emit the kernel for RMSNorm, or for LayerNorm with the bias ``added``.

    The weights and biases of a token's consecutive rows are ``row_bytes`` apart.
    """

    def one_row(token: Value, row: Value) -> None:
        start = (token * step["size"] + row) * step["width"] * 4
        inputs = step["inputs"] + start
        outputs = step["outputs"] + start
        weight = step["weight"] + row * step["row_bytes"]
        mean = _mean(step, inputs, lambda x: x) if is_layer_norm else None

        def centred(x: Value) -> Value:
            return x if mean is None else x - mean

        variance = _mean(step, inputs, lambda x: centred(x) * centred(x))
        scale = step.constant(1.0) / (variance + step["eps"]).call("sqrt")

        def one_vector(offset: Value, count: int) -> None:
            result = centred((inputs + offset).floats(count)) * scale * (weight + offset).floats(count)
            if is_layer_norm:
                result += (step["added"] + row * step["row_bytes"] + offset).floats(count)
            (outputs + offset).store(result)

        step.across(step["width"], one_vector)

    step.loop((first, end, 1), lambda token: step.loop((0, step["size"], 1), lambda row: one_row(token, row)))


def _mean(step: StepCode, row: Value, term: Callable[[Value], Value]) -> Value:
    """Return the mean of ``term(x)`` over a row, taking whole vectors first and then single floats."""
    vectors_end = row + step["width"] // LANES * (4 * LANES)
    [sums] = step.loop(
        (row, vectors_end, 4 * LANES),
        lambda at, total: [total + term(at.floats(LANES))],
        [step.constant(0.0, LANES)],
    )
    [total] = step.loop(
        (vectors_end, row + step["width"] * 4, 4),
        lambda at, total: [total + term(at.floats())],
        [sums.reduce(operator.add)],
    )
    return total / step["width"].as_float()
