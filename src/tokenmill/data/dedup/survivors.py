"""Choose the survivor of each cluster: the one document that deduplication keeps.

The result does not depend on how the documents are distributed over ranks. A cluster's *root* is its smallest
document, and the rank that has the root *owns* the cluster. For other ranks, the cluster is *away*.

A rank makes two blockwise passes over the sort keys of its documents. In between, it sends its partial result
for each away cluster to the owner, which replies with the merged result. This takes 4 bytes of memory per
document for parents, 2 for marks, and 33 bytes per cluster.

Output rows are (key, cluster, size and flags). A cluster's id derives from its survivor's text and name, so
it is independent of the order of files.
"""

from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass

import numpy as np
import numpy.typing as npt

from tokenmill.base.jit import compiled, compiled_inner
from tokenmill.base.jit.arrays import copy_into
from tokenmill.data.dedup.components import Parents, answer, send
from tokenmill.data.dedup.signatures import Ids, Rows
from tokenmill.run_folder.task.world import TaskWorld

SURVIVES = 1 << 63
"""Flag stored with a cluster's size: this document is the survivor."""
EARLIER = 1 << 62
"""Flag stored with a cluster's size: a member of the cluster matches the index of earlier documents."""
SIZE = EARLIER - 1
"""Mask of the bits that hold the cluster's size."""
Marks = npt.NDArray[np.bool_]
SortKeyBlocks = Callable[[], Iterator[tuple[int, Rows]]]
"""A function that yields a rank's documents in blocks of (first number, [N, 4] sort keys)."""
_MULTIPLIER = 0x9E3779B97F4A7C15


@dataclass(kw_only=True)
class Clusters:
    """The clusters that a rank's documents belong to: first the away ones, then those that it owns."""

    labels: Parents
    """[documents]: the index of each document's cluster plus 1, or 0 if it is in none."""
    num_away: int
    """The number of clusters whose root another rank owns. They come first."""
    best: Rows
    """[clusters, 3]: the survivor's priority, hash of the text and hash of the name."""
    state: Ids
    """[clusters, 2]: the survivor's document number, and the cluster's size."""
    earlier: Marks
    """[clusters]: whether any member matches the index of earlier documents."""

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
        parents: the root of each of this rank's documents. It is overwritten with the cluster labels.
        facts: yields the sort keys of this rank's documents.
        old: this rank's documents that match the index of earlier documents.
    """
    first = bounds[world.rank]
    away_roots = np.unique(parents[parents < first]) if first else parents[:0]
    matches_index = np.zeros(len(parents), np.bool_)
    matches_index[old.astype(np.int64) - first] = True
    needs_cluster = matches_index.copy()
    # Notify the owners of the away roots, since a root whose members are all on other ranks still needs a
    # cluster.
    requests, _ = send(world, bounds, away_roots, away_roots.reshape(-1, 1))
    requested_roots = [part[:, 0].astype(np.int64) - first for part in requests]
    for part in requested_roots:
        needs_cluster[part] = True
    clusters = local_clusters(parents, first, away_roots, facts, marks=matches_index, touched=needs_cluster)
    if world.world_size > 1:
        _merge_across_ranks(world, bounds, clusters, away_roots, requested_roots)
    return clusters


def local_clusters(
    parents: Parents, first: int, away: Ids, facts: SortKeyBlocks, *, marks: Marks, touched: Marks
) -> Clusters:
    """Compute each cluster's size and best member from one range of documents alone.

    ``marks`` is True for the documents that match the index. ``label`` describes the other arguments.
    """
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
        block = slice(start - first, start - first + len(rows))
        columns = (clusters.best, clusters.state, clusters.earlier)
        gather(clusters.labels[block], rows, marks[block], start, *columns)
    return clusters


@compiled
def label(parents: Parents, first: int, away: Ids, touched: Marks) -> int:
    """Replace each document's root with its cluster's label, and return the number of clusters.

    Labels start at 1. A document that is in no cluster gets 0.

    Args:
        parents: the root of each document, changed in place.
        first: the number of the first document.
        away: the roots below ``first``, in ascending order. Their clusters come first.
        touched: marks the documents that belong to a cluster regardless of their parents. Changed in place.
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
            parents[index] = parents[root - first]  # the root comes earlier, so it already has its label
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
    """Add a block of documents to the size, best member and ``earlier`` flag of their clusters.

    Blocks must come in the order of the documents' numbers, so that the first document wins a tie.
    """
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
    """Merge another rank's partial results into the arrays ``best``, ``state`` and ``earlier``.

    ``Clusters`` describes these arrays. ``labels`` has each row's cluster plus 1, and ``rows`` comes from
    ``state_rows``.
    """
    for index in range(len(labels)):
        cluster = np.int64(labels[index]) - 1
        # A row is (priority, hash of the text, hash of the name, survivor, size, earlier).
        row = rows[index]
        state[cluster, 1] += row[4]
        earlier[cluster] = earlier[cluster] or row[5] != 0
        is_less = _is_less(row[:3], best[cluster])
        # In a tie, the document with the smaller number wins.
        if is_less or (row[3] < state[cluster, 0] and not _is_less(best[cluster], row[:3])):
            copy_into(best[cluster], row[:3])
            state[cluster, 0] = row[3]


@compiled_inner
def _is_less(left: Rows, right: Rows) -> bool:
    for column in range(3):
        if left[column] != right[column]:
            return bool(left[column] < right[column])
    return False


def state_rows(clusters: Clusters, indices: npt.NDArray[np.int64]) -> Rows:
    """Pack the given clusters into [N, 6] rows for ``merge`` and ``adopt``.

    The columns are priority, hash of the text, hash of the name, survivor, size and ``earlier``.
    """
    rows = np.empty((len(indices), 6), np.uint64)
    rows[:, :3] = clusters.best[indices]
    rows[:, 3:5] = clusters.state[indices]
    rows[:, 5] = clusters.earlier[indices]
    return rows


def adopt(clusters: Clusters, indices: npt.NDArray[np.int64], rows: Rows) -> None:
    """Overwrite the given clusters with their final state, from rows of ``state_rows``."""
    clusters.best[indices] = rows[:, :3]
    clusters.state[indices] = rows[:, 3:5]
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


def name_clusters(text_hashes: Rows, name_hashes: Rows) -> Rows:
    """Return the ids of clusters, given the hashes of their survivors' texts and names."""
    return text_hashes + name_hashes * np.uint64(_MULTIPLIER)


def rows_of(clusters: Clusters, facts: SortKeyBlocks, first: int) -> Iterator[tuple[Ids, Rows]]:
    """Yield, block by block, the numbers of the documents in clusters and their output rows.

    A row is (key, cluster id, size and flags). The documents come in the order of their keys.
    """
    for start, rows in facts():
        labels = clusters.labels[start - first : start - first + len(rows)]
        members = np.flatnonzero(labels)
        indices = labels[members].astype(np.int64) - 1
        documents = (members + start).astype(clusters.state.dtype)
        output_rows = np.empty((len(members), 3), np.uint64)
        best = clusters.best[indices]
        earlier = clusters.earlier[indices]
        output_rows[:, 0] = rows[members, 0]
        output_rows[:, 1] = name_clusters(best[:, 1], best[:, 2])
        # A cluster that matches the index of earlier documents has no survivor.
        survives = (clusters.state[indices, 0] == documents) & ~earlier
        output_rows[:, 2] = clusters.state[indices, 1]
        output_rows[:, 2] += survives * np.uint64(SURVIVES) + earlier * np.uint64(EARLIER)
        yield documents, output_rows
