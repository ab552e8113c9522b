"""A sheet of an Excel workbook, read by openpyxl and then as a CSV file of its unrounded values."""

import contextlib
import csv
import datetime
import io
import math
import re
import warnings
import zipfile
import zlib
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import replace
from decimal import Decimal
from typing import Any, BinaryIO, NamedTuple
from xml.parsers import expat

from tokenmill.base.deferred import lazy_pattern
from tokenmill.data.document import Document
from tokenmill.data.extraction.office.markup import RAISED_END, RAISED_START
from tokenmill.data.extraction.office.prepare import prepare_package
from tokenmill.data.formats.csv import read_csv
from tokenmill.data.formats.reading import ReadContext
from tokenmill.data.row_layout import RowLayout
from tokenmill.errors import FOR_ONE_JOB, InputError
from tokenmill.native import optional

__all__: list[str] = []

SHEET_FIX = f"--sheet NAME{FOR_ONE_JOB}--set jobs.JOB.config.reader.sheet=NAME"
_DAMAGE = (zipfile.BadZipFile, zlib.error, EOFError, LookupError, SyntaxError, TypeError, ValueError)
"""openpyxl has no error of its own for a damaged workbook."""
_ESCAPE = lazy_pattern(r"_x(00[01][0-9A-Fa-f])_")
"""Excel's spelling of a control character, such as a carriage return, which openpyxl leaves as it is."""
_RAISED = lazy_pattern(f"{RAISED_START}([^{RAISED_END}]*){RAISED_END}")
_CURRENCY = lazy_pattern(r'\[\$[^-\]]|(?<![\[_])[$£¥\u20a0-\u20c0]|"\s?[A-Z]{3}\s?"')
_FORMAT_MARKUP = lazy_pattern(r'\[\$([^-\]]*)[^\]]*\]|"([^"]*)"|\\(.)|\[[^\]]*\]|[_*].')
"""In a number format: a currency, quoted and escaped text, which are shown; colours and padding."""
_AMOUNT = lazy_pattern(r"([^#0?]*)([#0,]*[#0])(?:\.(0*)#*)?([^#0?,%]*)")


class _Range(NamedTuple):
    """Merged cells: their columns as a slice, and their last row, counted from 1."""

    start: int
    stop: int | None
    last_row: float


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
    formats: list[tuple[str, ...]] = []
    try:
        if source.account.reads_whole_files():
            content = _mark_raised_text(content)
        with warnings.catch_warnings():
            # They are about styles, drawings and other parts that hold no cells.
            warnings.filterwarnings("ignore", category=UserWarning, module="openpyxl")
            rows = _pad_rows(list(_read_rows(content, source, formats)))
            csv.writer(text, lineterminator="\n").writerows(rows)
    except (*_DAMAGE, expat.ExpatError) as error:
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
    yield from read_csv(
        io.BytesIO(data),
        replace(source, piece=piece, config=config, layout=RowLayout(source="xlsx"), number_formats=formats),
        delimiters=",",
    )


def _mark_raised_text(content: bytes) -> bytes:
    """Return a workbook with marks around raised text, of which openpyxl would make 10⁶ into 106."""
    with zipfile.ZipFile(io.BytesIO(content)) as archive:
        names = (name for name in archive.namelist() if name.startswith(("xl/shared", "xl/worksheets/")))
        if any(_has_raised_text(archive, name) for name in names):
            return prepare_package(archive) or content
    return content


def _has_raised_text(archive: zipfile.ZipFile, name: str) -> bool:
    word = b'"superscript"'
    window = b""
    with archive.open(name) as member:  # a sheet may unpack to gigabytes
        while word not in window:
            block = member.read(1 << 20)
            if not block:
                return False
            window = window[-len(word) :] + block
    return True


def _format_raised(match: re.Match[str]) -> str:
    """Return an exponent with a caret; other raised text, as in 1st, needs none."""
    return f"^{match[1]}" if any(map(str.isdigit, match[1])) else match[1]


def _read_rows(content: bytes, source: ReadContext, formats: list[tuple[str, ...]]) -> Iterator[list[str]]:
    """Yield the texts of each row, and append the number formats of its cells to ``formats``."""
    distinct: dict[tuple[str, ...], tuple[str, ...]] = {}  # most rows can share one tuple
    load = optional("openpyxl", "Excel files").load_workbook
    with (
        contextlib.closing(load(io.BytesIO(content), read_only=True, data_only=True)) as values,
        contextlib.closing(load(io.BytesIO(content), read_only=True)) as formulas,
    ):
        for sheet in (*values.worksheets, *formulas.worksheets):
            sheet.reset_dimensions()  # some programs record too few rows
        name = _choose_sheet(formulas, source)
        if not name:
            return
        merged = _read_merged_ranges(values[name])
        rows = zip(values[name].rows, formulas[name].rows, strict=True)
        for pairs in _fill_merged((list(zip(*row, strict=False)) for row in rows), merged):
            own = tuple("" if isinstance(cell.value, str | None) else cell.number_format for cell, _ in pairs)
            formats.append(distinct.setdefault(own, own))
            problems = filter(None, (_find_problem(*pair) for pair in pairs))
            if problem := next(problems, None):
                source.fault("cell", f"sheet {name}", problem)
                yield []
            else:
                yield [_as_text(cell, source.account.keeps_currency()) for cell, _ in pairs]


