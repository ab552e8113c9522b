"""The names and types of a table's columns, which a file needs before its first row."""

import contextlib
import datetime
import re
from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import dataclass, field
from typing import Any

from tokenmill.data.formats.cells import parse_exactly
from tokenmill.data.formats.column_types import ColumnType, infer_type, merge_types
from tokenmill.data.row_layout import RowLayout, list_text_cells

__all__: list[str] = []

ReadRows = Callable[[], Iterable[tuple[Mapping[str, Any], RowLayout]]]
"""Gives the same rows at each call."""
_DATE = re.compile(r"\d{4}-\d\d-\d\d( \d\d:\d\d:\d\d(\.\d{3}0*)?)?")
_TIMESTAMP = '"timestamp[us]"'


def parse_date(text: str) -> datetime.datetime | None:
    """Return the date that a text has in the notation of our readers, if a workbook can hold it."""
    if _DATE.fullmatch(text) and text >= "1900-03":
        with contextlib.suppress(ValueError):
            return datetime.datetime.fromisoformat(text)
    return None


@dataclass(kw_only=True)
class FlatColumn:
    """The type of a column."""

    kind: ColumnType = "null"
    """The type that holds all values, once the numbers and booleans of CSV and Excel are parsed."""
    declared: set[str] = field(default_factory=set)
    """The types that the values had in their files, as in ``RowLayout.types``; empty for an unknown one."""

    @property
    def has_dates(self) -> bool:
        """Whether its texts were dates."""
        return all(name.startswith(('"timestamp', '"date')) for name in self.declared)


class FlatTable:
    """Rows with their surveyed columns. Without ``is_typed``, only the names are found."""

    def __init__(self, read_rows: ReadRows, *, is_typed: bool) -> None:
        self.read_rows = read_rows
        self.columns: dict[str, FlatColumn] = {}
        self.num_rows = 0
        for row, layout in read_rows():
            self.num_rows += 1
            self.columns.update((name, FlatColumn()) for name in row if name not in self.columns)
            if is_typed:
                self._add_types(row, layout)

    def _add_types(self, row: Mapping[str, Any], layout: RowLayout) -> None:
        types = dict(layout.types)
        untyped = list_text_cells(layout)
        formats = dict(layout.number_formats)
        for name, cell in row.items():
            column = self.columns[name]
            is_text_cell = layout.source == "xlsx" and cell != "" and name not in formats
            is_parsed = name in untyped and not is_text_cell
            value = parse_exactly(cell) if is_parsed else cell
            column.kind = merge_types(column.kind, infer_type(value))
            if is_parsed and layout.source == "xlsx" and parse_date(cell):
                column.declared.add(_TIMESTAMP)
            elif value is not None or name in types:
                column.declared.add(types.get(name, ""))

    def read_typed_rows(self) -> Iterator[dict[str, Any]]:
        """Yield the rows. A column of CSV or Excel has numbers or booleans only if all its cells are such."""
        return (row for row, _, _ in self.read_with_cells())

    def read_with_cells(self) -> Iterator[tuple[dict[str, Any], Mapping[str, Any], RowLayout]]:
        """Yield each typed row, with its cells as they were read and with its layout."""
        texts = {name for name, column in self.columns.items() if column.kind in ("string", "json")}
        for cells, layout in self.read_rows():
            row = dict(cells)
            for name in list_text_cells(layout) & row.keys():
                row[name] = (row[name] or None) if name in texts else parse_exactly(row[name])
            yield row, cells, layout
