"""Read the rows of the chosen sheet of a workbook, with its merged cells filled in.

``extraction.office.workbook`` parses the file, and the reader ``xlsx`` turns the rows into documents.
"""

import contextlib
import io
import itertools
import math
import zipfile
import zlib
from collections.abc import Iterable, Iterator, Sequence
from typing import BinaryIO, NamedTuple
from xml.parsers import expat

from tokenmill.base.extras import optional
from tokenmill.data.extraction.office import ConversionError
from tokenmill.data.extraction.office.package import check_unpacked_size
from tokenmill.data.extraction.office.workbook import Sheet, SheetRow, Workbook
from tokenmill.data.formats.reading import ReadContext
from tokenmill.errors import FOR_ONE_JOB, InputError

SHEET_FIX = f"--sheet NAME{FOR_ONE_JOB}--set jobs.JOB.config.reader.sheet=NAME"
_DAMAGE = (
    zipfile.BadZipFile,
    zlib.error,
    expat.ExpatError,
    EOFError,
    LookupError,
    OverflowError,
    RuntimeError,  # zipfile's error for a password or an unknown compression
    SyntaxError,  # the base of ElementTree's error
    ValueError,
)
"""The errors that mean a damaged workbook."""


class SheetRows(NamedTuple):
    """The name of a sheet, and those of its rows that have a value or a formula, from the top."""

    name: str
    rows: list[SheetRow]


class _Range(NamedTuple):
    """A range of merged cells. Its rows count from 1, and its columns from 0."""

    first_row: int
    last_row: float
    first_column: int
    last_column: float


def read_workbook_file(file: BinaryIO, source: ReadContext) -> bytes:
    """Return the bytes of a workbook.

    Raises:
        InputError: the file is no ZIP archive, or is too large as a file or unpacked.
    """
    max_bytes = source.config.max_unpacked_bytes
    with _explain_errors(source):
        if source.piece.num_bytes > max_bytes:
            raise ConversionError("too_large", f"more than {max_bytes:,} bytes")
        file.seek(0)
        content = file.read()
        with zipfile.ZipFile(io.BytesIO(content)) as archive:
            check_unpacked_size(archive, max_bytes)
    return content


def read_sheet(content: bytes, source: ReadContext, max_rows: int | None = None) -> SheetRows:
    """Return the rows of the configured sheet, or of the only visible sheet with values.

    If ``max_rows`` ends the reading, merged cells are not filled in, since a file lists them after its rows.

    Raises:
        InputError: the file is damaged, or it is not clear which sheet is meant.
        MissingExtraError: openpyxl is not installed.
    """
    merged_ranges: list[str] = []
    with _explain_errors(source), zipfile.ZipFile(io.BytesIO(content)) as archive:
        workbook = Workbook(archive)
        sheet = _choose_sheet(workbook, source)
        if sheet is None:
            return SheetRows("", [])
        rows = list(itertools.islice(workbook.read_rows(sheet, merged_ranges), max_rows))
        if len(rows) != max_rows:
            workbook.check_strings()
        if merged_ranges:
            rows = list(_fill_merged(rows, map(_parse_range, merged_ranges)))
    return SheetRows(sheet.name, rows)


@contextlib.contextmanager
def _explain_errors(source: ReadContext) -> Iterator[None]:
    """Turn the errors of a workbook that is too large or damaged into an ``InputError`` with a fix."""
    try:
        yield
    except ConversionError as error:
        _, detail = error.args
        raise InputError(
            "a workbook is too large",
            where=source.piece.url,
            got=detail,
            fix="save the sheet as CSV, or raise the limit: "
            "--set jobs.JOB.config.reader.max_unpacked_bytes=N",
        ) from error
    except _DAMAGE as error:
        raise InputError(
            "a workbook cannot be read",
            where=source.piece.url,
            expected="an .xlsx file without a password",
            got=f"{type(error).__name__}: {error}",
            fix="open it in a spreadsheet program, and save it again as .xlsx or as CSV",
        ) from error


def _choose_sheet(workbook: Workbook, source: ReadContext) -> Sheet | None:
    """Return the configured sheet, or else the only visible sheet with values, if there is one.

    Raises InputError if the sheet is missing or ambiguous.
    """
    wanted = source.config.sheet
    sheets = workbook.sheets
    if not wanted:
        sheets = [sheet for sheet in sheets if sheet.is_visible and next(workbook.read_rows(sheet), None)]
        if len(sheets) < 2:
            return sheets[0] if sheets else None
    for sheet in sheets:
        if sheet.name == wanted:
            return sheet
    raise InputError(
        "the workbook has no such sheet" if wanted else "the workbook has several sheets",
        where=source.piece.url,
        expected=f"one of {', '.join(repr(sheet.name) for sheet in sheets)}",
        got=repr(wanted) if wanted else "no sheet was chosen",
        fix=SHEET_FIX,
    )


def _parse_range(reference: str) -> _Range:
    """Parse a range such as ``A1:B2``, or one of whole rows or columns such as ``A:B``."""
    left, top, right, bottom = optional("openpyxl.utils", "Excel files").range_boundaries(reference)
    return _Range(top or 1, bottom or math.inf, (left or 1) - 1, (right or math.inf) - 1)


def _fill_merged(rows: Sequence[SheetRow], ranges: Iterable[_Range]) -> Iterator[SheetRow]:
    """Yield rows in which the value of a merged cell is repeated down its first column.

    The value is not repeated sideways, or in rows that have no other value, since a title would then become a
    data row.
    """
    waiting_ranges = sorted(ranges, reverse=True)
    open_ranges: list[_Range] = []
    corner_cells: dict[_Range, tuple[str, str]] = {}  # the format and the text of each range's top left cell
    for row in rows:
        while waiting_ranges and waiting_ranges[-1].first_row <= row.number:
            open_ranges.append(waiting_ranges.pop())
        open_ranges = [merged for merged in open_ranges if row.number <= merged.last_row]
        if not open_ranges:
            yield row
            continue

        # Drop the cells that the ranges cover, since a file may keep values that a merged cell hides.
        cells = dict(zip(row.columns, zip(row.formats, row.texts, strict=True), strict=True))
        for merged in open_ranges:
            covered = {column for column in cells if merged.first_column <= column <= merged.last_column}
            if row.number == merged.first_row and merged.first_column in covered:
                corner_cells[merged] = cells[merged.first_column]
                covered.remove(merged.first_column)
            for column in covered:
                del cells[column]
        if not cells:
            continue

        cells |= {
            merged.first_column: corner_cells[merged] for merged in open_ranges if merged in corner_cells
        }
        columns = tuple(sorted(cells))
        formats, texts = zip(*(cells[column] for column in columns), strict=True)
        yield SheetRow(row.number, columns, formats, texts)
