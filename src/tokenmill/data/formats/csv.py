"""Read documents from CSV and TSV files, as spreadsheets, data frames and people write them.

``csv_header`` finds the delimiter and the header row, and ``table_rows`` builds the documents.
"""

import csv
import itertools
from collections.abc import Iterator, Sequence
from dataclasses import replace
from typing import Any, BinaryIO

from tokenmill.data.document import Document
from tokenmill.data.formats.columns import has_text
from tokenmill.data.formats.csv_header import MAX_TITLE_LINES, TableHeader, find_header, parse_head
from tokenmill.data.formats.formulas import unescape_formula
from tokenmill.data.formats.lines import Line, read_lines_of, stored_text
from tokenmill.data.formats.reading import ReadContext
from tokenmill.data.formats.table_rows import MAX_EMPTY_ROWS, SAMPLE_ROWS, RowBuilder, name_columns

_DELIMITERS = ",;\t|"


def read_csv(file: BinaryIO, source: ReadContext) -> Iterator[Document]:
    """Yield the documents of a CSV or TSV file.

    The shard with the file's first byte reads all of it, since quoted cells may span lines. The delimiter is
    the usual one that gives the text column, and a file named .tsv prefers tabs. Title lines may precede the
    header. Numeric and boolean columns become typed metadata, as in JSON.

    Raises:
        InputError: no column holds the text, and ``missing_column`` is ``stop``.
    """
    if not source.is_first:
        return
    csv.field_size_limit(source.config.max_line_bytes)
    if stored_text(file, source.uncounted()).form.mark_bytes:
        source = replace(source, layout=source.layout._replace(has_byte_order_mark=True))

    # Find the delimiter and the header in the first lines.
    head = list(itertools.islice(_preview_lines(file, source), MAX_TITLE_LINES))
    preferred_delimiter = "\t" if ".tsv" in source.piece.name.lower() else ","
    delimiters = preferred_delimiter + _DELIMITERS
    header = find_header({delimiter: parse_head(head, delimiter) for delimiter in delimiters}, source)

    # Parse the file, and keep the rows below the header.
    is_unquoted = header.delimiter == "\t" and _is_unquoted(file, header, source)
    invalid_offsets: list[int] = []  # of the lines that are not UTF-8, filled while the rows are read
    reader = csv.reader(
        _decode_lines(read_lines_of(file, source.whole()), invalid_offsets),
        delimiter=header.delimiter,
        skipinitialspace=header.has_spaces,
        quoting=csv.QUOTE_NONE if is_unquoted else csv.QUOTE_MINIMAL,
        strict=True,
    )
    # ``_rows`` numbers the rows from -1, so the first row below the header has the number ``num_above``.
    all_rows = _rows(reader, source, kept_width=len(header.names) if source.returns_table else 0)
    rows = ((number, row) for number, row in all_rows if number >= header.num_above)
    if header.num_above < 0 and source.form != "entries":  # without a header, the first line is row 0
        rows = ((number + 1, row) for number, row in rows)

    if not header.names or has_text(name_columns(header, source), source):
        yield from _documents(rows, header, source, invalid_offsets)
        return
    for number, _ in rows:
        source.fault("no_text", f"row {number}", "the text column is missing")


def _preview_lines(file: BinaryIO, source: ReadContext) -> Iterator[str]:
    """Yield a file's lines from its start, without counting any faults."""
    return _decode_lines(read_lines_of(file, source.uncounted()), [])


