"""Fit power laws to the results of a scaling ladder, with 95 % intervals.

    loss = floor + scale · FLOPs^-exponent            any other quantity = scale · FLOPs^exponent

The intervals come from a parametric bootstrap, which fits the law again to simulated results. Their noise is
that of the residuals, but at least the difference between two seeds, because a few points can match a curve
by chance. ``scaling.fit`` calls this module.
"""

from collections.abc import Sequence
from dataclasses import dataclass

import numpy as np
from numpy.typing import NDArray

_Floats = NDArray[np.float64]
_NUM_DRAWS = 1000
# The minimum noise of the simulated results, relative to their size.
_MIN_LOSS_NOISE = 0.001
_MIN_POWER_NOISE = 0.2
_EXPONENTS = np.geomspace(0.02, 0.2, 100)
"""The exponents that the fit of the loss tries. Published exponents are between 0.05 and 0.16.

The loss falls faster in a model's first steps, and a fit that followed those would put the floor far too
high.
"""


@dataclass(frozen=True, kw_only=True)
class Law:
    """A fitted power law, floor + scale · (FLOPs / unit)^exponent.

    The first value of each array is the fit to the real results, and the others are bootstrap fits.
    """

    floor: _Floats
    scale: _Floats
    exponent: _Floats
    unit: float
    max_error: float
    """Largest relative distance of a point from the fit."""

    def at(self, flops: float) -> tuple[float, float, float]:
        """Return the law's value at a budget, and the two ends of its 95 % interval."""
        return _with_interval(self.floor + self.scale * (flops / self.unit) ** self.exponent)

    @property
    def exponents(self) -> tuple[float, float, float]:
        """The exponent, and the two ends of its 95 % interval."""
        return _with_interval(self.exponent)


def lowest_point(sizes: Sequence[float], losses: Sequence[float]) -> tuple[float, float]:
    """Return the size and loss at the minimum of a parabola fitted to the loss over log(size).

    If no such minimum lies within the range of ``sizes``, the best measured point is returned.

    >>> [round(value, 6) for value in lowest_point([1, 4, 16], [3.0, 2.0, 3.0])]
    [4.0, 2.0]
    """
    best_loss, best_size = min(zip(losses, sizes, strict=True))
    if len(set(sizes)) >= 3 and np.isfinite(losses).all():
        parabola = np.polyfit(np.log(sizes), losses, 2)
        if parabola[0] > 0:
            log_size_at_minimum = -parabola[1] / (2 * parabola[0])
            if np.log(min(sizes)) < log_size_at_minimum < np.log(max(sizes)):
                return float(np.exp(log_size_at_minimum)), float(np.polyval(parabola, log_size_at_minimum))
    return best_size, best_loss


def fit_power(flops: Sequence[float], values: Sequence[float]) -> Law:
    """Fit a power law without a floor, as a straight line on logarithmic axes."""
    x = np.log(np.divide(flops, min(flops)))
    y = np.log(values)
    fitted = np.asarray(np.polyval(np.polyfit(x, y, 1), x), np.float64)
    exponent, offset = np.polyfit(x, _draws(y, fitted, 2, _MIN_POWER_NOISE), 1)
    error = float(np.abs(np.expm1(y - fitted)).max())
    return Law(
        floor=np.zeros_like(offset), scale=np.exp(offset), exponent=exponent, unit=min(flops), max_error=error
    )


def fit_loss(flops: Sequence[float], losses: Sequence[float]) -> Law:
    """Fit a power law above a non-negative floor (arXiv:2010.14701, section 2)."""
    x = np.divide(flops, min(flops))
    y = np.array(losses, float)
    floor, scale, exponent = _least_squares(x, y[:, None])
    fitted = floor + scale * x**exponent
    floor, scale, exponent = _least_squares(x, _draws(y, fitted, 3, _MIN_LOSS_NOISE * y.mean()))
    error = float(np.abs(fitted / y - 1).max())
    return Law(floor=floor, scale=scale, exponent=exponent, unit=min(flops), max_error=error)


def _least_squares(x: _Floats, y: _Floats) -> tuple[_Floats, _Floats, _Floats]:
    """Return the best floor, scale and exponent for each column of ``y``.

    For a given exponent the problem is linear, so it is solved for each of ``_EXPONENTS``.
    """
    # Shapes: E exponents, N budgets, C columns of results.
    powers = x ** -_EXPONENTS[:, None]  # [E, N]
    centred = powers - powers.mean(axis=1, keepdims=True)
    scales = centred @ y / np.square(centred).sum(axis=1, keepdims=True)  # [E, C]
    floors = y.mean(axis=0) - scales * powers.mean(axis=1, keepdims=True)
    # Where the floor would be negative, fit again with a floor of 0.
    scales = np.where(floors < 0, powers @ y / np.square(powers).sum(axis=1, keepdims=True), scales)
    floors = floors.clip(min=0)
    # For each column, take the exponent with the least squared error.
    errors = np.square(floors[:, None] + scales[:, None] * powers[..., None] - y).sum(axis=1)  # [E, C]
    best_rows = errors.argmin(axis=0)
    columns = np.arange(y.shape[1])
    return floors[best_rows, columns], scales[best_rows, columns], -_EXPONENTS[best_rows]


def _draws(y: _Floats, fitted: _Floats, num_parameters: int, min_noise: float) -> _Floats:
    """Return a matrix whose first column is the real results, and whose other columns are simulated."""
    noise = max(min_noise, np.sqrt(np.square(y - fitted).sum() / max(1, len(y) - num_parameters)))
    draws = fitted[:, None] + noise * np.random.default_rng(0).standard_normal((len(y), _NUM_DRAWS))
    return np.concatenate([y[:, None], draws], axis=1)


def _with_interval(values: _Floats) -> tuple[float, float, float]:
    """Return the first value, which is the real fit, and the 95 % interval of all values."""
    low, high = np.quantile(values, [0.025, 0.975])
    return float(values[0]), float(low), float(high)
