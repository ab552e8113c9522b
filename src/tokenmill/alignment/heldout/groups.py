"""Group near-copies of questions, and choose the groups that are held out.

The input is the table from ``fingerprints``. Two questions are linked if their signatures are similar or they
have the same first message. A group is a connected component of these links, and is held out as a whole. A
component that joins very many questions comes from a template or a greeting, so within it only the links of
higher similarity are followed. The result does not depend on the order of the rows.

A *rival* of a question is a similar question with another answer. The *verdict* is the comparison of the
model before and after training on the held-out rows.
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

_LEVELS = (0.9, 0.8, 0.7, 0.6, 0.5, 0.4, 0.3)
"""The similarity thresholds at which questions are linked, from the strictest to the loosest."""
_SURE_LEVEL = 0.8
"""Below this similarity, questions are linked only if their answers are equal."""
_COPY_LEVEL = 0.6
"""Minimum similarity at which a question counts as a copy of a row given for validation.

Less similar questions can still share a group, which costs little.
"""
_LOOSE_LEVEL = 0.6
_MAX_LOOSE_GROUP = 10
"""Maximum size of a group at ``_LOOSE_LEVEL`` and below.

A larger group is more likely a whole class, which training needs.
"""
_RIVALLED_SHARE = 0.25
"""If a larger share of the questions has a rival, the cause is a template and not a few wrong answers."""
_SORT_STEP = 4
"""Distance in bytes between the offsets from which signatures are sorted to find neighbours."""
_CHUNK_ROWS = 2**16
_GROUP_LIMITS = (20, 100)
"""Bounds on the maximum number of distinct questions in a group, which is ``_GROUP_SHARE`` of all."""
_GROUP_SHARE = 0.04
"""Share of all questions that one group may hold. Larger groups could leave too few for a verdict."""
_ADDED_SHARE = 1 / 6
"""Maximum share of the groups that is held out to reach a minimum count.

A small data set needs its rows for training.
"""
MIN_USEFUL_GROUPS = 6
"""The fewest held-out groups that give a verdict. Up to ``_LARGE_SHARE`` of all is taken to reach it.

The value is not imported from the verdict, since the examples must not change when the verdict's rules do.
"""
_LARGE_SHARE = 0.25
_REPEATED = 2
"""The overlap of a question that is on both sides. It is 1 if only near-copies are, and otherwise 0."""
_MIN_GROUPS_PER_CLASS = 5
"""Answers count as class labels if there are at least this many groups per distinct answer."""
_MIN_CLASS_ROWS = 3
"""Minimum rows of a class for it to be protected from being held out.

Rarer answers are held out like any other, or the verdict would see only the common ones.
"""


class HeldoutAmount(NamedTuple):
    """The amount of data to hold out: a share of the groups, and a minimum number of them."""

    share: float
    minimum: int = 0
    num_rows: int = 0
    """If not 0, hold out this many single rows instead of groups. Their copies can stay in training."""

    def count(self, ranks: Array) -> int:
        """Return the number of groups to hold out, given their 64-bit hashes (``RowQuestion.rank``).

        Unless the share is 0 or 1, the result is at least one group, and leaves at least one for training. A
        single group is therefore not held out.
        """
        total = len(ranks)
        if self.share in (0, 1) or not total:
            return int(self.share * total)
        num_drawn = int((ranks < self.share * 2.0**64).sum())
        return min(max(1, num_drawn, self.count_minimum(total)), total - 1)

    def count_minimum(self, total: int) -> int:
        """Return ``minimum``, reduced to what a data set of ``total`` groups can spare."""
        spare = int(_ADDED_SHARE * total)
        if _LARGE_SHARE * total >= MIN_USEFUL_GROUPS:
            spare = max(spare, MIN_USEFUL_GROUPS)
        return min(self.minimum, spare) if self.share else 0


class RowSide(NamedTuple):
    """The side of the split that a row is on, and its group of near-copies."""

    is_heldout: bool = False
    is_copied: bool = False
    """Whether the row's near-copies include both training rows and rows given for validation."""
    group: int | None = None
    """The number of the row's group. None if the group is neither held out nor has a validation row."""
    is_repeated: bool = False
    """Whether the row's very question is both trained on and given for validation."""


def find_side(sides: Array, spelling: int) -> RowSide:
    """Return the side of a row from the result of ``choose_sides``."""
    column = sides[0].searchsorted(np.uint64(spelling))
    if column == sides.shape[1] or int(sides[0, column]) != spelling:
        return RowSide()
    _, is_heldout, overlap, group = sides[:, column].tolist()
    return RowSide(bool(is_heldout), bool(overlap), group, is_repeated=overlap == _REPEATED)