def _is_unquoted(file: BinaryIO, header: TableHeader, source: ReadContext) -> bool:
    """Return whether the quotation marks of a TSV file are ordinary text, instead of quoting.

    Spreadsheets quote TSV like CSV, but IANA's text/tab-separated-values, which data sets use, does not. The
    reading that loses fewer lines wins. The first quotation mark may come anywhere, so the whole file is
    read.
    """
    lines = itertools.islice(_preview_lines(file, source), max(0, header.num_above), None)
    if header.num_above >= 0 and next(lines, "").startswith('"'):
        return False
    # Count the lines that would be broken without quoting, while parsing the file with quoting.
    num_tabs = len(header.names) - 1
    num_misfits = 0

    def count_misfit(line: str) -> str:
        nonlocal num_misfits
        if line.count("\t") != num_tabs and line.strip():
            num_misfits += 1
        return line

    reader = csv.reader(map(count_misfit, lines), delimiter="\t", strict=True)
    trial_context = source.uncounted()
    has_multiline_cell = False
    for _, row in _rows(reader, trial_context):
        has_multiline_cell = has_multiline_cell or "\n" in "".join(row)
    if has_multiline_cell and num_tabs and not num_misfits:  # two quotation marks have joined complete rows
        return True
    return num_misfits < sum(trial_context.account.broken.values())


def _decode_lines(lines: Iterator[tuple[int, Line]], invalid: list[int]) -> Iterator[str]:
    """Decode lines from UTF-8, and append the offsets of invalid lines to ``invalid``."""
    for position, line in lines:
        try:
            yield str(line, "utf-8") + "\n"
        except UnicodeDecodeError:
            invalid.append(position)
            yield str(line, "utf-8", "surrogateescape") + "\n"


def _rows(reader: Any, source: ReadContext, kept_width: int = 0) -> Iterator[tuple[int, list[str]]]:
    """Yield the non-blank rows of a ``csv.reader`` with their numbers, and count the broken ones.

    The file's first row has the number -1, so that the row after a header in the first line is row 0.
    A row of ``kept_width`` empty cells is yielded too, unless it only pads the end of the table.
    """
    empty_numbers: list[int] = []
    for number in itertools.count(-1):
        lines_before = reader.line_num
        try:
            row = next(reader, None)
        except csv.Error as error:
            reason = "too_long" if "field limit" in str(error) else "csv"
            source.fault(reason, f"row {number}", str(error), count=max(1, reader.line_num - lines_before))
            continue
        if row is None:
            return
        if any(row) and any(map(str.strip, row)):
            if 0 < len(empty_numbers) <= MAX_EMPTY_ROWS:
                yield from ((empty_number, [""] * kept_width) for empty_number in empty_numbers)
            empty_numbers.clear()
            yield number, row
        elif kept_width and len(row) == kept_width:
            empty_numbers.append(number)


def _documents(
    rows: Iterator[tuple[int, list[str]]],
    header: TableHeader,
    source: ReadContext,
    invalid_offsets: Sequence[int],
) -> Iterator[Document]:
    """Yield a document for each row, with column types that are inferred from the first rows.

    Strings are repaired as soon as ``invalid_offsets``, the lines that are not UTF-8, has an entry.
    """
    sample = list(itertools.islice(rows, SAMPLE_ROWS))
    samples = {
        index: [row[index] for _, row in sample if index < len(row)] for index in range(len(header.names))
    }
    builder = RowBuilder(header, samples, source)
    names = builder.names
    text_key = builder.source.config.text_key
    is_document = source.form == "documents"
    text_index = names.index(text_key) if is_document and text_key in names else 0

    for number, row in itertools.chain(sample, rows):
        escaped = _unescape_cells(names, row)
        if not is_document or source.returns_table:
            row.extend([""] * (len(names) - len(row)))
        # Empty cells at the end of a row may be missing or in excess, but all others must fit the header.
        if len(row) <= text_index or any(row[len(names) :]):
            source.fault("columns", f"row {number}", f"{len(row)} fields, {len(names)} columns")
            continue
        document = builder.build(number, names, row, escaped=escaped, needs_repair=bool(invalid_offsets))
        if document is not None:
            yield document


def _unescape_cells(names: Sequence[str], row: list[str]) -> tuple[str, ...]:
    """Remove the apostrophes that escape formulas from a row, and return the columns that had one."""
    if not any(map(str.startswith, row, itertools.repeat("'"))):
        return ()
    cells = row.copy()
    row[:] = map(unescape_formula, cells)
    return tuple(name for name, cell, text in zip(names, cells, row, strict=False) if cell != text)
