"""Decide which source each sample of a data mixture comes from.

``mixture`` calls ``interleave``. The order is deterministic, and every prefix of it holds each source in
nearly its exact share. Normally the order is a ``SlotTable``, a repeating list in which each source has a
whole number of slots, its *quota*. If the weights need too long a table, they are rounded, or a ``ShareTree``
follows them exactly.
"""

import heapq
import math
from collections import Counter
from collections.abc import Mapping
from fractions import Fraction
from typing import NamedTuple

from tokenmill.errors import ConfigError

MAX_SLOTS = 1 << 18
"""Maximum length of a slot table. Weights that need more are rounded, or use a ``ShareTree``."""
_MAX_DENOMINATOR = 1_000_000


class SlotTable:
    """A repeating order of sources, in which every prefix is within one sample of the exact shares."""

    def __init__(self, quota: Mapping[str, int]) -> None:
        self._quota = quota
        self._table = slot_table(quota)
        # For each slot, the number of earlier slots that have the same source.
        self._num_earlier = []
        num_seen = dict.fromkeys(quota, 0)
        for name in self._table:
            self._num_earlier.append(num_seen[name])
            num_seen[name] += 1

    def turn(self, index: int) -> tuple[str, int]:
        """Return the source of sample ``index``, and the number of earlier samples from that source."""
        num_cycles, slot = divmod(index, len(self._table))
        source = self._table[slot]
        return source, num_cycles * self._quota[source] + self._num_earlier[slot]

    def counts(self, num_samples: int) -> dict[str, int]:
        """Return the samples per source among the first ``num_samples``."""
        num_cycles, num_remaining = divmod(num_samples, len(self._table))
        in_last_cycle = Counter(self._table[:num_remaining])
        return {name: num_cycles * quota + in_last_cycle[name] for name, quota in self._quota.items()}


class ShareTree(NamedTuple):
    """A Huffman tree of sources, in which each node divides its samples between its two children.

    Each node rounds by at most half a sample, and a source gets its share of that error. Towards the root the
    weights grow at least as fast as the Fibonacci numbers, so every prefix is within 1.7 samples of the exact
    shares.
    """

    weight: int
    source: str
    """A leaf's source name. An inner node has its first leaf's name, to break ties between weights."""
    children: tuple["ShareTree", ...] = ()

    @classmethod
    def of(cls, weights: Mapping[str, int]) -> "ShareTree":
        """Build the tree from the integer weight of each source."""
        nodes = sorted(cls(weight, name) for name, weight in weights.items())
        while len(nodes) > 1:
            left = heapq.heappop(nodes)
            right = heapq.heappop(nodes)
            heapq.heappush(nodes, cls(left.weight + right.weight, left.source, (left, right)))
        return nodes[0]

    def _count_left(self, num_samples: int) -> int:
        """Return how many of this node's first ``num_samples`` go to its left child, rounded to nearest."""
        return (2 * num_samples * self.children[0].weight + self.weight) // (2 * self.weight)

    def turn(self, index: int) -> tuple[str, int]:
        """Return the source of sample ``index``, and the number of earlier samples from that source."""
        if not self.children:
            return self.source, index
        left, right = self.children
        num_left = self._count_left(index)
        if self._count_left(index + 1) > num_left:
            return left.turn(num_left)
        return right.turn(index - num_left)

    def counts(self, num_samples: int) -> dict[str, int]:
        """Return the samples per source among the first ``num_samples``."""
        if not self.children:
            return {self.source: num_samples}
        left, right = self.children
        num_left = self._count_left(num_samples)
        return left.counts(num_left) | right.counts(num_samples - num_left)


def interleave(weights: Mapping[str, float], *, exact_shares: bool) -> SlotTable | ShareTree:
    """Return the order in which a mixture takes samples from its sources.

    ``exact_shares`` makes a difference only if a slot table would have to round the weights.
    """
    weights = dict(sorted(weights.items()))
    proportions = _find_proportions(weights)
    if exact_shares and sum(proportions.values()) > MAX_SLOTS:
        return ShareTree.of(proportions)
    return SlotTable(quotas(weights))


