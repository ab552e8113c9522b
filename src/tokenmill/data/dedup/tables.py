"""The intermediate files of deduplication: sorted tables of integers that are read by range.

Version 1, little-endian: the magic ``TMTABLE``, the version, the kind, and the numbers of columns, groups and
rows. The rows follow, as 64-bit integers. Version 2 is the same with 32-bit integers.

The field ``made`` after the row count has the flags of ``compared``, which record how the texts were
compared. It is 0 where that does not matter, and for raw texts with all numbers equal.
"""

import contextlib
import struct
from collections.abc import Callable, Iterable, Iterator
from typing import Any, BinaryIO

import numpy as np
import numpy.typing as npt

from tokenmill import storage
from tokenmill.data.document import ByteSink, first_key
from tokenmill.errors import FormatError, VersionError
from tokenmill.run_folder.jobs.job import Piece, Task

Rows = npt.NDArray[np.uint64]

VERSION = 2
_NEAR_ROWS = 2048  # a binary search reads the remaining rows at once when they are this few
_DTYPES: dict[int, np.dtype[Any]] = {1: np.dtype("<u8"), 2: np.dtype("<u4")}
_HEADER = struct.Struct("<8sI12sIIQI20x")
_MAGIC = b"TMTABLE\0"


def write_table(sink: ByteSink, kind: str, rows: Rows, *, num_groups: int = 1, made: int = 0) -> None:
    """Write a [rows, columns] array as a table. The other arguments are those of ``write_blocks``.

    Within each group, the rows must be sorted by their first column.
    """
    assert len(rows) % num_groups == 0
    size = (len(rows), int(rows.shape[1]))
    write_blocks(sink, kind, [np.asarray(rows, np.uint64)], size=size, num_groups=num_groups, made=made)


def write_blocks(
    sink: ByteSink,
    kind: str,
    blocks: Iterable[npt.NDArray[Any]],
    *,
    size: tuple[int, int],
    bits: int = 64,
    num_groups: int = 1,
    made: int = 0,
) -> None:
    """Write a table block by block, so that only a part of it has to be in memory.

    Args:
        sink: output stream.
        kind: name of the row type, at most 12 characters.
        blocks: the rows, as arrays [N, columns].
        size: the total numbers of rows and columns.
        bits: the width of an integer, 64 or 32.
        num_groups: the number of equally large groups of consecutive rows.
        made: the flags that record how the texts were compared.
    """
    with table_writer(sink, kind, size=size, bits=bits, num_groups=num_groups, made=made) as write:
        for block in blocks:
            write(block)


@contextlib.contextmanager
def table_writer(
    sink: ByteSink, kind: str, *, size: tuple[int, int], bits: int = 64, num_groups: int = 1, made: int = 0
) -> Iterator[Callable[[npt.NDArray[Any]], None]]:
    """Write a table's header, and yield a function that appends a block of rows.

    The arguments are those of ``write_blocks``.
    """
    num_rows, columns = size
    version = 1 if bits == 64 else 2
    sink.write(_HEADER.pack(_MAGIC, version, kind.encode().ljust(12), columns, num_groups, num_rows, made))
    written = 0

    def write(block: npt.NDArray[Any]) -> None:
        nonlocal written
        sink.write(np.ascontiguousarray(block, _DTYPES[version]).tobytes())
        written += len(block)

    yield write
    assert written == num_rows, f"{written} rows of {num_rows}"


