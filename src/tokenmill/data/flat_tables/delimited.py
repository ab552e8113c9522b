"""Write tables as CSV or TSV in UTF-8, escaping text that a spreadsheet would run as a formula.

A cell that came from a CSV file adds no risk, so it is escaped only if it could call something.
``writing`` converts each shard to a part with this module, and then joins the parts.
"""

import codecs
import csv
from collections.abc import Iterable, Sequence
from typing import NamedTuple

from tokenmill.data.document import ByteSink
from tokenmill.data.flat_tables.batches import CellTypes, RowBatch
from tokenmill.data.flat_tables.survey import TablePlan
from tokenmill.data.formats.cells import format_cell
from tokenmill.data.formats.formulas import INNER_FORMULA, escape_call, escape_formula


class DelimitedPart(NamedTuple):
    """The encoded lines of one shard of a CSV or TSV file."""

    data: bytes
    num_escaped: int
    """The number of cells that were escaped with an apostrophe."""


class _Lines(list[str]):
    """A file-like list of lines for ``csv.writer``, which turns each CRLF line end into LF.

    The writer itself must use CRLF, since otherwise it may not quote a cell that contains a CR.
    """

    def write(self, line: str) -> None:
        self.append(line.removesuffix("\r\n") + "\n")


def convert_to_delimited(batches: Sequence[RowBatch], plan: TablePlan, *, delimiter: str) -> DelimitedPart:
    """Convert a shard's batches to lines of CSV or TSV."""
    escaped_columns: list[list[str]] = [[] for _ in plan.columns]
    num_escaped = 0
    for batch in batches:
        for name, escaped_column in zip(plan.columns, escaped_columns, strict=True):
            cells = list(map(format_cell, batch.read_cells(name)))
            escaped = list(map(escape_call if name in batch.types.unescaped else escape_formula, cells))
            if escaped != cells:
                num_escaped += sum(new != old for new, old in zip(escaped, cells, strict=True))
            escaped_column.extend(escaped)
    return DelimitedPart(_write_columns(escaped_columns, delimiter), num_escaped)


def _write_columns(columns: Sequence[list[str]], delimiter: str) -> bytes:
    lines = _Lines()
    writer = csv.writer(lines, delimiter=delimiter)
    quoting_writer = csv.writer(lines, delimiter=delimiter, quoting=csv.QUOTE_ALL)
    for row in zip(*columns, strict=True):
        # An Excel that separates cells by semicolons would start a formula inside an unquoted cell.
        if delimiter == "," and INNER_FORMULA.search(",".join(row)):
            quoting_writer.writerow(row)
        else:
            writer.writerow(row)
    return "".join(lines).encode()


def join_delimited(
    parts: Iterable[DelimitedPart], plan: TablePlan, sink: ByteSink, *, delimiter: str
) -> list[str]:
    """Write the header and all converted shards of a CSV or TSV file.

    Returns a note for the user if cells were escaped.
    """
    if plan.has_byte_order_mark:  # without it, Excel reads the system's code page
        sink.write(codecs.BOM_UTF8)
    names = RowBatch(CellTypes(unescaped=plan.unescaped_names), rows=[{name: name for name in plan.columns}])
    header = convert_to_delimited([names], plan, delimiter=delimiter)
    sink.write(header.data)
    num_escaped = header.num_escaped
    for part in parts:
        sink.write(part.data)
        num_escaped += part.num_escaped
    if not num_escaped:
        return []
    return [
        f"cells prefixed with ' so that a spreadsheet does not run them as formulas: {num_escaped:,}; "
        "tokenmill reads them without it, and .xlsx, .jsonl and .parquet need none"
    ]
