"""The block ``where``, which keeps the rows that meet a condition on their columns, as in SQL.

The package ``data.conditions`` parses the condition and compares the values.
"""

import functools
import reprlib
import shlex
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import Literal

from tokenmill.config.values import nearest
from tokenmill.data.conditions.columns import Cell, RowColumns
from tokenmill.data.conditions.comparisons import WrongTypeError, build_comparison
from tokenmill.data.conditions.number_texts import is_number_like
from tokenmill.data.conditions.syntax import (
    ColumnTest,
    Condition,
    Junction,
    Negation,
    list_tests,
    parse_condition,
    quote_column,
)
from tokenmill.data.document import Document
from tokenmill.data.filters.base import Filter
from tokenmill.data.formats.office import CONVERTED_KEY
from tokenmill.errors import InputError

_NULL = Cell()
_MAX_NAMES = 100
"""Maximum number of column names that an error lists."""
_WORKBOOK_TYPES = ("xlsx", "xlsm", "xltx", "xls", "ods", "ots")


@dataclass(frozen=True, kw_only=True)
class WhereConfig:
    """Keeps rows by the values of their columns, or by the scores of earlier blocks."""

    kind: Literal["where"] = "where"
    """Block type."""
    condition: str
    """A condition as in SQL, such as ``score >= 3 and lang in ('de', 'fr')``. A row is kept if it is true."""
    missing_column: Literal["stop", "count"] = "stop"
    """Action for a source file that lacks a column of the condition.

    ``stop`` raises an error. ``count`` treats the missing cells as null, and counts them. A column that the
    condition tests with ``is null`` or ``is not null`` may be missing, as long as some row has it.
    """
    wrong_type: Literal["stop", "count"] = "stop"
    """Action for a cell that cannot be compared, such as a word that is compared with a number.

    ``stop`` raises an error. ``count`` treats the cell as null, and counts it.
    """

    def __post_init__(self) -> None:
        """Parse the condition, so that a mistake raises ConfigError at planning time."""
        parse_condition(self.condition)


