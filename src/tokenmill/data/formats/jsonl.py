"""Read documents from JSON lines, from a JSON array of objects, or from objects that span lines.

Lines are parsed strictly and in batches with orjson. A line that fails, and a file that is not one value per
line, go to the lenient parser in ``json_text``. ``json_tables`` finds the rows of a file that holds a whole
table. A *piece* is the byte range of a file that one shard reads.
"""

import contextlib
import itertools
import json
from collections.abc import Callable, Iterator, Sequence
from dataclasses import replace
from typing import Any, BinaryIO

import orjson

from tokenmill.data.batches import MAX_BATCH_BYTES, MAX_BATCH_DOCUMENTS, MAX_PACKED_BYTES
from tokenmill.data.document import Document, is_documents_file
from tokenmill.data.document_columns import ReadItem
from tokenmill.data.formats.big_integers import may_have_big_integer, store_big_integers
from tokenmill.data.formats.columns import find_missing_key, has_text, list_columns
from tokenmill.data.formats.json_tables import WholeTableError, check_named_columns, find_rows, read_field
from tokenmill.data.formats.json_text import is_one_value, values_in, values_of
from tokenmill.data.formats.lines import (
    Line,
    LineBatch,
    concatenate_batches,
    read_frame_lines,
    read_line_batches,
    stored_text,
)
from tokenmill.data.formats.reading import ReadContext
from tokenmill.data.formats.record_batches import (
    FlatRecords,
    RecordBatch,
    build_uniform,
    count_uniform,
    find_columns,
    is_uniform,
)
from tokenmill.data.formats.text_cells import CellFinder, join_cells
from tokenmill.errors import InputError
from tokenmill.run_folder.listing.file_columns import load_columns

_MAX_COLUMNS = 50
"""Column names are collected for the error about a missing text column until there are this many."""
_MAX_PEEKED_BYTES = 16_000_000
"""The search for the text keys in the first records stops after this many bytes."""
_JOINED_BYTES = MAX_PACKED_BYTES - MAX_BATCH_BYTES
"""Joined lines stay below ``MAX_PACKED_BYTES``, so that they are not cut again."""
Record = tuple[int, Any]
"""A JSON value and its offset in the text, as (offset, value)."""


def read_jsonl(file: BinaryIO, source: ReadContext) -> Iterator[ReadItem]:
    """Yield the documents of the JSON records that begin in a shard's byte range of a file.

    Raises:
        InputError: no record of a file's first piece has the text key, and ``missing_column`` is ``stop``.
    """
    if is_documents_file(file):
        source = replace(source, is_writable=True)
    batches = _read_row_batches(file, source)
    if source.returns_table or source.config.more_text_keys:
        batches, source = _check_columns(batches, source)
        if any("." in key for key in (source.config.text_key, *source.config.more_text_keys)):
            batches = _check_paths(batches, source)
    # Until the first document appears, collect the records' keys for the error about a missing text column.
    # Do so before building documents, which removes keys from the records.
    column_names: dict[str, None] = {}
    for batch in batches:
        for value in _select_for_names(batch):
            if type(value) is dict and len(column_names) < _MAX_COLUMNS:
                column_names |= dict.fromkeys(list_columns(value))
        documents = _build_documents(batch, source)
        if first_item := next(documents, None):
            column_names.clear()
            yield first_item
            yield from documents
            break
    # Read the batches that are left after the first document.
    for batch in batches:
        yield from _build_documents(batch, source)

    if column_names:  # there were records, but none gave a document
        try:
            has_text(list(column_names), source)  # called for its error
        except InputError as error:
            if source.is_first:
                raise
            source.account.why_no_text = error


def _select_for_names(batch: RecordBatch) -> Sequence[Any]:
    """Return records that together have all column names of a batch.

    Flat records have the same keys, and are slow to parse. Only their ``metadata`` can name further columns.
    """
    values = batch.values
    has_equal_names = type(values) is FlatRecords and "metadata" not in values.columns
    return [values[0]] if has_equal_names else values


def _build_documents(batch: RecordBatch, source: ReadContext) -> Iterator[ReadItem]:
    """Build the documents of a batch, column by column if its records are uniform, or one by one."""
    if batch.has_exact_integers:
        return filter(
            None, map(_build_exact_document, batch.values, batch.positions, itertools.repeat(source))
        )
    columns = find_columns(batch.values)
    if is_uniform(columns, source):
        if isinstance(batch.values, list):
            batch.values.clear()  # freeing the records is cheaper while they are in the processor's cache
        return count_uniform(build_uniform(columns, batch.positions, source), source)
    return filter(None, map(source.document, batch.values, batch.positions, itertools.repeat("text byte")))


def _build_exact_document(value: Any, position: int, source: ReadContext) -> Document | None:
    """Build the document of a record that may have integers beyond 64 bits."""
    with contextlib.suppress(RecursionError):  # the record is counted as broken below
        value, paths = store_big_integers(value)
        if paths:
            source = replace(source, layout=source.layout._replace(big_integers=paths))
    return source.document(value, position, "text byte")


