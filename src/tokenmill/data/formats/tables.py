"""Write documents as Parquet or Arrow tables, for the output files of jobs.

The columns are id, text, url and metadata. The metadata is either one JSON string or a typed column per key.
Rows are buffered into groups of a given size, and a reader can start at any group.
"""

from collections.abc import Mapping
from typing import Any, Literal

from tokenmill.base.extras import optional
from tokenmill.data.document import SOURCE_KEY, ByteSink, Document, dump_metadata, to_line
from tokenmill.data.formats.arrow_arrays import build_array
from tokenmill.data.formats.column_types import (
    FIXED,
    ColumnType,
    arrow_type,
    declare_type,
    name_columns,
    spell_as_json,
)

COLUMNS = ("id", "text", "url", "metadata")


class ArrowFile:
    """A file object for Arrow that can be muted, to discard the last writes of an abandoned writer."""

    closed = False

    def __init__(self, sink: ByteSink) -> None:
        self._sink = sink
        self.is_muted = False

    def write(self, data: bytes) -> int:
        """Pass the bytes on to the sink, unless the file is muted."""
        if not self.is_muted:
            self._sink.write(data)
        return len(data)

    def flush(self) -> None:
        """Do nothing, since nothing is buffered."""


class TableSink:
    """Writes documents as a table. Call ``close`` or ``abandon`` at the end, which leave ``sink`` open.

    Args:
        sink: the output stream.
        kind: Parquet, compressed with zstd, or an uncompressed Arrow IPC file, which can be memory-mapped.
        level: the zstd level.
        group_bytes: the bytes of text in a row group or record batch.
        types: the type of every metadata key. If given, each key gets its own column.
    """

    def __init__(
        self,
        sink: ByteSink,
        kind: Literal["parquet", "arrow"],
        *,
        level: int,
        group_bytes: int,
        types: Mapping[str, ColumnType] | None = None,
    ) -> None:
        self._arrow = optional("pyarrow", f"writing {kind}")
        self._types = None if types is None else sorted(types.items())
        columns: dict[str, ColumnType] = dict.fromkeys(COLUMNS if types is None else FIXED, "string")
        if types:
            columns |= {name: types[key] for key, name in name_columns(types).items()}
        self._kinds = list(map(declare_type, columns.values()))  # the declared type of each column
        self._schema = self._arrow.schema(
            {name: arrow_type(column_type, self._arrow) for name, column_type in columns.items()}
        )
        self._file = ArrowFile(sink)
        self._group_bytes = group_bytes
        self._rows: list[tuple[Any, ...]] = []
        self._pending_bytes = 0
        if kind == "parquet":
            self._writer: Any = optional("pyarrow.parquet", "writing Parquet").ParquetWriter(
                self._file,
                self._schema,
                compression="zstd",
                compression_level=level,
                use_dictionary=False,  # texts hardly repeat
                write_statistics=[name for name in columns if name not in ("text", "metadata")],
            )
        else:
            self._writer = self._arrow.ipc.new_file(self._file, self._schema)

    def write(self, document: Document) -> int:
        """Add a document, and return its size in bytes before compression."""
        to_line(document)  # raises for values that could not be read back
        metadata = dump_metadata(document).decode()
        row: tuple[Any, ...] = (document.id, document.text, document.url, metadata)
        num_bytes = sum(len(item) if item.isascii() else len(item.encode()) for item in row)
        if self._types is not None:  # replace the JSON string with one cell per metadata key
            values = {SOURCE_KEY: document.source or None, **document.metadata}
            metadata_cells = (values.get(key) for key, _ in self._types)
            row = (document.id, document.text, document.url, *metadata_cells)
            num_bytes += 8 * len(row)  # a null takes memory too
        if self._pending_bytes and self._pending_bytes + num_bytes > self._group_bytes:
            self._flush()
        self._rows.append(row)
        self._pending_bytes += num_bytes
        return num_bytes

    def close(self) -> None:
        """Write the last group and the footer."""
        self._flush()
        self._writer.close()

    def abandon(self) -> None:
        """Stop without finishing the file."""
        self._file.is_muted = True
        self._writer.close()

    def _flush(self) -> None:
        """Write the buffered rows as one row group or record batch."""
        if self._rows:
            # ``zip`` transposes the rows into columns, and puts each column's type in front.
            columns = [
                build_array(column, kind, spell_as_json)
                for kind, *column in zip(self._kinds, *self._rows, strict=True)
            ]
            batch = self._arrow.record_batch(columns, schema=self._schema)
            self._writer.write_batch(batch)
        self._rows = []
        self._pending_bytes = 0
