"""Gradient-boosted trees: their text format, and a kernel that scores feature rows with them.

``text`` uses them to score the blocks of a page. Each tree is one line, with its nodes in preorder.
``COLUMN:THRESHOLD`` is a split that sends values up to the threshold to the left, and a plain number is a
leaf. A line that starts with ``#`` is a comment.

>>> forest = read_forest("0:2.5 -1 1:0 0.5 2")
>>> score_rows(forest, np.array([[2, 9], [3, 0], [3, 1]], np.float32)).tolist()
[-1.0, 0.5, 2.0]
"""

from collections.abc import Iterator
from typing import NamedTuple

import numpy as np
import numpy.typing as npt

from tokenmill.base.jit import compiled_inline, compiled_inner, compiled_lean
from tokenmill.data.extraction.fast.features import Floats

TREE_DEPTH = 6
_NUM_LEAVES = 1 << TREE_DEPTH
HOPELESS = -5.0
"""A row whose partial score is at most this skips the remaining trees. Most links do."""
_CHECK_EVERY = 8
"""Number of trees between two checks for hopeless rows."""
_TILE_ROWS = 32
"""Number of rows that are scored together, so that they stay in the L1 cache for all trees."""
_Indices = npt.NDArray[np.uint32]


class Forest(NamedTuple):
    """Decision trees as arrays, with one row per tree.

    Each tree is padded to a complete binary tree, so that scoring needs no branches. The root is node 1, and
    node n has the children 2n and 2n + 1.
    """

    columns: npt.NDArray[np.uint8]
    thresholds: Floats
    leaves: Floats


def read_forest(text: str) -> Forest:
    """Parse a forest from its text format, which has one tree per line."""
    lines = [line for line in text.splitlines() if not line.startswith("#")]
    shape = (len(lines), _NUM_LEAVES)
    forest = Forest(np.zeros(shape, np.uint8), np.zeros(shape, np.float32), np.zeros(shape, np.float32))
    for tree, line in enumerate(lines):
        _fill(forest, tree, 1, iter(line.split()))
    return forest


def _fill(forest: Forest, tree: int, node: int, words: Iterator[str]) -> None:
    """Read the subtree at ``node`` from the next ``words``, and store it in ``forest``."""
    column, is_split, threshold = next(words).partition(":")
    if is_split:
        forest.columns[tree, node] = int(column)
        forest.thresholds[tree, node] = float(threshold)
        _fill(forest, tree, 2 * node, words)
        _fill(forest, tree, 2 * node + 1, words)
        return
    # A leaf above the last level gives its value to all the leaves below it in the complete tree.
    levels_below = TREE_DEPTH + 1 - node.bit_length()
    first_leaf = (node << levels_below) - _NUM_LEAVES
    forest.leaves[tree, first_leaf : first_leaf + (1 << levels_below)] = float(column)


def score_rows(forest: Forest, rows: Floats) -> Floats:
    """Return each row's log odds, the sum over the trees.

    The sum stops early for a row that falls to ``HOPELESS``.
    """
    scores = np.zeros(len(rows), np.float32)
    _score(forest, rows, scores, np.arange(len(rows), dtype=np.uint32), np.empty(_TILE_ROWS, np.uint32))
    return scores


@compiled_lean
def _score(forest: Forest, rows: Floats, scores: Floats, active: _Indices, nodes: _Indices) -> None:
    for start in range(0, len(active), _TILE_ROWS):
        _score_tile(forest, rows, scores, active[start : start + _TILE_ROWS], nodes)


@compiled_inner
def _score_tile(forest: Forest, rows: Floats, scores: Floats, active: _Indices, nodes: _Indices) -> None:
    """Add the trees' values to the scores of the rows in ``active``. ``nodes`` is scratch space."""
    num_active = len(active)
    for tree in range(len(forest.leaves)):
        columns, thresholds, leaves = forest.columns[tree], forest.thresholds[tree], forest.leaves[tree]
        # Descend in two halves. The CPU overlaps the work on several rows only if each row has a short chain
        # of dependent steps.
        for place in range(num_active):
            nodes[place] = _descend(columns, thresholds, rows[active[place]], 1)
        for place in range(num_active):
            node = _descend(columns, thresholds, rows[active[place]], np.int64(nodes[place]))
            scores[active[place]] += leaves[np.uint64(node - _NUM_LEAVES)]
        if tree % _CHECK_EVERY == _CHECK_EVERY - 1:
            # Drop the hopeless rows from ``active``. Adding the comparison avoids a branch.
            num_before, num_active = num_active, 0
            for place in range(num_before):
                active[num_active] = active[place]
                num_active += scores[active[place]] > HOPELESS


@compiled_inline
def _descend(columns: npt.NDArray[np.uint8], thresholds: Floats, row: Floats, node: int | np.int64) -> int:
    """Return the node that a row reaches from ``node`` after descending half the depth of a tree."""
    for _ in range(TREE_DEPTH // 2):
        node = 2 * node + (row[columns[np.uint64(node)]] > thresholds[np.uint64(node)])
    return int(node)
