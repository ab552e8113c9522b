"""Evaluation metrics with standard errors: accuracies, soft scores and bits per byte.

A *normalisation* says how the log-probabilities of an item's choices are compared:

- ``raw``: unchanged.
- ``per_character``, ``per_byte``, ``per_token``: divided by the choice's length. A leading space counts
  neither as a character nor as a byte.
- ``mutual_information``: minus the choice's unconditional log-probability (arXiv 2104.08315).
- ``partial``: if all choices share a suffix, minus the log-probability of the part before the suffix
  (arXiv 1806.02847).

Ties go to the first choice. A choice without scored tokens wins if it is the first and loses otherwise, as in
nanochat's scorer of CORE. Sums are exactly rounded (``math.fsum``), so no metric depends on item order or
sharding.
"""

import math
from collections.abc import Sequence
from dataclasses import dataclass
from types import MappingProxyType
from typing import Any

from tokenmill.errors import InputError

Record = dict[str, Any]
"""The model's output for one item, problem or text, stored as one line of a details file."""

NORMALISATIONS = ("raw", "per_character", "per_byte", "per_token")
SUBTRACTED = MappingProxyType({"mutual_information": "bare_logprobs", "partial": "opening_logprobs"})
"""The normalisations that only some items support, each with the field that it subtracts."""


@dataclass(frozen=True, kw_only=True)
class Estimate:
    """A value with its standard error."""

    value: float
    stderr: float | None
    """The standard error, or None if there is only one observation."""

    def sigma_above(self, baseline: float, spread: float) -> float | None:
        """Return how many times ``spread`` the value lies above ``baseline``, or None if ``spread`` is 0."""
        return (self.value - baseline) / spread if spread else None


@dataclass(frozen=True, kw_only=True)
class ChoiceScores:
    """Log-probabilities of the choices of one item."""

    gold: int
    """Index of the right choice."""
    logprobs: tuple[float, ...]
    """Log-probability of each choice given the query, in nats."""
    num_characters: tuple[int, ...]
    """Characters of each choice, a leading space not counted."""
    num_bytes: tuple[int, ...]
    """UTF-8 bytes of each choice, a leading space not counted."""
    num_tokens: tuple[int, ...]
    """Scored tokens of each choice."""
    also_right: tuple[int, ...] = ()
    """Indices of further choices that also count as right."""
    bare_logprobs: tuple[float, ...] = ()
    """Unconditional log-probability of each choice. Empty if it was not measured."""
    opening_logprobs: tuple[float, ...] = ()
    """Log-probability of each choice up to the suffix that all choices share. Empty without a suffix."""
    is_greedy: bool = False
    """For an item with a single choice, whether greedy decoding generates that choice."""

    @property
    def right(self) -> tuple[int, ...]:
        """The indices of all right choices."""
        return (self.gold, *self.also_right)

    def normalised(self, normalisation: str) -> tuple[float, ...]:
        """Return the score of each choice under a normalisation from ``NORMALISATIONS`` or ``SUBTRACTED``."""
        if normalisation in SUBTRACTED:
            pairs = zip(self.logprobs, getattr(self, SUBTRACTED[normalisation]), strict=True)
            return tuple(logprob - offset for logprob, offset in pairs)
        lengths = {
            "raw": (1,) * len(self.logprobs),
            "per_character": self.num_characters,
            "per_byte": self.num_bytes,
            "per_token": self.num_tokens,
        }[normalisation]
        # A choice without scored tokens loses, unless it is the first.
        return tuple(
            -math.inf if index and not self.num_tokens[index] else logprob / max(length, 1)
            for index, (logprob, length) in enumerate(zip(self.logprobs, lengths, strict=True))
        )


def choice_scores(record: Record) -> ChoiceScores:
    """Extract the scores of the choices from a multiple-choice record."""
    keys = ("logprobs", "num_characters", "num_bytes", "num_tokens")
    return ChoiceScores(
        gold=record["gold"],
        also_right=tuple(record.get("also_right", ())),
        **{key: tuple(record.get(key, ())) for key in SUBTRACTED.values()},
        is_greedy=len(record["logprobs"]) == 1 and record["greedy"][0],
        **{key: tuple(record[key]) for key in keys},
    )


def correct(scores: ChoiceScores, normalisation: str) -> float:
    """Return 1 if the best-scoring choice is right, and 0 otherwise.

    An item with a single choice is right if greedy decoding generates that choice.

    >>> scores = ChoiceScores(
    ...     gold=1, logprobs=(-4.0, -6.0), num_characters=(4, 12), num_bytes=(4, 12), num_tokens=(1, 3)
    ... )
    >>> correct(scores, "raw"), correct(scores, "per_character")
    (0.0, 1.0)
    """
    values = scores.normalised(normalisation)
    if len(values) == 1:
        return float(scores.is_greedy)
    return float(values.index(max(values)) in scores.right)


