"""Write tables as JSON lines, plain or gzipped. Each row has only the columns that it had in the input.

``writing`` converts each shard to a part with this module, and then joins the parts.
"""

import gzip
import json
from collections.abc import Iterable, Sequence
from typing import Any

import orjson

from tokenmill.data.document import ByteSink
from tokenmill.data.flat_tables.batches import RowBatch
from tokenmill.data.flat_tables.survey import TablePlan


def convert_to_lines(batches: Sequence[RowBatch], plan: TablePlan) -> bytes:
    """Convert a shard's batches to JSON lines."""
    rows = (row for batch in batches for row in _list_typed_rows(batch, plan))
    return b"".join(list(map(_dump_row, rows)))


def _dump_row(row: dict[str, Any]) -> bytes:
    try:
        return orjson.dumps(row, option=orjson.OPT_APPEND_NEWLINE)
    except orjson.JSONEncodeError:  # an integer is beyond 64 bits
        return json.dumps(row, ensure_ascii=False, separators=(",", ":")).encode() + b"\n"


def _list_typed_rows(batch: RowBatch, plan: TablePlan) -> list[dict[str, Any]]:
    """Return a batch's rows, with the numbers and booleans in cells from CSV and Excel parsed."""
    rows = batch.list_rows()
    for name in batch.types.texts.intersection(batch.columns):
        for row, value in zip(rows, plan.read_values(batch, name), strict=True):
            if name in row:
                row[name] = value
    return rows


def convert_to_gzip(batches: Sequence[RowBatch], plan: TablePlan) -> bytes:
    """Convert a shard's batches to one gzip member. Concatenated members form a valid gzip file."""
    return gzip.compress(convert_to_lines(batches, plan), 3, mtime=0)


def join_lines(parts: Iterable[bytes], plan: TablePlan, sink: ByteSink) -> list[str]:
    """Write the converted shards one after another, and return no notes for the user."""
    for part in parts:
        sink.write(part)
    return []
