"""CSV and TSV with a line of column names, as spreadsheets, data frames and people write them."""

import contextlib
import csv
import itertools
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from typing import Any, BinaryIO

from tokenmill.data.document import Document
from tokenmill.data.formats.cells import cell_maker
from tokenmill.data.formats.columns import has_text, object_of
from tokenmill.data.formats.lines import Line, read_lines_of
from tokenmill.data.formats.reading import ReaderConfig, Source

_DELIMITERS = ",;\t|"
_MAX_TITLE_LINES = 20
_SAMPLE_ROWS = 1000
"""Rows by which it is known what a column holds."""


@dataclass(frozen=True, kw_only=True)
class _Header:
    """Layout of a table."""

    delimiter: str
    """Character between cells."""
    names: list[str]
    """Names of the columns."""
    num_above: int
    """Rows above them."""
    has_spaces: bool
    """Whether a space follows each delimiter."""


def read_csv(file: BinaryIO, source: Source) -> Iterator[Document]:
    """Documents of the rows of a file, which is read whole: a line may lie within quotes.

    The delimiter is the one that makes a column of the text's name; lines above the names may hold a title.
    Columns of numbers or truth values hold such in the metadata, as they would in JSON.

    Args:
        file: CSV, or TSV by its name; plain or compressed.
        source: the piece.

    Raises:
        InputError: no column holds the text, and the settings do not say to count.
    """
    if not source.is_first:
        return
    csv.field_size_limit(source.config.max_line_bytes)
    odd: list[int] = []
    lines = _decoded(read_lines_of(file, source.whole()), odd)
    head = list(itertools.islice(lines, _MAX_TITLE_LINES))
    header = _header(head, "\t" if ".tsv" in source.piece.name.lower() else ",", source.config)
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
        yield from _documents(rows, header, source, odd)
        return
    for number, _ in rows:
        source.fault("no_text", f"row {number}", "a missing column")


def _decoded(lines: Iterator[tuple[int, Line]], odd: list[int]) -> Iterator[str]:
    """Lines as text; ``odd`` takes the places of those that are no UTF-8."""
    for position, line in lines:
        try:
            yield str(line, "utf-8") + "\n"
        except UnicodeDecodeError:
            odd.append(position)
            yield str(line, "utf-8", "surrogateescape") + "\n"


def _header(head: Sequence[str], first: str, config: ReaderConfig) -> _Header:
    """The layout of a table, from its first lines.

    Args:
        head: first lines.
        first: delimiter that is tried first, and taken if none makes a column of the text's name.
        config: names the column of the text.
    """
    options = {delimiter: _parsed(head, delimiter) for delimiter in [first, *_DELIMITERS]}
    found = [(delimiter, place) for delimiter, rows in options.items() for place in _place_of(rows, config)]
    if not config.text_key:  # no name is known, so the first line is the header
        found = [each for each in found if each[1] == head[0].startswith("sep=")]
    delimiter, place = next(iter(found), (first, 0))
    row = options[delimiter][place] if options[delimiter] else []
    return _Header(
        delimiter=delimiter,
        names=_names(row, config),
        num_above=place,
        has_spaces=len(row) > 1 and all(cell.startswith(" ") for cell in row[1:]),
    )


def _place_of(rows: Sequence[list[str]], config: ReaderConfig) -> Iterator[int]:
    """Number of the row that names the column of the text, below rows of at most one cell."""
    keys = {config.text_key, config.text_key.partition(".")[0]}
    for place, row in enumerate(rows):
        is_wide = sum(map(bool, row)) > 1
        if keys & {*_names(row, config)} if config.text_key else is_wide:
            yield place
        if is_wide:
            return


def _names(row: Sequence[str], config: ReaderConfig) -> list[str]:
    """Names of columns without blanks; those that the settings name may differ in capitals."""
    names = [cell.strip() for cell in row]
    for key in (config.text_key, config.id_key, config.url_key):
        same = [place for place, name in enumerate(names) if name.casefold() == key.casefold()]
        if len(same) == 1:
            names[same[0]] = key
    return names


def _parsed(head: Sequence[str], delimiter: str) -> list[list[str]]:
    """Rows at the start of a file, up to the first one that cannot be read."""
    rows = []
    with contextlib.suppress(csv.Error):
        for row in csv.reader(head, delimiter=delimiter):
            rows.append(row)  # noqa: PERF402 - what came before an error counts
    return rows


def _rows(rows: Any, source: Source) -> Iterator[tuple[int, list[str]]]:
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
    rows: Iterator[tuple[int, list[str]]], header: _Header, source: Source, odd: Sequence[int]
) -> Iterator[Document]:
    config, names = source.config, header.names
    sample = list(itertools.islice(rows, _SAMPLE_ROWS))
    plain = {config.text_key, config.id_key, config.url_key} if config.text_key else set(names)
    makers = [
        str
        if name in plain
        else cell_maker([row[place] for _, row in sample if place < len(row)], header.delimiter == ";")
        for place, name in enumerate(names)
    ]
    text = names.index(config.text_key) if config.text_key in names else 0
    for number, row in itertools.chain(sample, rows):
        if len(row) <= text or any(row[len(names) :]):  # empty cells at the end may be missing, or too many
            source.fault("columns", f"row {number}", f"{len(row)} fields, {len(names)} columns")
            continue
        value = {name: make(cell) for name, make, cell in zip(names, makers, row, strict=False) if name}
        if value.get(config.text_key) == "":
            value[config.text_key] = None  # as JSON and Parquet have it: CSV knows no null
        if isinstance(value.get("metadata"), str):
            value["metadata"] = object_of(value["metadata"])
        document = source.document(source.mend(value) if odd else value, number, "row")
        if document is not None:
            yield document
