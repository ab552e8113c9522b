"""CSV and TSV with a header row, from spreadsheets, data frames or written by hand."""

import contextlib
import csv
import itertools
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, BinaryIO

from tokenmill.data.document import Document
from tokenmill.data.formats.cells import cell_parser
from tokenmill.data.formats.columns import has_text, object_of
from tokenmill.data.formats.lines import Line, read_lines_of
from tokenmill.data.formats.reading import ReadContext, ReaderConfig

__all__ = ["read_csv"]

_DELIMITERS = ",;\t|"
_MAX_TITLE_LINES = 20
_SAMPLE_ROWS = 1000
"""Rows sampled to infer column types."""


@dataclass(frozen=True, kw_only=True)
class _Header:
    """Layout of a table."""

    delimiter: str
    names: list[str]
    num_above: int
    """Rows above the column names."""
    has_spaces: bool
    """Whether a space follows each delimiter."""


def read_csv(file: BinaryIO, source: ReadContext, delimiters: str = "") -> Iterator[Document]:
    """Documents of a CSV file (TSV by its name), which is read whole since quoted cells may span lines.

    The delimiter is the one that yields the text column, of the usual ``delimiters`` if none are given; title
    lines may precede the header. Numeric and boolean columns become typed metadata, as in JSON.

    Raises:
        InputError: no column holds the text, and ``missing_column`` is ``stop``.
    """
    if not source.is_first:
        return
    csv.field_size_limit(source.config.max_line_bytes)
    invalid: list[int] = []
    lines = _decode_lines(read_lines_of(file, source.whole()), invalid)
    head = list(itertools.islice(lines, _MAX_TITLE_LINES))
    first = "\t" if ".tsv" in source.piece.name.lower() else ","
    header = _header(head, delimiters or first + _DELIMITERS, source.config)
    reader = csv.reader(
        itertools.chain(head, lines),
        delimiter=header.delimiter,
        skipinitialspace=header.has_spaces,
        strict=True,
    )
    rows = (item for item in _rows(reader, source) if item[0] >= header.num_above)
    if not header.names:
        return
    if has_text(header.names, source):
        yield from _documents(rows, header, source, invalid)
        return
    for number, _ in rows:
        source.fault("no_text", f"row {number}", "a missing column")


def _decode_lines(lines: Iterator[tuple[int, Line]], invalid: list[int]) -> Iterator[str]:
    """Decode lines; the offsets of those with invalid UTF-8 are appended to ``invalid``."""
    for position, line in lines:
        try:
            yield str(line, "utf-8") + "\n"
        except UnicodeDecodeError:
            invalid.append(position)
            yield str(line, "utf-8", "surrogateescape") + "\n"


def _header(head: Sequence[str], delimiters: str, config: ReaderConfig) -> _Header:
    """Infer the layout from the first lines; the first delimiter is preferred, and the fallback."""
    options = {delimiter: _parse_head(head, delimiter) for delimiter in delimiters}
    candidates = [
        (delimiter, index) for delimiter, rows in options.items() for index in _header_rows(rows, config)
    ]
    if not config.text_key:  # without a known name the first line is the header
        first_lines = [each for each in candidates if each[1] == head[0].startswith("sep=")]
        candidates = _by_known_names(options, config.known_columns) or first_lines
    delimiter, index = next(iter(candidates), (delimiters[0], 0))
    row = options[delimiter][index] if options[delimiter] else []
    return _Header(
        delimiter=delimiter,
        names=_names(row, config),
        num_above=index,
        has_spaces=len(row) > 1 and all(cell.startswith(" ") for cell in row[1:]),
    )


def _by_known_names(options: Mapping[str, list[list[str]]], names: Sequence[str]) -> list[tuple[str, int]]:
    """Delimiters and numbers of the rows with known names: first the one with the most, then the highest."""
    known, found = {name.casefold() for name in names}, []
    for delimiter, rows in options.items():
        for index, row in enumerate(rows):
            width = sum(map(bool, row))
            if count := len(known & {cell.strip().casefold() for cell in row}):
                found.append(((-count, index), (delimiter, index)))
            if count and width > 1:
                break
    return [place for _, place in sorted(found, key=lambda each: each[0])]


def _header_rows(rows: Sequence[list[str]], config: ReaderConfig) -> Iterator[int]:
    """Number of the row that names the column of the text, below rows of at most one cell."""
    keys = {config.text_key, config.text_key.partition(".")[0]}
    for index, row in enumerate(rows):
        is_wide = sum(map(bool, row)) > 1
        if keys & {*_names(row, config)} if config.text_key else is_wide:
            yield index
        if is_wide:
            return


def _names(row: Sequence[str], config: ReaderConfig) -> list[str]:
    """Stripped column names; configured keys match case-insensitively."""
    names = [cell.strip() for cell in row]
    for key in (config.text_key, config.id_key, config.url_key):
        same = [index for index, name in enumerate(names) if name.casefold() == key.casefold()]
        if len(same) == 1:
            names[same[0]] = key
    return names


def _parse_head(head: Sequence[str], delimiter: str) -> list[list[str]]:
    """Rows at the start of a file, up to the first one that cannot be read."""
    rows = []
    with contextlib.suppress(csv.Error):
        for row in csv.reader(head, delimiter=delimiter):
            rows.append(row)  # noqa: PERF402 - what came before an error counts
    return rows


def _rows(rows: Any, source: ReadContext) -> Iterator[tuple[int, list[str]]]:
    """Rows that can be read, numbered from 0 after the names of the columns; blank ones are left out."""
    for number in itertools.count(-1):
        line = rows.line_num
        try:
            row = next(rows, None)
        except csv.Error as error:
            reason = "too_long" if "field limit" in str(error) else "csv"
            source.fault(reason, f"row {number}", str(error), count=max(1, rows.line_num - line))
            continue
        if row is None:
            return
        if any(row) and any(map(str.strip, row)):
            yield number, row


def _documents(
    rows: Iterator[tuple[int, list[str]]], header: _Header, source: ReadContext, invalid: Sequence[int]
) -> Iterator[Document]:
    config, names = source.config, header.names
    sample = list(itertools.islice(rows, _SAMPLE_ROWS))
    plain = {config.text_key, config.id_key, config.url_key} if config.text_key else set(names)
    parsers = [
        str
        if name in plain
        else cell_parser([row[index] for _, row in sample if index < len(row)], header.delimiter == ";")
        for index, name in enumerate(names)
    ]
    text = names.index(config.text_key) if config.text_key in names else 0
    for number, row in itertools.chain(sample, rows):
        if len(row) <= text or any(row[len(names) :]):  # empty cells at the end may be missing, or too many
            source.fault("columns", f"row {number}", f"{len(row)} fields, {len(names)} columns")
            continue
        value = {name: parse(cell) for name, parse, cell in zip(names, parsers, row, strict=False) if name}
        if value.get(config.text_key) == "":
            value[config.text_key] = None  # as in JSON and Parquet; CSV has no null
        if isinstance(value.get("metadata"), str):
            value["metadata"] = object_of(value["metadata"])
        document = source.document(source.repair(value) if invalid else value, number, "row")
        if document is not None:
            yield document
