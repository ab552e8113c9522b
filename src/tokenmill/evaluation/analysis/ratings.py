"""A job that rates models from pairwise votes, with Bradley-Terry and Elo ratings.

The input ``votes`` holds JSON lines of the form ``{"first": "a", "second": "b", "winner": "first"}``, where
the winner is ``first``, ``second`` or ``tie``. The output ``ratings/ratings.json`` lists the best model
first.

In the model of Bradley and Terry (1952, "Rank Analysis of Incomplete Block Designs"), the first of two models
wins with probability 1 / (1 + 10^((r₂ - r₁) / 400)). A tie counts as half a win for each. These ratings are
the MAP estimate, and do not depend on the order of the votes. Elo ratings do, so they are averaged over
shuffles.
"""

import json
import math
from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass

import numpy as np
import numpy.typing as npt

from tokenmill import storage
from tokenmill.config.values import check_range
from tokenmill.errors import InputError
from tokenmill.evaluation.metrics import Estimate
from tokenmill.evaluation.tasks.items import read_lines
from tokenmill.evaluation.uncertainty import interval
from tokenmill.run_folder.jobs.job import Task
from tokenmill.run_folder.jobs.ports import Ports, ports, role

CENTRE = 1000.0
"""Mean of all ratings."""
_SCALE = 400 / math.log(10)
"""Rating points per unit of log-odds, so that 400 points mean odds of 10 to 1."""
_POINTS = {"first": 1.0, "second": 0.0, "tie": 0.5}
_MAX_STEPS = 100
Array = npt.NDArray[np.float64]


@dataclass(frozen=True, kw_only=True)
class Vote:
    """Outcome of a comparison of two named models."""

    first: str
    second: str
    points: float
    """Points of the first model: 1 if it won, 0 if it lost, 0.5 for a tie."""


@dataclass(frozen=True, kw_only=True)
class RatingsConfig:
    """Config of the job that rates models from pairwise votes.

    Raises:
        ConfigError: a value is not positive.
    """

    prior_ties: float = 1.0
    """Number of virtual ties of each model with an average model, which keep all ratings finite."""
    elo_step: float = 4.0
    """Elo K-factor: the maximum rating change per vote."""
    elo_orders: int = 100
    """Number of vote shuffles that Elo ratings are averaged over."""
    seed: int = 0
    """Seed of the shuffles."""

    def __post_init__(self) -> None:
        check_range(self, "prior_ties", "elo_step", "elo_orders", above=0)


@role("analysis")
@ports(lambda _: Ports(needs=("votes",), gives=("ratings",)))
def run(config: RatingsConfig, task: Task) -> None:
    """Rate all models that the votes name.

    Raises:
        InputError: a line is not a vote, or there are no votes.
    """
    votes = [
        _vote(line, f"{piece.name}, byte {position}")
        for piece in task.inputs("votes")
        for position, line in read_lines(piece)
    ]
    rated = bradley_terry(votes, config.prior_ties)
    elos = elo(votes, config)
    counts = Counter(name for vote in votes for name in (vote.first, vote.second))
    rows = [
        {
            "model": name,
            "rating": estimate.value,
            "stderr": estimate.stderr,
            "interval": interval(estimate),
            "elo": elos[name],
            "votes": counts[name],
        }
        for name, estimate in rated.items()
    ]
    with task.output("ratings/ratings.json") as file:
        file.write(storage.dump_json(rows, indent=1))
    task.counters.add("votes", len(votes))
    cells = [
        [
            rank,
            name,
            round(rating.value),
            f"± {1.96 * (rating.stderr or 0):.0f}",
            round(elos[name]),
            counts[name],
        ]
        for rank, (name, rating) in enumerate(rated.items(), start=1)
    ]
    columns = ["place", "model", "rating", "95 % interval", "Elo", "votes"]
    task.report.table("Ratings", columns=columns, rows=cells)


def _vote(line: bytes, where: str) -> Vote:
    try:
        row = json.loads(line)
        vote = Vote(first=row["first"], second=row["second"], points=_POINTS[row["winner"]])
    except (ValueError, KeyError, TypeError) as error:
        raise InputError(
            "a line of the votes file is not a valid vote",
            where=where,
            expected='{"first": NAME, "second": NAME, "winner": "first", "second" or "tie"}',
            got=line.decode(errors="replace").strip()[:200],
        ) from error
    if not vote.first or vote.first == vote.second:
        raise InputError(
            "a vote needs two models with different names", where=where, got=f"{vote.first} and {vote.second}"
        )
    return vote