class TableFile:
    """An open table file of the given ``kind``. ``where`` names it in errors.

    Attributes:
        num_groups: the number of groups of consecutive rows.
        group_rows: the number of rows in each group.
        dtype: type of the integers.
        made: the flags that record how the texts were compared.

    Raises:
        FormatError: the file is not a table of this kind, or is truncated.
        VersionError: the file is of a newer version.
    """

    def __init__(self, file: BinaryIO, kind: str, where: str) -> None:
        head = file.read(_HEADER.size)
        if len(head) < _HEADER.size or not head.startswith(_MAGIC):
            raise FormatError("the file is not a deduplication table", where=where, got=repr(head[:8]))
        _, version, stored_kind, columns, num_groups, num_rows, self.made = _HEADER.unpack(head)
        if version > VERSION:
            raise VersionError(
                "the deduplication table has a newer version", where=where, expected=str(VERSION), got=version
            )
        if stored_kind.decode().strip() != kind:
            raise FormatError(
                "the deduplication table is not of the kind that this job reads",
                where=where,
                expected=kind,
                got=stored_kind.decode(),
            )
        self.dtype = _DTYPES[version]
        expected = _HEADER.size + num_rows * columns * self.dtype.itemsize
        size = file.seek(0, 2)
        if size != expected:
            raise FormatError(
                "a deduplication table is truncated",
                where=where,
                expected=f"{expected} bytes",
                got=f"{size} bytes",
            )
        self._file = file
        self._columns = int(columns)
        self.num_groups = int(num_groups)
        self.group_rows = int(num_rows // num_groups)

    def read(self, start: int, end: int) -> npt.NDArray[Any]:
        """Read the rows [start, end) as an array of shape [rows, columns]."""
        row_bytes = self._columns * self.dtype.itemsize
        self._file.seek(_HEADER.size + start * row_bytes)
        data = self._file.read((end - start) * row_bytes)
        return np.frombuffer(data, self.dtype).reshape(-1, self._columns)

    def blocks(self, num_rows: int) -> Iterator[npt.NDArray[Any]]:
        """Yield all rows of the first group, at most ``num_rows`` at a time."""
        for start in range(0, self.group_rows, num_rows):
            yield self.read(start, min(start + num_rows, self.group_rows))

    def first_row(self, group: int, value: int) -> int:
        """Return the index of the group's first row whose first column is at least ``value``.

        Returns the end of the group if there is no such row.
        """
        low = group * self.group_rows
        high = (group + 1) * self.group_rows
        while high - low > _NEAR_ROWS:
            middle = (low + high) // 2
            if int(self.read(middle, middle + 1)[0, 0]) < value:
                low = middle + 1
            else:
                high = middle
        column = self.read(low, high)[:, 0]
        largest = np.iinfo(column.dtype).max
        return high if value > largest else low + int(np.searchsorted(column, column.dtype.type(value)))


def comparison_flags(kind: str, tables: Iterable[Piece], default: int) -> int:
    """Return the ``made`` flags that all the tables share, or ``default`` if there are no tables.

    Raises:
        FormatError: the tables have different flags.
    """
    url_by_flags: dict[int, str] = {}
    for piece in tables:
        with storage.open_input(piece.url) as file:
            url_by_flags.setdefault(TableFile(file, kind, piece.url).made, piece.url)
    if len(url_by_flags) > 1:
        raise FormatError(
            "the deduplication tables were made with different ways of comparing texts",
            where=" and ".join(url_by_flags.values()),
            fix="give the job that made them a new name in the recipe, so that it makes all of them again",
        )
    return next(iter(url_by_flags), default)


def read_table(url: str, kind: str) -> npt.NDArray[Any]:
    """Read all rows of a table file."""
    with storage.open_input(url) as file:
        table = TableFile(file, kind, url)
        return table.read(0, table.group_rows * table.num_groups)


def rows_of_files(kind: str, columns: int, tables: Iterable[Piece], documents: Iterable[Piece]) -> Rows:
    """Read the rows that belong to the files of ``documents``, sorted by their first two columns.

    The first column of the tables must be a document key.
    """
    parts = [np.empty((0, columns), np.uint64)]
    spans = list_key_ranges(documents)
    for piece in tables:
        with storage.open_input(piece.url) as file:
            parts += read_key_ranges(TableFile(file, kind, piece.url), spans)
    rows = np.concatenate(parts)
    ordered: Rows = rows[np.lexsort((rows[:, 1], rows[:, 0]))]
    return ordered


def list_key_ranges(documents: Iterable[Piece]) -> list[tuple[int, int]]:
    """Return the half-open ranges of the keys that the files of ``documents`` can have."""
    files = {document.file_index for document in documents}
    # Merge consecutive files into one range of keys, which takes one search and one read per table.
    firsts = sorted(index for index in files if index - 1 not in files)
    lasts = sorted(index for index in files if index + 1 not in files)
    return [(first_key(first), first_key(last + 1)) for first, last in zip(firsts, lasts, strict=True)]


def read_key_ranges(table: TableFile, spans: Iterable[tuple[int, int]]) -> Iterator[Rows]:
    """Yield the rows of a table whose keys are in the given ranges.

    A range outside the table's keys needs no search. That is common if many shards wrote the tables.
    """
    if not table.group_rows:
        return
    lowest, highest = (int(table.read(row, row + 1)[0, 0]) for row in (0, table.group_rows - 1))
    for first, end in spans:
        if first <= highest and lowest < end:
            yield table.read(table.first_row(0, first), table.first_row(0, end))


def rows_of_shard(kind: str, columns: int, tables: Iterable[Piece], task: Task) -> Rows:
    """Read the rows whose first column is in the shard's part of the 64-bit hash range.

    Only one file is open at a time.
    """
    low = (task.shard.index << 64) // task.num_shards
    high = ((task.shard.index + 1) << 64) // task.num_shards
    parts = [np.empty((0, columns), np.uint64)]
    for piece in tables:
        with storage.open_input(piece.url) as file:
            table = TableFile(file, kind, piece.url)
            end = table.first_row(0, high) if high < 1 << 64 else table.group_rows
            parts.append(table.read(table.first_row(0, low), end))
    return np.concatenate(parts)


def distinct(values: npt.NDArray[Any]) -> npt.NDArray[Any]:
    """Return the sorted distinct values. ``np.unique`` is many times slower for millions of integers."""
    ordered = np.sort(values)
    is_new = np.ones(len(ordered), bool)
    is_new[1:] = ordered[1:] != ordered[:-1]
    kept: npt.NDArray[Any] = ordered[is_new]
    return kept


def sort_rows(rows: Rows) -> Rows:
    """Sort rows by their first two columns, and remove adjacent duplicates."""
    if not len(rows):
        return rows
    order: npt.NDArray[Any] = np.lexsort((rows[:, 1], rows[:, 0]))
    ordered: Rows = rows[order]
    is_new = np.ones(len(ordered), bool)
    is_new[1:] = (ordered[1:] != ordered[:-1]).any(axis=1)
    kept: Rows = ordered[is_new]
    return kept
