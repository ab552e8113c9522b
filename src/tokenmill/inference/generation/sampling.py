"""Choose the next token from logits: penalties, greedy decoding, temperature, top-k, top-p and min-p.

A token is sampled by inverting the cumulative distribution, in float64, at a uniform number that depends only
on the seed, the request's name and the step. ``gpu.sampling`` does the same on a GPU. A sample therefore does
not depend on the device's random generator, on the batch, or on the number of workers.

Top-p keeps the smallest set of most probable tokens whose probability reaches p (Holtzman et al. 2020, "The
Curious Case of Neural Text Degeneration", arXiv 1904.09751, section 3.1). As in transformers, the order is
penalties, temperature, top-k, top-p.
"""

import hashlib
import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field

import numpy as np
import numpy.typing as npt

from tokenmill.config.values import added, check_range
from tokenmill.errors import InputError

Array = npt.NDArray[np.float64]
_MIN_EXPONENT = -60.0
"""Lower bound for the exponent of an approximate float32 weight in ``_find_nucleus``.

Weights below e to this power change no sum, and far smaller ones are slow to compute in float32.
"""
_REMOTE_NATS = 10.0
"""``rough_probability`` ignores tokens whose logit is more than this far below the largest.

That is most tokens, and when a model is confident they have little probability together.
"""
_TAIL_ERROR = 2e-5
"""Bound on the relative error of a float32 sum of weights, mostly from rounding the exponents."""
_SUM_ERROR = 1e-9
"""Bound on the relative error of a running sum over a vocabulary in float64."""
_FLOAT32_TEMPERATURES = (1e-30, 1e30)
"""The range of temperatures that can safely be rounded to float32."""


@dataclass(frozen=True, kw_only=True)
class SamplingConfig:
    """Sampling options."""

    temperature: float = 0.0
    """Sampling temperature, which divides the logits. 0 means greedy decoding."""
    top_k: int = 0
    """Sample only from this many most probable tokens. 0 keeps all."""
    top_p: float = 1.0
    """Sample only from the most probable tokens that together reach this probability, in (0, 1]."""
    min_p: float = added(0.0)
    """Drop tokens whose probability is below this share of the largest. Applied after top-k and top-p."""
    seed: int = 0
    """Sampling seed."""

    def check(self) -> None:
        """Raise ConfigError if a value is out of range."""
        check_range(self, "temperature", at_least=0, finite=True)
        check_range(self, "top_k", at_least=0)
        check_range(self, "top_p", above=0, at_most=1)
        check_range(self, "min_p", at_least=0, at_most=1)


@dataclass(frozen=True, kw_only=True)
class Penalties:
    """Repetition penalties and a logit bias, which change the logits of individual tokens.

    A logit is first scaled by ``repetition`` (Keskar et al. 2019, arXiv 1909.05858, section 4.1). For a token
    that was generated c times, c * frequency + (c > 0) * presence is then subtracted, as in OpenAI's API.

    >>> Penalties(repetition=2.0, frequency=0.5, bias={2: 1.0}).apply(np.array([-1.0, 4.0, 0.0]), [0], [1, 1])
    array([-2.,  1.,  1.])
    """

    presence: float = 0.0
    frequency: float = 0.0
    repetition: float = 1.0
    """Divides the positive logits of tokens in the prompt or the output, and multiplies the negative ones."""
    bias: Mapping[int, float] = field(default_factory=dict)
    """The value added to a token's logit, by token id."""

    def __bool__(self) -> bool:
        """Whether any logit may change."""
        return bool(self.presence or self.frequency or self.repetition != 1 or self.bias)

    def terms(self, prompt: Sequence[int], generated: Sequence[int]) -> tuple[npt.NDArray[np.int64], Array]:
        """Return the ids [T] whose logits change, and the repetition factor and offset of each, [2, T]."""
        generated_ids, counts = np.unique(np.array(generated, np.int64), return_counts=True)
        repeated_ids = (
            np.union1d(np.array(prompt, np.int64), generated_ids) if self.repetition != 1 else generated_ids
        )
        biased_ids = np.array(list(self.bias), np.int64)
        ids = np.union1d(repeated_ids, biased_ids)
        terms = np.stack([np.ones(len(ids)), np.zeros(len(ids))])
        terms[0, ids.searchsorted(repeated_ids)] = self.repetition
        terms[1, ids.searchsorted(generated_ids)] -= counts * self.frequency + self.presence
        terms[1, ids.searchsorted(biased_ids)] += list(self.bias.values())
        return ids, terms

    def apply(self, logits: Array, prompt: Sequence[int], generated: Sequence[int]) -> Array:
        """Return a float64 copy of the logits [V] with the penalties and the bias applied."""
        ids, (factors, offsets) = self.terms(prompt, generated)
        changed = logits.astype(np.float64)
        original = changed[ids]
        changed[ids] = np.where(original > 0, original / factors, original * factors) + offsets
        return changed


