"""Choice of one survivor per cluster, independent of how documents are distributed over ranks.

A rank makes two blockwise passes over the sort keys of its documents. In between, it sends its partial result
for each cluster with a remote root to the root's owner, which replies with the merged result. Memory: 4 bytes
per document for parents, 2 for marks, and 33 bytes per cluster.

Output rows are (key, cluster, size and flags). A cluster's id derives from its survivor's text and name, so
it is independent of the order of files.
"""

from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass

import numpy as np
import numpy.typing as npt

from tokenmill.data.dedup.components import Parents, answer, send
from tokenmill.data.dedup.signatures import Ids, Rows
from tokenmill.native import compiled, compiled_lean
from tokenmill.native.arrays import copy_into
from tokenmill.run_folder.task.world import TaskWorld

__all__ = ["Clusters", "Marks", "SortKeyBlocks"]

SURVIVES, EARLIER = 1 << 63, 1 << 62
"""Flags beside a cluster's size: this document survives; something in the cluster matches the index."""
SIZE = EARLIER - 1
"""Bits of the size."""
Marks = npt.NDArray[np.bool_]
SortKeyBlocks = Callable[[], Iterator[tuple[int, Rows]]]
"""Iterates over a rank's documents in blocks: first document number, and [N, 4] sort keys."""
_MULTIPLIER = 0x9E3779B97F4A7C15


@dataclass(kw_only=True)
class Clusters:
    """A rank's clusters: those that its documents are in, then those that it owns."""

    labels: Parents
    """D: 1 + the cluster of each document; 0: none."""
    num_away: int
    """Clusters whose root another rank owns; they come first."""
    best: Rows
    """[C, 3]: priority, hash of the text and hash of the name of the survivor."""
    state: Ids
    """[C, 2]: the survivor, and the number of documents."""
    earlier: Marks
    """C: whether a document matches the index."""

    @property
    def own_earlier(self) -> Marks:
        """Whether each cluster that this rank owns matches the index."""
        return self.earlier[self.num_away :]

    @property
    def own_sizes(self) -> Ids:
        """Sizes of the clusters that this rank owns."""
        return self.state[self.num_away :, 1]


def choose(
    world: TaskWorld, bounds: Sequence[int], parents: Parents, facts: SortKeyBlocks, old: Ids
) -> Clusters:
    """Choose the survivor of every cluster.

    Args:
        world: the ranks.
        bounds: rank r owns the documents from ``bounds[r]`` to ``bounds[r + 1]``.
        parents: root of each owned document; becomes the labels.
        facts: sort keys of the owned documents.
        old: owned documents that match the index.
    """
    first = bounds[world.rank]
    away = np.unique(parents[parents < first]) if first else parents[:0]
    marks = np.zeros(len(parents), np.bool_)
    marks[old.astype(np.int64) - first] = True
    touched = marks.copy()
    requests, _ = send(world, bounds, away, away.reshape(-1, 1))
    owned = [part[:, 0].astype(np.int64) - first for part in requests]
    for part in owned:
        touched[part] = True
    clusters = local_clusters(parents, first, away, facts, marks=marks, touched=touched)
    if world.world_size > 1:
        _merge_across_ranks(world, bounds, clusters, away, owned)
    return clusters


def local_clusters(
    parents: Parents, first: int, away: Ids, facts: SortKeyBlocks, *, marks: Marks, touched: Marks
) -> Clusters:
    """Clusters as far as one range of documents knows them; ``marks`` match the index; see ``label``."""
    count = label(parents, first, away, touched)
    clusters = Clusters(
        labels=parents,
        num_away=len(away),
        best=np.full((count, 3), np.iinfo(np.uint64).max),
        state=np.zeros((count, 2), parents.dtype),
        earlier=np.zeros(count, np.bool_),
    )
    clusters.state[:, 0] = np.iinfo(parents.dtype).max
    for start, rows in facts():
        inside = slice(start - first, start - first + len(rows))
        columns = (clusters.best, clusters.state, clusters.earlier)
        gather(clusters.labels[inside], rows, marks[inside], start, *columns)
    return clusters


