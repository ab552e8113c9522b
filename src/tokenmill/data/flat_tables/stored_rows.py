"""Read the stored documents of a run as table shards, for ``--output``.

``cut_stored_file`` cuts a documents file into small shards. ``OwnColumns`` then gives their rows with the
columns of the user's input, and ``DocumentFields`` with the columns id, text, url and metadata.
"""

import io
import itertools
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from operator import itemgetter
from typing import Any

import orjson

from tokenmill import storage
from tokenmill.data.document import SOURCE_KEY, Document, Frame, read_frame, read_frames
from tokenmill.data.flat_tables.batches import CellTypes, RowBatch, restore_batches
from tokenmill.data.flat_tables.conversions import list_conversions
from tokenmill.data.formats.tables import COLUMNS
from tokenmill.data.row_layout import LAYOUT_KEY, RowLayout, has_column, load_layout
from tokenmill.errors import FormatError

SHARD_BYTES = 4_000_000
"""Size of a shard, in bytes of JSON lines. In memory, a shard takes about ten times as much."""
Records = list[dict[str, Any]]
"""Parsed lines of a documents file."""
_ADVICE = "the file has the columns id, text, url and metadata; for your own columns, add --keep-columns"
_STRING_COLUMNS = CellTypes(declared=tuple((name, '"string"') for name in COLUMNS))


@dataclass(frozen=True)
class ListedLines:
    """JSON lines in the format of a documents file, held in memory."""

    lines: Sequence[bytes]

    def read_records(self) -> Iterator[Records]:
        """Yield all records at once."""
        yield list(map(orjson.loads, self.lines))


@dataclass(frozen=True)
class StoredFrames:
    """Compressed frames of a documents file, which a worker process can read without opening the file.

    tokenmill has written the lines itself, so they skip the checks of ``readers.read_documents``. Those would
    take longer than the whole conversion.
    """

    url: str
    frames: Sequence[tuple[Frame, bytes]]

    def read_records(self) -> Iterator[Records]:
        """Yield the records of each frame. Raises FormatError if a frame is damaged."""
        for frame, stored in self.frames:
            try:
                raw = read_frame(io.BytesIO(stored), replace(frame, start=0))
            except FormatError as error:
                where = f"{self.url} at byte {frame.start}"
                raise FormatError(error.what, where=where, fix="tokenmill verify RUN --repair") from error
            # A removed document was overwritten with spaces.
            yield [orjson.loads(line) for line in io.BytesIO(raw) if not line.isspace()]


def cut_stored_file(url: str) -> Iterator[StoredFrames]:
    """Yield the frames of a documents file, grouped into shards.

    Raises FormatError if the file is truncated.
    """
    with storage.open_input(url) as file:
        frames = []
        raw_bytes = 0
        for frame in read_frames(file) or ():
            file.seek(frame.start)
            frames.append((frame, file.read(frame.num_bytes)))
            raw_bytes += frame.raw_bytes
            if raw_bytes >= SHARD_BYTES:
                yield StoredFrames(url, frames)
                frames = []
                raw_bytes = 0
        if frames:
            yield StoredFrames(url, frames)


def _group_by_layout(records: Records) -> Iterator[tuple[RowLayout | None, Iterator[dict[str, Any]]]]:
    """Yield each group of consecutive records that share a row layout, together with that layout."""
    for text, group in itertools.groupby(records, lambda record: record["metadata"].get(LAYOUT_KEY)):
        yield load_layout(text) if isinstance(text, str) else None, group


@dataclass(frozen=True)
class OwnColumns:
    """A shard of stored documents that is read with the columns of the user's input tables."""

    stored: ListedLines | StoredFrames
    with_source: bool = False
    """Whether the source is among the columns that jobs add to a row."""

    def read_batches(self) -> list[RowBatch]:
        """Restore the shard's original rows, in batches."""
        frames = (
            _build_documents(records, with_source=self.with_source) for records in self.stored.read_records()
        )
        return [batch for documents in frames for batch in restore_batches(documents)]


@dataclass(frozen=True)
class EmptyTable:
    """A shard that has columns but no rows."""

    columns: Sequence[str]

    def read_batches(self) -> list[RowBatch]:
        """Return one batch without rows."""
        return [RowBatch(CellTypes(), columns=dict.fromkeys(self.columns, ()))]


def _build_documents(records: Records, *, with_source: bool) -> list[Document]:
    documents = []
    for layout, group in _group_by_layout(records):
        keeps_source = with_source or has_column(layout, SOURCE_KEY)
        for identity, text, url, metadata in map(itemgetter(*COLUMNS), group):
            if layout is not None:
                del metadata[LAYOUT_KEY]
            if not keeps_source:
                metadata.pop(SOURCE_KEY, None)
            documents.append(Document(identity, text, url, metadata, row_layout=layout))
    return documents


@dataclass(frozen=True)
class DocumentFields:
    """A shard whose rows have the columns id, text, url and metadata, as in the output files of jobs."""

    stored: ListedLines | StoredFrames
    is_parquet: bool
    """Whether the output is Parquet, where the metadata is a JSON string and the last column."""

    def read_batches(self) -> list[RowBatch]:
        """Return the shard's documents as rows, in batches."""
        return list(map(self._build_batch, self.stored.read_records()))

    def _build_batch(self, records: Records) -> RowBatch:
        names = COLUMNS if self.is_parquet else sorted(COLUMNS)
        columns = {name: list(map(itemgetter(name), records)) for name in names}
        dumped = map(orjson.dumps, columns["metadata"])
        columns["metadata"] = list(map(bytes.decode if self.is_parquet else orjson.Fragment, dumped))
        batch = RowBatch(_STRING_COLUMNS, columns=columns)
        for layout, _ in _group_by_layout(records):
            if layout is not None:
                batch.notes |= dict.fromkeys([_ADVICE, *list_conversions(layout)])
        return batch
