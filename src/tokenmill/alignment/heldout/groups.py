"""Groups of near-copies, and the choice of the groups that are held out.

Questions are linked if they are similar or share their first message. A chain of links that joins very many
questions comes from a template or a greeting, so only its closer links are followed. Nothing depends on the
order of rows.
"""

from collections.abc import Iterator
from typing import NamedTuple

import numpy as np

from tokenmill.alignment.heldout.fingerprints import (
    ANSWER,
    IS_GIVEN,
    OPENING,
    QUESTION,
    RANK,
    SIGNATURE,
    SIGNATURE_BYTES,
    SPELLING,
    Array,
    count_max_copies,
    mix_hashes,
)

__all__: list[str] = []

_LEVELS = (0.9, 0.8, 0.7, 0.6, 0.5, 0.4, 0.3)
"""Similarities at which questions are linked, the closest first."""
_SURE_LEVEL = 0.8
"""Less similar questions are linked only if their answers are equal."""
_COPY_LEVEL = 0.6
"""Less similar questions stay together, which costs little, but do not count as copies of given rows."""
_LOOSE_LEVEL = 0.6
_MAX_LOOSE_GROUP = 10
"""From ``_LOOSE_LEVEL`` down, a larger group is rather a whole class, which the training needs."""
_RIVALLED_SHARE = 0.25
"""More questions with a similar one that has another answer show a template, not just some wrong answers."""
_SORT_STEP = 4
"""Signatures are sorted from every so many bytes on."""
_CHUNK_ROWS = 2**16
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
_MIN_GROUPS_PER_CLASS = 5
"""Answers are classes if there are so many times as many groups as different answers."""
_MIN_CLASS_ROWS = 3
"""Rarer answers are held out like any other, or the verdict would see only the common ones."""


class HeldoutAmount(NamedTuple):
    """The wanted share of the groups, and their minimum number."""

    share: float
    minimum: int = 0
    num_rows: int = 0
    """In their place: a number of single rows, each of which has a spelling of its own."""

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
    """Whether its near-copies include both training rows and rows that the user gave for validation."""
    group: int | None = None
    """Number of its group; None for a training row without such a copy."""


def find_side(sides: Array, spelling: int) -> RowSide:
    """Return the side of a row from the result of ``choose_sides``."""
    place = sides[0].searchsorted(np.uint64(spelling))
    if place == sides.shape[1] or int(sides[0, place]) != spelling:
        return RowSide()
    _, is_heldout, is_copied, group = sides[:, place].tolist()
    return RowSide(bool(is_heldout), bool(is_copied), group)


