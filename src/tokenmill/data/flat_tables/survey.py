"""Find the names and types of a table's columns, which a file needs before its first row.

This pass over the rows is called the *survey*. Each shard is surveyed separately. The merged survey gives the
*plan*, by which all shards are converted. A column keeps the type that its source files *declared* if there
is a common one, and otherwise gets a type that is inferred from its values.
"""

import contextlib
import datetime
import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, fields
from typing import Any, Literal, NamedTuple

import orjson

from tokenmill.data.flat_tables.batches import RowBatch
from tokenmill.data.formats.arrow_arrays import build_array
from tokenmill.data.formats.cells import parse_exactly
from tokenmill.data.formats.column_types import (
    ColumnType,
    declare_type,
    infer_column_type,
    infer_type,
    merge_types,
)
from tokenmill.data.formats.declared_types import DeclaredType, is_writable, merge_declared, split_type

SurveyDepth = Literal["names", "values", "arrays"]
"""The amount of detail that the pass over a table's columns collects.

``names`` finds the columns and their declared types. ``values`` adds the types of the values, and ``arrays``
also checks that the values still fit the declared types.
"""
_DATE = re.compile(r"\d{4}-\d\d-\d\d( \d\d:\d\d:\d\d(\.\d{3}0*)?)?")
_TIMESTAMP = '"timestamp[us]"'
_UNDECLARED = ""
"""The entry in ``ColumnSurvey.declared`` for values whose file declared no type."""
_MAX_LEVELS = 24
"""Maximum nesting of lists and objects in a column. Parquet readers refuse a much deeper schema."""


def parse_date(text: str) -> datetime.datetime | None:
    """Parse a date as tokenmill's readers write it.

    Returns None for any other text, and for a date that is too early for an Excel workbook.
    """
    if _DATE.fullmatch(text) and text >= "1900-03":
        with contextlib.suppress(ValueError):
            return datetime.datetime.fromisoformat(text)
    return None


class ColumnPlan(NamedTuple):
    """The type and the conversions with which one column is written."""

    arrow_type: str
    """The JSON of the ``DeclaredType`` that the column gets in Parquet."""
    is_declared: bool
    """Whether ``arrow_type`` was declared by the input files, instead of inferred from the values."""
    keeps_texts: bool
    """Whether cells from CSV and Excel stay strings, because not all of them are numbers or booleans."""
    has_dates: bool
    """Whether the source files declared no type for the column other than dates and timestamps.

    A workbook then gets the column's values as dates.
    """


class TablePlan(NamedTuple):
    """The columns and settings by which every shard of a table is converted."""

    columns: Mapping[str, ColumnPlan]
    has_byte_order_mark: bool
    unescaped_names: frozenset[str] = frozenset()
    """As in ``CellTypes``."""

    def read_values(self, batch: RowBatch, name: str) -> Sequence[Any]:
        """Return a batch's values in one column.

        Cells from CSV and Excel are parsed as numbers or booleans, unless the column also holds other text.
        Empty cells from CSV and Excel become None.
        """
        cells = batch.read_cells(name)
        if name not in batch.types.texts:
            return cells
        if self.columns[name].keeps_texts:
            return [cell or None for cell in cells]
        return [parse_exactly(cell) if cell else None for cell in cells]


@dataclass(kw_only=True)
class ColumnSurvey:
    """The types that were found in a column."""

    value_type: ColumnType = "null"
    """The common type of all values that do not come from CSV or Excel."""
    cell_type: ColumnType = "null"
    """The common type of the cells from CSV or Excel, once their numbers and booleans are parsed."""
    declared: set[str] = field(default_factory=set)
    """The types that the values had in their files, as in ``RowLayout.types``. "" means an unknown type."""
    has_misfit: bool = False
    """Whether some value cannot be written with its declared type."""

    @property
    def kind(self) -> ColumnType:
        """The common type of all values in the column."""
        return merge_types(self.value_type, self.cell_type)

    def merge(self, other: "ColumnSurvey") -> None:
        """Merge the types that were found in other rows of the same column into this object."""
        self.value_type = merge_types(self.value_type, other.value_type)
        cell_type = merge_types(self.cell_type, other.cell_type)
        self.cell_type = "string" if cell_type == "json" else cell_type
        self.declared |= other.declared
        self.has_misfit |= other.has_misfit

    def list_declared(self) -> list[DeclaredType]:
        """Return the types that the column had in the files that declare types."""
        return [orjson.loads(text) for text in sorted(self.declared - {_UNDECLARED})]

    def make_plan(self) -> ColumnPlan:
        """Decide how the column is written: with its declared type if the files agree, or else inferred."""
        # Declared types count only if every value has one and fits it. None means that there is no common
        # one.
        merged: DeclaredType | None = None
        if self.declared and _UNDECLARED not in self.declared and not self.has_misfit:
            merged = "null"
            for declared in self.list_declared():
                merged = None if merged is None else merge_declared(merged, declared)
        return ColumnPlan(
            arrow_type=orjson.dumps(_choose_type(self.kind) if merged is None else merged).decode(),
            is_declared=merged is not None,
            keeps_texts=self.kind in ("string", "json"),
            has_dates=all(text.startswith(('"timestamp', '"date')) for text in self.declared),
        )


