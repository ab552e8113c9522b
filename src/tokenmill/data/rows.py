"""Read the rows of JSON, CSV, Excel, Parquet and Arrow files, with their cells unchanged.

    file ── encoding ── sheet, separator, quoting ── title, column names ──┬──> Row
                                                                           └──> Document

Rows and documents go through the same code in ``readers`` and ``formats``, so a row has the same position as
the document made from it. ``read_rows`` counts broken records and continues. ``read_strictly`` raises an
error instead, because a benchmark, a file of prompts or a removal list must not lose a single row.
"""

import contextlib
import io
import re
from collections.abc import Generator, Iterable, Iterator
from dataclasses import replace
from typing import Any, NamedTuple, cast

from tokenmill import storage
from tokenmill.data.document import Document
from tokenmill.data.formats.account import Account
from tokenmill.data.formats.columns import object_of
from tokenmill.data.formats.lines import text_lines
from tokenmill.data.formats.reading import ReaderConfig
from tokenmill.data.formats.sheets import SHEET_FIX
from tokenmill.data.formats.text_encoding import OtherEncodingError
from tokenmill.data.readers import read_as, read_batches
from tokenmill.errors import InputError
from tokenmill.run_folder.jobs.job import Piece
from tokenmill.run_folder.listing.file_formats import Format
from tokenmill.run_folder.listing.file_types import ROW_FORMATS, find_type

REPAIR_FIX = (
    "repair the file, or obtain it again; to skip a folder's other files, use a glob such as folder/*.jsonl"
)
_CELL_BORDER = re.compile(r'\t|[,;|](?! )|^"')
"""Matches a cell separator or an opening quote. A comma followed by a space counts as prose."""


class Row(NamedTuple):
    """A row of a file.

    Attributes:
        values: the cells, in the order of the columns. Cells of CSV and Excel files are strings.
        file_index: the index of the row's file in the job's input.
        position: the row's number in a table, or its offset in a JSON file.
    """

    values: dict[str, Any]
    file_index: int
    position: int


def read_rows(
    pieces: Iterable[Piece], config: ReaderConfig | None = None, account: Account | None = None
) -> Generator[Row]:
    """Yield the rows of the given pieces of files.

    For a format without rows, each document becomes a row with the single column ``text``. ``text_key`` only
    helps to find the header. Counts and errors are otherwise those of ``read_documents``.
    """
    for batch in read_row_batches(pieces, config, account, max_rows=1):
        yield from batch


def read_row_batches(
    pieces: Iterable[Piece],
    config: ReaderConfig | None = None,
    account: Account | None = None,
    *,
    max_rows: int = 1024,
) -> Iterator[list[Row]]:
    """Yield the rows of ``read_rows`` in lists, each of which comes from one file."""
    config = replace(config or ReaderConfig(), metadata_keys=None, duplicate_ids="ignore")
    for batch in read_batches(pieces, config, account or Account(), form="rows", max_documents=max_rows):
        yield list(map(_unwrap_row, batch))


def read_column_names(piece: Piece, config: ReaderConfig) -> list[str]:
    """Return the columns of a file's first row, or those of its header if it has no rows."""
    header: list[str] = []
    with contextlib.closing(read_rows([piece], config, Account(on_header=header.extend))) as rows:
        first_row = next(rows, None)
    return header if first_row is None else list(first_row.values)


def _unwrap_row(document: Document) -> Row:
    values = {"text": document.text} if document.text else document.metadata
    return Row(values, document.file_index, document.position)


def has_rows(name: str) -> bool:
    """Return whether a file is JSON or a table, by its name."""
    return find_type(name).format in ROW_FORMATS


def is_table(name: str) -> bool:
    """Return whether a file is Parquet, Arrow, CSV, TSV or an Excel workbook, by its name.

    >>> is_table("test-00000-of-00001.parquet"), is_table("dev.csv.gz"), is_table("dev.jsonl")
    (True, True, False)
    """
    return has_rows(name) and find_type(name).format != "jsonl"