def choose_sides(table: Array, amount: HeldoutAmount) -> Array:
    """Return the sorted spellings that are not simply trained on, and below them the fields of ``RowSide``.

    Args:
        table: the fingerprints of all rows.
        amount: to hold out of the rows that the user did not give for validation.
    """
    if not len(table):
        return np.zeros((1 + len(RowSide._fields), 0), np.uint64)
    if amount.num_rows:
        own = np.unique(table[table[:, IS_GIVEN] == 0, SPELLING])
        own = own[: min(amount.num_rows, len(own) // 2)]
        return np.stack([own, np.ones_like(own), np.zeros_like(own), np.arange(len(own), dtype=np.uint64)])
    order = np.argsort(table[:, ANSWER])  # of a question's answers, the same one counts in any order of rows
    spellings, firsts = np.unique(table[order, SPELLING], return_index=True)
    firsts = order[firsts]
    rows = spellings.searchsorted(table[:, SPELLING])
    copies, groups = _find_groups(table, firsts)
    _, leaders, groups = np.unique(groups, return_index=True, return_inverse=True)
    is_given = table[:, IS_GIVEN] > 0
    sizes = np.bincount(groups[rows[~is_given]], minlength=len(leaders))
    has_given = np.bincount(groups[rows[is_given]], minlength=len(leaders)) > 0
    # The lowest rank of a group would favour large groups, so any one member gives the rank.
    ranks = table[firsts[leaders], RANK]
    ranks = np.where(_count_equal(ranks) > 1, spellings[leaders], ranks)  # many groups open with "Hello"
    fills_class = _find_class_fillers(table[~is_given, ANSWER], groups[rows[~is_given]], len(leaders))
    is_heldout = _choose_groups(ranks, sizes, fills_class, amount)
    is_copied = ~is_heldout[groups]
    for side in (is_given, ~is_given):
        is_copied &= np.bincount(copies[rows[side]], minlength=len(copies))[copies] > 0
    is_listed = (is_heldout | has_given)[groups]
    fields = spellings, is_heldout[groups], is_copied, groups
    return np.stack([each[is_listed].astype(np.uint64) for each in fields])


def _find_class_fillers(answers: Array, groups: Array, num_groups: int) -> Array:
    """Return whether each group has at least half of a class, given the answer and group of each row."""
    fills_class = np.zeros(num_groups, bool)
    _, classes, counts = np.unique(answers, return_inverse=True, return_counts=True)
    if len(counts) > 1 and _MIN_GROUPS_PER_CLASS * len(counts) <= num_groups:
        sizes = counts[classes]
        num_in_group = _count_equal(classes * num_groups + groups)
        fills_class[groups[(sizes >= _MIN_CLASS_ROWS) & (2 * num_in_group >= sizes)]] = True
    return fills_class


def _choose_groups(ranks: Array, sizes: Array, fills_class: Array, amount: HeldoutAmount) -> Array:
    candidates = np.flatnonzero(sizes)
    # A question that fills much of the data would be missed in the training, and would dominate the verdict.
    is_large = sizes[candidates] > max(amount.share, _LARGE_SHARE) * sizes.sum()
    is_large |= fills_class[candidates]  # a model never gives a label that it was not trained on
    order = candidates[np.lexsort((ranks[candidates], is_large * sizes[candidates]))]
    is_heldout = np.zeros(len(ranks), bool)
    is_heldout[order[: amount.count(ranks[candidates])]] = True
    return is_heldout


def _find_groups(table: Array, rows: Array) -> tuple[Array, Array]:
    """Return two labels for some rows: one that near-copies share, and one that rewordings share too."""
    spellings, questions, openings = (table[rows, column] for column in (SPELLING, QUESTION, OPENING))
    # If most spellings are one question, the task is about punctuation, as with Morse code.
    is_literal = _count_equal(questions) > max(_GROUP_LIMITS[0], len(questions) / 2)
    keys = np.where(is_literal, spellings, questions)
    _, firsts, nodes = np.unique(keys, return_index=True, return_inverse=True)
    total = len(firsts)
    limit = min(count_max_copies(total), float(np.clip(_GROUP_SHARE * total, *_GROUP_LIMITS)))
    limit = min(limit, max(2, total - 1))
    groups = copies = _join(np.arange(total), *_link(openings, nodes, limit))
    chains, rivals = _find_chains(table, rows[firsts], groups)
    for level, labels in chains.items():
        if level <= _LOOSE_LEVEL:  # a guess must leave enough groups for a verdict
            limit = min(limit, _MAX_LOOSE_GROUP, _GROUP_SHARE * total)
        sizes = np.bincount(labels)
        is_group = sizes <= limit
        # Where questions with other answers are as similar, the similarity is that of a template.
        if level < _SURE_LEVEL and (rivals >= level).mean() > _RIVALLED_SHARE:
            is_group &= 2 * np.bincount(labels, rivals >= level) < sizes
        groups = np.where(is_group[labels], labels, groups)
        copies = groups if level >= _COPY_LEVEL else copies
    return copies[nodes], groups[nodes]


def _find_chains(table: Array, rows: Array, labels: Array) -> tuple[dict[float, Array], Array]:
    """Return the joined labels of each level, and each row's highest similarity to one of another answer."""
    chains = {level: labels.copy() for level in _LEVELS}
    rivals = np.zeros(len(rows))
    answers = table[rows, ANSWER]
    for left, right, similarity in _pair_neighbours(table, rows):
        is_rival = (answers[left] != answers[right]) & (similarity < _SURE_LEVEL)
        for ends in (left, right):
            rivals[ends] = np.maximum(rivals[ends], similarity * is_rival)
        for level, joined in chains.items():
            is_linked = (similarity >= level) & ~is_rival
            chains[level] = _join(joined, left[is_linked], right[is_linked])
    return chains, rivals


def _pair_neighbours(table: Array, rows: Array) -> Iterator[tuple[Array, Array, Array]]:
    """Yield places in ``rows`` that may be linked, and their similarities.

    Similar signatures are neighbours in one of several sorted orders (Charikar 2002), so few are compared.
    """
    signatures = table.view(np.uint8)[:, 8 * SIGNATURE :]
    for start in range(0, SIGNATURE_BYTES - 7, _SORT_STEP):
        order = np.argsort(signatures[rows, start : start + 8].view("<u8")[:, 0], kind="stable")
        chunks = (
            signatures[rows[order[at : at + _CHUNK_ROWS + 1]]] for at in range(0, len(rows), _CHUNK_ROWS)
        )
        num_equal = [(each[1:] == each[:-1]).sum(axis=1, dtype=np.uint8) for each in chunks]
        similarity = np.concatenate(num_equal) / SIGNATURE_BYTES
        is_kept = similarity >= _LEVELS[-1]
        yield order[:-1][is_kept], order[1:][is_kept], similarity[is_kept]


def _link(keys: Array, nodes: Array, limit: float) -> tuple[Array, Array]:
    """Return both ends of links between the nodes with an equal key, unless more than ``limit`` have it."""
    different = np.unique(mix_hashes([keys, nodes.astype(np.uint64)]), return_index=True)[1]
    keys = keys[different]
    nodes = nodes[different]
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