def bradley_terry(votes: Sequence[Vote], prior_ties: float = 1.0) -> dict[str, Estimate]:
    """Return the Bradley-Terry rating of each model by name, best first.

    Newton's method finds the ratings. Their standard errors come from the curvature at the maximum.

    Args:
        votes: at least one vote.
        prior_ties: number of virtual ties of every model with an average model.

    Raises:
        InputError: there are no votes.

    >>> won, lost = (Vote(first="a", second="b", points=points) for points in (1.0, 0.0))
    >>> votes = [won] * 30 + [lost] * 10
    >>> {name: round(estimate.value) for name, estimate in bradley_terry(votes, prior_ties=1e-6).items()}
    {'a': 1095, 'b': 905}
    """
    names = sorted({name for vote in votes for name in (vote.first, vote.second)})
    if not names:
        raise InputError("there are no votes, so the models cannot be rated", where="votes")
    points, games = _tables(votes, names)
    # A strength is a rating in log-odds. Maximize the log-posterior of the strengths by Newton's method.
    strengths = np.zeros(len(names))
    for _ in range(_MAX_STEPS):
        win_chances = 1 / (1 + np.exp(strengths[None, :] - strengths[:, None]))  # [i, j]: that i beats j
        chances_against_average = 1 / (1 + np.exp(-strengths))
        gradient = points - (games * win_chances).sum(1) + prior_ties * (0.5 - chances_against_average)
        prior_information = prior_ties * chances_against_average * (1 - chances_against_average)
        information = _information(games, win_chances, prior_information)
        step = np.linalg.solve(information, gradient)
        # Limit the step size, because a full Newton step overshoots far from the maximum.
        strengths += step * min(1.0, 2.0 / max(np.abs(step).max(), 1e-300))
        if np.abs(step).max() < 1e-10:
            break

    # The inverse of the information is the covariance of the strengths.
    covariance: Array = np.linalg.inv(information).astype(np.float64)
    centring = np.eye(len(names)) - 1 / len(names)  # only differences from the mean are identified
    errors = np.sqrt(np.diag(centring @ covariance @ centring))
    strengths -= strengths.mean()
    rated = {
        name: Estimate(value=CENTRE + _SCALE * float(strength), stderr=_SCALE * float(error))
        for name, strength, error in zip(names, strengths, errors, strict=True)
    }
    return dict(sorted(rated.items(), key=lambda pair: (-pair[1].value, pair[0])))


def _tables(votes: Iterable[Vote], names: Sequence[str]) -> tuple[Array, Array]:
    """Return the total points of each model [M], and the number of votes on each pair [M, M]."""
    indices = {name: index for index, name in enumerate(names)}
    points = np.zeros(len(names))
    games = np.zeros((len(names), len(names)))
    for vote in votes:
        first = indices[vote.first]
        second = indices[vote.second]
        points[first] += vote.points
        points[second] += 1 - vote.points
        games[first, second] += 1
        games[second, first] += 1
    return points, games


def _information(games: Array, win_chances: Array, prior: Array) -> Array:
    """Fisher information [M, M] of the strengths."""
    weights = games * win_chances * (1 - win_chances)
    return np.diag(weights.sum(1) + prior) - weights


def elo(votes: Sequence[Vote], config: RatingsConfig) -> dict[str, float]:
    """Return each model's Elo rating by name, averaged over random orders of the votes."""
    names = sorted({name for vote in votes for name in (vote.first, vote.second)})
    totals = dict.fromkeys(names, 0.0)
    generator = np.random.default_rng(config.seed)
    for _ in range(config.elo_orders):
        ratings = dict.fromkeys(names, CENTRE)
        for index in generator.permutation(len(votes)):
            vote = votes[index]
            change = config.elo_step * (vote.points - win_probability(ratings, vote.first, vote.second))
            ratings[vote.first] += change
            ratings[vote.second] -= change
        for name, rating in ratings.items():
            totals[name] += rating / config.elo_orders
    return totals


def win_probability(ratings: Mapping[str, float], first: str, second: str) -> float:
    """Probability that the first of two models wins.

    >>> win_probability({"a": 1400.0, "b": 1000.0}, "a", "b")
    0.9090909090909091
    """
    return float(1 / (1 + 10 ** ((ratings[second] - ratings[first]) / 400)))
