"""The entries of a removal list, which is plain text with one entry a line, or a file of rows."""

import re
from collections.abc import Iterator, Sequence
from typing import Any

from tokenmill.data.formats.lines import text_lines
from tokenmill.data.formats.reading import ReaderConfig
from tokenmill.data.rows import find_whole_piece, has_rows, read_strictly
from tokenmill.errors import ConfigError

__all__: list[str] = []

_HEADINGS = ("text", "pattern", "id", "url", "domain", "name", "email", "e-mail", "address", "phone")
"""At the top of a single column, these words and their plurals name it. As entries they would match much."""


def read_list(url: str, columns: Sequence[str]) -> Iterator[tuple[str, str]]:
    """Yield the place and text of each entry; of several columns, those named in ``columns`` are read.

    Raises:
        InputError: a file of rows cannot be read.
        ConfigError: it is not clear which cells are the entries.
    """
    if not has_rows(url):
        yield from ((f"{url}, line {number}", line) for number, line in enumerate(text_lines(url), 1))
        return
    records = read_strictly(find_whole_piece(url), ReaderConfig(known_columns=tuple(columns)), is_list=True)
    for number, (_, record) in enumerate(records, 1):
        where = f"{url}, row {number}"
        cells = _choose_cells(record, columns, where)
        yield from ((where, cell) for cell in cells if not _is_heading(cell, number, where))


def _choose_cells(record: Any, columns: Sequence[str], where: str) -> list[str]:
    row = record if isinstance(record, dict) else {"": record}
    cells = [cell for name, cell in row.items() if len(row) == 1 or _normalize_name(name) in columns]
    if not cells or any(isinstance(cell, list | dict) for cell in cells):
        raise ConfigError(
            "it is not clear which cells are the entries",
            where=where,
            expected=f"texts in a single column, or in a column named {' or '.join(columns)}",
            got=f"the columns {', '.join(row):.200}",
            fix=f"name the column {columns[0]}; if each line is one entry, give the file the ending .txt",
        )
    return [str(cell) for cell in cells if cell is not None]


def _normalize_name(name: str) -> str:
    """Return a column's name in lower case, without a plural's s and the number of a repeated name."""
    name = re.sub(r"\.\d+$", "", name.strip().lower())
    return name if name in _HEADINGS else name.removesuffix("s")


def _is_heading(cell: str, number: int, where: str) -> bool:
    if _normalize_name(cell) not in _HEADINGS:
        return False
    if number > 1:  # the rows above it may be a title, or entries that must not be missed
        fix = "delete this row, and any title above it; if you mean the word, give it on the command line"
        raise ConfigError("a column name is among the entries", where=where, got=repr(cell), fix=fix)
    return True
