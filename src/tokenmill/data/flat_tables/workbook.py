"""Write tables as Excel workbooks with one sheet.

``writing`` converts each shard to rows of cell values with this module, and then joins them. The limits are
from Microsoft's "Excel specifications and limits".
"""

import datetime
import itertools
import re
import shutil
import tempfile
from collections.abc import Iterable, Iterator, Sequence
from typing import Any, NamedTuple

from tokenmill.base.extras import optional
from tokenmill.data.document import ByteSink
from tokenmill.data.extraction.office.cells import parse_formatted_number
from tokenmill.data.flat_tables.batches import RowBatch
from tokenmill.data.flat_tables.survey import TablePlan, TableSurvey, parse_date
from tokenmill.data.formats.cells import format_cell
from tokenmill.errors import InputError

_MAX_ROWS = 1_048_575
"""Maximum number of rows below the header."""
_MAX_COLUMNS = 16_384
_MAX_CHARACTERS = 32_767
_MAX_INTEGER = 10**15 - 1
"""The largest integer that Excel keeps exactly. It replaces digits after the 15th with zeros."""
_NOT_IN_XML = re.compile("[\x00-\x08\x0b\x0c\x0e-\x1f\ufffe\uffff]|_(?=x[0-9A-Fa-f]{4}_)")
"""Matches what must be escaped as in ``_x000B_``.

These are the characters that XML forbids, and the underscore of a text that already looks like an escape.
"""


class _Formatted(NamedTuple):
    """A cell that had a number format in the input's workbook."""

    value: object
    number_format: str


def check_workbook_size(survey: TableSurvey) -> None:
    """Raise InputError if a table has more rows or columns than Excel can hold."""
    _check_limit(survey.num_rows, _MAX_ROWS, "rows", "the table")
    _check_limit(len(survey.columns), _MAX_COLUMNS, "columns", "the table")


def convert_to_cells(batches: Sequence[RowBatch], plan: TablePlan) -> list[list[Any]]:
    """Convert a shard's batches to a list of cell values for each row."""
    rows: list[list[Any]] = []
    for batch in batches:
        columns = [_convert_column(batch, name, plan) for name in plan.columns]
        rows += map(list, zip(*columns, strict=True))
    return rows


def _convert_column(batch: RowBatch, name: str, plan: TablePlan) -> Iterator[Any]:
    """Yield a batch's values in one column, in the form in which they are written to the workbook."""
    number_format = dict(batch.types.number_formats).get(name)
    has_dates = plan.columns[name].has_dates
    for cell, value in zip(batch.read_cells(name), plan.read_values(batch, name), strict=True):
        original = None if number_format is None else _parse_shown(format_cell(cell))
        if number_format is not None and original is not None:
            yield _Formatted(original, number_format)
        elif has_dates and isinstance(value, str):
            yield parse_date(value) or value
        elif isinstance(value, list | dict) or (isinstance(value, int) and abs(value) > _MAX_INTEGER):
            yield format_cell(value)
        else:
            yield value


def join_workbook(parts: Iterable[list[list[Any]]], plan: TablePlan, sink: ByteSink) -> list[str]:
    """Write the converted shards as a workbook with one sheet, and return no notes for the user.

    Raises InputError if a text is too long for Excel.
    """
    openpyxl = optional("openpyxl", "Excel files")
    workbook = openpyxl.Workbook(write_only=True)
    sheet = workbook.create_sheet()

    def build_text(text: str, where: str) -> Any:
        text = _NOT_IN_XML.sub(lambda match: f"_x{ord(match[0]):04X}_", text)
        _check_limit(len(text.encode("utf-16-le")) // 2, _MAX_CHARACTERS, "characters in a cell", where)
        cell = openpyxl.cell.WriteOnlyCell(sheet, text)
        cell.data_type = "s"  # otherwise openpyxl would turn =1+1 into a formula, and #N/A into an error
        return cell

    def build_cell(value: Any, row_number: int, name: str) -> Any:
        if isinstance(value, _Formatted):
            cell = openpyxl.cell.WriteOnlyCell(sheet, value.value)
            cell.number_format = value.number_format
            return cell
        return build_text(value, f"row {row_number}, column {name}") if isinstance(value, str) else value

    try:
        sheet.append([build_text(name, "the header") for name in plan.columns])
        for row_number, row in enumerate(itertools.chain.from_iterable(parts), 1):
            sheet.append(
                [build_cell(value, row_number, name) for name, value in zip(plan.columns, row, strict=True)]
            )
    finally:
        sheet.close()
    with tempfile.TemporaryFile() as file:  # writing a ZIP archive needs a seekable file
        workbook.save(file)
        file.seek(0)
        shutil.copyfileobj(file, sink)
    return []


def _parse_shown(text: str) -> object:
    """Parse a cell that the workbook reader formatted as text back into its value.

    Returns None if the text is not a boolean, a time, a number or a date.
    """
    if text in ("TRUE", "FALSE"):
        return text == "TRUE"
    if re.fullmatch(r"([01]\d|2[0-3])(:[0-5]\d){2}(\.\d{6})?", text):
        return datetime.time.fromisoformat(text)
    number = parse_formatted_number(text)
    return parse_date(text) if number is None else number


def _check_limit(count: int, limit: int, unit: str, where: str) -> None:
    if count > limit:
        raise InputError(
            f"there are too many {unit} for Excel",
            where=where,
            expected=f"at most {limit:,}",
            got=f"{count:,}",
            fix="repeat the command with another format, such as --output rows.csv",
        )
