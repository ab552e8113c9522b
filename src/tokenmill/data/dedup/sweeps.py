"""Find the clusters and survivors of any number of documents in one process, in fixed memory.

The clustering job uses this external-memory algorithm when the documents do not fit into memory at once. They
are cut into ranges that do fit, and two sweeps visit these ranges. Rows for a range that is visited later
wait in *mailboxes* in a scratch file.

    down, from the last range   The pairs whose larger document is in the range form trees. A tree has its
                                root in the range, or hangs from one document below the range. The tree's
                                other partners below are paired with that document, which also receives the
                                tree's size and best member.
    up, from the first range    Each root now knows its whole cluster, and the result goes back the same way.

Sibeyn 2004, "External connected components", SWAT; time-forward processing: Chiang et al. 1995,
"External-memory graph algorithms", SODA.
"""

import contextlib
import functools
import itertools
import tempfile
from collections import defaultdict
from collections.abc import Iterable, Iterator
from typing import Any

import numpy as np
import numpy.typing as npt

from tokenmill.data.dedup.components import Pairs, attach, flatten_range
from tokenmill.data.dedup.signatures import Ids, Rows, SignatureFiles
from tokenmill.data.dedup.survivors import (
    Clusters,
    Marks,
    SortKeyBlocks,
    adopt,
    local_clusters,
    merge,
    state_rows,
)
from tokenmill.data.dedup.tables import distinct
from tokenmill.errors import StorageError

Array = npt.NDArray[Any]
_DOCUMENT_BYTES = 80
"""Worst-case memory per document of a range, including its share of the buffers.

The worst case is that every document is in a different cluster.
"""
_BUFFER_BYTES = 4
"""Size of a mailbox's write buffer, in bytes per document of a range."""
_ARRAY_BYTES = 128
"""Memory overhead of a numpy array, apart from its data."""
_BLOCK_BYTES = 1 << 20
"""Rows are handled in blocks that stay in the processor's cache."""
_MAX_WIDTH = 1 << 19
"""Maximum documents in a range. Random access to its arrays gets slow once they outgrow the cache."""
_NUM_BUFFERS = 8
"""Number of buffers that share the memory which ``_MAX_WIDTH`` leaves unused.

Two levels of mailboxes fill four of them at a time.
"""
_MAX_BOXES = 256
"""Maximum number of boxes in one level of mailboxes.

A full buffer is written as one chunk per box. With one box for every range, the chunks would get ever
shorter, and their number would grow with the square of the documents.
"""
_STATE = slice(1, 7)
"""The columns of ``state_rows`` in a posted row. The receiver precedes them, and the sender follows."""


