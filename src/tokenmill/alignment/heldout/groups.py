"""Groups of near-copies, and the choice of the groups that are held out.

Questions are linked if they share a key or their first message. A link or a chain of links that joins very
many questions comes from a template or a greeting, and is not followed. Nothing depends on the order of rows.
"""

from collections.abc import Iterable
from typing import NamedTuple

import numpy as np

from tokenmill.alignment.heldout.fingerprints import (
    IS_GIVEN,
    OPENING,
    QUESTION,
    RANK,
    SPELLING,
    Array,
    count_max_copies,
    mix_hashes,
)

__all__: list[str] = []

_GROUP_LIMITS = (20, 100)
"""Range of the largest number of different questions in a group; within it, ``_GROUP_SHARE`` of all."""
_GROUP_SHARE = 0.04
"""Larger groups could be too few for a verdict."""
_ADDED_SHARE = 1 / 6
"""A minimum takes no more of the groups, since a small data set needs its rows for the training."""
MIN_USEFUL_GROUPS = 6
"""The fewest that give a verdict, for which ``_LARGE_SHARE`` may be taken. It is not imported from there,
since the examples must not change with the verdict's rules."""
_LARGE_SHARE = 0.25


class HeldoutAmount(NamedTuple):
    """The wanted share of the groups, and their minimum number."""

    share: float
    minimum: int = 0

    def count(self, ranks: Array) -> int:
        """Return the number of groups to hold out; neither none nor all, unless the share is 0 or 1."""
        total = len(ranks)
        if self.share in (0, 1) or not total:
            return int(self.share * total)
        num_drawn = int((ranks < self.share * 2.0**64).sum())
        return min(max(1, num_drawn, self.count_minimum(total)), total - 1)

    def count_minimum(self, total: int) -> int:
        """Return as much of the minimum as ``total`` groups can spare."""
        spare = int(_ADDED_SHARE * total)
        if _LARGE_SHARE * total >= MIN_USEFUL_GROUPS:
            spare = max(spare, MIN_USEFUL_GROUPS)
        return min(self.minimum, spare) if self.share else 0


class RowSide(NamedTuple):
    """A row's place in the split."""

    is_heldout: bool = False
    is_copied: bool = False
    """Whether its group has both training rows and rows that the user gave for validation."""
    group: int | None = None
    """Number of its group; None for a training row without such a copy."""


def find_side(sides: Array, spelling: int) -> RowSide:
    """Return the side of a row from the result of ``choose_sides``."""
    place = sides[0].searchsorted(np.uint64(spelling))
    if place == sides.shape[1] or int(sides[0, place]) != spelling:
        return RowSide()
    _, is_heldout, is_copied, group = sides[:, place].tolist()
    return RowSide(bool(is_heldout), bool(is_copied), group)


def choose_sides(table: Array, keys: Iterable[Array], amount: HeldoutAmount) -> Array:
    """Return the sorted spellings that are not simply trained on, and below them the fields of ``RowSide``.

    Args:
        table: the fingerprints of all rows.
        keys: the pairs of ``make_keys`` in batches; equal keys are in one batch.
        amount: to hold out of the rows that the user did not give for validation.
    """
    if not len(table):
        return np.zeros((1 + len(RowSide._fields), 0), np.uint64)
    spellings, firsts, rows = np.unique(table[:, SPELLING], return_index=True, return_inverse=True)
    groups = _find_groups(spellings, table[firsts, QUESTION], table[firsts, OPENING], keys)
    _, leaders, groups = np.unique(groups, return_index=True, return_inverse=True)
    is_given = table[:, IS_GIVEN] > 0
    sizes = np.bincount(groups[rows[~is_given]], minlength=len(leaders))
    has_given = np.bincount(groups[rows[is_given]], minlength=len(leaders)) > 0
    # The lowest rank of a group would favour large groups, so any one member gives the rank.
    ranks = table[firsts[leaders], RANK]
    ranks = np.where(_count_equal(ranks) > 1, spellings[leaders], ranks)  # many groups open with "Hello"
    is_heldout = _choose_groups(ranks, sizes, amount)
    is_copied = has_given & (sizes > 0) & ~is_heldout
    is_listed = (is_heldout | has_given)[groups]
    groups = groups[is_listed]
    return np.stack([spellings[is_listed], is_heldout[groups], is_copied[groups], groups.astype(np.uint64)])


def _choose_groups(ranks: Array, sizes: Array, amount: HeldoutAmount) -> Array:
    candidates = np.flatnonzero(sizes)
    # A question that fills much of the data would be missed in the training, and would dominate the verdict.
    is_large = sizes[candidates] > max(amount.share, _LARGE_SHARE) * sizes.sum()
    order = candidates[np.lexsort((ranks[candidates], is_large * sizes[candidates]))]
    is_heldout = np.zeros(len(ranks), bool)
    is_heldout[order[: amount.count(ranks[candidates])]] = True
    return is_heldout


def _find_groups(spellings: Array, questions: Array, openings: Array, keys: Iterable[Array]) -> Array:
    """Return a label for each spelling, which near-copies share."""
    # If most spellings are one question, the task is about punctuation, as with Morse code.
    is_literal = _count_equal(questions) > max(_GROUP_LIMITS[0], len(questions) / 2)
    nodes = np.unique(np.where(is_literal, spellings, questions), return_inverse=True)[1]
    total = int(nodes.max()) + 1
    limit = min(count_max_copies(total), float(np.clip(_GROUP_SHARE * total, *_GROUP_LIMITS)))
    limit = min(limit, max(2, total - 1))
    by_opening = _join(np.arange(total), *_link(openings, nodes, limit))
    labels = by_opening.copy()
    for pairs in keys:
        shared = pairs[_count_equal(pairs[:, 0]) > 1]  # usually few, which saves most of the search
        labels = _join(labels, *_link(shared[:, 0], nodes[spellings.searchsorted(shared[:, 1])], limit))
    found: Array = np.where(np.bincount(labels)[labels] > limit, by_opening, labels)[nodes]
    return found


def _link(keys: Array, nodes: Array, limit: float) -> tuple[Array, Array]:
    """Return both ends of links between the nodes with an equal key, unless more than ``limit`` have it."""
    different = np.unique(mix_hashes([keys, nodes.astype(np.uint64)]), return_index=True)[1]
    keys, nodes = keys[different], nodes[different]
    _, firsts, places, counts = np.unique(keys, return_index=True, return_inverse=True, return_counts=True)
    is_kept = counts[places] <= limit
    return nodes[is_kept], nodes[firsts[places[is_kept]]]


def _join(labels: Array, left: Array, right: Array) -> Array:
    """Give linked nodes the lowest label of their component, by hooking and pointer jumping."""
    while (labels[left] != labels[right]).any():
        ends = labels[left], labels[right]
        np.minimum.at(labels, np.maximum(*ends), np.minimum(*ends))
        while (labels[labels] != labels).any():
            labels = labels[labels]
    return labels


def _count_equal(values: Array) -> Array:
    _, places, counts = np.unique(values, return_inverse=True, return_counts=True)
    return counts[places]