def is_plain_list(url: str, columns: Iterable[str]) -> bool:
    """Return whether a file with a JSON or CSV extension holds only plain lines without a header.

    A list of prompts or of removals may consist of plain lines, whatever the file's name. Call this
    only after reading the file as rows has failed. ``columns`` are the names that a header would have.
    """
    file_format = find_type(url).format
    if file_format not in ("jsonl", "csv"):
        return False
    lines = [line.strip() for line in text_lines(url) if line.strip()]
    if not lines:
        return False
    if all(_CELL_BORDER.search(line) for line in lines[:2]):  # a table, even if its cells have many lines
        return False
    if file_format == "jsonl":
        return not any(line.startswith(("{", "[", '"')) for line in lines)
    # A CSV file is a table if its first line looks like a header, or at least half its lines have separators.
    names = [name.strip().lower() for name in re.split("[,;|]", lines[0])]
    if set(columns).intersection(names) or all(name.isidentifier() for name in names):
        return False
    num_lines_with_separator = sum(1 for line in lines if _CELL_BORDER.search(line))
    return 2 * num_lines_with_separator < len(lines)


def find_whole_piece(url: str) -> Piece:
    """Return a piece that covers a whole file.

    Raises:
        InputError: the file cannot be opened.
    """
    with storage.open_input(url) as file:
        size = file.seek(0, io.SEEK_END)
    return Piece(url=url, name=url, file_index=0, start=0, end=size, num_bytes=size)


def read_strictly(
    piece: Piece, config: ReaderConfig, option: str = "", *, is_list: bool = False
) -> Iterator[tuple[int, Any]]:
    """Yield the position and value of each record of a file, and raise if any record is broken.

    A record is a row of a table, or a JSON value of any other file.

    Args:
        piece: a file or a part of it.
        config: only its ``encoding``, ``sheet`` and ``known_columns`` are used.
        option: a template such as ``--{} {}`` that shows in messages how to set the encoding or the sheet.
            Empty if the user cannot set them.
        is_list: a table of one column has no header.

    Raises:
        InputError: a record is broken, a text is in another encoding, or the sheet is ambiguous.
    """
    config = ReaderConfig(
        format=cast(Format, find_type(piece.name).format) if is_table(piece.name) else "jsonl",
        text_key="",
        duplicate_ids="ignore",
        encoding=config.encoding,
        sheet=config.sheet,
        known_columns=config.known_columns,
    )
    account = Account(on_broken=refuse_broken)
    try:
        for document in read_as("entries" if is_list else "records", [piece], config, account):
            if account.noted:
                raise build_encoding_error(piece, option)
            yield document.position, document.metadata
    except OtherEncodingError as error:
        raise build_encoding_error(piece, option, "utf-16-le") from error
    except InputError as error:
        error.fill(SHEET_FIX, option.format("sheet", "NAME") or "hide the other sheets, or save one as CSV")
        raise
    if account.noted:
        raise build_encoding_error(piece, option)


def refuse_broken(where: str, what: str) -> None:
    """Raise ``InputError`` for a broken record. This serves as an ``Account.on_broken`` callback."""
    raise InputError(
        "a file of rows cannot be read",
        where=where,
        expected="JSON lines, JSON, CSV, TSV, Excel, Parquet or Arrow",
        got=what,
        fix=REPAIR_FIX,
    )


def build_encoding_error(piece: Piece, option: str, example: str = "cp1252") -> InputError:
    """Build the error for a file with bytes that could not be decoded.

    ``option`` is the template described in ``read_strictly``.
    """
    fix = "save the file as UTF-8"
    if option:
        fix = f"{option.format('encoding', example)}, if that is the file's encoding; or {fix}"
    return InputError(
        "the file contains text that is not valid UTF-8",
        where=piece.url,
        expected="UTF-8, a byte order mark, or a named encoding",
        got="bytes that cannot be decoded",
        fix=fix,
    )


def read_records(
    piece: Piece, config: ReaderConfig | None = None, option: str = ""
) -> Iterator[tuple[int, Any]]:
    """Yield the items of an evaluation set, as ``read_strictly`` does.

    Items have lists, such as their choices, which CSV and Excel can hold only as JSON. So a column is parsed
    as JSON if each of its non-empty cells is a list or an object.
    """
    records = read_strictly(piece, config or ReaderConfig(), option)
    if find_type(piece.name).format not in ("csv", "xlsx"):
        yield from records
        return
    rows = dict(records)
    for name in {name for row in rows.values() for name in row}:
        nonempty_rows = [row for row in rows.values() if isinstance(row.get(name), str) and row[name]]
        values = [object_of(row[name]) for row in nonempty_rows]
        if all(isinstance(value, list | dict) for value in values):
            for row, value in zip(nonempty_rows, values, strict=True):
                row[name] = value
    yield from rows.items()
