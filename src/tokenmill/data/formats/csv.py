"""Read documents from CSV and TSV files, as spreadsheets, data frames and people write them.

``csv_header`` finds the delimiter and the header row, and ``cells`` infers the column types. The reader
``xlsx`` reuses this module for the sheets of a workbook.
"""

import csv
import functools
import itertools
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from typing import Any, BinaryIO

from tokenmill.data.document import Document
from tokenmill.data.formats.cells import CellParser, cell_parser
from tokenmill.data.formats.columns import has_text, number_names, object_of
from tokenmill.data.formats.csv_header import TableHeader, find_header, is_wide, match_names
from tokenmill.data.formats.formulas import unescape_formula
from tokenmill.data.formats.lines import Line, read_lines_of, stored_text
from tokenmill.data.formats.reading import ReadContext
from tokenmill.errors import InputError

_DELIMITERS = ",;\t|"
_MAX_TITLE_LINES = 20
_MAX_CONTEXTS = 64
_MAX_EMPTY_ROWS = 1000
"""A longer run of empty rows is the padding between a table and a stray cell far below it."""
_UNNAMED = "Unnamed: "
_SAMPLE_ROWS = 1000
"""Rows sampled to infer column types."""


def read_csv(file: BinaryIO, source: ReadContext, delimiters: str = "") -> Iterator[Document]:
    """Yield the documents of a CSV or TSV file.

    The shard with the file's first byte reads all of it, since quoted cells may span lines. The delimiter is
    the one of ``delimiters`` that gives the text column. By default the usual ones are tried, and a file
    named .tsv prefers tabs. Title lines may precede the header. Numeric and boolean columns become typed
    metadata, as in JSON.

    Raises:
        InputError: no column holds the text, and ``missing_column`` is ``stop``.
    """
    if not source.is_first:
        return
    csv.field_size_limit(source.config.max_line_bytes)
    if stored_text(file, source.uncounted()).form.mark_bytes:
        source = replace(source, layout=source.layout._replace(has_byte_order_mark=True))

    # Find the delimiter and the header in the first lines.
    head = list(itertools.islice(_preview_lines(file, source), _MAX_TITLE_LINES))
    preferred_delimiter = "\t" if ".tsv" in source.piece.name.lower() else ","
    header = find_header(head, delimiters or preferred_delimiter + _DELIMITERS, source)
    if source.form == "entries" and not is_wide(header.names):  # a single column of entries has no header
        header = replace(header, names=["" for _ in header.names], num_above=-1)
    elif header.num_doubtful_rows:
        raise InputError(
            "the rows above the header of a table's only column may be a title or data",
            where=source.piece.url,
            got=f"{header.num_doubtful_rows} above {''.join(header.names)!r}",
            fix="put a blank line below a title; if they are data, put the column's name in the first row, "
            "or name the column: 'FILE#columns=text'",
        )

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
        source = replace(source, number_formats=[(), *source.number_formats])

    if not header.names or has_text(_name_columns(header, source), source):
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


