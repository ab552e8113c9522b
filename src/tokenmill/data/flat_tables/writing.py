"""Write rows into a file whose ending names the format."""

import contextlib
import csv
import gzip
import itertools
from dataclasses import dataclass
from typing import Any

import orjson

from tokenmill import storage
from tokenmill.data.document import ByteSink
from tokenmill.data.flat_tables.formulas import INNER_FORMULA, escape_formula
from tokenmill.data.flat_tables.parquet import write_parquet
from tokenmill.data.flat_tables.survey import FlatTable, ReadRows
from tokenmill.data.flat_tables.workbook import write_workbook
from tokenmill.data.formats.cells import format_cell

__all__: list[str] = []

SHEET_FORMATS = ("csv", "tsv", "xlsx")
FORMATS = ("jsonl", "jsonl.gz", "parquet", *SHEET_FORMATS)
_DELIMITERS = {"csv": ",", "tsv": "\t"}


def find_format(path: str) -> str:
    """Return the format that a file's ending names; empty if it cannot be written."""
    return next((name for name in FORMATS if path.lower().endswith(f".{name}")), "")


def write_table(path: str, read_rows: ReadRows) -> tuple[int, list[str]]:
    """Write a whole file or none; return the number of rows, and notes on all that had to be changed.

    Raises:
        InputError: the rows exceed a limit of Excel.
    """
    ending = find_format(path)
    table = FlatTable(read_rows, is_typed=ending not in _DELIMITERS)
    notes = []
    with storage.OutputFile(storage.absolute(path)) as file:
        if ending in _DELIMITERS:
            notes = _write_csv(table, file, _DELIMITERS[ending])
        elif ending == "parquet":
            notes = write_parquet(table, file)
        elif ending == "xlsx":
            write_workbook(table, file)
        else:
            _write_lines(table, file, is_compressed=ending == "jsonl.gz")
    return table.num_rows, notes


@dataclass(frozen=True)
class _CsvLines:
    """Ends lines with LF. The module ``csv`` gets CRLF, since it may not quote a cell with a CR otherwise."""

    sink: ByteSink

    def write(self, line: str) -> None:
        self.sink.write(line.removesuffix("\r\n").encode() + b"\n")


def _write_csv(table: FlatTable, sink: ByteSink, delimiter: str) -> list[str]:
    writer = csv.writer(_CsvLines(sink), delimiter=delimiter)
    quoting_writer = csv.writer(_CsvLines(sink), delimiter=delimiter, quoting=csv.QUOTE_ALL)
    names = list(table.columns)
    rows = ([format_cell(row.get(name)) for name in names] for row, _ in table.read_rows())
    num_escaped = 0
    for cells in itertools.chain([names], rows):
        escaped = list(map(escape_formula, cells))
        if escaped != cells:
            num_escaped += sum(new != old for new, old in zip(escaped, cells, strict=True))
        if delimiter == "," and INNER_FORMULA.search(",".join(escaped)):
            quoting_writer.writerow(escaped)
        else:
            writer.writerow(escaped)
    if not num_escaped:
        return []
    return [
        f"cells that a spreadsheet would run as formulas, and that now begin with ': {num_escaped:,}; "
        ".xlsx, .jsonl and .parquet keep them unchanged"
    ]


def _write_lines(table: FlatTable, sink: Any, *, is_compressed: bool) -> None:
    with gzip.GzipFile("", "wb", 3, sink, mtime=0) if is_compressed else contextlib.nullcontext(sink) as file:
        for row in table.read_typed_rows():
            file.write(orjson.dumps(row, option=orjson.OPT_APPEND_NEWLINE))
