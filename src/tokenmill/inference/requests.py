"""Scoring requests, and their layout in rows and batches.

``Engine`` takes these requests, for example from evaluation jobs. All continuations of one context share a
*row* of tokens: first the context, then each continuation without its last token. A continuation attends
only to the context and to itself, and its positions restart after the context::

    context       c0 c1 c2        positions  0 1 2
    continuation  a0 a1 a2        row        c0 c1 c2 a0 a1 b0        positions  0 1 2 3 4 3
    continuation  b0 b1           scored at        c2 a0 a1 b0        so c2 predicts a0 and b0

Only scored positions go through the output layer. The result equals that of one forward pass per
continuation. A prefix that several requests share is left out of their rows, and is prefilled once into a KV
cache.
"""

import itertools
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace

from tokenmill.errors import InputError

Ids = tuple[int, ...]

ROW_MULTIPLE = 16
"""The number of rows in a matmul is padded to a multiple of this value.

On common CPUs the rounding of a row then does not depend on the number of rows, so results do not change with
the batch.
"""

SHORT_ROW = 384
"""Row length up to which explicit attention scores are faster on a CPU than torch's fused kernel."""


@dataclass(frozen=True, kw_only=True)
class ScoreRequest:
    """Context and continuations to score."""

    context: Ids
    """Token ids, at least one."""
    continuations: tuple[Ids, ...]
    """Token ids of each continuation, at least one each."""
    num_shared: int = 0
    """Length of a prefix shared with other requests, which is prefilled once."""

    @property
    def prefix(self) -> Ids:
        """The tokens shared with other requests. The context's last token is never part of the prefix."""
        return self.context[: min(self.num_shared, len(self.context) - 1)]

    @property
    def is_branched(self) -> bool:
        """Whether a causal mask is not enough to keep the continuations apart in their row.

        That is the case when at least two continuations have more than one token.
        """
        return sum(len(continuation) > 1 for continuation in self.continuations) > 1

    def fit(self, seq_len: int) -> "ScoreRequest":
        """Truncate the context on the left so that the longest continuation fits.

        Raises:
            InputError: a continuation leaves no room for any context.
        """
        max_context_len = seq_len + 1 - max(len(continuation) for continuation in self.continuations)
        if max_context_len < 1:
            raise InputError(
                "a continuation is longer than the model's limit",
                expected=f"at most {seq_len} tokens",
                got=f"{seq_len + 1 - max_context_len} tokens",
                fix="raise seq_len or shorten the text",
            )
        if len(self.context) <= max_context_len:
            return self
        return replace(self, context=self.context[-max_context_len:], num_shared=0)

    def is_long(self, switch_len: int) -> bool | None:
        """Return whether every continuation's input is longer than LongRoPE's ``switch_len``.

        Returns None if only some are longer, and False if ``switch_len`` is 0.
        """
        verdicts = {
            len(self.context) + len(continuation) - 1 > switch_len > 0 for continuation in self.continuations
        }
        return verdicts.pop() if len(verdicts) == 1 else None

    def apart(self) -> "list[ScoreRequest]":
        """Split the request into one request for each continuation."""
        return [replace(self, continuations=(continuation,)) for continuation in self.continuations]


class ScoreRow:
    """The token row of one request: its context without the cached prefix, then its continuations.

    Attributes:
        ids: token ids.
        positions: position ids.
        branches: for each token, 0 in the context, or the number of its continuation, counted from 1.
        is_branched: whether a causal mask is not enough to keep the continuations apart.
        end: the highest position id plus one.
        scored_at: for each target, the index of the token in the row that predicts it.
        targets: tokens of all continuations, one after the other.
    """

    def __init__(self, request: ScoreRequest) -> None:
        prefix_len = len(request.prefix)
        context_len = len(request.context)
        self.ids = list(request.context[prefix_len:])
        self.positions = list(range(prefix_len, context_len))
        self.branches = [0] * len(self.ids)
        self.is_branched = request.is_branched
        self.scored_at: list[int] = []
        self.targets: list[int] = []
        last_context_index = len(self.ids) - 1
        for branch, continuation in enumerate(request.continuations, start=1):
            tail = continuation[:-1]
            self.scored_at += [last_context_index, *range(len(self.ids), len(self.ids) + len(tail))]
            self.targets += continuation
            self.ids += tail
            self.positions += range(context_len, context_len + len(tail))
            self.branches += [branch] * len(tail)
        self.end = max(self.positions) + 1


