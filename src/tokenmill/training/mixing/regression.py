"""Mixing laws: fit the loss as a function of the mixture weights, and find the weights that minimise it.

    loss(x) = floor + exp(slopes · x)        one law for each target (arXiv:2403.16952)

The jobs ``design`` and ``fit`` of the recipe ``mixture`` call this module. A *cap* is the largest weight that
a source may have, and the *natural* shares are proportional to the sources' sizes. The Huber loss of the fit
and the KL term of the proposal follow Olmix (github.com/allenai/olmix).

Shapes: R runs, S sources, T targets.
"""

from collections.abc import Sequence
from dataclasses import dataclass

import numpy as np
from numpy.typing import NDArray

Floats = NDArray[np.float64]
_HUBER_DELTA = 0.02
_STRENGTHS = (0.5, 5.0)
"""Range of the mean Dirichlet concentration of a source: from a few dominant sources to similar shares."""
_NUM_FLOORS = 12
_NUM_FOLDS = 6
_FIT_STEPS = 6
_PROPOSAL_STEPS = 500
_MAX_EXPONENT = 30.0


@dataclass(frozen=True, kw_only=True)
class MixingLaw:
    """The loss on one target as a function of the mixture weights: ``floor + exp(slopes · weights)``."""

    floor: float
    slopes: Floats
    """[S]: the coefficient of each source's weight in the exponent."""

    def at(self, weights: Floats) -> Floats:
        """Return the predicted losses [R] for mixture weights [R, S]."""
        return self.floor + np.exp(np.minimum(weights @ self.slopes, _MAX_EXPONENT))


def capped(weights: Floats, caps: Floats) -> Floats:
    """Scale positive weights to a sum of 1 without exceeding their caps.

    The excess over a cap goes to the other weights in proportion. The caps must add up to 1 or more.

    >>> capped(np.array([2.0, 1.0, 1.0]), np.array([0.2, 1.0, 1.0])).tolist()
    [0.2, 0.4, 0.4]
    """
    is_at_cap = np.zeros(len(weights), bool)
    while not is_at_cap.all():
        remaining_share = max(0.0, 1 - caps[is_at_cap].sum())
        result: Floats = np.where(is_at_cap, caps, weights * remaining_share / weights[~is_at_cap].sum())
        if (result <= caps).all():
            return result
        is_at_cap |= result > caps
    return caps


def sample_weights(natural: Floats, caps: Floats, num_runs: int, seed: int) -> Floats:
    """Sample mixture weights [R, S] from Dirichlet distributions, within the caps.

    Their mean is halfway between natural and equal shares, so that small sources vary enough to be measured.
    """
    random = np.random.default_rng(seed)
    mean = (natural * len(natural) + 1) / 2
    samples = (random.dirichlet(mean * strength) for strength in np.geomspace(*_STRENGTHS, num_runs))
    return np.array([capped(sample + 1e-9, caps) for sample in samples])


def fit_mixing_law(weights: Floats, losses: Floats) -> MixingLaw:
    """Fit the mixing law with the least Huber loss to mixture weights [R, S] and their losses [R].

    The floor is searched on three successively finer grids below the lowest loss.
    """
    lowest = float(losses.min())
    # A gap is the distance of a candidate floor below the lowest loss.
    gaps = np.geomspace(1e-3 * lowest, lowest, _NUM_FLOORS)
    for _ in range(3):
        laws = [_with_floor(weights, losses, lowest - gap) for gap in gaps]
        best = int(np.argmin([_huber(law.at(weights) - losses) for law in laws]))
        gaps = np.geomspace(gaps[max(best - 1, 0)], gaps[min(best + 1, _NUM_FLOORS - 1)], _NUM_FLOORS)
    return laws[best]


def _with_floor(weights: Floats, losses: Floats, floor: float) -> MixingLaw:
    """Fit the slopes for a given floor, by a log-linear fit and then reweighted Gauss-Newton steps."""
    excess = losses - floor
    law = MixingLaw(floor=floor, slopes=_solve(weights, np.log(excess), excess))
    for _ in range(_FIT_STEPS):
        predicted = law.at(weights)
        errors = losses - predicted
        huber_weights = np.sqrt(_HUBER_DELTA / np.maximum(np.abs(errors), _HUBER_DELTA))
        step = _solve(weights * (predicted - floor)[:, None], errors, huber_weights)
        law = MixingLaw(floor=floor, slopes=law.slopes + step)
    return law


def _solve(rows: Floats, values: Floats, scales: Floats) -> Floats:
    """Solve a least squares problem in which each row is weighted by ``scales``."""
    return np.asarray(np.linalg.lstsq(rows * scales[:, None], values * scales, rcond=1e-6)[0], np.float64)


def _huber(errors: Floats) -> float:
    """Return the sum of the Huber losses of the errors."""
    inner = np.minimum(np.abs(errors), _HUBER_DELTA)
    return float((inner * (np.abs(errors) - inner / 2)).sum())


def cross_validate(weights: Floats, losses: Floats) -> Floats:
    """Return the loss of each run [R] as predicted by a law that was fitted without that run."""
    folds = np.arange(len(losses)) % _NUM_FOLDS
    predicted = np.zeros(len(losses))
    for fold in np.unique(folds):
        is_held_out = folds == fold
        predicted[is_held_out] = fit_mixing_law(weights[~is_held_out], losses[~is_held_out]).at(
            weights[is_held_out]
        )
    return predicted


def propose_weights(laws: Sequence[MixingLaw], natural: Floats, caps: Floats, kl_weight: float) -> Floats:
    """Return the weights [S] within the caps that minimise mean loss + kl_weight · KL(weights ‖ natural).

    The problem is convex, and is solved by mirror descent.
    """
    slopes = np.array([law.slopes for law in laws])

    def cost(x: Floats) -> float:
        return float(np.exp(slopes @ x).mean() + kl_weight * x @ np.log(x / natural))

    best = natural
    step_size = 1.0
    for _ in range(_PROPOSAL_STEPS):
        gradient = np.exp(slopes @ best) @ slopes / len(laws) + kl_weight * np.log(best / natural)
        factors = np.exp(-np.minimum(step_size * (gradient - gradient.min()), _MAX_EXPONENT))
        candidate = np.maximum(capped(best * factors, caps), 1e-12)
        # Accept a step that lowers the cost and try a larger one next. Otherwise halve the step size.
        if cost(candidate) < cost(best):
            best = candidate
            step_size = step_size * 1.2
        else:
            step_size = step_size / 2
    return best
