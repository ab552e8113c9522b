"""Connected components of document pairs: union-find in one process, or distributed over ranks.

Deduplication uses this module to turn pairs of duplicates into clusters.

An array holds each document's parent: a document with a smaller number, or itself. Each rank owns a range of
documents. In a round, every pair (a, b), a < b, is sent to the owner of b; b's smallest partner becomes its
parent and the other partners are paired with that one (hooking). Then every document fetches its grandparent
(pointer jumping). When no pair is left and no parent changed, all parents are roots. Parents only decrease,
so this terminates, and jumping halves long chains.

Shiloach and Vishkin 1982, "An O(log n) parallel connectivity algorithm", J. Algorithms 3(1); Kiveris et al.
2014, "Connected components in MapReduce and beyond", SoCC.
"""

import itertools
from collections.abc import Iterable, Sequence
from typing import Any

import numpy as np
import numpy.typing as npt

from tokenmill.base.jit import compiled, compiled_inner
from tokenmill.data.dedup.signatures import Ids
from tokenmill.run_folder.task.world import TaskWorld

Pairs = npt.NDArray[Any]
"""[pairs, 2]: the numbers of two documents that belong to the same cluster."""
Parents = npt.NDArray[Any]
"""The parent of each document: a document with a smaller number, or the document itself."""
_DENSE = 4  # up to this many documents per pair, ``forest`` uses an array over all documents


@compiled
def unite(parents: Parents, pairs: Pairs) -> None:
    """Join the trees of pairs in place, by union-find with path halving; the smaller root wins."""
    for index in range(len(pairs)):
        left = pairs[index, 0]
        right = pairs[index, 1]
        while parents[left] != left:
            parents[left] = parents[parents[left]]
            left = parents[left]
        while parents[right] != right:
            parents[right] = parents[parents[right]]
            right = parents[right]
        if left < right:
            parents[right] = left
        else:
            parents[left] = right


@compiled
def flatten(parents: Parents) -> None:
    """Point every document at its root."""
    for index in range(len(parents)):  # a parent is never larger than its child, so it is final when read
        parents[index] = parents[parents[index]]


@compiled
def attach(parents: Parents, first: int, pairs: Pairs) -> Pairs:
    """Join the trees of pairs, like ``unite``, when ``parents`` covers only a range of documents.

    The range starts at ``first``. A tree in it may hang from a document below the range. No document of the
    pairs may be above the range.

    Returns:
        The pairs that are left to join: (larger, smaller), both below the range.
    """
    left_over = np.empty_like(pairs)
    count = 0
    for index in range(len(pairs)):
        # ``low`` and ``high`` are the ends of the two paths. ``*_top`` is the last document of a path that is
        # still in the range.
        low, low_top = _find(parents, first, np.int64(pairs[index, 0]))
        high, high_top = _find(parents, first, np.int64(pairs[index, 1]))
        if high < low:
            low, high, high_top = high, low, low_top
        if high_top >= first:
            parents[high_top - first] = low
        if low < high < first:
            left_over[count, 0] = high
            left_over[count, 1] = low
            count += 1
    return left_over[:count].copy()


@compiled_inner
def _find(parents: Parents, first: int, document: np.int64) -> tuple[np.int64, np.int64]:
    """Follow a document's parents to a root, or to the first document below ``first``.

    Returns that document and the topmost document of the path within the range. A document below the range is
    returned as both.
    """
    if document < first:
        return document, document
    while True:
        parent = np.int64(parents[document - first])
        if parent == document or parent < first:
            return parent, document
        grandparent = np.int64(parents[parent - first])
        if grandparent < first:
            return grandparent, parent
        parents[document - first] = grandparent
        document = grandparent


@compiled
def flatten_range(parents: Parents, first: int) -> None:
    """After ``attach``, point every document at its root or at its ancestor below the range."""
    for index in range(len(parents)):
        parent = np.int64(parents[index])
        if parent >= first:
            parents[index] = parents[parent - first]


def forest(pairs: Pairs, total: int) -> Pairs:
    """Reduce the pairs to a spanning forest of (root, other document), sorted by the latter.

    Self-pairs are kept, at the end. ``total`` is the number of all documents, paired or not.
    """
    self_paired = np.unique(pairs[pairs[:, 0] == pairs[:, 1], 0])
    if total <= _DENSE * len(pairs):  # an array over all documents is cheaper than searching the paired ones
        parents = np.arange(total, dtype=pairs.dtype)
        unite(parents, pairs)
        flatten(parents)
        non_roots = np.flatnonzero(parents != np.arange(total, dtype=pairs.dtype))
        edges = np.stack([parents[non_roots], non_roots.astype(pairs.dtype)], axis=1)
    else:
        documents, renumbered = np.unique(pairs, return_inverse=True)
        parents = np.arange(len(documents), dtype=pairs.dtype)
        unite(parents, renumbered.reshape(-1, 2).astype(pairs.dtype))  # Numba cannot mix int64 and uint64
        flatten(parents)
        non_roots = np.flatnonzero(parents != np.arange(len(documents), dtype=pairs.dtype))
        edges = np.stack([documents[parents[non_roots]], documents[non_roots]], axis=1)
    return np.concatenate([edges, np.stack([self_paired, self_paired], axis=1)])


