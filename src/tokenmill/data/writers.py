"""Write documents to an output of a task, as a documents file, JSON lines, Parquet or Arrow.

A *port* is a named output of a job, which is a folder of files. Data jobs write through ``PortWriter``, which
also leaves out the documents that a user has removed from the run.
"""

import zlib
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, replace
from types import TracebackType
from typing import Literal

from tokenmill.config.values import check_range
from tokenmill.data.document import EXTENSION, ByteSink, Document, DocumentWriter, to_line
from tokenmill.data.formats.tables import TableSink
from tokenmill.data.removal_rules.frames import LayoutWriter, read_layout
from tokenmill.data.removal_rules.later_jobs import read_run_rules
from tokenmill.data.row_text import RowText, write_back
from tokenmill.errors import ConfigError, FormatError
from tokenmill.run_folder.jobs.job import Task, TaskOutput

WriterFormat = Literal["documents", "jsonl", "jsonl.gz", "parquet", "arrow"]
_MAX_LEVEL: Mapping[str, int] = {"jsonl.gz": 9}
_BLOCK_BYTES = 1 << 20


@dataclass(frozen=True, kw_only=True)
class WriterConfig:
    """Output ports and format."""

    port: str = "documents"
    """Name of the output that receives the kept documents."""
    rejected_port: str = "rejected"
    """Name of the output for dropped documents, always in the documents format.

    If empty, dropped documents are only counted.
    """
    format: WriterFormat = "documents"
    """File format. ``documents`` is zstd-compressed JSON lines that later jobs can split into shards.

    The other formats are meant for other programs.
    """
    level: int = 3
    """Compression level: 1 to 22 for zstd, or 1 to 9 for gzip."""
    max_file_bytes: int = 0
    """Start a new file after this many uncompressed bytes; 0: one file per shard."""
    group_bytes: int = 32_000_000
    """Bytes of text in a row group (parquet) or record batch (arrow)."""

    def __post_init__(self) -> None:
        limit = _MAX_LEVEL.get(self.format, 22)
        if not 1 <= self.level <= limit:
            expected = f"1 to {limit} for {self.format}"
            raise ConfigError(
                "the compression level is out of range", where="level", expected=expected, got=str(self.level)
            )
        check_range(self, "max_file_bytes", at_least=0)
        check_range(self, "group_bytes", at_least=1)


class LineSink:
    """Writes documents as JSON lines, compressed at a gzip ``level`` (0 for no compression).

    ``close`` finishes the file and leaves the sink open.
    """

    def __init__(self, sink: ByteSink, *, level: int) -> None:
        self._sink = sink
        self._compressor = zlib.compressobj(level, zlib.DEFLATED, 31) if level else None  # 31: gzip format
        self._lines: list[bytes] = []
        self._pending_bytes = 0

    def write(self, document: Document) -> int:
        """Add a document, and return the size of its JSON line in bytes."""
        line = to_line(document)
        self._lines.append(line)
        self._pending_bytes += len(line)
        if self._pending_bytes >= _BLOCK_BYTES:
            self._flush()
        return len(line)

    def close(self) -> None:
        """Flush buffered lines."""
        self._flush()
        if self._compressor:
            self._sink.write(self._compressor.flush())

    def abandon(self) -> None:
        """Stop without finishing the file."""

    def _flush(self) -> None:
        data = b"".join(self._lines)
        self._lines = []
        self._pending_bytes = 0
        if data:
            self._sink.write(self._compressor.compress(data) if self._compressor else data)


def open_writer(sink: ByteSink, config: WriterConfig) -> DocumentWriter | LineSink | TableSink:
    """Return a writer of documents in the format of ``config``."""
    match config.format:
        case "documents":
            return DocumentWriter(sink, level=config.level)
        case "jsonl" | "jsonl.gz":
            return LineSink(sink, level=0 if config.format == "jsonl" else config.level)
        case "parquet" | "arrow":
            return TableSink(sink, config.format, level=config.level, group_bytes=config.group_bytes)
    raise KeyError(config.format)


class PortWriter:
    """Writes the documents of a shard to one or more files of an output. Use it as a context manager.

    The files become outputs all together or not at all. They are named ``PORT/NAME``, where ``name`` has no
    extension and defaults to the shard's number. With ``skip_empty``, a shard without documents writes no
    file. The first shard still does, so that the output exists.
    """

    def __init__(
        self,
        task: Task,
        port: str,
        config: WriterConfig | None = None,
        *,
        name: str = "",
        skip_empty: bool = False,
    ) -> None:
        self._task = task
        self._config = config or WriterConfig()
        self._removals = read_run_rules(task)
        self._stem = f"{port}/{name or task.shard_name}"
        self._number = 0  # index of the current file
        self._bytes = 0  # uncompressed bytes in the current file
        self._has_file = False
        if not skip_empty or task.shard.index == 0:
            self._open()

    def write(self, document: Document) -> bool:
        """Write a document and return True, or return False if a removal rule matches it."""
        if self._removals and self._removals.match(document):
            return False
        limit = self._config.max_file_bytes
        if not self._has_file:
            self._open()
        elif limit and self._bytes >= limit:
            self._close()
            self._number += 1
            self._bytes = 0
            self._open()
        self._bytes += self._sink.write(self._update_cells(document))
        return True

    @property
    def takes_batches(self) -> bool:
        """True if the writer need not see each document, as it must to open a file or apply removal rules."""
        if self._removals or self._config.max_file_bytes or not self._has_file:
            return False
        return type(self._sink) is DocumentWriter

    def try_batch(self, batch: Iterable[Document]) -> bool:
        """Try to write a whole batch at once, and return whether that was possible.

        After False, nothing was written, and the caller must call ``write`` for each document.
        """
        if not self.takes_batches:
            return False
        assert type(self._sink) is DocumentWriter
        try:
            self._bytes += self._sink.write_batch(map(self._update_cells, batch))
        except FormatError:
            return False
        return True

    def write_lines(self, lines: memoryview) -> None:
        """Write documents that are serialised already. This needs ``takes_batches``."""
        assert self.takes_batches
        assert type(self._sink) is DocumentWriter
        self._bytes += self._sink.write_lines(lines)

    def _update_cells(self, document: Document) -> Document:
        """Return the document with any change of its text written back into its table row's columns."""
        if document.row_layout is None or not document.row_layout.text_from:
            return document
        if RowText(document).text == document.text:
            return document
        updated = replace(document)  # the caller may still use the original
        write_back(updated)
        return updated

    def _open(self) -> None:
        part = f"-{self._number:05d}" if self._config.max_file_bytes else ""
        extension = EXTENSION if self._config.format == "documents" else f".{self._config.format}"
        name = f"{self._stem}{part}{extension}"
        self._output: TaskOutput = self._task.output(name, is_write_only=True)
        self._sink: DocumentWriter | LayoutWriter | LineSink | TableSink
        # If a removal has rewritten this file before, reproduce the frames and gaps of that version.
        if layout := read_layout(self._task, name):
            self._sink = LayoutWriter(
                self._output, layout, level=self._config.level, warn=self._task.log.warning
            )
        else:
            self._sink = open_writer(self._output, self._config)
        self._has_file = True

    def _close(self) -> None:
        try:
            self._sink.close()
        except BaseException as error:
            self.__exit__(type(error), error, error.__traceback__)
            raise
        self._output.close()

    def __enter__(self) -> "PortWriter":
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        if not self._has_file:
            return
        if kind is None:
            self._close()
        elif not self._output.closed:
            self._sink.abandon()
            self._output.discard()