def uniform(seed: int, request: str, step: int) -> float:
    """Return a uniform number in [0, 1) that depends only on seed, request name and token index.

    >>> uniform(0, "a", 0) == uniform(0, "a", 0) != uniform(0, "a", 1)
    True
    """
    digest = hashlib.sha256(f"{seed}\0{request}\0{step}".encode()).digest()
    return (int.from_bytes(digest[:8], "big") >> 11) / (1 << 53)


def logits_error(where: str = "") -> InputError:
    """Return the error for logits from which no token can be chosen. All devices use this error."""
    return InputError(
        "the model returned logits that are not finite, or the mask allows no token",
        where=where,
        fix="use an earlier checkpoint if training has diverged, or try --dtype float32",
    )


def greedy_token(logits: Array, where: str = "") -> int:
    """Return the id of the largest of the logits [V]. Ties go to the lower id.

    Raises:
        InputError: a logit is NaN, or the largest is infinite. ``where`` names the request in the error.
    """
    token = int(logits.argmax())
    # NumPy's argmax stops at the first NaN, so this one value shows whether the row has any.
    if not math.isfinite(logits[token]):
        raise logits_error(where)
    return token


def rough_probability(logits: Array, best: int) -> float:
    """Approximate the probability of the greedy token at temperature 1, ignoring very unlikely tokens.

    >>> round(rough_probability(np.log([0.1, 0.3, 0.6]), 2), 4)
    0.6
    """
    largest = logits[best]
    return 1 / float(np.exp(logits[logits >= largest - _REMOTE_NATS] - largest).sum())


def distribution(logits: Array, config: SamplingConfig, where: str = "") -> Array:
    """Return the float64 probabilities [V] after temperature, top-k, top-p and min-p.

    Ties go to the lower id. Raises the errors of ``greedy_token``.

    >>> config = SamplingConfig(temperature=1.0, top_k=2)
    >>> distribution(np.log([0.1, 0.3, 0.6]), config).round(3).tolist()
    [0.0, 0.333, 0.667]
    """
    probabilities = np.zeros(len(logits))
    best = greedy_token(logits, where)
    if config.temperature == 0:
        probabilities[best] = 1.0
        return probabilities
    if not config.top_k and config.top_p == 1:
        weights = _weights(logits, logits[best], config)
        if config.min_p:
            weights[weights < config.min_p] = 0.0
        weights /= weights.sum()
        return weights
    # Top-p without top-k has a fast path. If it does not apply or gives up, sort the tokens.
    ids = None if config.top_k else _find_nucleus(logits, logits[best], config)
    if ids is None:
        ids = _top_k(logits, config.top_k or len(logits))
        if config.top_p < 1:
            shares = _weights(logits[ids], logits[best], config)
            shares /= shares.sum()
            # A token is kept if the tokens before it have not reached p, so the first is always kept.
            ids = ids[np.cumsum(shares) - shares < config.top_p]
    kept_weights = _weights(logits[ids], logits[best], config)
    kept_weights[kept_weights < config.min_p] = 0.0
    probabilities[ids] = kept_weights / kept_weights.sum()
    return probabilities


