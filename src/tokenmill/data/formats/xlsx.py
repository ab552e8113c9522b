"""Read a sheet of an Excel workbook as a table.

``sheets`` gives the texts of the cells. ``csv_header`` then finds the header and ``table_rows`` builds the
documents, as for CSV. No row is padded to the sheet's width, since a stray cell can make that 16,384 columns.
"""

import functools
import itertools
from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import replace
from typing import BinaryIO

from tokenmill.base.extras import optional
from tokenmill.data.document import Document
from tokenmill.data.extraction.office.workbook import EMPTY_RESULT, ERROR, UNCOMPUTED, SheetRow
from tokenmill.data.formats.columns import has_text
from tokenmill.data.formats.csv_header import MAX_TITLE_LINES, TableHeader, find_header
from tokenmill.data.formats.reading import ReadContext
from tokenmill.data.formats.sheets import SheetRows, read_sheet, read_workbook_file
from tokenmill.data.formats.stored_sheets import read_sheet_once
from tokenmill.data.formats.table_rows import MAX_EMPTY_ROWS, SAMPLE_ROWS, RowBuilder, name_columns
from tokenmill.data.row_layout import Pairs, RowLayout
from tokenmill.errors import InputError

_MAX_SHAPES = 1024
"""Maximum number of cached combinations of filled columns and number formats."""


def read_xlsx(file: BinaryIO, source: ReadContext) -> Iterator[Document]:
    """Yield the documents of a workbook's sheet, if this shard reads the start of the file.

    The columns are treated as in CSV. A row with an error value, or with a formula that has never been
    computed, counts as broken.

    Raises:
        InputError: the file is not a workbook or is too large, or it is not clear which sheet is meant.
        MissingExtraError: openpyxl is not installed.
    """
    if not source.is_first:
        return
    source = replace(source, layout=RowLayout(source="xlsx"))
    content = read_workbook_file(file, source)
    if source.account.is_preview:
        first_rows = read_sheet(content, source, SAMPLE_ROWS)
        try:
            yield from _read_table(first_rows, source)
            return
        except InputError:  # merged cells or later rows may still give the table the columns that it lacks
            if len(first_rows.rows) < SAMPLE_ROWS:
                raise
    yield from _read_table(read_sheet_once(content, source), source)


def may_have_text_column(file: BinaryIO, source: ReadContext) -> bool:
    """Return whether one of a sheet's first rows has a cell with the name of the text column.

    Raises the errors of ``read_xlsx``.
    """
    name = source.config.text_key.casefold()
    rows = read_sheet(read_workbook_file(file, source), source, MAX_TITLE_LINES).rows
    return any(text.strip().casefold() == name for row in rows for text in row.texts)


def _read_table(sheet: SheetRows, source: ReadContext) -> Iterator[Document]:
    """Find the header among a sheet's rows, and yield a document for each row below it."""
    rows, broken_numbers = _drop_broken(sheet, source)
    used_columns = {column for row in rows for column in itertools.compress(row.columns, row.texts)}
    if not used_columns:
        return
    head = _list_head(rows, broken_numbers, width=max(used_columns) + 1)
    header = find_header({",": head}, source)

    # The row below a header in the first row has the position 0, and so has the first row without a header.
    offset = 1 if header.num_above < 0 and source.form != "entries" else 2
    rows = [
        row
        for row in _list_table_rows(rows, broken_numbers, keeps_empty=source.returns_table)
        if row.number > header.num_above + 1
    ]
    names = name_columns(header, source)
    shown_names = [name for index, name in enumerate(names) if index in used_columns or header.names[index]]
    if not names or has_text(shown_names, source):
        yield from _build_documents(rows, offset, header, source)
        return
    for row in rows:
        source.fault("no_text", f"row {row.number - offset}", "the text column is missing")


def _drop_broken(sheet: SheetRows, source: ReadContext) -> tuple[list[SheetRow], set[int]]:
    """Count the rows that cannot be read. Returns the other rows, and the numbers of the broken ones."""
    max_bytes = source.config.max_line_bytes
    rows = []
    broken_numbers = set()
    for row in sheet.rows:
        if problem := _find_problem(row):
            source.fault("cell", f"sheet {sheet.name}", problem)
            broken_numbers.add(row.number)
        elif _is_longer(row.texts, max_bytes):
            detail = f"the row {row.number} has more than {max_bytes} bytes"
            source.fault("too_long", f"sheet {sheet.name}", detail)
            broken_numbers.add(row.number)
        else:
            rows.append(row)
    return rows, broken_numbers


