"""Mean and standard error over seeds, Welch's t-test of two such means, and Student's t distribution."""

import math
import statistics
from collections.abc import Sequence

__all__: list[str] = []

_NUM_TERMS = 200
"""Depth of the continued fraction, which needs about the square root of the degrees of freedom."""


def standard_error(values: Sequence[float]) -> float | None:
    """Return the standard error of the mean; None for fewer than two values.

    >>> standard_error([1.0, 3.0])
    1.0
    """
    return math.sqrt(statistics.variance(values) / len(values)) if len(values) > 1 else None


def welch_p_value(first: Sequence[float], second: Sequence[float]) -> float | None:
    """Return the two-sided p-value of equal means, for two samples of at least two values each.

    Their variances may differ, as those of a good and of too high a learning rate do. If neither sample
    varies, the noise is unknown, and the result is None.
    """
    difference = statistics.mean(first) - statistics.mean(second)
    variances = [statistics.variance(sample) / len(sample) for sample in (first, second)]
    total = sum(variances)
    if not total:
        return None
    shares = [variance / total for variance in variances]
    freedom = 1 / (shares[0] ** 2 / (len(first) - 1) + shares[1] ** 2 / (len(second) - 1))
    return t_p_value(difference / math.sqrt(total), freedom)


def t_p_value(t: float, freedom: float) -> float:
    """Return the probability that Student's t with these degrees of freedom is farther from 0 than ``t``."""
    return _incomplete_beta(freedom / (freedom + t * t), freedom / 2, 0.5)


def _incomplete_beta(x: float, a: float, b: float) -> float:
    """Return the regularised incomplete beta function I_x(a, b), by its continued fraction."""
    if x <= 0:
        return 0.0
    if x > (a + 1) / (a + b + 2):  # there the fraction converges slowly
        return 1 - _incomplete_beta(1 - x, b, a)
    fraction = 1.0
    for m in reversed(range(_NUM_TERMS)):
        even = (m + 1) * (b - m - 1) * x / ((a + 2 * m + 1) * (a + 2 * m + 2))
        odd = -(a + m) * (a + b + m) * x / ((a + 2 * m) * (a + 2 * m + 1))
        fraction = 1 + odd / (1 + even / fraction)
    log_beta = math.lgamma(a) + math.lgamma(b) - math.lgamma(a + b)
    return math.exp(a * math.log(x) + b * math.log1p(-x) - log_beta) / (a * fraction)
