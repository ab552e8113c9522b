"""A flat Excel workbook with one sheet. Source of the limits: "Excel specifications and limits"."""

import datetime
import re
import shutil
import tempfile
from collections.abc import Callable
from decimal import Decimal
from typing import Any

from tokenmill.data.document import ByteSink
from tokenmill.data.flat_tables.survey import FlatTable, parse_date
from tokenmill.data.formats.cells import format_cell
from tokenmill.errors import InputError
from tokenmill.native import optional

__all__: list[str] = []

_MAX_ROWS = 1_048_575
"""Below the header."""
_MAX_COLUMNS = 16_384
_MAX_CHARACTERS = 32_767
_MAX_INTEGER = 10**15 - 1
"""Excel replaces further digits by zeros."""
_SHOWN_NUMBER = re.compile(r"(?P<sign>-?)\D*(?P<digits>\d[\d,]*(\.\d+)?(e[-+]\d+)?)\D*")
"""It may have a currency or a percent sign."""
_NOT_IN_XML = re.compile("[\x00-\x08\x0b\x0c\x0e-\x1f\ufffe\uffff]|_(?=x[0-9A-Fa-f]{4}_)")
"""The characters that Excel spells as ``_x000B_``, and the beginning of a text that has this form."""


def write_workbook(table: FlatTable, sink: ByteSink) -> None:
    """Write a table; raises InputError if it exceeds a limit of Excel."""
    _check_limit(table.num_rows, _MAX_ROWS, "rows", "the table")
    _check_limit(len(table.columns), _MAX_COLUMNS, "columns", "the table")
    openpyxl = optional("openpyxl", "Excel files")
    workbook = openpyxl.Workbook(write_only=True)
    sheet = workbook.create_sheet()

    def build_text(text: str, where: str) -> Any:
        text = _NOT_IN_XML.sub(lambda match: f"_x{ord(match[0]):04X}_", text)
        _check_limit(len(text.encode("utf-16-le")) // 2, _MAX_CHARACTERS, "characters in a cell", where)
        cell = openpyxl.cell.WriteOnlyCell(sheet, text)
        cell.data_type = "s"  # openpyxl would make a formula of =1+1, and an error of #N/A
        return cell

    try:
        sheet.append([build_text(name, "the header") for name in table.columns])
        _append_rows(table, sheet, build_text)
    finally:
        sheet.close()
    with tempfile.TemporaryFile() as file:  # a ZIP archive is written with seeks
        workbook.save(file)
        file.seek(0)
        shutil.copyfileobj(file, sink)


def _append_rows(table: FlatTable, sheet: Any, build_text: Callable[[str, str], Any]) -> None:
    dates = {name for name, column in table.columns.items() if column.has_dates}
    new_cell = optional("openpyxl", "Excel files").cell.WriteOnlyCell
    for number, (row, texts, layout) in enumerate(table.read_with_cells(), 1):
        formats = dict(layout.number_formats)
        cells = []
        for name in table.columns:
            original = _parse_shown(format_cell(texts.get(name))) if name in formats else None
            if original is not None:
                cells.append(new_cell(sheet, original))
                cells[-1].number_format = formats[name]
                continue
            value = row.get(name)
            if name in dates and isinstance(value, str):
                value = parse_date(value) or value
            if isinstance(value, str | list | dict) or (isinstance(value, int) and abs(value) > _MAX_INTEGER):
                value = build_text(format_cell(value), f"row {number}, column {name}")
            cells.append(value)
        sheet.append(cells)


def _parse_shown(text: str) -> object:
    """Return the value of a cell that the reader of workbooks has made a text; None if that is unclear."""
    if text in ("TRUE", "FALSE"):
        return text == "TRUE"
    if re.fullmatch(r"([01]\d|2[0-3])(:[0-5]\d){2}(\.\d{6})?", text):
        return datetime.time.fromisoformat(text)
    match = _SHOWN_NUMBER.fullmatch(text)
    if match is None:
        return parse_date(text)
    number = Decimal(match["sign"] + match["digits"].replace(",", ""))
    return number / 100 if text.endswith("%") else number


def _check_limit(count: int, limit: int, unit: str, where: str) -> None:
    if count > limit:
        raise InputError(
            f"Excel cannot hold so many {unit}",
            where=where,
            expected=f"at most {limit:,}",
            got=f"{count:,}",
            fix="repeat the command with another format, such as --output rows.csv",
        )