def _name_columns(header: TableHeader, source: ReadContext) -> list[str]:
    """Return the column names, with empty and repeated names numbered as in pandas."""
    names = header.names if source.layout.source == "xlsx" else list(map(unescape_formula, header.names))
    names = number_names([name or f"{_UNNAMED}{index}" for index, name in enumerate(names)])
    return names if source.form == "rows" else match_names(names, source.config)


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
            if 0 < len(empty_numbers) <= _MAX_EMPTY_ROWS:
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
    names = _name_columns(header, source)
    if source.keeps_rows:
        names, source = _keep_names(names, header, source)
    config = source.config
    is_document = source.form == "documents"
    sample = list(itertools.islice(rows, _SAMPLE_ROWS))
    # A document's text, id and URL stay strings. In any other kind of record, all cells do.
    has_text_key = config.text_key and is_document
    string_columns = {config.text_key, config.id_key, config.url_key} if has_text_key else {*names}
    parsers, padding_columns = _infer_parsers(names, header, sample, string_columns)
    text_index = names.index(config.text_key) if is_document and config.text_key in names else 0

    is_workbook = source.layout.source == "xlsx"
    escaped_names = () if is_workbook else _unescape_cells(names, list(header.names))
    if escaped_names:
        source = replace(source, layout=source.layout._replace(escaped_names=escaped_names))

    @functools.lru_cache(maxsize=_MAX_CONTEXTS)
    def with_escaped(columns: tuple[str, ...]) -> ReadContext:
        return replace(source, layout=source.layout._replace(escaped=columns))

    for number, row in itertools.chain(sample, rows):
        escaped = () if is_workbook else _unescape_cells(names, row)
        if not is_document or source.returns_table:
            row.extend([""] * (len(names) - len(row)))
        # Empty cells at the end of a row may be missing or in excess, but all others must fit the header.
        if len(row) <= text_index or any(row[len(names) :]):
            source.fault("columns", f"row {number}", f"{len(row)} fields, {len(names)} columns")
            continue
        record = {name: parse(cell) for name, parse, cell in zip(names, parsers, row, strict=False) if name}
        for name in padding_columns:
            if not record.get(name):
                record.pop(name, None)
        if is_document and record.get(config.text_key) == "":
            record[config.text_key] = None  # as in JSON and Parquet; CSV has no null
        if isinstance(record.get("metadata"), str) and source.form != "rows":
            metadata = object_of(record["metadata"])
            if isinstance(metadata, dict):
                record["metadata"] = metadata
        if invalid_offsets:
            record = source.repair(record)
        source = _with_number_formats(source, names, number)
        row_source = with_escaped(escaped) if escaped else source
        document = row_source.document(record, number, "row", _find_parsed(names, row, record))
        if document is not None:
            yield document


def _unescape_cells(names: Sequence[str], row: list[str]) -> tuple[str, ...]:
    """Remove the apostrophes that escape formulas from a row, and return the columns that had one."""
    if not any(map(str.startswith, row, itertools.repeat("'"))):
        return ()
    cells = row.copy()
    row[:] = map(unescape_formula, cells)
    return tuple(name for name, cell, text in zip(names, cells, row, strict=False) if cell != text)


def _infer_parsers(
    names: Sequence[str],
    header: TableHeader,
    sample: Sequence[tuple[int, list[str]]],
    string_columns: set[str],
) -> tuple[list[CellParser], list[str]]:
    """Return a cell parser for each column, and the columns with neither a name nor a sampled value.

    Spreadsheets save such empty columns as padding.
    """
    parsers: list[CellParser] = []
    padding_columns = []
    for index, name in enumerate(names):
        cells = [row[index] for _, row in sample if index < len(row)]
        parsers.append(str if name in string_columns else cell_parser(cells, header.delimiter == ";"))
        if not header.names[index] and not any(cells):
            padding_columns.append(name)
    return parsers, padding_columns


def _with_number_formats(source: ReadContext, names: Sequence[str], number: int) -> ReadContext:
    """Return a context whose layout says which cells of a workbook's row were numbers or dates."""
    if number + 1 >= len(source.number_formats):
        return source
    formats = tuple(pair for pair in zip(names, source.number_formats[number + 1], strict=False) if pair[1])
    if formats == source.layout.number_formats:
        return source
    return replace(source, layout=source.layout._replace(number_formats=formats))


def _keep_names(keys: list[str], header: TableHeader, source: ReadContext) -> tuple[list[str], ReadContext]:
    """Return the column names in the file's own letter case, and a context whose keys use that case."""
    names = _name_columns(header, replace(source, form="rows"))
    name_in_file = dict(zip(keys, names, strict=True))
    config = source.config
    text, identity, url = (
        name_in_file.get(key, key) for key in (config.text_key, config.id_key, config.url_key)
    )
    config = replace(config, text_key=text, id_key=identity, url_key=url)
    layout = source.layout._replace(source=source.layout.source or "csv")
    return names, replace(source, config=config, layout=layout)


def _find_parsed(names: Sequence[str], row: Sequence[str], value: Mapping[str, Any]) -> dict[str, str]:
    """Return the original text of each cell whose parsed value is not a string."""
    return {name: cell for name, cell in zip(names, row, strict=False) if type(value.get(name)) is not str}
