"""Clusters and survivors of any number of documents in one process, in fixed memory.

The documents are cut into ranges that fit the memory, which are visited twice. Rows for a range whose turn is
still to come wait in a scratch file.

    down, from the last range   The pairs whose larger document is in the range make trees. A tree hangs from
                                one document below the range, or has its root in it. Its other partners below
                                are paired with that document, which also gets its size and best member.
    up, from the first range    A root knows its whole cluster by now, and the result goes back the same way.

Sibeyn 2004, "External connected components", SWAT; time-forward processing: Chiang et al. 1995,
"External-memory graph algorithms", SODA.
"""

import contextlib
import functools
import tempfile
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

__all__ = ["Sweeps", "range_documents"]

Array = npt.NDArray[Any]
_DOCUMENT_BYTES = 80
"""Memory per document of a range if each is in another cluster, with its share of the buffers."""
_BUFFER_BYTES = 4
"""Rows that are held before they are written, in bytes per document of a range."""
_STATE = slice(1, 7)
"""Columns of ``state_rows`` in a row for another range; the receiver is before them, the sender after."""


def range_documents(memory_bytes: int) -> int:
    """Number of documents that are clustered at once in this memory."""
    return max(1, memory_bytes // _DOCUMENT_BYTES)


class _Scratch:
    """Arrays in a file without a name, of which nothing is left however the process ends."""

    def __init__(self, folder: str) -> None:
        self._folder, self._size = folder, 0
        with self._errors():
            # From Python 3.14 on the default buffer has 128 KB, which the memory budget does not count.
            self._file: Any = tempfile.TemporaryFile(dir=folder, prefix=".scratch-", buffering=4096)  # noqa: SIM115 - see close

    def write(self, *arrays: Array) -> int:
        """Append arrays; returns the offset of the first."""
        offset = self._size
        with self._errors():
            self._file.seek(offset)
            for array in arrays:
                self._size += self._file.write(np.ascontiguousarray(array).reshape(-1).view(np.uint8).data)
            self._file.flush()
        return offset

    def read_into(self, offset: int, *arrays: Array) -> None:
        """Fill contiguous arrays with the bytes from an offset on."""
        with self._errors():
            self._file.seek(offset)
            for array in arrays:
                if self._file.readinto(array.reshape(-1).view(np.uint8).data) != array.nbytes:
                    raise OSError("the file is cut off")

    def close(self) -> None:
        """Free the space."""
        with contextlib.suppress(OSError):  # the bytes that a full disk refused are flushed once more
            self._file.close()

    @contextlib.contextmanager
    def _errors(self) -> Iterator[None]:
        try:
            yield
        except OSError as error:
            raise StorageError(
                "could not use a scratch file for the clusters",
                where=self._folder,
                expected="about 70 free bytes per document",
                got=f"{type(error).__name__}: {error}",
                fix="free space, then run again; for a run on an object store, set TMPDIR to a larger disk",
            ) from error


class _Mailboxes:
    """Rows for ranges of ``width`` documents, to be read in any order; the first column is the receiver.

    The chunks of a range are a linked list in the file, so that memory does not grow with their number.
    """

    def __init__(self, scratch: _Scratch, width: int, dtype: Any, columns: int) -> None:
        self._scratch, self._width, self._dtype, self._columns = scratch, width, dtype, columns
        self.block_rows = max(1, _BUFFER_BYTES * width // (columns * np.dtype(dtype).itemsize))
        self._held: list[Array] = []
        self._num_held = 0
        self._last: dict[int, tuple[int, int]] = {}  # range -> offset and rows of its last chunk

    def post(self, rows: Array) -> None:
        """Add rows."""
        self._held.append(rows)
        self._num_held += len(rows)
        if self._num_held >= self.block_rows:
            self._flush()

    def read(self, index: int) -> Iterator[Array]:
        """The rows of a range, in chunks."""
        self._flush()
        offset, count = self._last.get(index, (0, 0))
        while count:
            link, rows = np.empty(2, np.int64), np.empty((count, self._columns), self._dtype)
            self._scratch.read_into(offset, link, rows)
            offset, count = link.tolist()
            yield rows

    def _flush(self) -> None:
        held, num_held, self._held, self._num_held = self._held, self._num_held, [], 0
        if not num_held:
            return
        rows = np.concatenate(held)
        held.clear()
        ranges = rows[:, 0] // self._width
        ranges = ranges.astype(np.min_scalar_type(int(ranges.max())))  # small integers get a radix sort
        order = np.argsort(ranges, kind="stable")
        for part in np.split(order, np.flatnonzero(np.diff(ranges[order])) + 1):
            index = int(ranges[part[0]])
            link = np.array(self._last.get(index, (0, 0)), np.int64)
            self._last[index] = self._scratch.write(link, rows.take(part, axis=0)), len(part)


class Sweeps:
    """Call ``descend``, then ``ascend``, then ``close``.

    Args:
        files: signatures of the documents.
        width: documents of a range.
        folder: local or mounted folder for the scratch files.

    Attributes:
        num_members: documents in clusters; known after ``descend``.
        num_survivors: clusters that keep a document; likewise.

    Raises:
        StorageError: the scratch files cannot be written.
    """

    def __init__(self, files: SignatureFiles, width: int, folder: str) -> None:
        self._files, self._width, self._folder = files, width, folder
        self._total, self._dtype = files.numbering.total, files.numbering.dtype
        self._scratch = _Scratch(folder)
        self._partial = _Mailboxes(self._scratch, width, np.uint64, 8)
        self._stored: dict[int, tuple[int, int, int]] = {}  # range -> offset, clusters away, all clusters
        self.num_members, self.num_survivors = 0, 0

    def close(self) -> None:
        """Free the scratch space."""
        self._scratch.close()

    def descend(self, blocks: Iterable[Pairs]) -> None:
        """Join all pairs; a self-pair marks a document that matches the index."""
        with contextlib.closing(_Scratch(self._folder)) as scratch:
            pairs = _Mailboxes(scratch, self._width, self._dtype, 2)
            for block in blocks:
                rows = np.empty(block.shape, self._dtype)
                left, right = block[:, 0], block[:, 1]
                rows[:, 0], rows[:, 1] = np.maximum(left, right), np.minimum(left, right)
                pairs.post(rows)
            for index in reversed(range(-(-self._total // self._width))):
                self._pass_down(index, *self._trees(index, pairs))

    def _trees(self, index: int, pairs: _Mailboxes) -> tuple[Ids, Marks]:
        """Root or document below of each document of a range, and whether it matches the index."""
        first, last = self._bounds(index)
        parents, marks = np.arange(first, last, dtype=self._dtype), np.zeros(last - first, np.bool_)
        for rows in pairs.read(index):
            marks[rows[rows[:, 0] == rows[:, 1], 0].astype(np.int64) - first] = True
            pairs.post(attach(parents, first, rows))
        flatten_range(parents, first)
        return parents, marks

    def _pass_down(self, index: int, parents: Ids, marks: Marks) -> None:
        """Add up the trees of a range, and pass on those that hang from a document below."""
        first, last = self._bounds(index)
        touched = marks.copy()
        for rows in self._partial.read(index):
            touched[_places(rows, first)] = True
        away = distinct(parents[parents < first])
        facts = functools.partial(self._files.documents, first, last)
        clusters = local_clusters(parents, first, away, facts, marks=marks, touched=touched)
        for rows in self._partial.read(index):
            labels, states = clusters.labels[_places(rows, first)], np.ascontiguousarray(rows[:, _STATE])
            merge(labels, states, clusters.best, clusters.state, clusters.earlier)
        for start in range(0, len(away), self._partial.block_rows):
            indices = np.arange(start, min(start + self._partial.block_rows, len(away)))
            # a range has no more clusters than documents: the number of a document addresses the reply
            senders = (indices + first).astype(np.uint64)
            self._partial.post(np.column_stack([away[indices], state_rows(clusters, indices), senders]))
        self.num_members += int(clusters.own_sizes.sum(dtype=np.int64))
        self.num_survivors += int(np.count_nonzero(~clusters.own_earlier))
        self._stored[index] = self._scratch.write(*_own_arrays(clusters)), len(away), len(clusters.earlier)

    def ascend(self) -> Iterator[tuple[int, Clusters, SortKeyBlocks]]:
        """First document, final clusters and sort keys of each range, in order."""
        replies = _Mailboxes(self._scratch, self._width, np.uint64, 7)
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
            self._scratch.read_into(offset, *_own_arrays(clusters))
            for rows in replies.read(index):
                adopt(clusters, _places(rows, first), rows[:, _STATE])
            for rows in self._partial.read(index):
                indices = clusters.labels[_places(rows, first)].astype(np.int64) - 1
                replies.post(np.column_stack([rows[:, -1], state_rows(clusters, indices)]))
            yield first, clusters, functools.partial(self._files.documents, first, last)
            del clusters

    def _bounds(self, index: int) -> tuple[int, int]:
        return index * self._width, min((index + 1) * self._width, self._total)


def _places(rows: Rows, first: int) -> npt.NDArray[np.int64]:
    """Indices of the receivers of some rows in their range."""
    return rows[:, 0].astype(np.int64) - first


def _own_arrays(clusters: Clusters) -> list[Array]:
    """The parts of a range's clusters that no reply replaces."""
    own = slice(clusters.num_away, None)
    return [clusters.labels, clusters.best[own], clusters.state[own], clusters.earlier[own]]
