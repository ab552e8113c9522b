"""JSON lines: one object a line; also the objects of an array, or laid out over several lines."""

import contextlib
import itertools
import json
from collections.abc import Iterator
from dataclasses import replace
from typing import Any, BinaryIO

import orjson

from tokenmill.data.document import Document, is_documents_file
from tokenmill.data.formats.columns import find_missing_key, has_text, list_columns
from tokenmill.data.formats.json_text import is_one_value, values_in, values_of
from tokenmill.data.formats.kept_rows import join_cells
from tokenmill.data.formats.lines import Line, lines_of, read_lines_of, stored_text
from tokenmill.data.formats.metadata import has_huge_number
from tokenmill.data.formats.reading import ReadContext
from tokenmill.errors import InputError

__all__ = ["Record", "read_jsonl", "records_of"]

_MAX_COLUMNS = 50
_MAX_PEEKED_BYTES = 16_000_000
Record = tuple[int, Any]
"""Offset in the text, and value."""


def read_jsonl(file: BinaryIO, source: ReadContext) -> Iterator[Document]:
    """Documents of the lines that begin in a piece.

    Raises:
        InputError: no record of a file's first piece has the text key, and ``missing_column`` is ``stop``.
    """
    if is_documents_file(file):
        source = replace(source, is_writable=True)
    names: list[str] = []
    columns: dict[str, None] = {}
    no_text_yet = True
    records = records_of(file, source)
    if source.row_mode == "whole" or source.config.more_text_keys:
        records, source = _check_columns(records, source)
        if any("." in key for key in (source.config.text_key, *source.config.more_text_keys)):
            records = _check_paths(records, source)
    if source.row_mode == "whole":
        records = _count_huge_numbers(records, source)
    for position, value in records:
        if no_text_yet:  # its fields are consumed below
            names = list_columns(value) if type(value) is dict and len(columns) < _MAX_COLUMNS else []
        document = source.document(value, position, "text byte")
        if document is not None:
            no_text_yet = False
            yield document
        elif no_text_yet:
            columns |= dict.fromkeys(names)
    if columns and no_text_yet:
        try:
            has_text(list(columns), source)
        except InputError as error:
            if source.is_first:
                raise
            source.account.why_no_text = error


def _check_columns(records: Iterator[Record], source: ReadContext) -> tuple[Iterator[Record], ReadContext]:
    """Search the first records for the keys of the text, since rows without them would be kept in silence."""
    peeked = []
    names: dict[str, None] = {}
    for position, value in records:
        peeked.append((position, value))
        names |= dict.fromkeys(list_columns(value) if type(value) is dict else ())
        if not find_missing_key(names, source) or position - peeked[0][0] > _MAX_PEEKED_BYTES:
            break
    if names and source.is_first:
        has_text(list(names), source)
    if find_missing_key(names, source) == source.config.text_key:
        source = replace(source, has_text_column=False)
    return itertools.chain(peeked, records), source


def _check_paths(records: Iterator[Record], source: ReadContext) -> Iterator[Record]:
    """Pass records on, and raise InputError if a dotted path gives no text in all of a file's first piece."""
    config = source.config
    is_checked = source.is_first and config.missing_column == "stop"
    unseen = [key for key in (config.text_key, *config.more_text_keys) if is_checked and "." in key]
    columns: set[str] = set()
    for position, value in records:
        if unseen and type(value) is dict:
            columns.update(value)
            with contextlib.suppress(RecursionError):  # the record is counted as broken later
                unseen = [key for key in unseen if key not in value and not join_cells(value, [key])]
        yield position, value
    for key in unseen:
        if (column := key.partition(".")[0]) in columns:
            raise InputError(
                "no row has a text at this path",
                where=source.piece.url,
                got=repr(key),
                fix=f"correct its spelling, or take the whole column: --text-column {column}; to continue "
                "with empty texts: --set jobs.JOB.config.reader.missing_column=count",
            )


def _count_huge_numbers(records: Iterator[Record], source: ReadContext) -> Iterator[Record]:
    for position, value in records:
        try:
            if has_huge_number(value):
                source.account.note("number_beyond_64_bits")
        except RecursionError:
            pass  # the record is counted as broken later
        yield position, value


def records_of(file: BinaryIO, source: ReadContext) -> Iterator[Record]:
    """Values of the lines, or of the array, that begin in a piece; what is broken is counted."""
    if is_documents_file(file):
        yield from parse_lines(read_lines_of(file, source), source)
        return
    text = stored_text(file, source)
    if not is_one_value(text.head):
        yield from parse_lines(lines_of(text, file, source), source)
    elif source.is_first:
        whole = text.blocks(file)
        for position, value in values_in(whole, source.config.max_line_bytes, source.fault):
            try:
                yield position, source.repair(value)
            except RecursionError:
                source.fault("json", position, "nested too deeply")


def parse_lines(lines: Iterator[tuple[int, Line]], source: ReadContext) -> Iterator[Record]:
    """Values of lines; what is broken is counted."""
    loads = orjson.loads
    for position, line in lines:
        try:
            value = loads(line)
        except orjson.JSONDecodeError as error:
            yield from _parse_leniently(bytes(line), position, source, str(error))
            continue
        yield position, value


def _parse_leniently(line: bytes, position: int, source: ReadContext, error: str) -> Iterator[Record]:
    """Objects of a line that is not one strictly valid JSON value."""
    if not line.strip(b" \t\r"):
        return
    try:
        for offset, value in values_of(line.decode("utf-8", "surrogateescape")):
            if not isinstance(value, dict):
                raise ValueError("no object")  # the end of a line that was cut, for example
            yield position + offset, source.repair(value)
    except (ValueError, RecursionError):
        source.fault(why_not_json(line), f"text byte {position}", error)


def why_not_json(line: Line) -> str:
    """Reason why a line is invalid JSON; empty if it is blank.

    Returns:
        ``nul``: zeros, as left by a file system crash; ``utf8``: invalid UTF-8; ``surrogate``: a lone
        surrogate; ``not_finite``: NaN or Infinity; ``json``: anything else.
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
    """Reason why text violates RFC 8259, even if Python's parser accepts it."""
    try:
        json.dumps(json.loads(text), ensure_ascii=False).encode()
    except UnicodeEncodeError:
        return "surrogate"
    except (ValueError, RecursionError):
        return "json"
    return "not_finite" if "NaN" in text or "Infinity" in text else "json"
