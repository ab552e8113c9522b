"""Speculative decoding: a draft guesses the next tokens, the model reads them all in one pass.

    … t          the text, whose last token the model has not read
        a b c    guesses; the model reads t a b c and gives a distribution behind each of them
    a b d        new tokens: behind b the model chose d, so that c is dropped

A token is chosen as without a draft, and a guess stays where it is the one chosen. With guesses that were
drawn from a distribution q, the model's being p, a guess x stays with probability min(1, p(x) / q(x)), and
else max(p - q, 0) chooses (arXiv:2211.17192, section 2.3; arXiv:2302.01318, algorithm 2). Either way tokens
have the distribution p, that is, the model's own.

Several tokens may be guessed for one place: guesses are then a tree, and the text follows one of its paths.
"""

import math
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass
from typing import NamedTuple

import numpy as np

from tokenmill.inference.sampling import Array, draw, uniform

_EPSILON, _DELTA = 0.09, 0.3
"""Constants of typical acceptance, as in Medusa's own code for texts."""
Choose = Callable[[int, str, Array], int]
"""Draws a place of a distribution, given the number of the token in its text and the name of the draw."""


class Drawn(NamedTuple):
    """A guess that was drawn."""

    token: int
    """The guess."""
    distribution: Array
    """Distribution that it was drawn from, [V]."""


@dataclass(frozen=True, kw_only=True)
class Guesses:
    """Tokens that may follow a text."""

    ids: tuple[int, ...] = ()
    """Those that the model reads."""
    parents: tuple[int, ...] = ()
    """For each of them which stands before it: 0 for the end of the text, n for the n-th guess; empty: they
    stand one behind the other."""
    drawn: tuple[Drawn, ...] = ()
    """Where they were drawn one behind the other, how each was, and the one that would follow; else empty."""
    is_typical: bool = False
    """Accept every guess that is likely enough: texts then have not the probabilities of the model."""

    def after(self, place: int) -> dict[int, int]:
        """Guesses behind the end of the text, 0, or behind the n-th guess: token -> number."""
        parents = self.parents or range(len(self.ids))
        pairs = enumerate(zip(self.ids, parents, strict=True), start=1)
        return {token: number for number, (token, parent) in pairs if parent == place}


@dataclass(frozen=True, kw_only=True)
class Draws:
    """Draws of a text, each a function of its arguments alone."""

    seed: int
    """Seed of the request."""
    name: str
    """Name of the request."""

    def __call__(self, step: int, purpose: str, probabilities: Array) -> int:
        """Draw a place; without a purpose with the number that plain decoding uses."""
        name = f"{self.name}\0{purpose}" if purpose else self.name
        return draw(probabilities, uniform(self.seed, name, step))


def new_tokens(
    model_of: Callable[[int], Array], guesses: Guesses, first: int, choose: Choose
) -> Iterator[tuple[int, int]]:
    """Next tokens of a text, one at least, each behind the number of the guess that it follows.

    Args:
        model_of: the model's distribution [V] behind the text, 0, or the n-th guess, after temperature, top-k
            and top-p.
        guesses: what the model has read.
        first: number of the first new token in its text.
        choose: draws.
    """
    place: int | None = 0
    step = first
    while place is not None:
        model, after = model_of(place), guesses.after(place)
        typical = _typical(model, after) if guesses.is_typical else None
        drawn = guesses.drawn[place] if guesses.drawn else None
        token = _next_token(model, drawn, step, choose) if typical is None else typical
        yield place, token
        place, step = after.get(token), step + 1


def greedy_tokens(logits_of: Callable[[int], Array], guesses: Guesses) -> Iterator[tuple[int, int]]:
    """``new_tokens`` at temperature 0, from scores: it needs no distribution and no draw."""
    place: int | None = 0
    while place is not None:
        token = int(logits_of(place).argmax())
        yield place, token
        place = guesses.after(place).get(token)


def _typical(model: Array, guesses: Iterable[int]) -> int | None:
    """The likeliest guess x, if p(x) > min(ε, δ e^-H(p)) (arXiv:2401.10774, section 2.3.1)."""
    best = max(guesses, key=lambda token: model[token], default=None)
    possible = model[model > 0]
    entropy = -float((possible * np.log(possible)).sum())
    limit = min(_EPSILON, _DELTA * math.exp(-entropy))
    return best if best is not None and model[best] > limit else None


def _next_token(model: Array, drawn: Drawn | None, step: int, choose: Choose) -> int:
    """A token of the model's distribution, the drawn one as often as possible."""
    if drawn is None:
        return choose(step, "", model)
    token, draft = drawn
    share = min(model[token] / draft[token], 1.0)
    rest = np.maximum(model - draft, 0.0)
    if choose(step, "keep", np.array([1.0 - share, share])) or not rest.any():
        return token
    return choose(step, "", rest)
