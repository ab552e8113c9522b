"""Read and rewrite the files that hold one document per row, for ``tokenmill remove``.

The scan reads these files, and the staging step copies them without the matching rows. They are tokenmill's
documents files, JSON Lines, Parquet and Arrow tables, and search indexes. A row counts as a document if it
has a text, or if it has an id and a URL, as the rows of per-document statistics do.
"""

import contextlib
import gzip
import io
from collections.abc import Container, Iterator, Mapping, Set
from typing import IO, Any, cast

import orjson
import zstandard

from tokenmill import storage
from tokenmill.base.extras import optional
from tokenmill.data.document import SOURCE_KEY, ByteSink, Document, is_documents_file, read_frames, to_line
from tokenmill.data.inspect import search
from tokenmill.data.removal_rules.frames import FrameLayout, cut_documents, read_frame_lines
from tokenmill.data.removal_rules.rules import list_strings
from tokenmill.data.row_layout import LAYOUT_KEY, find_layout

_TABLE_EXTENSIONS = (".parquet", ".arrow")


def read_rows(url: str, *, takes_all: bool = False) -> Iterator[Document]:
    """Yield the documents of a file, skipping the rows that are not documents.

    A document's ``position`` is its offset in a documents file, and its row number in any other file.
    """
    return (row for row in read_any_rows(url, takes_all=takes_all) if isinstance(row, Document))


def read_any_rows(url: str, *, takes_all: bool = False, skips_tables: bool = False) -> Iterator[object]:
    """Yield each row of a file as a ``Document``, or unchanged if it is not a document.

    With ``takes_all``, a row without a text gets all of its strings, joined, as its text. With
    ``skips_tables``, a Parquet or Arrow table that has no document columns is not read.
    """
    if url.endswith(".zip"):
        rows = _read_search_index(url)
    elif url.endswith(_TABLE_EXTENSIONS):
        rows = _read_table(url, skips_tables)
    else:
        rows = _read_json_lines(url)
    for position, row in rows:
        if isinstance(row, dict):
            if takes_all and not row.get("text"):
                row["text"] = "\n".join(list_strings(row)) or None
            yield _build_document(row, position) or row
        else:
            yield row


def cut_rows(url: str, positions: Set[int], sink: ByteSink, *, keeps_positions: bool) -> FrameLayout | None:
    """Copy a file to ``sink``, leaving out the rows at ``positions``.

    With ``keeps_positions``, a removed line is replaced by spaces and a removed table row by nulls, so that
    the other rows do not move. A documents file always keeps its positions.

    Returns:
        The frame layout of the copy if it is a documents file, otherwise None.
    """
    if url.endswith(".zip"):
        _cut_search_index(url, positions, sink)
    elif url.endswith(_TABLE_EXTENSIONS):
        _cut_table(url, positions, sink, keeps_positions)
    elif _is_documents_file(url):
        return cut_documents(url, positions, sink)
    else:
        _cut_lines(url, positions, sink, keeps_positions)
    return None


def _build_document(row: Mapping[str, Any], position: int) -> Document | None:
    """Return a row as a document, with its other columns as metadata, or None if it is not one."""
    text = row.get("text")
    has_id_and_url = bool(row.get("id")) and "url" in row
    if not isinstance(text, str) and not has_id_and_url:
        return None
    stored_metadata = row.get("metadata")
    if isinstance(stored_metadata, str):  # a table holds it as JSON
        with contextlib.suppress(orjson.JSONDecodeError):
            stored_metadata = orjson.loads(stored_metadata)
    layout = find_layout(stored_metadata)
    metadata = {key: value for key, value in row.items() if key not in ("id", "text", "url", "metadata")}
    metadata |= stored_metadata if isinstance(stored_metadata, dict) else {"metadata": stored_metadata}
    if layout is not None:  # the layout lists column names, which the rules must not match
        del metadata[LAYOUT_KEY]
    metadata.pop(SOURCE_KEY, None)  # the name of a source is not part of its documents
    document_id, url = ("" if row.get(key) is None else str(row[key]) for key in ("id", "url"))
    return Document(
        document_id,
        text if isinstance(text, str) else "",
        url,
        metadata,
        position=position,
        row_layout=layout,
    )


def _is_documents_file(url: str) -> bool:
    with storage.open_input(url) as file:
        return is_documents_file(file)


def _read_json_lines(url: str) -> Iterator[tuple[int, Any]]:
    """Yield each row of a JSON Lines file with its position. A blank line of a plain file gives None."""
    if _is_documents_file(url):
        with storage.open_input(url) as file:
            for frame in read_frames(file) or []:
                yield from ((offset, orjson.loads(line)) for offset, line in read_frame_lines(file, frame))
        return
    for number, line in enumerate(_read_lines(url)):
        try:
            yield number, orjson.loads(line)
        except orjson.JSONDecodeError:  # such as a truncated line, whose text must still be searched
            yield number, {"text": line.decode(errors="replace")} if line.strip() else None


