"""Read the entries of a removal list: a text file with one entry per line, or a table.

``request`` calls ``read_list`` for each list file given to ``tokenmill remove``. A removal cannot be undone,
and a header such as "name" would match many documents if it were taken for an entry. So this module raises an
error when it cannot tell a header from an entry.

An ambiguous first row such as ``Ann Lee`` is read as an entry, with a note. That row is refused in a
workbook, above clear entries, or if it looks like a header: ``Full name``, or one word above entries of
several words.
"""

import re
from collections.abc import Iterator, Sequence
from typing import Any

from tokenmill.data.formats.lines import text_lines
from tokenmill.data.formats.reading import ReaderConfig
from tokenmill.data.rows import REPAIR_FIX, find_whole_piece, has_rows, is_plain_list, read_strictly
from tokenmill.errors import ConfigError, InputError
from tokenmill.run_folder.listing.file_types import find_type

_HEADINGS = ("text", "pattern", "id", "url", "domain", "name", "email", "e-mail", "address", "phone")
"""Words that are taken as a header at the top of a single column, also in the plural.

As entries, they would match many documents.
"""
_SURE_ENTRY = re.compile(r"[@,\\]|\d\d|\w\.\w|^[#\d]")
"""Matches the features of addresses, numbers, patterns and comments, which column names rarely have."""
_RENAME_TO_TXT_FIX = "if each line is one entry, give the file the extension .txt"


def read_list(url: str, columns: Sequence[str], notes: list[str]) -> Iterator[tuple[str, str]]:
    """Yield the location and the text of each entry in a removal list.

    If a table has several columns, only those named in ``columns`` are read. Notes for the user, such as
    which columns were ignored, are appended to ``notes``.

    Raises:
        InputError: a table cannot be read.
        ConfigError: it is not clear which cells are the entries.
    """
    if not has_rows(url):
        yield from _read_lines(url)
        return
    ignored_columns: dict[str, None] = {}
    try:
        rows = list(_read_rows(url, columns))
    except InputError:
        # Fall back to lines only for a plain list that is named like JSON Lines. The lines of a broken table
        # would match nothing, and the documents would silently stay.
        if find_type(url).format != "jsonl" or not is_plain_list(url, columns):
            raise
        notes.append(f"{url} is not JSON, so each line counts as an entry.")
        yield from _read_lines(url)
        return
    for number, row in enumerate(rows, 1):
        where = f"{url}, row {number}"
        cells = _choose_cells(row, columns, where)
        if len(row) > 1:
            ignored_columns |= {name: None for name in row if _normalize_name(name) not in columns}
        elif number == 1 and cells and find_type(url).format in ("csv", "xlsx"):
            # A table with a single column need not have a header, so its first cell is ambiguous.
            notes += _check_first_cell(url, cells[0], rows[1:], columns[0])
        yield from ((where, cell) for cell in cells if not _is_heading(cell, number, where))
    if ignored_columns:
        notes.append(
            f"These columns of {url} are not used: {', '.join(ignored_columns):.200}. "
            f"To remove documents by one of them too, also name that column {columns[0]}, "
            "or pass it as a separate list."
        )


def _read_lines(url: str) -> Iterator[tuple[str, str]]:
    for number, line in enumerate(text_lines(url), 1):
        yield f"{url}, line {number}", line


def _read_rows(url: str, columns: Sequence[str]) -> Iterator[dict[str, Any]]:
    """Yield the rows of a list that is a table. A plain value becomes a row with one unnamed column."""
    config = ReaderConfig(known_columns=tuple(columns))
    try:
        for _, record in read_strictly(find_whole_piece(url), config, is_list=True):
            yield record if isinstance(record, dict) else {"": record}
    except InputError as error:
        if find_type(url).format == "csv":
            error.fill(REPAIR_FIX, f"{_RENAME_TO_TXT_FIX}; or else repair the table")
        raise


def _check_first_cell(url: str, cell: str, below: Sequence[dict[str, Any]], column: str) -> list[str]:
    """Check whether the first cell of a single-column table is a header with an unknown name.

    Returns:
        A note for the user if the cell might be a header. It is still used as an entry, because CSV
        lists have never required a header.

    Raises:
        ConfigError: the cell is probably a header.
    """
    if _normalize_name(cell) in _HEADINGS or _SURE_ENTRY.search(cell):
        return []
    last_word = re.split(r"[\s_]", cell.strip())[-1]
    ends_as_header = _normalize_name(last_word) in _HEADINGS  # such as "Full name"
    texts_below = ["".join(map(str, row.values())).strip() for row in below]
    num_sure_entries = sum(1 for text in texts_below if _SURE_ENTRY.search(text))
    is_above_sure_entries = 2 * num_sure_entries > len(texts_below)
    # A single word matches many documents, and a takedown cannot be undone.
    is_lone_word = len(cell.split()) == 1 and any(" " in text for text in texts_below)
    if ends_as_header or is_above_sure_entries or is_lone_word or find_type(url).format == "xlsx":
        raise ConfigError(
            "it is not clear whether the first row is a header or an entry",
            where=f"{url}, row 1",
            expected=f"the header {column}",
            got=repr(cell),
            fix=f"if it is a header, change it to {column}; if it is an entry, add a row {column} above it",
        )
    return [f"The first row of {url} counts as an ENTRY. If it is a header, change it to {column}."]


def _choose_cells(row: dict[str, Any], columns: Sequence[str], where: str) -> list[str]:
    """Return a row's entries: its only cell, or else its cells in the named ``columns``."""
    cells = [cell for name, cell in row.items() if len(row) == 1 or _normalize_name(name) in columns]
    if not cells or any(isinstance(cell, list | dict) for cell in cells):
        raise ConfigError(
            "it is not clear which column of the list holds the entries",
            where=where,
            expected=f"strings in a single column, or in a column named {' or '.join(columns)}",
            got=f"the columns {', '.join(row):.200}",
            fix=f"name the column {columns[0]}; {_RENAME_TO_TXT_FIX}",
        )
    return [str(cell) for cell in cells if cell is not None]


def _normalize_name(name: str) -> str:
    """Return a column name in lower case, without a plural "s" or a suffix such as ".1" for repeats."""
    name = re.sub(r"\.\d+$", "", name.strip().lower())
    return name if name in _HEADINGS else name.removesuffix("s")


def _is_heading(cell: str, number: int, where: str) -> bool:
    """Return whether a cell is a known column name.

    Raises ``ConfigError`` if such a name is in any row but the first.
    """
    if _normalize_name(cell) not in _HEADINGS:
        return False
    if number > 1:  # the rows above it may be a title, or entries that must not be missed
        fix = (
            "delete this row, and any title above it; "
            "if you do mean to remove this word, pass it on the command line"
        )
        raise ConfigError("a column name is among the entries", where=where, got=repr(cell), fix=fix)
    return True