def _choose_type(kind: ColumnType) -> DeclaredType:
    """Return the type in which to write values that have no declared type.

    A list of objects that has a field of mixed types is written as one JSON string, from which a conversation
    is read back exactly. If only that field became a string, a message's content parts or a tool's arguments
    would change their meaning.
    """
    declared = declare_type(kind)
    is_list_of_objects = isinstance(declared, list) and isinstance(declared[0], dict)
    return "json" if is_list_of_objects and has_mixed_part(declared) else declared


def has_mixed_part(kind: DeclaredType) -> bool:
    """Return whether a type, or any type nested in it, holds values of mixed types."""
    return kind == "json" or any(map(has_mixed_part, split_type(kind)[1]))


class TableSurvey:
    """The columns of a table and their types, in the order of their first appearance."""

    def __init__(self, depth: SurveyDepth = "arrays", *, max_levels: int = _MAX_LEVELS) -> None:
        self._max_levels = max_levels
        self.depth = depth
        self.columns: dict[str, ColumnSurvey] = {}
        self.num_rows = 0
        self.has_byte_order_mark = False
        self.unescaped_names: set[str] = set()
        self.notes: dict[str, None] = {}

    def add(self, batch: RowBatch) -> None:
        """Record the columns of a batch of rows, and their types."""
        self.num_rows += batch.num_rows
        self.notes |= batch.notes
        self.has_byte_order_mark |= batch.types.has_byte_order_mark
        self.unescaped_names |= batch.types.unescaped_names
        declared = dict(batch.types.declared)
        formats = dict(batch.types.number_formats)
        for name, cells in batch.columns.items():
            if self.depth == "names":
                column_survey = ColumnSurvey(declared={declared[name]} if name in declared else set())
            elif name not in batch.types.texts:
                column_survey = self._survey_values(batch, name, declared.get(name, _UNDECLARED))
            elif batch.types.source == "xlsx":
                column_survey = _survey_workbook_cells(cells, has_format=name in formats)
            else:
                column_survey = _survey_cells(cells)
            self.add_column(name, column_survey)

    def _survey_values(self, batch: RowBatch, name: str, declared: str) -> ColumnSurvey:
        found = ColumnSurvey(value_type=infer_column_type(batch.columns[name], self._max_levels))
        if declared or found.value_type != "null":
            found.declared.add(declared)
        if declared and self.depth == "arrays":
            found.has_misfit = not _try_array(batch, name, declared)
        return found

    def add_column(self, name: str, found: ColumnSurvey) -> None:
        """Merge the types that were found in some rows of a column into those recorded for the table."""
        self.columns.setdefault(name, ColumnSurvey()).merge(found)

    def merge(self, other: "TableSurvey") -> None:
        """Merge the columns and types that were found in the following rows into this object."""
        self.num_rows += other.num_rows
        self.notes |= other.notes
        self.has_byte_order_mark |= other.has_byte_order_mark
        self.unescaped_names |= other.unescaped_names
        for name, found in other.columns.items():
            self.add_column(name, found)

    def make_plan(self) -> TablePlan:
        """Return the column types and settings with which all the recorded rows can be written."""
        columns = {name: column.make_plan() for name, column in self.columns.items()}
        return TablePlan(columns, self.has_byte_order_mark, frozenset(self.unescaped_names))

    def record(self) -> dict[str, Any]:
        """Return the columns, their types and the number of rows as plain values for storage.

        The columns are a list, since the keys of a stored object are sorted and would lose their order.
        """
        columns = [
            [name, vars(column) | {"declared": sorted(column.declared)}]
            for name, column in self.columns.items()
        ]
        return {"columns": columns, "num_rows": self.num_rows}

    @classmethod
    def of(cls, record: Mapping[str, Any]) -> "TableSurvey":
        """Rebuild a survey from the result of ``record``."""
        survey = cls()
        survey.num_rows = record["num_rows"]
        for name, values in record["columns"]:
            known = {item.name: values[item.name] for item in fields(ColumnSurvey) if item.name in values}
            survey.add_column(name, ColumnSurvey(**known | {"declared": set(values["declared"])}))
        return survey


def _try_array(batch: RowBatch, name: str, declared: str) -> bool:
    """Return whether a column fits its declared type.

    The Arrow array is cached in the batch for the writer.
    """
    try:
        batch.arrays[name, declared] = build_array(
            batch.columns[name], orjson.loads(declared), has_nan=name in batch.types.nan_columns
        )
    except ValueError:
        return False
    return is_writable(declared)


def _survey_cells(cells: Sequence[Any]) -> ColumnSurvey:
    """Find the common type of CSV cells. They count as numbers or booleans only if all of them are."""
    kind: ColumnType = "null"
    for cell in set(filter(None, cells)):
        kind = merge_types(kind, infer_type(parse_exactly(cell)))
        if kind in ("string", "json"):
            kind = "string"
            break
    return ColumnSurvey(cell_type=kind, declared=set() if kind == "null" else {_UNDECLARED})


def _survey_workbook_cells(cells: Sequence[Any], *, has_format: bool) -> ColumnSurvey:
    """Find the common type of Excel cells. A column without a number format holds strings."""
    if not has_format and any(cells):
        return ColumnSurvey(cell_type="string", declared={_UNDECLARED})
    found = _survey_cells(cells)
    found.declared = {_TIMESTAMP if parse_date(cell) else _UNDECLARED for cell in filter(None, cells)}
    return found