def components(world: TaskWorld, bounds: Sequence[int], blocks: Iterable[Pairs], dtype: Any) -> Parents:
    """Return, for each document of this rank, the smallest document in its connected component.

    Args:
        world: the ranks.
        bounds: rank r owns the documents from ``bounds[r]`` to ``bounds[r + 1]``; the same on all ranks.
        blocks: this rank's pairs, of any documents.
        dtype: type of document numbers.
    """
    if world.world_size == 1:
        parents = np.arange(bounds[1], dtype=dtype)
        for block in blocks:
            unite(parents, block)
        flatten(parents)
        return parents
    first = bounds[world.rank]
    last = bounds[world.rank + 1]
    parents = np.arange(first, last, dtype=dtype)
    parts = [np.empty((0, 2), dtype)]
    for block in blocks:
        parts.append(block[block[:, 0] != block[:, 1]])
        # Reduce the pairs whenever their number has doubled. Doing so after every block would be quadratic.
        if sum(map(len, parts)) > 2 * len(parts[0]):
            parts = [forest(np.concatenate(parts), bounds[-1])]
    pairs = forest(np.concatenate(parts), bounds[-1]) if len(parts) > 1 else parts[0]
    del parts
    # Alternate hooking and pointer jumping until no rank has pairs left or changes a parent.
    while True:
        # Each pair is sent to the owner of its larger document.
        pairs = _hook(parents, first, np.concatenate(send(world, bounds, pairs[:, 1], pairs)[0]))
        num_changed = _jump(world, bounds, parents)
        if not int(world.all_reduce(np.array([len(pairs) + num_changed]))[0]):
            return parents
        pairs = forest(pairs, bounds[-1]) if len(pairs) else pairs


def send(
    world: TaskWorld, bounds: Sequence[int], documents: Ids, rows: npt.NDArray[Any]
) -> tuple[list[npt.NDArray[Any]], npt.NDArray[np.int64]]:
    """Send each of the [N, columns] rows to the rank that owns the corresponding document.

    ``bounds`` is described in ``components``.

    Returns:
        The rows received from each rank, and the order in which this rank's rows were sent.
    """
    owners = np.searchsorted(np.asarray(bounds[1:], np.uint64), documents.astype(np.uint64), side="right")
    order = np.argsort(owners, kind="stable")
    edges = np.searchsorted(owners[order], np.arange(world.world_size + 1))
    sent = rows[order]
    parts = [sent[start:end].reshape(-1) for start, end in itertools.pairwise(edges)]
    width = rows.shape[1]
    return [part.reshape(-1, width) for part in world.all_to_all(parts)], order


def answer(
    world: TaskWorld, replies: Sequence[npt.NDArray[Any]], order: npt.NDArray[np.int64]
) -> npt.NDArray[Any]:
    """Reply to the rows received through ``send``, and return the replies to this rank's own rows."""
    width = replies[0].shape[1]
    received = np.concatenate(world.all_to_all([reply.reshape(-1) for reply in replies])).reshape(-1, width)
    answers = np.empty_like(received)
    answers[order] = received
    return answers


def _hook(parents: Parents, first: int, pairs: Pairs) -> Pairs:
    """Attach this rank's documents to their smallest partners, and return the pairs still to join.

    Args:
        parents: the parents of this rank's documents, changed in place.
        first: the number of this rank's first document.
        pairs: (smaller document, document of this rank).
    """
    # A document's current parent counts as one more partner.
    children = np.unique(pairs[:, 1])
    previous = parents[children.astype(np.int64) - first]
    has_parent = previous != children
    pairs = np.concatenate([pairs, np.stack([previous[has_parent], children[has_parent]], axis=1)])
    # Sort by child and then by partner, so that each child's smallest partner comes first.
    pairs = pairs[np.lexsort((pairs[:, 0], pairs[:, 1]))]
    starts = np.searchsorted(pairs[:, 1], children)
    smallest = pairs[starts, 0]
    parents[children.astype(np.int64) - first] = smallest
    # Pair each of a child's other partners with its smallest one.
    smallest = np.repeat(smallest, np.diff([*starts.tolist(), len(pairs)]))
    is_other_partner = pairs[:, 0] != smallest
    return np.stack([smallest[is_other_partner], pairs[is_other_partner, 0]], axis=1)


def _jump(world: TaskWorld, bounds: Sequence[int], parents: Parents) -> int:
    """Point every document at its grandparent, and return the number of parents that changed."""
    first = bounds[world.rank]
    children = np.flatnonzero(parents != np.arange(first, first + len(parents), dtype=parents.dtype))
    requested, inverse = np.unique(parents[children], return_inverse=True)
    parts, order = send(world, bounds, requested, requested.reshape(-1, 1))
    replies = [parents[part[:, 0].astype(np.int64) - first].reshape(-1, 1) for part in parts]
    grandparents = answer(world, replies, order)[:, 0][inverse]
    changed = int((grandparents != parents[children]).sum())
    parents[children] = grandparents
    return changed
