"""The files of the check: sorted rows of integers, each with some byte strings of any length.

``NAME.table`` is a table (see ``dedup.tables``), and ``NAME.bytes`` has the strings, column after column. The
last integers of a row are the offsets at which each of its strings starts and ends.

    kind       integers                                                     strings
    members    cluster, key, priority, hash of the text, hash of the name   n-grams, id
    matches    key, cluster, size and flags, similarity                     the survivor's id
"""

import itertools
from collections.abc import Iterator, Sequence
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

from tokenmill import storage
from tokenmill.base.jit import compiled_lean
from tokenmill.base.jit.arrays import copy_into
from tokenmill.data.dedup.signatures import Rows
from tokenmill.data.dedup.tables import TableFile, read_key_ranges, write_table
from tokenmill.data.packed_texts import Bytes, Offsets, PackedTexts
from tokenmill.errors import FormatError
from tokenmill.run_folder.jobs.job import Piece, Task

CLUSTER, KEY, PRIORITY, TEXT, NAME = range(5)
"""The columns of the kind ``members``."""
SIMILARITY_SCALE = 10_000
"""A similarity is stored as an integer, multiplied by this."""
_SHAPES = {"members": (5, 2), "matches": (4, 1)}
"""The numbers of integers and of strings in each kind of record."""
_WRITTEN_STRINGS = 4096


class Records(NamedTuple):
    """Rows of integers, and one column for each of their byte strings."""

    rows: Rows
    strings: Sequence[PackedTexts]

    def take(self, indices: NDArray[np.intp]) -> "Records":
        """Return the records at some indices, without copying their strings."""
        return Records(self.rows[indices], [take_strings(column, indices) for column in self.strings])


def take_strings(strings: PackedTexts, indices: NDArray[np.intp]) -> PackedTexts:
    """Return the strings at some indices, without copying their bytes."""
    return PackedTexts(strings.data, strings.ends[indices], strings.starts[indices])


def keep_strings(strings: PackedTexts, is_kept: NDArray[np.bool_]) -> PackedTexts:
    """Return the strings with an empty one wherever ``is_kept`` is false."""
    return PackedTexts(strings.data, np.where(is_kept, strings.ends, strings.starts), strings.starts)


def join_records(kind: str, parts: Sequence[Records]) -> Records:
    """Concatenate records of one kind."""
    if len(parts) == 1:
        return parts[0]
    num_integers, num_strings = _SHAPES[kind]
    rows = np.concatenate([np.empty((0, num_integers), np.uint64), *(part.rows for part in parts)])
    return Records(rows, [_join([part.strings[index] for part in parts]) for index in range(num_strings)])


def _join(parts: Sequence[PackedTexts]) -> PackedTexts:
    shifts = list(itertools.accumulate((len(part.data) for part in parts), initial=0))
    no_offsets = np.empty(0, np.int64)
    return PackedTexts(
        np.concatenate([np.empty(0, np.uint8), *(part.data for part in parts)]),
        np.concatenate([no_offsets, *(part.ends + shifts[index] for index, part in enumerate(parts))]),
        np.concatenate([no_offsets, *(part.starts + shifts[index] for index, part in enumerate(parts))]),
    )


def write_records(task: Task, port: str, kind: str, records: Records) -> None:
    """Write the shard's records, which must be sorted by their first column."""
    offsets = []
    with task.output(f"{port}/{task.shard_name}.bytes") as output:
        for column in records.strings:
            ends = output.num_bytes + column.sizes.cumsum()
            offsets += [(ends - column.sizes).astype(np.uint64), ends.astype(np.uint64)]
            for first in range(0, len(column), _WRITTEN_STRINGS):
                strings = column[first : first + _WRITTEN_STRINGS]
                data = np.empty(strings.sizes.sum(), np.uint8)
                _concatenate(strings.data, strings.starts, strings.ends, data)
                output.write(data.data)
    with task.output(f"{port}/{task.shard_name}.table") as output:
        write_table(output, kind, np.column_stack([records.rows, *offsets]))


@compiled_lean
def _concatenate(data: Bytes, starts: Offsets, ends: Offsets, output: Bytes) -> None:
    size = 0
    for index in range(len(ends)):
        copy_into(output[size:], data[starts[index] : ends[index]])
        size += ends[index] - starts[index]


def read_records(kind: str, pieces: Sequence[Piece], spans: Sequence[tuple[int, int]]) -> Records:
    """Read the records of all files whose first column is in one of the half-open ranges ``spans``.

    Raises:
        FormatError: a file is of another kind, or is truncated.
    """
    num_integers, num_strings = _SHAPES[kind]
    url_by_name = {piece.name: piece.url for piece in pieces}
    blocks = [np.empty((0, num_integers + 2 * num_strings), np.uint64)]
    ranges: list[tuple[str, list[list[int]]]] = []  # a file of strings, and the range of each column in it
    for name in filter(lambda name: name.endswith(".table"), url_by_name):
        with storage.open_input(url_by_name[name]) as file:
            for block in filter(len, read_key_ranges(TableFile(file, kind, url_by_name[name]), spans)):
                blocks.append(block)
                edges = np.column_stack([block[0, num_integers::2], block[-1, num_integers + 1 :: 2]])
                ranges.append((url_by_name[f"{name.removesuffix('.table')}.bytes"], edges.tolist()))
    table = np.concatenate(blocks)
    sizes = (table[:, num_integers + 1 :: 2] - table[:, num_integers::2]).astype(np.int64).T

    # Each column's strings are read into one array, in which they follow each other without gaps.
    columns = [np.empty(column_sizes.sum(), np.uint8) for column_sizes in sizes]
    unfilled = list(columns)
    for url, column_ranges in ranges:
        for index, data in enumerate(_read_ranges(url, column_ranges)):
            unfilled[index][: len(data)] = data
            unfilled[index] = unfilled[index][len(data) :]
    strings = list(map(PackedTexts, columns, sizes.cumsum(axis=1)))
    return Records(table[:, :num_integers], strings)


def _read_ranges(url: str, ranges: Sequence[Sequence[int]]) -> Iterator[Bytes]:
    with storage.open_input(url) as file:
        for start, end in ranges:
            file.seek(start)
            data = file.read(end - start)
            if len(data) != end - start:
                raise FormatError("a deduplication file is truncated", where=url, expected=f"{end} bytes")
            yield np.frombuffer(data, np.uint8)