def _weights(logits: Array, largest: float, config: SamplingConfig) -> Array:
    """Return unnormalized float64 probabilities at the config's temperature, with 1 as the largest."""
    with np.errstate(over="ignore"):  # a tiny temperature gives -inf, which is a weight of 0
        return np.exp((logits.astype(np.float64) - largest) / config.temperature)


def _find_nucleus(logits: Array, largest: float, config: SamplingConfig) -> npt.NDArray[np.int64] | None:
    """Return the ids that top-p keeps, without sorting the whole vocabulary.

    Tokens with a probability below (1 - p) / V have less than 1 - p together, so none of them is kept. Only
    the sum of this tail matters, and float32 nearly always gives it precisely enough. Returns None if
    rounding could change the result, and the caller then sorts all tokens.
    """
    if not _FLOAT32_TEMPERATURES[0] < config.temperature < _FLOAT32_TEMPERATURES[1]:
        return None
    with np.errstate(over="ignore"):
        exponents = np.subtract(logits, largest, dtype=np.promote_types(logits.dtype, np.float32))
        exponents *= 1 / config.temperature
    rough_weights = np.exp(exponents.clip(_MIN_EXPONENT, 0.0), dtype=np.float32)
    min_candidate_exponent = math.log((1 - config.top_p) * float(rough_weights.sum()) / len(logits))
    ids = np.flatnonzero(exponents >= min(min_candidate_exponent, 0.0))
    rough_weights[ids] = 0.0
    tail_weight = float(rough_weights.sum())
    # Sort only the candidates, and find the one at which the cumulative weight reaches the goal.
    candidates = logits[ids]
    descending = np.sort(candidates)[::-1]
    cumulative = np.cumsum(_weights(descending, largest, config))
    goal = config.top_p * (cumulative[-1] + tail_weight)
    error = _TAIL_ERROR * tail_weight + _SUM_ERROR * goal
    cutoff, upper_cutoff = cumulative.searchsorted([goal - error, goal + error])
    if cutoff != upper_cutoff or cutoff == len(ids):
        return None
    # Keep all candidates above the cutoff, and as many ties as needed, lowest ids first.
    is_kept = candidates > descending[cutoff]
    ties = np.flatnonzero(candidates == descending[cutoff])
    is_kept[ties[: cutoff + 1 - np.count_nonzero(is_kept)]] = True
    nucleus: npt.NDArray[np.int64] = ids[is_kept]
    return nucleus


def _top_k(logits: Array, count: int) -> npt.NDArray[np.int64]:
    """Return the ids of the ``count`` most probable tokens, in descending order. Ties go to the lower id."""
    if count < len(logits):
        threshold = np.partition(logits, len(logits) - count)[len(logits) - count]
        ids = np.flatnonzero(logits >= threshold)
    else:
        ids = np.arange(len(logits))
    return ids[np.argsort(-logits[ids], kind="stable")][:count]


def choose(logits: Array, config: SamplingConfig, uniform_number: float) -> int:
    """Sample a token id from logits [V], with a number from ``uniform``."""
    return draw(distribution(logits, config), uniform_number)


def draw(probabilities: Array, uniform_number: float) -> int:
    """Evaluate the inverse CDF of unnormalised probabilities [V] at a number in [0, 1)."""
    possible = np.flatnonzero(probabilities > 0)  # ten times as fast as without the comparison
    cumulative = np.cumsum(probabilities[possible])
    index = int(np.searchsorted(cumulative, uniform_number * cumulative[-1], side="right"))
    return int(possible[min(index, len(possible) - 1)])
