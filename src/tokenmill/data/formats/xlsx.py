"""A sheet of an Excel workbook, read by openpyxl and then as a CSV file of its unrounded values."""

import contextlib
import csv
import datetime
import io
import re
import warnings
import zipfile
import zlib
from collections.abc import Iterator, Sequence
from dataclasses import replace
from typing import Any, BinaryIO

from tokenmill.data.document import Document
from tokenmill.data.formats.csv import read_csv
from tokenmill.data.formats.reading import ReadContext
from tokenmill.errors import InputError
from tokenmill.native import optional

__all__: list[str] = []

SHEET_FIX = "--set jobs.JOB.config.reader.sheet=NAME"
_DAMAGE = (zipfile.BadZipFile, zlib.error, EOFError, LookupError, SyntaxError, TypeError, ValueError)
"""openpyxl has no error of its own for a damaged workbook."""
_ESCAPE = re.compile(r"_x(00[01][0-9A-Fa-f])_")
"""Excel's spelling of a control character, such as a carriage return, which openpyxl leaves as it is."""


def read_xlsx(file: BinaryIO, source: ReadContext) -> Iterator[Document]:
    """Documents of a workbook's sheet, which is read whole; its columns are treated as those of CSV.

    A row with an error value, or with a formula that has never been computed, counts as broken.

    Raises:
        InputError: the file is no workbook, or it is not clear which sheet is meant.
        MissingExtraError: openpyxl is not installed.
    """
    if not source.is_first:
        return
    file.seek(0)
    content = file.read()
    text = io.StringIO()
    try:
        with warnings.catch_warnings():
            # They are about styles, drawings and other parts that hold no cells.
            warnings.filterwarnings("ignore", category=UserWarning, module="openpyxl")
            csv.writer(text, lineterminator="\n").writerows(_pad_rows(list(_read_rows(content, source))))
    except _DAMAGE as error:
        raise InputError(
            "a workbook cannot be read",
            where=source.piece.url,
            expected="an .xlsx file without a password",
            got=f"{type(error).__name__}: {error}",
            fix="open it in a spreadsheet program, and save it again as .xlsx or as CSV",
        ) from error
    data = text.getvalue().encode()
    piece = replace(source.piece, end=len(data), num_bytes=len(data))
    config = replace(source.config, encoding="utf-8")
    yield from read_csv(io.BytesIO(data), replace(source, piece=piece, config=config), delimiters=",")


def _read_rows(content: bytes, source: ReadContext) -> Iterator[list[str]]:
    load = optional("openpyxl", "Excel files", "data").load_workbook
    with (
        contextlib.closing(load(io.BytesIO(content), read_only=True, data_only=True)) as values,
        contextlib.closing(load(io.BytesIO(content), read_only=True)) as formulas,
    ):
        for sheet in (*values.worksheets, *formulas.worksheets):
            sheet.reset_dimensions()  # some programs record too few rows
        name = _choose_sheet(formulas, source)
        for cells, written in zip(values[name].rows, formulas[name].rows, strict=True) if name else ():
            problems = filter(None, map(_find_problem, cells, written))
            if problem := next(problems, None):
                source.fault("cell", f"sheet {name}", problem)
                yield []
            else:
                yield [_as_text(cell) for cell in cells]


def _pad_rows(rows: Sequence[list[str]]) -> Iterator[list[str]]:
    """Yield rows of one width, as Excel saves them, so that a remark beside the table breaks no row."""
    width = max((index + 1 for row in rows for index, cell in enumerate(row) if cell), default=0)
    for row in rows:
        yield row[:width] + [""] * (width - len(row))


def _choose_sheet(workbook: Any, source: ReadContext) -> str:
    """Return the name of the configured sheet, or of the only visible one with values; empty if none has."""
    wanted = source.config.sheet
    names = [sheet.title for sheet in workbook.worksheets]
    if wanted in names:
        return wanted
    if not wanted:
        names = [sheet.title for sheet in workbook.worksheets if _shows_values(sheet)]
        if len(names) < 2:
            return names[0] if names else ""
    raise InputError(
        "the workbook has no such sheet" if wanted else "the workbook has several sheets",
        where=source.piece.url,
        expected=f"one of {', '.join(map(repr, names))}",
        got=repr(wanted) if wanted else "no choice",
        fix=SHEET_FIX,
    )


def _shows_values(sheet: Any) -> bool:
    has_values = any(value is not None for row in sheet.values for value in row)
    return has_values and sheet.sheet_state == "visible"


def _find_problem(cell: Any, written: Any) -> str:
    if cell.data_type == "e" and cell.value != "#N/A":  # which is a missing value, as in CSV
        return f"the cell {cell.coordinate} has the error {cell.value}"
    if written.data_type == "f" and cell.value is None and cell.data_type == "n":
        return f"the formula in {written.coordinate} has no value; save the file in a spreadsheet program"
    return ""


def _as_text(cell: Any) -> str:
    """Return a cell's value: dates as in ISO 8601, and numbers with the 15 digits that Excel keeps."""
    value = cell.value
    if value is None:
        return ""
    if isinstance(value, bool):
        return str(value).upper()
    if isinstance(value, int | float):
        return _format_number(value, cell.number_format)
    if isinstance(value, datetime.datetime) and value.time() == datetime.time():
        return value.date().isoformat()
    return _ESCAPE.sub(lambda match: chr(int(match[1], 16)), str(value))


def _format_number(value: float, number_format: str) -> str:
    """Return a number with its percent sign or leading zeros, but not rounded as the cell shows it."""
    if number_format.endswith("%"):
        return f"{100 * value:.15g}%"
    if not isinstance(value, int):
        return f"{value:.15g}"
    has_zeros = re.fullmatch("0+", number_format)  # as for postal codes
    return str(value).zfill(len(number_format) if has_zeros else 0)