def _check_columns(
    batches: Iterator[RecordBatch], source: ReadContext
) -> tuple[Iterator[RecordBatch], ReadContext]:
    """Check the first records for the text keys, since rows without them would silently be kept.

    Returns all batches, including those that were checked, and the context with which to read them.
    """
    peeked: list[RecordBatch] = []
    column_names: dict[str, None] = {}
    for batch in batches:
        peeked.append(batch)
        for value in _select_for_names(batch):
            column_names |= dict.fromkeys(list_columns(value) if type(value) is dict else ())
        num_bytes = batch.positions[-1] - peeked[0].positions[0]
        if not find_missing_key(column_names, source) or num_bytes > _MAX_PEEKED_BYTES:
            break
    if column_names and source.is_first:
        has_text(list(column_names), source)  # called for its error
    if find_missing_key(column_names, source) == source.config.text_key:
        source = replace(source, has_text_column=False)
    return itertools.chain(peeked, batches), source


def _check_paths(batches: Iterator[RecordBatch], source: ReadContext) -> Iterator[RecordBatch]:
    """Pass the batches through, checking that each dotted text key gives text in some record.

    Raises InputError if a key's column exists, but its path gives no text in the file's whole first piece.
    """
    config = source.config
    is_checked = source.is_first and config.missing_column == "stop"
    keys_without_text = [
        key for key in (config.text_key, *config.more_text_keys) if is_checked and "." in key
    ]
    columns: set[str] = set()
    for batch in batches:
        for value in batch.values:
            if not keys_without_text or type(value) is not dict:
                continue
            columns.update(value)
            with contextlib.suppress(RecursionError):  # the record is counted as broken later
                keys_without_text = [key for key in keys_without_text if not _has_text_at(value, key)]
        yield batch
    for key in keys_without_text:
        if (column := key.partition(".")[0]) in columns:
            raise InputError(
                "no row has any text at the text column's dotted path",
                where=source.piece.url,
                got=repr(key),
                fix=f"correct the path, or use the whole column: --text-column {column}; to continue "
                "with empty texts: --set jobs.JOB.config.reader.missing_column=count",
            )


def _has_text_at(record: dict[str, Any], key: str) -> bool:
    """Return whether a record has a column named ``key``, or text at the dotted path ``key``."""
    return key in record or bool(join_cells(CellFinder(record, [key]).cells))


def records_of(file: BinaryIO, source: ReadContext) -> Iterator[Record]:
    """Yield the JSON records that begin in a shard's byte range of a file, with their offsets.

    Broken records are counted and skipped.
    """
    for batch in _read_record_batches(file, source):
        yield from zip(batch.positions, batch.values, strict=True)


def _read_row_batches(file: BinaryIO, source: ReadContext) -> Iterator[RecordBatch]:
    """Yield a file's records, or the rows that they hold under ``#field`` or as a whole table."""
    heads: list[bytes] = []
    batches = _read_record_batches(file, source, heads.append)
    if field := load_columns(source.piece.columns).field:
        for batch in batches:
            for position, value in zip(batch.positions, batch.values, strict=True):
                yield from _batch_rows(read_field(value, field, source), position, batch.has_exact_integers)
        return
    first = next(batches, None)
    if first is None:
        return
    if source.is_first and heads and is_one_value(heads[0]):
        check_named_columns(heads[0], source)
    is_object = bool(heads) and heads[0].lstrip().startswith(b"{")
    if source.is_first and is_object and len(first.values) == 1:
        yield from _read_whole_table(first, batches, file, source)
    else:
        yield first
    yield from batches


def _read_whole_table(
    first: RecordBatch, later_batches: Iterator[RecordBatch], file: BinaryIO, source: ReadContext
) -> Iterator[RecordBatch]:
    """Yield the rows of a file's first record if it is a table and the only record, or else that record."""
    refusal = None
    try:
        rows = find_rows(first.values[0], source)
    except WholeTableError as error:
        refusal = error
        rows = []
    if rows is None:
        yield first
    elif second := next(later_batches, None):
        yield from (first, second)
    elif source.piece.end < source.piece.num_bytes and _has_several_records(file, source):
        yield first
    elif refusal:
        raise refusal
    else:
        yield from _batch_rows(rows, first.positions[0], first.has_exact_integers)


def _has_several_records(file: BinaryIO, source: ReadContext) -> bool:
    """Return whether a file has a second record, which may be in another shard's byte range."""
    return len(list(itertools.islice(records_of(file, source.uncounted()), 2))) > 1


def _batch_rows(rows: list[Any], position: int, has_exact_integers: bool) -> Iterator[RecordBatch]:
    """Yield the rows of one record in batches. A record has more bytes than rows, so positions are unique."""
    for start in range(0, len(rows), MAX_BATCH_DOCUMENTS):
        values = rows[start : start + MAX_BATCH_DOCUMENTS]
        yield RecordBatch(range(position + start, position + start + len(values)), values, has_exact_integers)