def _read_lines(url: str) -> Iterator[bytes]:
    with storage.open_input(url) as file:
        if url.endswith(".gz"):
            yield from gzip.GzipFile(fileobj=file)
        elif url.endswith(".zst"):
            reader: Any = zstandard.ZstdDecompressor().stream_reader(file, read_across_frames=True)
            yield from io.BufferedReader(reader)
        else:
            yield from file


def _cut_lines(url: str, removed_numbers: Container[int], sink: ByteSink, keeps_positions: bool) -> None:
    with contextlib.ExitStack() as stack:
        output: Any = sink
        if url.endswith(".gz"):
            output = stack.enter_context(gzip.GzipFile("", "wb", 3, cast("IO[bytes]", sink), mtime=0))
        elif url.endswith(".zst"):
            output = stack.enter_context(zstandard.ZstdCompressor().stream_writer(output, closefd=False))
        for number, line in enumerate(_read_lines(url)):
            if number not in removed_numbers:
                output.write(line)
            elif keeps_positions:
                output.write(b"\n".rjust(len(line)))  # spaces and a line feed, as long as the removed line


@contextlib.contextmanager
def _open_table(url: str) -> Iterator[tuple[Any, Iterator[Any]]]:
    """Yield the schema of a table, and its row groups or record batches as tables."""
    arrow = optional("pyarrow", "searching Parquet and Arrow files")
    with storage.open_input(url) as file:
        if url.endswith(".parquet"):
            table = optional("pyarrow.parquet", "searching Parquet files").ParquetFile(file)
            yield table.schema_arrow, map(table.read_row_group, range(table.num_row_groups))
        else:
            reader = arrow.ipc.open_file(file)
            batches = map(reader.get_batch, range(reader.num_record_batches))
            yield reader.schema, (arrow.Table.from_batches([batch]) for batch in batches)


def _read_table(url: str, needs_documents: bool) -> Iterator[tuple[int, Any]]:
    """Yield the numbered rows of a table. With ``needs_documents``, a table without any gives none."""
    with _open_table(url) as (schema, groups):
        has_text = "text" in schema.names
        has_documents = has_text or {"id", "url"} <= set(schema.names)
        if needs_documents and not has_documents:
            return
        types = optional("pyarrow", "searching Parquet and Arrow files").types
        # Skip time columns. No rule matches a time, and without pandas Arrow cannot convert nanoseconds.
        fields = [field for field in schema if not types.is_temporal(field.type)]
        # In a table without a text column, skip the columns of floats too.
        names = [field.name for field in fields if has_text or not types.is_floating(field.type)]
        yield from enumerate(row for group in groups for row in group.select(names).to_pylist())


def _cut_table(url: str, removed_numbers: Container[int], sink: ByteSink, keeps_positions: bool) -> None:
    arrow = optional("pyarrow", "rewriting Parquet and Arrow files")
    with _open_table(url) as (schema, groups):
        if url.endswith(".parquet"):
            writer = optional("pyarrow.parquet", "rewriting Parquet files").ParquetWriter(
                sink,
                schema,
                compression="zstd",
                use_dictionary=False,
                write_statistics=[name for name in schema.names if name not in ("text", "metadata")],
            )
        else:
            writer = arrow.ipc.new_file(sink, schema)
        with writer:
            for group, rows in _choose_rows(groups, removed_numbers, keeps_positions):
                writer.write_table(group.take(arrow.array(rows, arrow.int64())))


def _choose_rows(
    groups: Iterator[Any], removed_numbers: Container[int], keeps_positions: bool
) -> Iterator[tuple[Any, list[int | None]]]:
    """Yield each row group that keeps some rows, with the indexes to take. None gives a row of nulls."""
    group_start = 0
    for group in groups:
        rows = [None if group_start + row in removed_numbers else row for row in range(group.num_rows)]
        group_start += group.num_rows
        if not keeps_positions:
            rows = [row for row in rows if row is not None]
        if rows:
            yield group, rows


def _read_search_index(url: str) -> Iterator[tuple[int, Any]]:
    with search.open_index(url) as folder:
        for number, document in enumerate(search.read_indexed(folder)):
            yield number, orjson.loads(to_line(document))


def _cut_search_index(url: str, removed_numbers: Container[int], sink: ByteSink) -> None:
    """Rebuild a search index without some documents, because Tantivy only marks documents as deleted."""
    with search.temporary_index_folder() as folder:
        kept = (document for document in read_rows(url) if document.position not in removed_numbers)
        search.make_index(kept, folder, has_columns=search.holds_columns(url))
        search.pack(folder, sink)
