"""Rows of Parquet, Arrow, CSV and Excel files as they are, for readers that want no documents."""

import re
from collections.abc import Iterator
from typing import Any

from tokenmill import paths, storage
from tokenmill.data.document import Document
from tokenmill.data.formats.columns import object_of, read_arrow, read_parquet
from tokenmill.data.formats.csv import read_csv
from tokenmill.data.formats.reading import Account, ReadContext, ReaderConfig
from tokenmill.data.formats.xlsx import SHEET_FIX, read_xlsx
from tokenmill.errors import InputError
from tokenmill.run_folder.jobs.job import Piece

__all__ = ["is_table", "table_rows"]

_TABLE = re.compile(r"\.(?:(parquet)|(arrow|feather|ipc)|(xlsx)|[ct]sv(?:\.(?:gz|zst|bz2|xz))?)$")
_READERS = (read_csv, read_parquet, read_arrow, read_xlsx)
"""By the group of ``_TABLE`` that matches."""


class _RowContext(ReadContext):
    """Gives each row unchanged, as the metadata of a document without text."""

    def document(self, value: Any, position: int, place: str) -> Document:
        return Document("", "", "", value, self.piece.file_index, position)


def _match(name: str) -> re.Match[str] | None:
    return _TABLE.search(paths.plain_url(name).lower())


def is_table(name: str) -> bool:
    """Whether a file is Parquet, Arrow, CSV, TSV or an Excel workbook, by its name.

    >>> is_table("test-00000-of-00001.parquet"), is_table("dev.csv.gz"), is_table("dev.jsonl")
    (True, True, False)
    """
    return _match(name) is not None


def table_rows(piece: Piece) -> Iterator[tuple[int, dict[str, Any]]]:
    """Rows that begin in a piece of a table, with their numbers in the file, from 0.

    Cells of CSV are texts, except in a column that holds only JSON lists or objects.

    Raises:
        InputError: the file is damaged, or a text is not UTF-8.
        MissingExtraError: pyarrow is needed and not installed.
    """
    match, account = _match(piece.name), Account(on_broken=_raise_broken)
    read = _READERS[match.lastindex or 0] if match else read_csv
    source = _RowContext(piece=piece, config=ReaderConfig(text_key=""), account=account)
    try:
        with storage.open_input(piece.url) as file:
            rows = [(document.position, document.metadata) for document in read(file, source)]
    except InputError as error:
        error.fill(SHEET_FIX, "hide the other sheets, or save this one as CSV")
        raise
    if account.noted:
        raise InputError(
            "a text is not UTF-8",
            where=piece.name,
            got=", ".join(account.noted),
            fix="save the file as UTF-8",
        )
    if read in (read_csv, read_xlsx):
        _parse_nested([row for _, row in rows])
    yield from rows


def _raise_broken(where: str, what: str) -> None:
    raise InputError("a table cannot be read", where=where, got=what, fix="repair it, or obtain it again")


def _parse_nested(rows: list[dict[str, Any]]) -> None:
    """Replace the cells of each column that holds only JSON lists or objects by their values."""
    for name in {name for row in rows for name in row}:
        filled = [row for row in rows if isinstance(row.get(name), str) and row[name]]
        values = [object_of(row[name]) for row in filled]
        if all(isinstance(value, list | dict) for value in values):
            for row, value in zip(filled, values, strict=True):
                row[name] = value