def choose_sides(table: Array, amount: HeldoutAmount) -> Array:
    """Decide which rows are held out.

    Returns an array with four rows: the sorted spellings, whether each is held out, its overlap, and its
    group. It lists only the questions of groups that are held out or have a row given for validation.

    Args:
        table: the fingerprints of all rows.
        amount: how much to hold out of the rows that the user did not give for validation.
    """
    if not len(table):
        return np.zeros((4, 0), np.uint64)
    if amount.num_rows:  # hold out single rows, at most half of them, each as a group of its own
        chosen = np.unique(table[table[:, IS_GIVEN] == 0, SPELLING])
        chosen = chosen[: min(amount.num_rows, len(chosen) // 2)]
        group_numbers = np.arange(len(chosen), dtype=np.uint64)
        return np.stack([chosen, np.ones_like(chosen), np.zeros_like(chosen), group_numbers])

    # Pick one row per spelling. Sorting by answer makes the pick independent of the order of the rows.
    order = np.argsort(table[:, ANSWER])
    spellings, picked_rows = np.unique(table[order, SPELLING], return_index=True)
    picked_rows = order[picked_rows]
    spelling_of_row = spellings.searchsorted(table[:, SPELLING])

    # Group the spellings. ``copies`` and ``groups`` have a label for each spelling, and ``leaders`` has the
    # first spelling of each group.
    copies, groups = _find_groups(table, picked_rows)
    _, leaders, groups = np.unique(groups, return_index=True, return_inverse=True)
    is_given = table[:, IS_GIVEN] > 0
    candidate_groups = groups[spelling_of_row[~is_given]]  # for each row that was not given for validation
    sizes = np.bincount(candidate_groups, minlength=len(leaders))
    has_given = np.bincount(groups[spelling_of_row[is_given]], minlength=len(leaders)) > 0

    # Take a group's rank from one of its members. The lowest rank of all members would favour large groups.
    ranks = table[picked_rows[leaders], RANK]
    ranks = np.where(_count_equal(ranks) > 1, spellings[leaders], ranks)  # many groups open with "Hello"
    fills_class = _find_class_fillers(table[~is_given, ANSWER], candidate_groups, len(leaders))
    is_heldout = _choose_groups(ranks, sizes, fills_class, amount)

    # A training question is copied if its near-copies include both given rows and other rows.
    is_copied = ~is_heldout[groups]
    for side in (is_given, ~is_given):
        is_copied &= np.bincount(copies[spelling_of_row[side]], minlength=len(copies))[copies] > 0
    is_listed = (is_heldout | has_given)[groups]
    shared_spellings = np.intersect1d(table[is_given, SPELLING], table[~is_given, SPELLING])
    is_repeated = is_copied & np.isin(spellings, shared_spellings)
    fields = spellings, is_heldout[groups], np.where(is_repeated, _REPEATED, is_copied), groups
    return np.stack([column[is_listed].astype(np.uint64) for column in fields])


def _find_class_fillers(answers: Array, groups: Array, num_groups: int) -> Array:
    """Return whether each group holds at least half of some class, given each row's answer and group."""
    fills_class = np.zeros(num_groups, bool)
    _, classes, counts = np.unique(answers, return_inverse=True, return_counts=True)
    if len(counts) > 1 and _MIN_GROUPS_PER_CLASS * len(counts) <= num_groups:
        sizes = counts[classes]
        num_in_group = _count_equal(classes * num_groups + groups)
        fills_class[groups[(sizes >= _MIN_CLASS_ROWS) & (2 * num_in_group >= sizes)]] = True
    return fills_class


def _choose_groups(ranks: Array, sizes: Array, fills_class: Array, amount: HeldoutAmount) -> Array:
    """Return whether each group is held out. Groups go in order of rank, but oversized groups go last."""
    candidates = np.flatnonzero(sizes)
    # A question that fills much of the data would be missed in training, and would dominate the verdict.
    is_large = sizes[candidates] > max(amount.share, _LARGE_SHARE) * sizes.sum()
    is_large |= fills_class[candidates]  # a model never gives a label that it was not trained on
    order = candidates[np.lexsort((ranks[candidates], is_large * sizes[candidates]))]
    is_heldout = np.zeros(len(ranks), bool)
    is_heldout[order[: amount.count(ranks[candidates])]] = True
    return is_heldout


def _find_groups(table: Array, rows: Array) -> tuple[Array, Array]:
    """Return two labels for each of the rows: one shared by near-copies, and one shared by its whole group.

    A group also includes rewordings that are less similar than ``_COPY_LEVEL``.
    """
    spellings, questions, openings = (table[rows, column] for column in (SPELLING, QUESTION, OPENING))
    # If most spellings normalize to one question, the task is about punctuation, as with Morse code.
    is_literal = _count_equal(questions) > max(_GROUP_LIMITS[0], len(questions) / 2)
    keys = np.where(is_literal, spellings, questions)
    # A node is one distinct question. ``limit`` is the most nodes that a group may have.
    _, first_of_node, nodes = np.unique(keys, return_index=True, return_inverse=True)
    total = len(first_of_node)
    limit = min(count_max_copies(total), float(np.clip(_GROUP_SHARE * total, *_GROUP_LIMITS)))
    limit = min(limit, max(2, total - 1))
    # First link the nodes that have the same first message.
    groups = copies = _join(np.arange(total), *_link(openings, nodes, limit))
    labels_by_level, rival_similarity = _find_chains(table, rows[first_of_node], groups)
    # Go from the strictest level to the loosest, and accept each component that is not too large.
    for level, labels in labels_by_level.items():
        if level <= _LOOSE_LEVEL:  # uncertain links must leave enough groups for a verdict
            limit = min(limit, _MAX_LOOSE_GROUP, _GROUP_SHARE * total)
        sizes = np.bincount(labels)
        is_group = sizes <= limit
        # If questions with other answers are just as similar, the similarity comes from a template.
        if level < _SURE_LEVEL and (rival_similarity >= level).mean() > _RIVALLED_SHARE:
            is_group &= 2 * np.bincount(labels, rival_similarity >= level) < sizes
        groups = np.where(is_group[labels], labels, groups)
        copies = groups if level >= _COPY_LEVEL else copies
    return copies[nodes], groups[nodes]


def _find_chains(table: Array, rows: Array, labels: Array) -> tuple[dict[float, Array], Array]:
    """Return the connected components at each similarity threshold, and the similarity of rivals.

    The first result maps each threshold to a component label for each row. The second has each row's highest
    similarity to a question with another answer, counting only similarities below ``_SURE_LEVEL``.
    """
    labels_by_level = {level: labels.copy() for level in _LEVELS}
    rival_similarity = np.zeros(len(rows))
    answers = table[rows, ANSWER]
    for left, right, similarity in _pair_neighbours(table, rows):
        is_rival = (answers[left] != answers[right]) & (similarity < _SURE_LEVEL)
        for ends in (left, right):
            rival_similarity[ends] = np.maximum(rival_similarity[ends], similarity * is_rival)
        for level, joined in labels_by_level.items():
            is_linked = (similarity >= level) & ~is_rival
            labels_by_level[level] = _join(joined, left[is_linked], right[is_linked])
    return labels_by_level, rival_similarity


def _pair_neighbours(table: Array, rows: Array) -> Iterator[tuple[Array, Array, Array]]:
    """Yield candidate pairs as two arrays of indices into ``rows``, with their similarities.

    Similar signatures are neighbours in one of several sorted orders (Charikar 2002), so few pairs are
    compared.
    """
    signatures = table.view(np.uint8)[:, 8 * SIGNATURE :]
    for start in range(0, SIGNATURE_BYTES - 7, _SORT_STEP):
        order = np.argsort(signatures[rows, start : start + 8].view("<u8")[:, 0], kind="stable")
        chunks = (
            signatures[rows[order[at : at + _CHUNK_ROWS + 1]]] for at in range(0, len(rows), _CHUNK_ROWS)
        )
        num_equal = [(chunk[1:] == chunk[:-1]).sum(axis=1, dtype=np.uint8) for chunk in chunks]
        similarity = np.concatenate(num_equal) / SIGNATURE_BYTES
        is_kept = similarity >= _LEVELS[-1]
        yield order[:-1][is_kept], order[1:][is_kept], similarity[is_kept]


def _link(keys: Array, nodes: Array, limit: float) -> tuple[Array, Array]:
    """Link the nodes that have the same key, unless more than ``limit`` nodes have that key.

    Returns the two ends of each link.
    """
    distinct_pairs = np.unique(mix_hashes([keys, nodes.astype(np.uint64)]), return_index=True)[1]
    keys = keys[distinct_pairs]
    nodes = nodes[distinct_pairs]
    _, firsts, key_indices, counts = np.unique(
        keys, return_index=True, return_inverse=True, return_counts=True
    )
    is_kept = counts[key_indices] <= limit
    return nodes[is_kept], nodes[firsts[key_indices[is_kept]]]


def _join(labels: Array, left: Array, right: Array) -> Array:
    """Give linked nodes the lowest label of their component, by hooking and pointer jumping."""
    while (labels[left] != labels[right]).any():
        ends = labels[left], labels[right]
        np.minimum.at(labels, np.maximum(*ends), np.minimum(*ends))
        while (labels[labels] != labels).any():
            labels = labels[labels]
    return labels


def _count_equal(values: Array) -> Array:
    """Return, for each element, how often its value occurs in ``values``."""
    _, value_indices, counts = np.unique(values, return_inverse=True, return_counts=True)
    return counts[value_indices]