def quotas(weights: Mapping[str, float], max_slots: int = MAX_SLOTS) -> dict[str, int]:
    """Return the slots of each source: the smallest integers in the proportions of the weights.

    A weight is read as the simplest fraction that it represents: 0.1 is 1/10. If the integers add up to more
    than ``max_slots``, that many slots are apportioned by largest remainder.

    >>> quotas({"a": 0.7, "b": 0.2, "c": 0.1})
    {'a': 7, 'b': 2, 'c': 1}
    >>> quotas({"a": 1, "b": 1, "c": 1}, 2)
    Traceback (most recent call last):
    tokenmill.errors.ConfigError: a mixture weight is too small
      where: c
      expected: at least 1/2 of the sum
      got: 1
      fix: --set jobs.JOB.config.exact_shares=true

    Raises:
        ConfigError: a weight is not positive, or too small for a single slot.
    """
    proportions = _find_proportions(weights)
    num_slots = sum(proportions.values())
    if num_slots <= max_slots:
        return proportions
    exact_slots = {name: Fraction(count * max_slots, num_slots) for name, count in proportions.items()}
    slots = {name: int(share) for name, share in exact_slots.items()}
    largest_remainder_first = sorted(exact_slots, key=lambda name: slots[name] - exact_slots[name])
    for name in largest_remainder_first[: max_slots - sum(slots.values())]:
        slots[name] += 1
    for name, quota in slots.items():
        if quota == 0:
            raise ConfigError(
                "a mixture weight is too small",
                where=name,
                expected=f"at least 1/{max_slots} of the sum",
                got=str(weights[name]),
                fix="--set jobs.JOB.config.exact_shares=true",
            )
    return slots


def _find_proportions(weights: Mapping[str, float]) -> dict[str, int]:
    """Return the smallest integers in exactly the proportions of the weights."""
    for name, weight in weights.items():
        if not 0 < weight < float("inf"):
            raise ConfigError("a mixture weight is not positive", where=name, got=str(weight))
    fractions = {name: _as_fraction(weight) for name, weight in weights.items()}
    total = sum(fractions.values())
    shares = {name: weight / total for name, weight in fractions.items()}
    num_slots = math.lcm(*(share.denominator for share in shares.values()))
    return {name: int(share * num_slots) for name, share in shares.items()}


def _as_fraction(weight: float) -> Fraction:
    """Return the simple fraction that a float represents, such as 1/10 for 0.1, or else its exact value."""
    simple = Fraction(weight).limit_denominator(_MAX_DENOMINATOR)
    return simple if float(simple) == float(weight) else Fraction(weight)


def slot_table(quota: Mapping[str, int]) -> list[str]:
    """Return an order of sources in which every prefix is within one sample of the exact shares.

    ``quota`` is the number of slots per source. A source's n-th turn must come while its exact share of the
    slots so far is between ``n-1`` and ``n``. Each slot goes to the eligible source with the earliest
    deadline, which meets all deadlines: Baruah, Cohen, Plaxton and Varvel, Proportionate progress,
    Algorithmica 15 (1996), section 3.
    """
    names = list(quota)
    num_slots = sum(quota.values())
    num_turns = [0] * len(names)
    waiting = [(0, source) for source in range(len(names))]  # heap of (earliest slot of next turn, source)
    ready: list[tuple[int, int]] = []  # heap of (deadline, source) for the eligible sources
    table = []
    for slot in range(num_slots):
        while waiting and waiting[0][0] <= slot:
            source = heapq.heappop(waiting)[1]
            deadline = -(-(num_turns[source] + 1) * num_slots // quota[names[source]]) - 1
            heapq.heappush(ready, (deadline, source))
        source = heapq.heappop(ready)[1]
        table.append(names[source])
        num_turns[source] += 1
        if num_turns[source] < quota[names[source]]:
            earliest_slot = num_turns[source] * num_slots // quota[names[source]]
            heapq.heappush(waiting, (max(earliest_slot, slot + 1), source))
    return table
