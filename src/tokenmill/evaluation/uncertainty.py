"""Uncertainty of metrics: confidence intervals, clustered and paired standard errors, and the bootstrap.

The formulas come from "Adding Error Bars to Evals" (arXiv 2411.00640). The section numbers in the docstrings
refer to that paper.
"""

import math
from collections import defaultdict
from collections.abc import Callable, Hashable, Sequence
from statistics import NormalDist

import numpy as np
import numpy.typing as npt

from tokenmill.errors import ConfigError
from tokenmill.evaluation.metrics import Estimate
from tokenmill.operations.seeds.significance import t_p_value

Indices = npt.NDArray[np.int64]


def interval(estimate: Estimate, confidence: float = 0.95) -> tuple[float, float] | None:
    """Return the confidence interval by the central limit theorem (section 2.1).

    Returns None if the estimate has no standard error.

    Raises:
        ConfigError: the confidence is not between 0 and 1.

    >>> low, high = interval(Estimate(value=0.5, stderr=0.1))
    >>> round(low, 3), round(high, 3)
    (0.304, 0.696)
    """
    if not 0 < confidence < 1:
        raise ConfigError(
            "the confidence level is out of range",
            where="confidence",
            expected="more than 0, less than 1",
            got=str(confidence),
        )
    if estimate.stderr is None:
        return None
    margin = NormalDist().inv_cdf((1 + confidence) / 2) * estimate.stderr
    return estimate.value - margin, estimate.value + margin


def extreme_interval(
    estimate: Estimate, num_items: float, confidence: float = 0.95
) -> tuple[float, float] | None:
    """Return Wilson's score interval for a proportion of exactly 0 or 1, whose standard error is 0.

    Returns None for any other estimate.

    The example is from Newcombe, "Two-sided confidence intervals for the single proportion", 1998.

    >>> [round(end, 4) for end in extreme_interval(Estimate(value=0.0, stderr=0.0), 20)]
    [0.0, 0.1611]
    """
    if estimate.value not in (0, 1) or estimate.stderr or not num_items or not 0 < confidence < 1:
        return None
    z_squared = NormalDist().inv_cdf((1 + confidence) / 2) ** 2
    width = z_squared / (num_items + z_squared)
    return (1 - width, 1.0) if estimate.value else (0.0, width)


def t_critical_value(confidence: float, freedom: int) -> float:
    """Two-sided critical value of Student's t with ``freedom`` >= 1 degrees of freedom.

    Found by bisection of the angle whose tangent is t / √freedom.

    >>> [round(t_critical_value(0.95, freedom), 3) for freedom in (1, 2, 30)]
    [12.706, 4.303, 2.042]
    """
    low = 0.0
    high = math.pi / 2
    for _ in range(60):
        angle = (low + high) / 2
        if t_p_value(math.tan(angle) * math.sqrt(freedom), freedom) > 1 - confidence:
            low = angle
        else:
            high = angle
    return math.tan(low) * math.sqrt(freedom)


def clustered_mean(values: Sequence[float], clusters: Sequence[Hashable]) -> Estimate:
    """Return the mean with a clustered standard error (section 2.2).

    ``clusters`` names the cluster of each value, such as the text that several questions are about. Scores
    within a cluster are correlated and carry less information. With one cluster per item, the result equals
    ``metrics.mean``, thanks to the small-sample correction G / (G - 1).

    >>> clustered_mean([0.0, 0.0, 4.0, 4.0], ["a", "a", "b", "b"])
    Estimate(value=2.0, stderr=2.0)
    """
    average = math.fsum(values) / len(values)
    residuals_by_cluster: dict[Hashable, list[float]] = defaultdict(list)
    for value, cluster in zip(values, clusters, strict=True):
        residuals_by_cluster[cluster].append(value - average)
    num_clusters = len(residuals_by_cluster)
    if num_clusters < 2:
        return Estimate(value=average, stderr=None)
    squares = math.fsum(math.fsum(residuals) ** 2 for residuals in residuals_by_cluster.values())
    return Estimate(
        value=average, stderr=math.sqrt(squares * num_clusters / (num_clusters - 1)) / len(values)
    )


def difference(
    first: Sequence[float], second: Sequence[float], clusters: Sequence[Hashable] | None = None
) -> Estimate:
    """Return the paired difference, second minus first, of two models' item scores (section 4.2).

    Hard items are hard for both models, so the error is smaller than that of two separate means. ``clusters``
    is as in ``clustered_mean``. Without it, the items count as independent.

    >>> difference([0.0, 1.0, 1.0], [1.0, 2.0, 2.0])
    Estimate(value=1.0, stderr=0.0)
    """
    gains = [after - before for before, after in zip(first, second, strict=True)]
    return clustered_mean(gains, range(len(gains)) if clusters is None else clusters)


def share_difference_interval(
    gain: Estimate, num_items: float, confidence: float = 0.95
) -> tuple[float, float] | None:
    """Return the confidence interval of a paired difference of two proportions, such as accuracies.

    Returns None if ``gain`` has no standard error.

    If few items differ, the standard error is too small, and if none does, it is 0. So two items are added,
    each of which only one model gets right. For scores of 0 and 1 this is the adjusted Wald interval of
    Bonett and Price, "Adjusted Wald Confidence Interval for a Difference of Binomial Proportions Based on
    Paired Data", 2012. With many items that differ, it approaches ``interval``.

    >>> [round(end, 3) for end in share_difference_interval(Estimate(value=0.0, stderr=0.0), 20)]
    [-0.126, 0.126]
    """
    if gain.stderr is None:
        return interval(gain, confidence)
    # Recover the sum of the items' squared differences. The two added items have differences of +1 and -1.
    sum_of_squares = num_items * ((num_items - 1) * gain.stderr**2 + gain.value**2)
    num_adjusted = num_items + 2
    center = gain.value * num_items / num_adjusted
    stderr = math.sqrt(((sum_of_squares + 2) / num_adjusted - center**2) / num_adjusted)
    bounds = interval(Estimate(value=center, stderr=stderr), confidence)
    assert bounds is not None
    low, high = bounds
    return max(low, -1.0), min(high, 1.0)


def bootstrap(
    statistic: Callable[[Indices], float], num_units: int, *, num_draws: int = 1000, seed: int = 0
) -> Estimate:
    """Compute a statistic and its bootstrap standard error.

    The standard deviation of the resampled values is the standard error itself, and is not divided by their
    number (Efron, "Bootstrap Methods: Another Look at the Jackknife", 1979).

    Args:
        statistic: computes the value from an array of unit indices, which may repeat.
        num_units: number of items, or of clusters of items.
        num_draws: number of resamples.
        seed: seed of the resampling.

    Raises:
        ConfigError: ``num_draws`` is below 2.
    """
    if num_draws < 2:
        raise ConfigError(
            "too few resamples for a bootstrap", where="num_draws", expected="2 or more", got=str(num_draws)
        )
    value = statistic(np.arange(num_units))
    if num_units < 2:
        return Estimate(value=value, stderr=None)
    return Estimate(
        value=value, stderr=float(np.std(resample(statistic, num_units, num_draws, seed), ddof=1))
    )


def resample(statistic: Callable[[Indices], float], num_units: int, num_draws: int, seed: int) -> list[float]:
    """Return the statistic of each bootstrap resample. The same seed picks the same units for every model."""
    generator = np.random.default_rng(seed)
    return [statistic(generator.integers(0, num_units, num_units)) for _ in range(num_draws)]