def _is_longer(texts: Sequence[str], max_bytes: int) -> bool:
    """Return whether texts have more than ``max_bytes`` in UTF-8, where a character has at most 4 bytes."""
    return 4 * sum(map(len, texts)) > max_bytes and sum(len(text.encode()) for text in texts) > max_bytes


def _find_problem(row: SheetRow) -> str:
    """Describe a row's first error value or uncomputed formula, or return "" if it has neither."""
    if ERROR not in row.formats and UNCOMPUTED not in row.formats:
        return ""
    column_letter = optional("openpyxl.utils", "Excel files").get_column_letter
    for column, cell_format, text in zip(row.columns, row.formats, row.texts, strict=True):
        place = f"{column_letter(column + 1)}{row.number}"
        if cell_format == ERROR and text != "#N/A":  # #N/A is a missing value, as in CSV
            return f"the cell {place} has the error {text}"
        if cell_format == UNCOMPUTED:
            return f"the formula in {place} has no value; save the file in a spreadsheet program"
    return ""


def _list_head(rows: Sequence[SheetRow], broken_numbers: set[int], width: int) -> list[list[str]]:
    """Return the rows in which the header is searched, as the first lines of Excel's CSV export have them.

    All rows have one width, so that a remark to the right of the table does not make its row the widest.
    """
    row_by_number = {row.number: row for row in rows[:MAX_TITLE_LINES]}
    last_number = max([rows[-1].number, *broken_numbers])
    head = []
    num_lines = 0
    for number in range(1, last_number + 1):
        if num_lines >= MAX_TITLE_LINES:
            break
        cells = [] if number in broken_numbers else [""] * width
        if row := row_by_number.get(number):
            text_by_column = dict(zip(row.columns, row.texts, strict=True))
            cells = [text_by_column.get(column, "") for column in range(width)]
        head.append(cells)
        num_lines += 1 + sum(cell.count("\n") for cell in cells)
    if head[0]:  # a sheet that a program has made from a CSV file may begin with its byte order mark
        head[0][0] = head[0][0].removeprefix("\ufeff")
    return head


def _list_table_rows(
    rows: Iterable[SheetRow], broken_numbers: set[int], *, keeps_empty: bool
) -> Iterator[SheetRow]:
    """Yield the rows that are not blank, and with ``keeps_empty`` the short runs of empty rows among them."""
    next_number = 1
    for row in rows:
        if not any(map(str.strip, row.texts)):
            continue
        if keeps_empty and row.number > next_number:
            gap = (number for number in range(next_number, row.number) if number not in broken_numbers)
            empty_numbers = list(itertools.islice(gap, MAX_EMPTY_ROWS + 1))
            if len(empty_numbers) <= MAX_EMPTY_ROWS:
                yield from (SheetRow(number, (), (), ()) for number in empty_numbers)
        next_number = row.number + 1
        yield row


def _build_documents(
    rows: Sequence[SheetRow], offset: int, header: TableHeader, source: ReadContext
) -> Iterator[Document]:
    """Yield a document for each row. Its position is the row's number less ``offset``."""
    if header.has_spaces:  # the sheet was made from a CSV file with a space after each comma
        rows = [row._replace(texts=[text.lstrip(" ") for text in row.texts]) for row in rows]
    samples = defaultdict(list)
    for row in rows[:SAMPLE_ROWS]:
        for column, text in zip(row.columns, row.texts, strict=True):
            samples[column].append(text)
    builder = RowBuilder(header, samples, source)
    table_columns = {index for index, name in enumerate(builder.names) if name not in builder.padding}

    @functools.lru_cache(maxsize=_MAX_SHAPES)
    def lay_out(columns: tuple[int, ...], formats: tuple[str, ...]) -> tuple[list[str], list[int], Pairs]:
        """Return a row's column names, the index of each one's text or else -1, and its number formats."""
        index_by_column = {
            column: index for index, column in enumerate(columns) if column < len(builder.names)
        }
        all_columns = sorted(table_columns.union(index_by_column))
        number_formats = tuple(
            (builder.names[column], formats[index])
            for column, index in sorted(index_by_column.items())
            if formats[index] not in ("", EMPTY_RESULT, ERROR)
        )
        indices = [index_by_column.get(column, -1) for column in all_columns]
        return [builder.names[column] for column in all_columns], indices, number_formats

    for row in rows:
        names, indices, number_formats = lay_out(row.columns, row.formats)
        cells = [row.texts[index] if index >= 0 else "" for index in indices]
        document = builder.build(row.number - offset, names, cells, number_formats=number_formats)
        if document is not None:
            yield document