class Where(Filter, takes_batches=True):
    """Keeps a row if the condition is true.

    Other rows are dropped as ``not_met``, or as ``unknown`` if a null leaves the result open.
    ``operations.lost_documents`` checks the counters ``rows_without/COLUMN``.

    Args:
        config: the condition.
        find_file_without: returns a source file that lacks a column, or None if all files have it. See
            ``source_columns``. It returns "" if that is unknown, as the default does outside a job.
    """

    def __init__(
        self, config: WhereConfig, find_file_without: Callable[[str], str | None] = lambda _: ""
    ) -> None:
        super().__init__(config.kind)
        self._find_file_without = functools.cache(find_file_without)
        self._config = config
        self._condition = parse_condition(config.condition)
        self._comparisons = {test: build_comparison(test) for test in list_tests(self._condition)}
        self._columns = list(dict.fromkeys(test.column for test in self._comparisons))
        self._optional_columns = {test.column for test in self._comparisons if test.operator == "is null"}
        if config.missing_column == "count":
            self._optional_columns.update(self._columns)

    def judge(self, document: Document) -> str | None:
        """Evaluate the condition on the document's row.

        Raises:
            InputError: the row lacks a column, or a cell has the wrong type for its comparison.
        """
        return self._judge_cells(self._read_cells(document), document)

    def _judge_cells(self, cells: Mapping[str, Cell], document: Document) -> str | None:
        result = self._evaluate(self._condition, cells, document)
        if result is None:
            return "unknown"
        return None if result else "not_met"

    def _read_cells(self, document: Document) -> dict[str, Cell]:
        """Return the row's cells in the columns that the condition names.

        A missing cell counts as null if its column is optional or all source files have it. Otherwise this
        raises InputError.
        """
        row = RowColumns(document)
        cells = {}
        missing = []
        for column in self._columns:
            cell = row.find(column)
            if cell is None or not cell.proves_column:
                self.tally.event(f"rows_without/{column}")
            if cell is not None:
                cells[column] = cell
            elif column in self._optional_columns or self._find_file_without(column) is None:
                self.tally.event("missing_cells")
            else:
                missing.append(column)
        if missing:
            raise self._build_missing_error(missing, row, document)
        return cells

    def _evaluate(self, condition: Condition, cells: Mapping[str, Cell], document: Document) -> bool | None:
        """Return the value of a condition in SQL's three-valued logic, in which None is unknown."""
        if isinstance(condition, ColumnTest):
            return self._compare(condition, cells.get(condition.column, _NULL), document)
        if isinstance(condition, Negation):
            result = self._evaluate(condition.operand, cells, document)
            return None if result is None else not result
        deciding = condition.operator == "or"  # the value of an operand that settles the whole junction
        is_unknown = False
        for operand in condition.operands:
            result = self._evaluate(operand, cells, document)
            if result is None:
                is_unknown = True
            elif result == deciding:
                return deciding
        return None if is_unknown else not deciding

    def _compare(self, test: ColumnTest, cell: Cell, document: Document) -> bool | None:
        """Apply one test of the condition to a cell, and handle a wrong type as ``wrong_type`` says."""
        try:
            return self._comparisons[test](cell)
        except WrongTypeError as error:
            if self._config.wrong_type == "count":
                self.tally.event("wrong_type_cells")
                return None
            raise InputError(
                f"the column {test.column!r} cannot be compared with the condition's value",
                where=f"block {self.name}, document {document.id}",
                expected=str(error),
                got=reprlib.repr(cell.value),
                fix=_advise_on_wrong_type(test, cell),
            ) from None

    def _build_missing_error(self, columns: Sequence[str], row: RowColumns, document: Document) -> InputError:
        """Build the error for missing columns, with conditions that keep or drop such rows as the fix."""
        column_names = row.list_names()[:_MAX_NAMES]
        file = self._find_file_without(columns[0])
        place = file or f"document {document.id}"
        condition = self._config.condition
        if isinstance(self._condition, Junction):
            condition = f"({condition})"
        null_tests = [f"{quote_column(column)} is null" for column in columns]
        not_null_tests = [f"{quote_column(column)} is not null" for column in columns]
        keeping_condition = " or ".join([*null_tests, condition])
        dropping_condition = " and ".join([*not_null_tests, condition])
        advice = nearest(columns[0], column_names) or "name one of these columns;"
        fix = (
            f"{advice} to keep the rows without the column, write the condition as "
            f"{shlex.quote(keeping_condition)}; to drop them, as {shlex.quote(dropping_condition)}"
        )
        if document.metadata.get(CONVERTED_KEY) in _WORKBOOK_TYPES:
            fix = (
                "this workbook was read as one document; to test its rows, save it as .xlsx and pass "
                f"--text-column NAME. Otherwise {fix}"
            )
        return InputError(
            f"{'a file' if file else 'a row'} has no column {columns[0]!r}",
            where=f"block {self.name}, {place}",
            expected=", ".join(column_names),
            fix=fix,
        )


def _advise_on_wrong_type(test: ColumnTest, cell: Cell) -> str:
    """Return the fix for a cell that cannot be compared, without discarding numbers in another notation."""
    may_be_notation = isinstance(cell.value, str) or test.operator != "="
    if may_be_notation and is_number_like(str(cell.value)):
        return (
            "write a number without quotes, as in 1446.5, a date as in '2024-01-31', and an id or a postcode "
            "with all its digits, as in '50000'; if the condition already does, save the column in that "
            "notation, or read the .xlsx file instead of its CSV export"
        )
    return (
        "write a word in single quotes, and a number, true or false without quotes; to treat such cells as "
        "null: --set jobs.JOB.config.blocks.N.wrong_type=count"
    )


class Prefilter(Where, takes_batches=True):
    """Drops the rows that a ``where`` block is sure to drop after their text has been cleaned.

    All other rows are left to that block: those that lack a column of the condition, have it as their text,
    or have a cell of the wrong type.
    """

    def judge(self, document: Document) -> str | None:
        """Evaluate the condition, if the row has all of the condition's columns and none is a text column."""
        row = RowColumns(document)
        if not all(map(row.has_beside_text, self._columns)):
            return None
        try:
            return self._judge_cells(
                {column: row.find(column) or _NULL for column in self._columns}, document
            )
        except InputError:
            return None

    def judge_row(self, document: Document) -> str | None:
        """Judge a row with a joined text like any other, since its text is not read."""
        return self.judge(document)
