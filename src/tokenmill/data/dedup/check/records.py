"""The files of the check: sorted rows of integers, each with some byte strings of any length.

``NAME.table`` is a table (see ``dedup.tables``), and ``NAME.bytes`` has the strings, row after row. The last
columns of a row are the offsets at which its strings start, and the offset at which the last one ends.
A job that reads 32-bit n-grams in place needs them aligned, so ``pad_ids`` fills up the ids beside them.

    kind       integers                                                     strings
    members    cluster, key, priority, hash of the text, hash of the name   n-grams, id
    matches    key, cluster, size and flags, similarity                     the survivor's id
"""

import itertools
from collections.abc import Iterable, Sequence
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

from tokenmill import storage
from tokenmill.data.dedup.signatures import Rows
from tokenmill.data.dedup.tables import TableFile, read_key_ranges, write_table
from tokenmill.data.packed_texts import PackedTexts, pack_texts
from tokenmill.errors import FormatError
from tokenmill.run_folder.jobs.job import Piece, Task

CLUSTER, KEY, PRIORITY, TEXT, NAME = range(5)
"""The columns of the kind ``members``."""
SIMILARITY_SCALE = 10_000
"""A similarity is stored as an integer, multiplied by this."""
_SHAPES = {"members": (5, 2), "matches": (4, 1)}
"""The numbers of integers and of strings in each kind of record."""
_WRITTEN_STRINGS = 4096
_PADDING = b"\xff"


class Records(NamedTuple):
    """Rows of integers, and one column for each of their byte strings."""

    rows: Rows
    strings: Sequence[PackedTexts]

    def take(self, indices: NDArray[np.intp]) -> "Records":
        """Return the records at some indices, without copying their strings."""
        return Records(self.rows[indices], [take_strings(column, indices) for column in self.strings])


def pad_ids(ids: Iterable[str]) -> PackedTexts:
    """Encode ids, and append the byte 0xFF until each has a multiple of four bytes. UTF-8 lacks that byte."""
    encoded = (document_id.encode("utf-8", "surrogatepass") for document_id in ids)
    return pack_texts([data + _PADDING * (-len(data) % 4) for data in encoded])


def decode_id(ids: PackedTexts, index: int) -> str:
    """Return one of the ids from ``pad_ids``."""
    data = ids.data.data[ids.starts[index] : ids.ends[index]]
    return bytes(data).rstrip(_PADDING).decode("utf-8", "surrogatepass")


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
    sizes = np.column_stack([column.sizes for column in records.strings])
    ends = sizes.cumsum().reshape(sizes.shape)
    offsets = np.column_stack([ends[:, 0] - sizes[:, 0], ends]).astype(np.uint64)
    with task.output(f"{port}/{task.shard_name}.table") as output:
        write_table(output, kind, np.hstack([records.rows, offsets]))
    with task.output(f"{port}/{task.shard_name}.bytes") as output:
        for first in range(0, len(records.rows), _WRITTEN_STRINGS):
            columns = [_list_views(column[first : first + _WRITTEN_STRINGS]) for column in records.strings]
            output.write(b"".join(itertools.chain.from_iterable(zip(*columns, strict=True))))


def _list_views(strings: PackedTexts) -> list[memoryview]:
    data = strings.data.data
    return [
        data[start:end] for start, end in zip(strings.starts.tolist(), strings.ends.tolist(), strict=True)
    ]


def read_records(kind: str, pieces: Sequence[Piece], spans: Iterable[tuple[int, int]]) -> Records:
    """Read the records of all files whose first column is in one of the half-open ranges ``spans``.

    Raises:
        FormatError: a file is of another kind, or is truncated.
    """
    num_integers, num_strings = _SHAPES[kind]
    spans = list(spans)
    url_by_name = {piece.name: piece.url for piece in pieces}
    # Read the tables first, so that all strings can be read into one array.
    found: list[tuple[str, Rows]] = []
    for name in filter(lambda name: name.endswith(".table"), url_by_name):
        with storage.open_input(url_by_name[name]) as file:
            blocks = read_key_ranges(TableFile(file, kind, url_by_name[name]), spans)
            strings_url = url_by_name[f"{name.removesuffix('.table')}.bytes"]
            found += [(strings_url, block) for block in blocks if len(block)]
    data = np.empty(sum(int(block[-1, -1] - block[0, num_integers]) for _, block in found), np.uint8)
    offsets = [np.empty((0, num_strings + 1), np.int64)]
    filled = 0
    for url, block in found:
        start = int(block[0, num_integers])
        size = int(block[-1, -1]) - start
        with storage.open_input(url) as file:
            file.seek(start)
            chunk = file.read(size)
        if len(chunk) != size:  # the kernels check no bounds
            raise FormatError(
                "a deduplication file is truncated", where=url, expected=f"{start + size} bytes"
            )
        data[filled : filled + size] = np.frombuffer(chunk, np.uint8)
        offsets.append(block[:, num_integers:].astype(np.int64) + (filled - start))
        filled += size
    rows = [np.empty((0, num_integers), np.uint64), *(block[:, :num_integers] for _, block in found)]
    edges = np.concatenate(offsets).T
    strings = [PackedTexts(data, ends, starts) for starts, ends in itertools.pairwise(edges)]
    return Records(np.concatenate(rows), strings)