def row_length(request: ScoreRequest) -> int:
    """Return the number of tokens in a request's row."""
    tails = sum(len(continuation) - 1 for continuation in request.continuations)
    return len(request.context) - len(request.prefix) + tails


def by_prefix(prefixes: Sequence[Ids]) -> Iterator[tuple[Ids, list[int]]]:
    """Yield each distinct prefix with the indices where it occurs, in order of first appearance."""
    indices: dict[Ids, list[int]] = {}
    for index, prefix in enumerate(prefixes):
        indices.setdefault(prefix, []).append(index)
    yield from indices.items()


def batches(indices: Iterable[int], lengths: Mapping[int, int], budget: int) -> Iterator[list[int]]:
    """Group row indices into padded batches of at most ``budget`` positions, longest row first.

    A row that is longer than ``budget`` gets a batch of its own.

    >>> list(batches([0, 1, 2], {0: 2, 1: 4, 2: 1}, budget=8))
    [[1, 0], [2]]
    """
    batch: list[int] = []
    for index in sorted(indices, key=lambda index: (-lengths[index], index)):
        if batch and (len(batch) + 1) * lengths[batch[0]] > budget:
            yield batch
            batch = []
        batch.append(index)
    if batch:
        yield batch


def packs(indices: Iterable[int], lengths: Mapping[int, int], budget: int) -> Iterator[list[int]]:
    """Group row indices into packed batches of at most ``budget`` tokens, longest row first.

    The batches are about equally long, because matmuls with few rows are slow. A row that is longer than
    ``budget`` gets a batch of its own.

    >>> list(packs([0, 1, 2], {0: 2, 1: 4, 2: 1}, budget=7))
    [[1, 0, 2]]
    >>> list(packs([0, 1, 2, 3], {0: 2, 1: 2, 2: 2, 3: 2}, budget=7))
    [[0, 1], [2, 3]]
    """
    pack: list[int] = []
    total = 0
    order = sorted(indices, key=lambda index: (-lengths[index], index))
    remaining = sum(lengths[index] for index in order)
    for index in order:
        num_packs_left = -(-remaining // budget)
        target = remaining / num_packs_left  # tokens per pack, if the remaining packs are equally long
        if pack and (total >= target or total + lengths[index] > budget):
            yield pack
            remaining -= total
            pack = []
            total = 0
        pack.append(index)
        total += lengths[index]
    if pack:
        yield pack


def plan(requests: Sequence[ScoreRequest], budget: int) -> Iterator[tuple[Ids, list[list[int]]]]:
    """Yield each shared prefix with the packed batches of the requests that start with it.

    A batch is a list of request indices. It has at most ``budget`` tokens, unless it is a single longer row.
    """
    lengths = {index: row_length(request) for index, request in enumerate(requests)}
    for prefix, indices in by_prefix([request.prefix for request in requests]):
        # Short rows, long branched rows and other long rows go into separate batches, so that the attention
        # kernel for a row does not depend on the other rows.
        groups: dict[str, list[int]] = {}
        for index in indices:
            if lengths[index] <= SHORT_ROW:
                kind = "short"
            elif requests[index].is_branched:
                kind = "branched"
            else:
                kind = "causal"
            groups.setdefault(kind, []).append(index)
        yield prefix, list(itertools.chain(*(packs(group, lengths, budget) for group in groups.values())))


@dataclass(frozen=True, kw_only=True)
class Score:
    """Score of a continuation."""

    logprob: float
    """Log-probability in nats."""
    is_greedy: bool
    """True if every token is the model's first choice."""