def soft_score(scores: ChoiceScores, normalisation: str) -> float:
    """Return the softmax probability of the right choices, or the probability of a single choice.

    >>> scores = ChoiceScores(
    ...     gold=0, logprobs=(0.0, 0.0), num_characters=(1, 1), num_bytes=(1, 1), num_tokens=(1, 1)
    ... )
    >>> soft_score(scores, "raw")
    0.5
    """
    values = scores.normalised(normalisation)
    if len(values) == 1:
        return math.exp(values[0])
    weights = _exponentiate(values)
    return math.fsum(weights[index] for index in scores.right) / math.fsum(weights)


def probabilities(scores: ChoiceScores) -> list[float]:
    """Return the probability of each choice, given that the answer is one of the choices."""
    weights = _exponentiate(scores.logprobs)
    total = math.fsum(weights)
    return [weight / total for weight in weights]


def _exponentiate(values: Sequence[float]) -> list[float]:
    """Return the numerators of a softmax, scaled so that the largest is 1."""
    max_value = max(values)
    return [math.exp(value - max_value) for value in values]


def mean(values: Sequence[float]) -> Estimate:
    """Mean with the standard error of the sample mean.

    >>> mean([0.0, 4.0])
    Estimate(value=2.0, stderr=2.0)
    """
    num_values = len(values)
    average = math.fsum(values) / num_values
    if num_values < 2:
        return Estimate(value=average, stderr=None)
    squares = math.fsum((value - average) ** 2 for value in values)
    return Estimate(value=average, stderr=math.sqrt(squares / (num_values - 1) / num_values))


def mean_of(estimates: Sequence[Estimate]) -> Estimate:
    """Mean of independent estimates, each with the same weight."""
    num_estimates = len(estimates)
    errors = [estimate.stderr for estimate in estimates if estimate.stderr is not None]
    stderr = math.hypot(*errors) / num_estimates if len(errors) == num_estimates else None
    return Estimate(value=math.fsum(estimate.value for estimate in estimates) / num_estimates, stderr=stderr)


def ratio(numerators: Sequence[float], denominators: Sequence[float]) -> Estimate:
    """Ratio of two sums over the same units, with the standard error of the ratio estimator.

    The error is linearised (delta method): sqrt(n / (n - 1) * sum (x - r y)^2) / sum y, after
    Cochran, "Sampling Techniques", 3rd edition, section 6.4.
    """
    num_units = len(numerators)
    total = math.fsum(denominators)
    value = math.fsum(numerators) / total
    if num_units < 2:
        return Estimate(value=value, stderr=None)
    squared_residuals = math.fsum((x - value * y) ** 2 for x, y in zip(numerators, denominators, strict=True))
    return Estimate(value=value, stderr=math.sqrt(num_units / (num_units - 1) * squared_residuals) / total)


def random_baseline(scores: Sequence[ChoiceScores]) -> tuple[float, float]:
    """Return the expected accuracy of random guessing, and the standard deviation of that accuracy."""
    # An item with a single choice must be generated exactly, so guessing never gets it right.
    chances = [len(item.right) / len(item.logprobs) if len(item.logprobs) > 1 else 0.0 for item in scores]
    variance = math.fsum(chance * (1 - chance) for chance in chances)
    return math.fsum(chances) / len(chances), math.sqrt(variance) / len(chances)


def bits_per_byte(logprobs: Sequence[float], num_bytes: Sequence[int]) -> Estimate:
    """Cross-entropy in bits per UTF-8 byte, from each text's log-probability in nats and its size."""
    return ratio([-logprob / math.log(2) for logprob in logprobs], list(num_bytes))


def perplexity(logprobs: Sequence[float], num_tokens: Sequence[int]) -> Estimate:
    """Return the perplexity, the exponential of the mean token loss in nats.

    Unlike bits per byte, it depends on the tokenizer.

    Raises:
        InputError: the perplexity overflows a float.
    """
    nats = ratio([-logprob for logprob in logprobs], list(num_tokens))
    try:
        value = math.exp(nats.value)
    except OverflowError as error:
        raise InputError(
            "the perplexity is too large for a float",
            got=f"exp({nats.value:.0f})",
            fix="use an earlier checkpoint: training has diverged",
        ) from error
    return Estimate(value=value, stderr=None if nats.stderr is None else value * nats.stderr)