def _read_record_batches(
    file: BinaryIO, source: ReadContext, on_head: Callable[[bytes], None] = lambda head: None
) -> Iterator[RecordBatch]:
    """Parse the records of a documents file, a JSON lines file, or a file of multi-line JSON.

    ``on_head`` gets the start of the text, unless the file is a documents file.
    """
    if is_documents_file(file):
        yield from parse_lines(read_frame_lines(file, source), source)
        return
    text = stored_text(file, source)
    on_head(text.head)
    if not is_one_value(text.head):
        yield from parse_lines(read_line_batches(text, file, source), source)
    elif source.is_first:  # multi-line JSON cannot be split, so the first piece reads all of it
        blocks = text.blocks(file)
        for position, value in values_in(blocks, source.config.max_line_bytes, source.fault):
            try:
                yield RecordBatch([position], [source.repair(value)], has_exact_integers=True)
            except RecursionError:
                source.fault("json", position, "nested too deeply")


def parse_lines(batches: Iterator[LineBatch], source: ReadContext) -> Iterator[RecordBatch]:
    """Parse batches of lines into batches of records.

    A batch ends before a broken line, so that faults are counted in order.
    """
    parse_flat_lines = source.account.parse_flat_lines
    if parse_flat_lines:
        batches = _join_small_batches(batches, max(MAX_BATCH_DOCUMENTS, source.max_column_rows))
    for positions, lines in batches:
        records = parse_flat_lines(lines, source.config.text_key) if parse_flat_lines else None
        if records is not None:
            yield RecordBatch(positions, records)
            continue
        # A documents file has no integers beyond 64 bits, which the strict parser would round.
        needs_care = not source.is_writable and may_have_big_integer(lines.data)
        unread = iter(lines)
        start = 0
        while start < len(lines):
            values = _parse_until_error(
                itertools.takewhile(_is_safe_to_parse, unread) if needs_care else unread
            )
            end = start + len(values)
            if values:
                yield RecordBatch(positions[start:end], values)
            if end < len(lines):  # the strict parser cannot read the line at ``end``
                yield from _parse_leniently(lines[end].removesuffix(b"\n"), positions[end], source)
            start = end + 1


def _join_small_batches(batches: Iterator[LineBatch], max_lines: int) -> Iterator[LineBatch]:
    """Join batches up to ``max_lines``, since a few texts in UTF-8 cost less than the Python around them."""
    waiting: list[LineBatch] = []
    num_lines = 0
    num_bytes = 0
    try:
        for batch in batches:
            waiting.append(batch)
            num_lines += len(batch.lines)
            num_bytes += sum(map(len, batch.lines.parts))
            # The next batch probably has as many lines as this one.
            if num_lines + len(batch.lines) > max_lines or num_bytes >= _JOINED_BYTES:
                yield concatenate_batches(waiting)
                waiting = []
                num_lines = 0
                num_bytes = 0
    except Exception:
        if waiting:  # a caller that tolerates a damaged file keeps the lines before the damage
            yield concatenate_batches(waiting)
        raise
    if waiting:
        yield concatenate_batches(waiting)


def _is_safe_to_parse(line: bytes) -> bool:
    """Return whether the strict parser keeps all digits of a line. Only objects can become rows."""
    return not (line.lstrip().startswith(b"{") and may_have_big_integer(line))


def _parse_until_error(lines: Iterator[bytes]) -> list[Any]:
    """Parse lines up to the first that is not strict JSON. That line is consumed too."""
    values: list[Any] = []
    with contextlib.suppress(orjson.JSONDecodeError):
        values.extend(map(orjson.loads, lines))  # the list keeps the values that came before an error
    return values


def _parse_leniently(line: bytes, position: int, source: ReadContext) -> Iterator[RecordBatch]:
    """Yield the objects in a line that is not strictly valid JSON, or count the line as broken."""
    if not line.strip(b" \t\r"):
        return
    try:
        for offset, value in values_of(line.decode("utf-8", "surrogateescape")):
            if not isinstance(value, dict):
                raise ValueError("the value is not an object")  # the end of a truncated line, for example
            yield RecordBatch([position + offset], [source.repair(value)], has_exact_integers=True)
    except (ValueError, RecursionError):
        try:
            orjson.loads(line)  # for its message, which names the column
        except orjson.JSONDecodeError as error:
            source.fault(why_not_json(line), f"text byte {position}", str(error))


def why_not_json(line: Line) -> str:
    """Return the reason why a line is invalid JSON, or "" if the line is blank.

    Returns:
        ``nul`` for zero bytes, as a file system crash leaves them, ``utf8`` for invalid UTF-8, ``surrogate``
        for a lone surrogate, ``not_finite`` for NaN or Infinity, and ``json`` for anything else.
    """
    data = bytes(line)
    if not data.strip(b"\0 \t\r"):
        return "nul" if b"\0" in data else ""
    try:
        text = data.decode()
    except UnicodeDecodeError:
        return "utf8"
    return _why_not_strict(text)


def _why_not_strict(text: str) -> str:
    """Return the reason why a text violates RFC 8259, even if Python's parser accepts it."""
    try:
        json.dumps(json.loads(text), ensure_ascii=False).encode()
    except UnicodeEncodeError:
        return "surrogate"
    except (ValueError, RecursionError):
        return "json"
    return "not_finite" if "NaN" in text or "Infinity" in text else "json"
