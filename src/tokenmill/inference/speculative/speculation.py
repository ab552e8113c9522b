"""Speculative decoding: a draft proposes tokens, and the target model verifies them in one pass.

    … t          the sequence, whose last token is not yet in the KV cache
        a b c    draft tokens; the model runs on t a b c and gives a distribution after each
    a b d        new tokens: after b the model chose d, so c is rejected

There are two ways to verify a draft token x. In both, the new tokens follow the target's distribution p.

- If x comes without a distribution, the target samples a token as usual, and x is accepted if it matches.
- If x was sampled from a distribution q, it is accepted with probability min(1, p(x) / q(x)). Otherwise a
  token is sampled from max(p - q, 0) (arXiv:2211.17192, section 2.3; arXiv:2302.01318, algorithm 2).

Draft tokens may form a tree, of which one path is accepted. Node 0 is the sequence's last token, node n the
n-th draft token.
"""

import math
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass
from typing import Any, NamedTuple

import numpy as np

from tokenmill.inference.generation.sampling import Array, draw, greedy_token, uniform

TYPICAL_EPSILON = 0.09
TYPICAL_DELTA = 0.3
"""Constants of typical acceptance, as in Medusa's reference code."""
Choose = Callable[[int, str, Array], int]
"""A function that samples an index, given the step, the purpose of the sample and a distribution."""


class DraftSample(NamedTuple):
    """Draft token with the distribution [V] it was sampled from."""

    token: int
    distribution: Any
    """The distribution as a NumPy array, or as a tensor if sampling runs on a GPU."""


@dataclass(frozen=True, kw_only=True)
class DraftTokens:
    """Draft tokens of one sequence."""

    ids: tuple[int, ...] = ()
    parents: tuple[int, ...] = ()
    """The parent node of each draft token. Empty if the tokens form a chain."""
    drawn: tuple[DraftSample, ...] = ()
    """For a sampled chain, the sample behind each token, plus one for the position after the last.

    Empty otherwise.
    """
    is_typical: bool = False
    """Whether to use typical acceptance, which accepts any draft token that is probable enough.

    This changes the output distribution.
    """

    def after(self, place: int) -> dict[int, int]:
        """Return the children of the node ``place``, as a mapping from token to node number."""
        parents = self.parents or range(len(self.ids))
        pairs = enumerate(zip(self.ids, parents, strict=True), start=1)
        return {token: number for number, (token, parent) in pairs if parent == place}


@dataclass(frozen=True, kw_only=True)
class SeededSampler:
    """Stateless sampler, keyed by a request's seed and name."""

    seed: int
    name: str

    def __call__(self, step: int, purpose: str, probabilities: Array) -> int:
        """Sample an index. An empty ``purpose`` uses the same random number as decoding without a draft."""
        return draw(probabilities, self.uniform(step, purpose))

    def uniform(self, step: int, purpose: str) -> float:
        """Return the seeded uniform number for a step and a purpose."""
        return uniform(self.seed, f"{self.name}\0{purpose}" if purpose else self.name, step)


def new_tokens(
    model_of: Callable[[int], Array], guesses: DraftTokens, first: int, choose: Choose
) -> Iterator[tuple[int, int]]:
    """Verify draft tokens, and yield each new token as (the node that it follows, the token).

    At least one token is yielded.

    Args:
        model_of: returns the target distribution [V] at a node, after temperature, top-k and top-p.
        guesses: the draft tokens to verify.
        first: number of tokens generated so far.
        choose: samples an index from a distribution, as ``SeededSampler`` does.
    """
    node: int | None = 0
    step = first
    while node is not None:
        target = model_of(node)
        children = guesses.after(node)
        typical = _typical(target, children) if guesses.is_typical else None
        drawn = guesses.drawn[node] if guesses.drawn else None
        token = _next_token(target, drawn, step, choose) if typical is None else typical
        yield node, token
        node = children.get(token)  # None if no draft token matches, which ends the verification
        step += 1


def greedy_tokens(
    logits_of: Callable[[int], Array], guesses: DraftTokens, where: str = ""
) -> Iterator[tuple[int, int]]:
    """Verify draft tokens greedily from logits, and yield (node, token) as ``new_tokens`` does.

    Raises the errors of ``greedy_token``.
    """
    node: int | None = 0
    while node is not None:
        token = greedy_token(logits_of(node), where)
        yield node, token
        node = guesses.after(node).get(token)


def _typical(target: Array, draft_ids: Iterable[int]) -> int | None:
    """Return the most probable draft token x if typical acceptance accepts it, and None otherwise.

    It is accepted if p(x) > min(ε, δ e^-H(p)), where p is ``target`` (arXiv:2401.10774, section 2.3.1).
    """
    best = max(draft_ids, key=lambda token: target[token], default=None)
    possible = target[target > 0]
    entropy = -float((possible * np.log(possible)).sum())
    limit = min(TYPICAL_EPSILON, TYPICAL_DELTA * math.exp(-entropy))
    return best if best is not None and target[best] > limit else None


def _next_token(target: Array, drawn: DraftSample | None, step: int, choose: Choose) -> int:
    """Sample from the target distribution, keeping the draft's token as often as that allows."""
    if drawn is None:
        return choose(step, "", target)
    token, draft = drawn
    acceptance = min(target[token] / draft[token], 1.0)
    residual = np.maximum(target - draft, 0.0)
    if choose(step, "keep", np.array([1.0 - acceptance, acceptance])) or not residual.any():
        return token
    return choose(step, "", residual)
