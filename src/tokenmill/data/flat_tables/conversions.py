"""Notes for the user on columns whose name or type in a written table differs from the input.

The table writers and the recipe ``publish`` show these notes.
"""

import functools

import orjson

from tokenmill.data.document import Document
from tokenmill.data.flat_tables.survey import TableSurvey
from tokenmill.data.formats.cells import HEXADECIMAL
from tokenmill.data.formats.declared_types import (
    DeclaredType,
    holds_bytes,
    list_inner_types,
    name_type,
    split_type,
)
from tokenmill.data.row_layout import Pairs, RowLayout, find_owners

_MAX_LISTED = 12
_JSON_TYPES = ("null", "bool", "int64", "double", "string", "large_string")


def _describe_bytes(name: str) -> str:
    return f"the bytes of the column {name} are written as text, which is hexadecimal unless they are UTF-8"


def describe_spelled_bytes(survey: TableSurvey) -> list[str]:
    """Return a note for each binary column, for a format that must write bytes as text."""
    return [
        f"{_describe_bytes(name)}; to keep the raw bytes, write .parquet with --keep-columns"
        for name, column in survey.columns.items()
        if any(map(holds_bytes, column.list_declared()))
    ]


def list_conversions(layout: RowLayout | None) -> tuple[str, ...]:
    """Describe how a row's columns change in a table with only ``id``, ``text``, ``url`` and metadata."""
    return _list_conversions(layout.places, layout.types) if layout else ()


@functools.lru_cache(maxsize=64)
def _list_conversions(places: Pairs, types: Pairs) -> tuple[str, ...]:
    conversions = []
    integer_ids = []
    for name, stored_in in places:
        field = "id" if stored_in == "integer_id" else stored_in
        if field in ("id", "text", "url") and field != name:
            conversions.append(f"the column {name} is renamed to {field}")
        if stored_in == "integer_id":
            integer_ids.append(name)
            conversions.append(f"the integers of the column {name} are written as text")
    lost_types = []
    for name, declared in types:
        kind = orjson.loads(declared)
        if holds_bytes(kind):
            conversions.append(_describe_bytes(name))
        elif name not in integer_ids and not is_json_type(kind):
            lost_types.append(f"{name} ({name_type(kind)})")
    if len(lost_types) > _MAX_LISTED:
        lost_types[_MAX_LISTED:] = [f"and {len(lost_types) - _MAX_LISTED:,} more"]
    if lost_types:
        conversions.append(f"these columns lose their declared types: {', '.join(lost_types)}")
    return tuple(conversions)


def list_losses(document: Document) -> list[str]:
    """Describe the bytes and class names that a document loses if its metadata is written as it is stored."""
    layout = document.row_layout
    if layout is None or not layout.types:
        return []
    binary_keys, label_keys = _find_fragile_keys(layout)
    losses = [
        f"the bytes of the column {key} would become hexadecimal text"
        for key in binary_keys
        if _has_hexadecimal(document.metadata.get(key))
    ]
    return losses + [
        f"the column {key} would lose its class names" for key in label_keys if key in document.metadata
    ]


@functools.lru_cache(maxsize=64)
def _find_fragile_keys(layout: RowLayout) -> tuple[list[str], list[str]]:
    """Return the metadata keys of a row's binary columns, and those of its columns with class names."""
    types = dict(layout.types)
    declared_by_key = {key: types[name] for key, name in find_owners(layout).items() if name in types}
    return (
        [key for key, declared in declared_by_key.items() if holds_bytes(orjson.loads(declared))],
        [key for key, declared in declared_by_key.items() if '"_type":"ClassLabel"' in declared],
    )


def _has_hexadecimal(cell: object) -> bool:
    if isinstance(cell, dict):
        return any(map(_has_hexadecimal, cell.values()))
    if isinstance(cell, list):
        return any(map(_has_hexadecimal, cell))
    return isinstance(cell, str) and bool(HEXADECIMAL.fullmatch(cell))


def is_json_type(kind: DeclaredType) -> bool:
    """Return whether a declared type can be inferred again from the JSON of its values."""
    if isinstance(kind, str):
        return kind in _JSON_TYPES
    return split_type(kind)[0] in ("list", "struct") and all(map(is_json_type, list_inner_types(kind)))