@compiled
def label(parents: Parents, first: int, away: Ids, touched: Marks) -> int:
    """Replace roots by cluster numbers from 1, or by 0 for unclustered documents; returns the count.

    Args:
        parents: D: root of each document; changed.
        first: number of the first document.
        away: A: roots below ``first``, ascending; their clusters come first.
        touched: D: documents that belong to a cluster regardless of their parents; changed.
    """
    for index in range(len(parents)):
        root = parents[index]
        if root >= first and root != first + index:
            touched[root - first] = True
    count = len(away)
    for index in range(len(parents)):
        root = parents[index]
        if root < first:
            parents[index] = np.searchsorted(away, root) + 1
        elif root != first + index:
            parents[index] = parents[root - first]  # a root is smaller: it is already labelled
        elif touched[index]:
            count += 1
            parents[index] = count
        else:
            parents[index] = 0
    return count


@compiled
def gather(
    labels: Parents, rows: Rows, marks: Marks, start: int, best: Rows, state: Ids, earlier: Marks
) -> None:
    """Accumulate documents, in order of their numbers, into the state of their clusters."""
    for index in range(len(labels)):
        cluster = np.int64(labels[index]) - 1
        if cluster < 0:
            continue
        state[cluster, 1] += 1
        earlier[cluster] = earlier[cluster] or marks[index]
        if _is_less(rows[index, 1:], best[cluster]):
            copy_into(best[cluster], rows[index, 1:])
            state[cluster, 0] = start + index


@compiled
def merge(labels: Ids, rows: Rows, best: Rows, state: Ids, earlier: Marks) -> None:
    """Merge another rank's partial results into ``best``, ``state`` and ``earlier`` (see ``Clusters``).

    ``labels`` is [N], 1 + cluster; ``rows`` is [N, 6]: priority, text, name, survivor, size, earlier.
    """
    for index in range(len(labels)):
        cluster = np.int64(labels[index]) - 1
        row = rows[index]
        state[cluster, 1] += row[4]
        earlier[cluster] = earlier[cluster] or row[5] != 0
        is_less = _is_less(row[:3], best[cluster])
        if is_less or (row[3] < state[cluster, 0] and not _is_less(best[cluster], row[:3])):
            copy_into(best[cluster], row[:3])
            state[cluster, 0] = row[3]


@compiled_lean
def _is_less(left: Rows, right: Rows) -> bool:
    for column in range(3):
        if left[column] != right[column]:
            return bool(left[column] < right[column])
    return False


def state_rows(clusters: Clusters, indices: npt.NDArray[np.int64]) -> Rows:
    """[N, 6]: some clusters as ``merge`` and ``adopt`` take them."""
    rows = np.empty((len(indices), 6), np.uint64)
    rows[:, :3], rows[:, 3:5] = clusters.best[indices], clusters.state[indices]
    rows[:, 5] = clusters.earlier[indices]
    return rows


def adopt(clusters: Clusters, indices: npt.NDArray[np.int64], rows: Rows) -> None:
    """Replace the state of some clusters by the final one."""
    clusters.best[indices], clusters.state[indices] = rows[:, :3], rows[:, 3:5]
    clusters.earlier[indices] = rows[:, 5] != 0


def _merge_across_ranks(
    world: TaskWorld,
    bounds: Sequence[int],
    clusters: Clusters,
    away: Ids,
    owned: Sequence[npt.NDArray[np.int64]],
) -> None:
    """Send partial results to the owners of the roots, and receive the merged ones."""
    received, order = send(world, bounds, away, state_rows(clusters, np.arange(len(away))))
    labels = [clusters.labels[part] for part in owned]
    for indices, rows in zip(labels, received, strict=True):
        merge(indices, rows, clusters.best, clusters.state, clusters.earlier)
    replies = [state_rows(clusters, indices.astype(np.int64) - 1) for indices in labels]
    adopt(clusters, np.arange(len(away)), answer(world, replies, order))


def rows_of(clusters: Clusters, facts: SortKeyBlocks, first: int) -> Iterator[tuple[Ids, Rows]]:
    """Documents that belong to clusters, in order of keys, and rows (key, cluster, size and flags)."""
    for start, rows in facts():
        labels = clusters.labels[start - first : start - first + len(rows)]
        inside = np.flatnonzero(labels)
        indices = labels[inside].astype(np.int64) - 1
        documents = (inside + start).astype(clusters.state.dtype)
        outcome = np.empty((len(inside), 3), np.uint64)
        best, earlier = clusters.best[indices], clusters.earlier[indices]
        outcome[:, 0], outcome[:, 1] = rows[inside, 0], best[:, 1] + best[:, 2] * np.uint64(_MULTIPLIER)
        survives = (clusters.state[indices, 0] == documents) & ~earlier
        outcome[:, 2] = clusters.state[indices, 1]
        outcome[:, 2] += survives * np.uint64(SURVIVES) + earlier * np.uint64(EARLIER)
        yield documents, outcome
