"""A flat Parquet file, whose columns get back the types that they had in the input."""

import datetime
import re
from collections.abc import Iterator, Sequence
from typing import Any

import orjson

from tokenmill.data.document import ByteSink
from tokenmill.data.flat_tables.survey import FlatTable
from tokenmill.data.formats.cells import HEXADECIMAL, format_cell
from tokenmill.data.formats.column_types import ColumnType, arrow_type
from tokenmill.data.formats.tables import ArrowFile
from tokenmill.native import optional

__all__: list[str] = []

_GROUP_BYTES = 8_000_000
"""Counted as JSON. Python's objects for short cells take ten times as much."""
_ZONED = re.compile(r"timestamp\[(\w+), tz=(.+)\]")
_DECIMAL = re.compile(r"(decimal(?:32|64|128|256))\((\d+), (-?\d+)\)")


def write_parquet(table: FlatTable, sink: ByteSink) -> list[str]:
    """Write a table, and return a note for each column that cannot keep its type."""
    arrow = optional("pyarrow", "writing Parquet")
    declared = {name: max(each.declared) for name, each in table.columns.items() if len(each.declared) == 1}
    declared = {name: kind for name, kind in declared.items() if kind}
    notes = []
    # All groups of a file have one schema, so every cast is tried before the first group is written.
    for rows in _read_groups(table) if declared else ():
        for name in list(declared):
            try:
                _build_array(table, rows, name, declared[name])
            except (arrow.ArrowException, ValueError, TypeError):
                notes.append(f"the column {name} keeps its values, but not its type {declared.pop(name)}")

    def build_group(rows: Sequence[dict[str, Any]]) -> Any:
        return arrow.table(
            {name: _build_array(table, rows, name, declared.get(name)) for name in table.columns}
        )

    parquet = optional("pyarrow.parquet", "writing Parquet")
    with parquet.ParquetWriter(ArrowFile(sink), build_group([]).schema, compression="zstd") as writer:
        for rows in _read_groups(table):
            writer.write_table(build_group(rows))
    return notes


def _read_groups(table: FlatTable) -> Iterator[list[dict[str, Any]]]:
    rows = []
    num_bytes = 0
    for row in table.read_typed_rows():
        rows.append(row)
        num_bytes += len(orjson.dumps(row)) + len(table.columns)
        if num_bytes >= _GROUP_BYTES:
            yield rows
            rows = []
            num_bytes = 0
    if rows:
        yield rows


def _build_array(table: FlatTable, rows: Sequence[dict[str, Any]], name: str, declared: str | None) -> Any:
    arrow = optional("pyarrow", "writing Parquet")
    if declared is None:
        kind = table.columns[name].kind
        return arrow.array([_to_cell(row.get(name), kind) for row in rows], arrow_type(kind, arrow))
    kind = orjson.loads(declared)
    array = arrow.array([_to_cell(row.get(name), kind) for row in rows], _build_type(kind, is_parsed=False))
    return array.cast(_build_type(kind, is_parsed=True))


def _build_type(kind: ColumnType, *, is_parsed: bool) -> Any:
    """Return a declared type. Dates and decimals are texts until Arrow has parsed them."""
    arrow = optional("pyarrow", "writing Parquet")
    if isinstance(kind, list):
        (item,) = kind
        return arrow.list_(_build_type(item, is_parsed=is_parsed))
    if isinstance(kind, dict):
        return arrow.struct({key: _build_type(item, is_parsed=is_parsed) for key, item in kind.items()})
    if not is_parsed and re.match("timestamp|date|decimal", kind):
        return arrow.string()
    if match := _ZONED.fullmatch(kind):
        return arrow.timestamp(match[1], match[2])
    if match := _DECIMAL.fullmatch(kind):
        return getattr(arrow, match[1])(int(match[2]), int(match[3]))
    return arrow.type_for_alias(kind)


def _to_cell(value: Any, kind: ColumnType) -> Any:
    """Return a value as Arrow takes it; raises if Arrow would drop a part of it in silence."""
    if value is None:
        return None
    if kind in ("json", {}):
        return format_cell(value)
    if isinstance(kind, list) and isinstance(value, list):
        return [_to_cell(item, kind[0]) for item in value]
    if isinstance(kind, dict) and isinstance(value, dict) and value.keys() <= kind.keys():
        return {key: _to_cell(item, kind[key]) for key, item in value.items()}
    if not isinstance(kind, str) or (isinstance(value, float) and "int" in kind):
        raise TypeError(kind)
    return _to_scalar(value, kind)


def _to_scalar(value: Any, kind: str) -> Any:
    if kind.startswith("duration"):
        return int(value)
    if kind.startswith(("time32", "time64[us]")):
        return datetime.time.fromisoformat(value)
    if kind.endswith("binary") and HEXADECIMAL.fullmatch(value):
        return bytes.fromhex(value)
    return float(value) if kind in ("float", "double") else value  # infinity is stored as a text
