"""Read a sheet of an Excel workbook as a table.

openpyxl reads the sheet, and its unrounded values are written as CSV in memory. The reader ``csv`` then finds
the header and builds the documents, so that both formats behave alike.
"""

import contextlib
import csv
import io
import math
import warnings
import zipfile
import zlib
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import replace
from typing import Any, BinaryIO, NamedTuple
from xml.parsers import expat

from tokenmill.base.extras import optional
from tokenmill.base.internals import read_internal
from tokenmill.data.document import Document
from tokenmill.data.extraction.office.cells import (
    format_cell,
)
from tokenmill.data.extraction.office.prepare import prepare_package
from tokenmill.data.formats.csv import read_csv
from tokenmill.data.formats.reading import ReadContext
from tokenmill.data.row_layout import RowLayout
from tokenmill.errors import FOR_ONE_JOB, InputError

SHEET_FIX = f"--sheet NAME{FOR_ONE_JOB}--set jobs.JOB.config.reader.sheet=NAME"
_DAMAGE = (zipfile.BadZipFile, zlib.error, EOFError, LookupError, SyntaxError, TypeError, ValueError)
"""The errors that mean a damaged workbook. openpyxl has no error class of its own for that."""


class _Range(NamedTuple):
    """A range of merged cells: its columns as slice bounds, and its last row, counted from 1."""

    start: int
    stop: int | None
    last_row: float


def read_xlsx(file: BinaryIO, source: ReadContext) -> Iterator[Document]:
    """Yield the documents of a workbook's sheet, if this shard reads the start of the file.

    The columns are treated as in CSV. A row with an error value, or with a formula that has never been
    computed, counts as broken.

    Raises:
        InputError: the file is not a workbook, or it is not clear which sheet is meant.
        MissingExtraError: openpyxl is not installed.
    """
    if not source.is_first:
        return
    file.seek(0)
    content = file.read()
    csv_text = io.StringIO()
    number_formats: list[tuple[str, ...]] = []
    try:
        content = _mark_raised_text(content)
        with warnings.catch_warnings():
            # openpyxl warns about styles, drawings and other parts that hold no cells.
            warnings.filterwarnings("ignore", category=UserWarning, module="openpyxl")
            rows = _pad_rows(list(_read_rows(content, source, number_formats)))
            csv.writer(csv_text, lineterminator="\n").writerows(rows)
    except (*_DAMAGE, expat.ExpatError) as error:
        raise InputError(
            "a workbook cannot be read",
            where=source.piece.url,
            expected="an .xlsx file without a password",
            got=f"{type(error).__name__}: {error}",
            fix="open it in a spreadsheet program, and save it again as .xlsx or as CSV",
        ) from error
    # Read the CSV text in memory as if it were the input file.
    data = csv_text.getvalue().encode()
    piece = replace(source.piece, end=len(data), num_bytes=len(data))
    config = replace(source.config, encoding="utf-8")
    yield from read_csv(
        io.BytesIO(data),
        replace(
            source, piece=piece, config=config, layout=RowLayout(source="xlsx"), number_formats=number_formats
        ),
        delimiters=",",
    )


def _mark_raised_text(content: bytes) -> bytes:
    """Return the workbook with marks around its superscripts, since openpyxl would read 10⁶ as 106."""
    with zipfile.ZipFile(io.BytesIO(content)) as archive:
        names = (name for name in archive.namelist() if name.startswith(("xl/shared", "xl/worksheets/")))
        if any(_has_raised_text(archive, name) for name in names):
            return prepare_package(archive) or content
    return content


def _has_raised_text(archive: zipfile.ZipFile, name: str) -> bool:
    """Return whether a member of a workbook's zip archive mentions the style ``superscript``."""
    word = b'"superscript"'
    window = b""
    with archive.open(name) as member:  # a sheet may unpack to gigabytes
        while word not in window:
            block = member.read(1 << 20)
            if not block:
                return False
            window = window[-len(word) :] + block  # the word may span two blocks
    return True


def _read_rows(
    content: bytes, source: ReadContext, number_formats: list[tuple[str, ...]]
) -> Iterator[list[str]]:
    """Yield the texts of each row, and append the number formats of its cells to ``number_formats``.

    A broken row is counted, and yielded as an empty list.
    """
    shared_formats: dict[tuple[str, ...], tuple[str, ...]] = {}  # most rows can share one tuple
    load = optional("openpyxl", "Excel files").load_workbook
    # Load the workbook twice: once with the computed values, and once with the formulas.
    with (
        contextlib.closing(load(io.BytesIO(content), read_only=True, data_only=True)) as values,
        contextlib.closing(load(io.BytesIO(content), read_only=True)) as formulas,
    ):
        for sheet in (*values.worksheets, *formulas.worksheets):
            sheet.reset_dimensions()  # some programs record too few rows
        sheet_name = _choose_sheet(formulas, source)
        if not sheet_name:
            return
        merged_ranges = _read_merged_ranges(values[sheet_name])

        # Pair each computed cell with the same cell as it was written, which may be a formula.
        paired_rows = (
            list(zip(value_row, formula_row, strict=False))
            for value_row, formula_row in zip(values[sheet_name].rows, formulas[sheet_name].rows, strict=True)
        )
        for cell_pairs in _fill_merged(paired_rows, merged_ranges):
            row_formats = tuple(
                "" if isinstance(cell.value, str | None) else cell.number_format for cell, _ in cell_pairs
            )
            number_formats.append(shared_formats.setdefault(row_formats, row_formats))
            problems = filter(None, (_find_problem(cell, written) for cell, written in cell_pairs))
            if problem := next(problems, None):
                source.fault("cell", f"sheet {sheet_name}", problem)
                yield []
            else:
                yield [format_cell(cell) for cell, _ in cell_pairs] or [""]