def read_sparse_sheets(content: bytes) -> Iterator[tuple[str, list[dict[int, str]]]]:
    """Yield the name of each visible sheet, and its rows that have values, as column -> text."""
    load = optional("openpyxl", "Excel files").load_workbook
    with contextlib.closing(load(io.BytesIO(content), read_only=True, data_only=True)) as workbook:
        for sheet in workbook.worksheets:
            if sheet.sheet_state != "visible":
                continue
            sheet.reset_dimensions()  # or every row would be as wide as the widest
            rows = (
                {cell.column: _as_text(cell, keeps_currency=True) for cell in row if cell.value is not None}
                for row in filter(None, sheet.rows)
            )
            yield sheet.title, list(filter(None, rows))


def _read_merged_ranges(sheet: Any) -> dict[int, list[_Range]]:
    """Return the merged ranges by their first row. In read-only mode, openpyxl does not read them."""
    parse_range = optional("openpyxl.utils", "Excel files").range_boundaries
    ranges: dict[int, list[_Range]] = {}

    def on_element(name: str, attributes: dict[str, str]) -> None:
        if name.rpartition(":")[2] == "mergeCell":
            left, top, right, bottom = parse_range(attributes["ref"])
            ranges.setdefault(top or 1, []).append(_Range((left or 1) - 1, right, bottom or math.inf))

    parser = expat.ParserCreate()
    parser.StartElementHandler = on_element
    with sheet._get_source() as file:
        parser.ParseFile(file)
    return ranges


def _fill_merged(
    rows: Iterable[Sequence[Any]], ranges: Mapping[int, Sequence[_Range]]
) -> Iterator[list[Any]]:
    """Yield rows in which a merged cell is repeated down its first column.

    It is not repeated sideways or in rows without a value of their own, or a title would become an example.
    A cell is a pair here: as it was computed, and as it was written.
    """
    empty = (optional("openpyxl.cell.read_only", "Excel files").EMPTY_CELL,) * 2
    shown: list[tuple[_Range, Any]] = []
    for number, row in enumerate(rows, 1):
        cells = list(row)
        shown = [(each, cell) for each, cell in shown if number <= each.last_row]
        for each, _ in shown:  # a file may keep values that the merged cell hides
            cells[each.start : each.stop] = [empty] * len(cells[each.start : each.stop])
        has_value = any(written.value is not None for _, written in cells)
        for each, cell in shown if has_value else ():
            cells += [empty] * (each.start + 1 - len(cells))
            cells[each.start] = cell
        for each in ranges.get(number, ()):
            cells[each.start + 1 : each.stop] = [empty] * len(cells[each.start + 1 : each.stop])
            shown += [(each, cell) for cell in cells[each.start : each.start + 1]]
        yield cells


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


def _as_text(cell: Any, keeps_currency: bool) -> str:
    """Return a cell's value: dates as in ISO 8601, and numbers with the 15 digits that Excel keeps."""
    value = cell.value
    if value is None:
        return ""
    if isinstance(value, bool):
        return str(value).upper()
    if isinstance(value, int | float):
        money = _format_money(value, cell.number_format) if keeps_currency else ""
        return money or _format_number(value, cell.number_format)
    if isinstance(value, datetime.datetime) and value.time() == datetime.time():
        return value.date().isoformat()
    text = _RAISED.sub(_format_raised, str(value).replace(RAISED_END + RAISED_START, ""))
    return _ESCAPE.sub(lambda match: chr(int(match[1], 16)), text)


def _format_money(value: float, number_format: str) -> str:
    """Return an amount with its currency and decimal places, but not rounded; empty for another format."""
    positive = number_format.partition(";")[0]
    if not _CURRENCY.search(positive):
        return ""
    match = _AMOUNT.fullmatch(_FORMAT_MARKUP.sub(lambda markup: "".join(markup.groups("")), positive))
    if match is None:
        return ""
    before, digits, zeros, after = match.groups("")
    whole, _, decimals = format(Decimal(f"{abs(value):.15g}"), ",f" if "," in digits else "f").partition(".")
    whole = whole.zfill(digits.count("0"))  # the format of a code, such as "INV"0000, looks like a currency
    amount = f"{whole}.{decimals.ljust(len(zeros), '0')}".rstrip(".")
    return f"{'-' if value < 0 else ''}{before.lstrip()}{amount}{after.rstrip()}"


def _format_number(value: float, number_format: str) -> str:
    """Return a number with its percent sign or leading zeros, but not rounded as the cell shows it."""
    if number_format.endswith("%"):
        return f"{100 * value:.15g}%"
    if not isinstance(value, int):
        return f"{value:.15g}"
    has_zeros = re.fullmatch("0+", number_format)  # as for postal codes
    return str(value).zfill(len(number_format) if has_zeros else 0)