def range_documents(memory_bytes: int) -> int:
    """Return the number of documents that can be clustered at once in the given memory."""
    return max(1, memory_bytes // _DOCUMENT_BYTES)


class _Scratch:
    """Stores arrays in an unnamed temporary file, which disappears however the process ends."""

    def __init__(self, folder: str) -> None:
        self._folder = folder
        self._size = 0
        with self._errors():
            # From Python 3.14 on the default buffer has 128 KB, which the memory budget does not count.
            self._file: Any = tempfile.TemporaryFile(dir=folder, prefix=".scratch-", buffering=4096)  # noqa: SIM115 - see close

    def write(self, *arrays: Array) -> int:
        """Append arrays to the file, and return the offset of the first."""
        offset = self._size
        with self._errors():
            self._file.seek(offset)
            for array in arrays:
                self._size += self._file.write(np.ascontiguousarray(array).reshape(-1).view(np.uint8).data)
            self._file.flush()
        return offset

    def rewind(self) -> None:
        """Start overwriting the file from its beginning, which is cheaper than allocating new space."""
        self._size = 0

    def read_into(self, offset: int, *arrays: Array) -> None:
        """Fill contiguous arrays with the bytes from an offset on."""
        with self._errors():
            self._file.seek(offset)
            for array in arrays:
                if self._file.readinto(array.reshape(-1).view(np.uint8).data) != array.nbytes:
                    raise OSError("the file is truncated")

    def close(self) -> None:
        """Free the space."""
        with contextlib.suppress(OSError):  # closing tries again to flush what a full disk has refused
            self._file.close()

    @contextlib.contextmanager
    def _errors(self) -> Iterator[None]:
        try:
            yield
        except OSError as error:
            raise StorageError(
                "could not use a scratch file for the clusters",
                where=self._folder,
                expected="about 70 free bytes per document, or 120 above 4 billion documents",
                got=f"{type(error).__name__}: {error}",
                fix="free space, then run again; for a run on an object store, set TMPDIR to a larger disk",
            ) from error


class _Mailboxes:
    """Stores rows on disk until the range of documents that they are addressed to is processed.

    A range has ``width`` documents. All rows have the shape and type of ``row``, and their first column is
    the receiving document.

    The chunks of a box are a linked list in a file, so that memory does not grow with their number. If there
    are more ranges than boxes, neighbouring ranges share a box. When one of them is read, the box is
    distributed into inner mailboxes. So the ranges should be read in ascending or descending order.
    """

    def __init__(self, folder: str, ranges: range, width: int, row: Array, buffer_bytes: int) -> None:
        self._scratch = _Scratch(folder)
        self._folder = folder
        self._width = width
        self._row = row
        self._buffer_bytes = buffer_bytes
        self.block_rows = max(1, min(_BLOCK_BYTES, buffer_bytes) // row.nbytes)
        self._inner: _Mailboxes | None = None
        self.reset(ranges)

    def reset(self, ranges: range) -> None:
        """Discard all rows, and prepare to take rows for the given ranges."""
        self._scratch.rewind()
        self._ranges = ranges
        self._box_ranges = -(-len(ranges) // _MAX_BOXES)  # ranges per box
        self._held: dict[int, list[Array]] = defaultdict(list)
        self._held_bytes = 0
        self._last: dict[int, tuple[int, int]] = {}  # box -> offset and row count of its last chunk
        self._inner_box: int | None = None  # the box whose rows the inner mailboxes have

    def close(self) -> None:
        """Free the space and the memory."""
        self._held.clear()
        self._scratch.close()
        if self._inner:
            self._inner.close()

    def post(self, rows: Array) -> None:
        """Add each row to the box of its receiver, and write the buffer to disk if it is full."""
        if not len(rows):
            return
        boxes = _receiver_offsets(rows, self._ranges.start * self._width) // (self._box_ranges * self._width)
        for box, part in _split_rows(rows, boxes.astype(np.uint8)):
            self._held[box].append(part)
            self._held_bytes += part.nbytes + _ARRAY_BYTES
            if self._inner and box == self._inner_box:
                self._inner.post(part)
        if self._held_bytes >= self._buffer_bytes:
            for box in list(self._held):
                self._flush(box)
            self._held_bytes = 0

    def read(self, index: int) -> Iterator[Array]:
        """Yield the rows addressed to a range, in blocks. Rows may be posted to other ranges meanwhile."""
        box = (index - self._ranges.start) // self._box_ranges
        if self._box_ranges == 1:
            return self._read_box(box)
        ranges = self._ranges[box * self._box_ranges : (box + 1) * self._box_ranges]
        if self._inner is None:
            self._inner = _Mailboxes(self._folder, ranges, self._width, self._row, self._buffer_bytes)
        if box != self._inner_box:
            self._inner.reset(ranges)
            self._inner_box = box
            for rows in self._read_box(box):
                self._inner.post(rows)
        return self._inner.read(index)

    def _read_box(self, box: int) -> Iterator[Array]:
        """Yield the rows of a box in full blocks, however long its chunks are."""
        self._flush(box)
        # Follow the linked list from the last chunk. A link is the offset and row count of the next to read.
        link = np.array(self._last.get(box, (0, 0)), np.int64)
        offset = 0
        rows_left = 0  # in the current chunk
        while rows_left or link[1]:
            rows = np.empty((self.block_rows, len(self._row)), self._row.dtype)
            filled = 0
            while filled < len(rows) and (rows_left or link[1]):
                if not rows_left:
                    offset, rows_left = link.tolist()
                    self._scratch.read_into(offset, link)
                    offset += link.nbytes
                part = rows[filled : filled + rows_left]
                self._scratch.read_into(offset, part)
                offset += part.nbytes
                rows_left -= len(part)
                filled += len(part)
            yield rows[:filled]

    def _flush(self, box: int) -> None:
        """Write the buffered rows of a box as one chunk, preceded by a link to its previous chunk."""
        if parts := self._held.pop(box, None):
            link = np.array(self._last.get(box, (0, 0)), np.int64)
            count = sum(map(len, parts))
            has_short_parts = count * self._row.nbytes < len(parts) * _BLOCK_BYTES // 8
            if has_short_parts:  # one copy costs less than many short writes
                parts = [np.concatenate(parts)]
            self._last[box] = self._scratch.write(link, *parts), count


def _split_rows(rows: Array, boxes: npt.NDArray[np.uint8]) -> Iterator[tuple[int, Array]]:
    """Yield each box that occurs, and its rows."""
    if (boxes[1:] < boxes[:-1]).any():  # the files of pairs are mostly in order already
        order = np.argsort(boxes, kind="stable")  # small integers get a radix sort
        rows = rows.take(order, axis=0)
        boxes = boxes.take(order)
    edges = np.flatnonzero(boxes[1:] != boxes[:-1]) + 1
    for start, end in itertools.pairwise([0, *edges.tolist(), len(rows)]):
        yield int(boxes[start]), rows[start:end]


class Sweeps:
    """The two sweeps that cluster documents range by range. Call ``descend``, ``ascend``, ``close``.

    Args:
        files: signatures of the documents.
        width: the number of documents that fit into memory. No range has more.
        folder: local or mounted folder for the scratch files.

    Attributes:
        num_members: the number of documents in clusters, known after ``descend``.
        num_survivors: the number of clusters that keep a document, known after ``descend``.

    Raises:
        StorageError: the scratch files cannot be written.
    """

    def __init__(self, files: SignatureFiles, width: int, folder: str) -> None:
        self._files = files
        self._width = min(width, _MAX_WIDTH)
        self._folder = folder
        spare_bytes = _DOCUMENT_BYTES * (width - self._width)
        self._buffer_bytes = _BUFFER_BYTES * self._width + spare_bytes // _NUM_BUFFERS
        self._total = files.numbering.total
        self._dtype = files.numbering.dtype
        self._ranges = range(-(-self._total // self._width))
        with contextlib.ExitStack() as stack:
            self._scratch = stack.enter_context(contextlib.closing(_Scratch(folder)))
            # Partial results go down as (receiver, 6 columns of ``state_rows``, sender). The replies go up
            # without a sender.
            self._partial = stack.enter_context(self._open_mailboxes(np.uint64, 8))
            self._replies = stack.enter_context(self._open_mailboxes(np.uint64, 7))
            self._stack = stack.pop_all()
        self._stored: dict[int, tuple[int, int, int]] = {}  # range -> offset, clusters away, all clusters
        self.num_members = 0
        self.num_survivors = 0

    def close(self) -> None:
        """Free the scratch space."""
        self._stack.close()

    def _open_mailboxes(self, dtype: Any, columns: int) -> contextlib.closing[_Mailboxes]:
        row = np.empty(columns, dtype)
        return contextlib.closing(
            _Mailboxes(self._folder, self._ranges, self._width, row, self._buffer_bytes)
        )

    def descend(self, blocks: Iterable[Pairs]) -> None:
        """Run the downward sweep, which joins all pairs into trees.

        A self-pair marks a document that matches the index.
        """
        with self._open_mailboxes(self._dtype, 2) as pairs:
            # Post each pair as (larger document, smaller document), so that it goes to the range of the
            # larger one.
            for block in blocks:
                for start in range(0, len(block), pairs.block_rows):
                    left, right = block[start : start + pairs.block_rows].T
                    rows = np.empty((len(left), 2), self._dtype)
                    np.maximum(left, right, out=rows[:, 0])
                    np.minimum(left, right, out=rows[:, 1])
                    pairs.post(rows)
            for index in reversed(self._ranges):
                self._pass_down(index, *self._build_trees(index, pairs))

    def _build_trees(self, index: int, pairs: _Mailboxes) -> tuple[Ids, Marks]:
        """Join the pairs of one range into trees, and post the remaining pairs to lower ranges.

        Returns each document's root or its ancestor below the range, and whether the document matches the
        index.
        """
        first, last = self._bounds(index)
        parents = np.arange(first, last, dtype=self._dtype)
        marks = np.zeros(last - first, np.bool_)
        for rows in pairs.read(index):
            marks[rows[rows[:, 0] == rows[:, 1], 0].astype(np.int64) - first] = True
            pairs.post(attach(parents, first, rows))
        flatten_range(parents, first)
        return parents, marks

    def _pass_down(self, index: int, parents: Ids, marks: Marks) -> None:
        """Compute each tree's size and best member, and post those of hanging trees to lower ranges."""
        first, last = self._bounds(index)
        # A document that higher ranges have sent a partial result to needs a cluster, even without a pair
        # here.
        needs_cluster = marks.copy()
        for rows in self._partial.read(index):
            needs_cluster[_receiver_offsets(rows, first)] = True
        roots_below = distinct(parents[parents < first])
        sort_keys = functools.partial(self._files.documents, first, last)
        clusters = local_clusters(parents, first, roots_below, sort_keys, marks=marks, touched=needs_cluster)
        # Add the partial results of the higher ranges.
        for rows in self._partial.read(index):
            labels = clusters.labels[_receiver_offsets(rows, first)]
            states = np.ascontiguousarray(rows[:, _STATE])
            merge(labels, states, clusters.best, clusters.state, clusters.earlier)
        # Send the result of each hanging tree to the document that it hangs from.
        for start in range(0, len(roots_below), self._partial.block_rows):
            indices = np.arange(start, min(start + self._partial.block_rows, len(roots_below)))
            # Address the reply to the document number ``first + index``. That number is in this range, since
            # a range has no more clusters than documents.
            senders = (indices + first).astype(np.uint64)
            self._partial.post(
                np.column_stack([roots_below[indices], state_rows(clusters, indices), senders])
            )
        self.num_members += int(clusters.own_sizes.sum(dtype=np.int64))
        self.num_survivors += int(np.count_nonzero(~clusters.own_earlier))
        offset = self._scratch.write(*_arrays_to_save(clusters))
        self._stored[index] = offset, len(roots_below), len(clusters.earlier)

    def ascend(self) -> Iterator[tuple[int, Clusters, SortKeyBlocks]]:
        """Run the upward sweep, and yield each range's first document, final clusters and sort keys."""
        for index in sorted(self._stored):
            first, last = self._bounds(index)
            offset, num_away, count = self._stored[index]
            clusters = Clusters(
                labels=np.empty(last - first, self._dtype),
                num_away=num_away,
                best=np.empty((count, 3), np.uint64),
                state=np.empty((count, 2), self._dtype),
                earlier=np.empty(count, np.bool_),
            )
            self._scratch.read_into(offset, *_arrays_to_save(clusters))
            # Take the final states that lower ranges have sent, then answer the higher ranges in turn.
            for rows in self._replies.read(index):
                adopt(clusters, _receiver_offsets(rows, first), rows[:, _STATE])
            for rows in self._partial.read(index):
                indices = clusters.labels[_receiver_offsets(rows, first)].astype(np.int64) - 1
                self._replies.post(np.column_stack([rows[:, -1], _take_states(clusters, indices)]))
            yield first, clusters, functools.partial(self._files.documents, first, last)
            del clusters

    def _bounds(self, index: int) -> tuple[int, int]:
        return index * self._width, min((index + 1) * self._width, self._total)


def _take_states(clusters: Clusters, indices: npt.NDArray[np.int64]) -> Rows:
    """Return the same as ``state_rows``, using ``take``, which is faster for indices in random order."""
    parts = (clusters.best, clusters.state, clusters.earlier)
    return np.column_stack([part.take(indices, axis=0) for part in parts])


def _receiver_offsets(rows: Rows, first: int) -> npt.NDArray[np.int64]:
    """Return the offset of each row's receiver from the document ``first``."""
    return rows[:, 0].astype(np.int64) - first


def _arrays_to_save(clusters: Clusters) -> list[Array]:
    """Return the arrays of a range that must be saved between the sweeps.

    The clusters whose root is in a lower range are left out, since replies overwrite them.
    """
    own = slice(clusters.num_away, None)
    return [clusters.labels, clusters.best[own], clusters.state[own], clusters.earlier[own]]
