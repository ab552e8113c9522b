"""Standard errors, Welch's t-test and Student's t distribution, using only the standard library.

Sweeps use them to compare groups of seeds, and ``evaluation.uncertainty`` uses them for scores.
"""

import math
import statistics
from collections.abc import Sequence

_NUM_TERMS = 200
"""Number of pairs of terms of the continued fraction, which needs about sqrt(degrees of freedom) of them."""


def standard_error(values: Sequence[float]) -> float | None:
    """Return the standard error of the mean; None for fewer than two values.

    >>> standard_error([1.0, 3.0])
    1.0
    """
    return math.sqrt(statistics.variance(values) / len(values)) if len(values) > 1 else None


def welch_p_value(first: Sequence[float], second: Sequence[float]) -> float | None:
    """Return the two-sided p-value of Welch's t-test for two samples of at least two values each.

    The variances may differ, as they do between a good learning rate and one that is too high. Returns None
    if neither sample varies, since the noise is then unknown.
    """
    difference = statistics.mean(first) - statistics.mean(second)
    mean_variances = [statistics.variance(sample) / len(sample) for sample in (first, second)]
    total = sum(mean_variances)
    if not total:
        return None
    shares = [variance / total for variance in mean_variances]
    # The Welch-Satterthwaite equation for the degrees of freedom.
    freedom = 1 / (shares[0] ** 2 / (len(first) - 1) + shares[1] ** 2 / (len(second) - 1))
    return t_p_value(difference / math.sqrt(total), freedom)


def t_p_value(t: float, freedom: float) -> float:
    """Return the two-sided p-value of ``t`` under Student's t distribution with ``freedom`` degrees."""
    return _incomplete_beta(freedom / (freedom + t * t), freedom / 2, 0.5)


def _incomplete_beta(x: float, a: float, b: float) -> float:
    """Return the regularised incomplete beta function I_x(a, b), by its continued fraction."""
    if x <= 0:
        return 0.0
    if x > (a + 1) / (a + b + 2):  # the fraction converges slowly here, so use the function's symmetry
        return 1 - _incomplete_beta(1 - x, b, a)
    # Evaluate the continued fraction from its innermost term outwards, two terms at a time.
    fraction = 1.0
    for m in reversed(range(_NUM_TERMS)):
        even = (m + 1) * (b - m - 1) * x / ((a + 2 * m + 1) * (a + 2 * m + 2))
        odd = -(a + m) * (a + b + m) * x / ((a + 2 * m) * (a + 2 * m + 1))
        fraction = 1 + odd / (1 + even / fraction)
    log_beta = math.lgamma(a) + math.lgamma(b) - math.lgamma(a + b)
    return math.exp(a * math.log(x) + b * math.log1p(-x) - log_beta) / (a * fraction)
