"""Writers of tables: Parquet and Arrow with the columns id, text, url and metadata (JSON).

Rows are buffered into groups of a given size; a reader can start at any group.
"""

from typing import Any, Literal, Protocol

import orjson

from tokenmill.data.document import ByteSink, Document, to_line
from tokenmill.native import optional

__all__ = ["COLUMNS", "TableSink"]

COLUMNS = ("id", "text", "url", "metadata")


class DocumentSink(Protocol):
    """Takes documents for one file."""

    def write(self, document: Document, /) -> int:
        """Add a document; returns its bytes before compression."""

    def close(self) -> None:
        """Flush, and finish the file."""


class _ArrowFile:
    """File object for Arrow that can be muted, to discard the last writes of an abandoned writer."""

    closed = False

    def __init__(self, sink: ByteSink) -> None:
        self._sink, self.is_muted = sink, False

    def write(self, data: bytes) -> int:
        if not self.is_muted:
            self._sink.write(data)
        return len(data)

    def flush(self) -> None:
        """Nothing is buffered."""


class TableSink:
    """Writes a table; call ``close`` or ``abandon`` at the end, which leave the sink open.

    Args:
        sink: output stream.
        kind: Parquet, compressed with zstd, or an Arrow IPC file, not compressed, for mapping into memory.
        level: zstd level.
        group_bytes: bytes of text in a row group or record batch.
    """

    def __init__(
        self, sink: ByteSink, kind: Literal["parquet", "arrow"], *, level: int, group_bytes: int
    ) -> None:
        self._arrow = optional("pyarrow", f"writing {kind}")
        self._schema = self._arrow.schema([(name, self._arrow.string()) for name in COLUMNS])
        self._file, self._group_bytes = _ArrowFile(sink), group_bytes
        self._rows: list[tuple[str, str, str, str]] = []
        self._pending_bytes = 0
        if kind == "parquet":
            self._writer: Any = optional("pyarrow.parquet", "writing Parquet").ParquetWriter(
                self._file,
                self._schema,
                compression="zstd",
                compression_level=level,
                use_dictionary=False,  # texts hardly repeat
                write_statistics=["id", "url"],
            )
        else:
            self._writer = self._arrow.ipc.new_file(self._file, self._schema)

    def write(self, document: Document) -> int:
        """Add a document; returns its bytes."""
        to_line(document)  # raises for values that could not be read back
        metadata = orjson.dumps(document.metadata, option=orjson.OPT_SORT_KEYS).decode()
        row = (document.id, document.text, document.url, metadata)
        num_bytes = sum(len(item) if item.isascii() else len(item.encode()) for item in row)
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
        if self._rows:
            columns = [
                self._arrow.array(column, self._arrow.string()) for column in zip(*self._rows, strict=True)
            ]
            batch = self._arrow.record_batch(columns, schema=self._schema)
            self._writer.write_batch(batch)
        self._rows, self._pending_bytes = [], 0