def _read_merged_ranges(sheet: Any) -> dict[int, list[_Range]]:
    """Return a sheet's merged ranges by their first row. In read-only mode, openpyxl does not read them."""
    parse_range = optional("openpyxl.utils", "Excel files").range_boundaries
    ranges: dict[int, list[_Range]] = {}

    def on_element(name: str, attributes: dict[str, str]) -> None:
        if name.rpartition(":")[2] == "mergeCell":
            # The bounds count from 1. A range of whole rows or columns has None for two of them.
            left, top, right, bottom = parse_range(attributes["ref"])
            merged = _Range(start=(left or 1) - 1, stop=right, last_row=bottom or math.inf)
            ranges.setdefault(top or 1, []).append(merged)

    parser = expat.ParserCreate()
    parser.StartElementHandler = on_element
    open_xml = read_internal(sheet, "openpyxl.ReadOnlyWorksheet._get_source", "merged cells of Excel files")
    with open_xml() as file:
        parser.ParseFile(file)
    return ranges


def _fill_merged(
    rows: Iterable[Sequence[Any]], ranges: Mapping[int, Sequence[_Range]]
) -> Iterator[list[Any]]:
    """Yield rows in which the value of a merged cell is repeated down its first column.

    The value is not repeated sideways, or in rows that have no other value, since a title would then become a
    data row. Each cell is a pair: its computed value, and its content as written.
    """
    empty = (optional("openpyxl.cell.read_only", "Excel files").EMPTY_CELL,) * 2
    open_ranges: list[tuple[_Range, Any]] = []  # the ranges from earlier rows, each with its top left cell
    for row_number, row in enumerate(rows, 1):
        cells = list(row)
        open_ranges = [(merged, cell) for merged, cell in open_ranges if row_number <= merged.last_row]

        # Blank the cells that these ranges cover, since a file may keep values that a merged cell hides.
        for merged, _ in open_ranges:
            _blank_cells(cells, merged.start, merged.stop, empty)

        # Repeat the value of each range in its first column.
        has_other_value = any(written.value is not None for _, written in cells)
        if has_other_value:
            for merged, cell in open_ranges:
                cells += [empty] * (merged.start + 1 - len(cells))  # the row may end before that column
                cells[merged.start] = cell

        # A range that begins in this row keeps only its first cell.
        for merged in ranges.get(row_number, ()):
            _blank_cells(cells, merged.start + 1, merged.stop, empty)
            if merged.start < len(cells):
                open_ranges.append((merged, cells[merged.start]))
        yield cells


def _blank_cells(cells: list[Any], start: int, stop: int | None, empty: Any) -> None:
    """Replace the cells in a slice of a row with ``empty``, without changing the row's length."""
    cells[start:stop] = [empty] * len(cells[start:stop])


def _pad_rows(rows: Sequence[list[str]]) -> Iterator[list[str]]:
    """Pad all rows to one width, as Excel's CSV export does.

    Otherwise a remark to the right of the table would give its row more columns than the header.
    """
    width = max((index + 1 for row in rows for index, cell in enumerate(row) if cell), default=0)
    for row in rows:
        yield row[:width] + [""] * (width - len(row)) if row else []  # a broken row stays a blank line


def _choose_sheet(workbook: Any, source: ReadContext) -> str:
    """Return the name of the configured sheet, or of the only visible sheet with values.

    Returns "" if no visible sheet has values. Raises InputError if the sheet is missing or ambiguous.
    """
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
        got=repr(wanted) if wanted else "no sheet was chosen",
        fix=SHEET_FIX,
    )


def _shows_values(sheet: Any) -> bool:
    has_values = any(value is not None for row in sheet.values for value in row)
    return has_values and sheet.sheet_state == "visible"


def _find_problem(cell: Any, written: Any) -> str:
    """Describe a cell's error value or uncomputed formula, or return "" if it has neither.

    ``cell`` has the computed value, and ``written`` is the same cell with its formula.
    """
    # openpyxl's data types are "e" for an error, "f" for a formula, and "n" for a number or no value.
    if cell.data_type == "e" and cell.value != "#N/A":  # #N/A is a missing value, as in CSV
        return f"the cell {cell.coordinate} has the error {cell.value}"
    if written.data_type == "f" and cell.value is None and cell.data_type == "n":
        return f"the formula in {written.coordinate} has no value; save the file in a spreadsheet program"
    return ""
