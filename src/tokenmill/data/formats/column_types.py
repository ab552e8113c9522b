"""Infer column types for JSON values: the narrowest type that holds every value without loss.

The table writers use these types to store metadata as columns. A type is a plain value: a name, ``[type]``
for a list, or ``{key: type}`` for a struct. The order of merging does not matter, so all shards get one
schema. Arrow's own inference refuses values of mixed types. Here they get the type ``json``, and are stored
as JSON strings.
"""

import functools
import itertools
from collections.abc import Mapping, Sequence
from typing import Any

import orjson

ColumnType = str | list[Any] | dict[str, Any]
FIXED = ("id", "text", "url")
_SCALARS = {type(None): "null", bool: "bool", float: "float64", str: "string"}
_LARGE = "large_int64"
"""The type of integers that a float would round, and that therefore do not merge with float64."""
_WIDER = {frozenset(("int64", "float64")): "float64", frozenset(("int64", _LARGE)): _LARGE}
_STORED_AS = {"null": "string", "json": "string", _LARGE: "int64"}
_MAX_FIELDS = 32
"""Maximum number of fields in a struct.

An object with more keys is a map, such as word counts, and would need a column for each key.
"""
METADATA_LEVELS = 3
"""Maximum nesting of lists and objects in a column that is made from a metadata key."""


def infer_type(value: object, depth: int = 0) -> ColumnType:
    """Return the type of one JSON value."""
    if name := _SCALARS.get(type(value)):
        return name
    if isinstance(value, int):
        if abs(value) <= 1 << 53:
            return "int64"
        return _LARGE if -(1 << 63) <= value < 1 << 63 else "json"
    if isinstance(value, list) and depth < METADATA_LEVELS:
        item_type: ColumnType = "null"
        for item in value:
            item_type = merge_types(item_type, infer_type(item, depth + 1))
        return [item_type]
    if isinstance(value, dict) and depth < METADATA_LEVELS and len(value) <= _MAX_FIELDS:
        return {key: infer_type(item, depth + 1) for key, item in value.items()}
    return "json"


def infer_column_type(values: Sequence[Any], max_levels: int = METADATA_LEVELS) -> ColumnType:
    """Return the common type of all values, as merging their ``infer_type`` would, but much faster.

    Lists and objects that are nested deeper than ``max_levels`` get the type ``json``.

    >>> infer_column_type([[1], None, [0.5]]), infer_column_type([1, "a"])
    (['float64'], 'json')
    """
    classes = set(map(type, values)) - {type(None)}
    if classes == {list} and max_levels:
        items = list(itertools.chain.from_iterable(filter(None, values)))
        return [infer_column_type(items, max_levels - 1)]
    if classes == {dict} and max_levels:
        objects = list(filter(None, values))
        keys = dict.fromkeys(itertools.chain.from_iterable(objects))
        if len(keys) > _MAX_FIELDS:
            return "json"
        return {key: infer_column_type([item.get(key) for item in objects], max_levels - 1) for key in keys}
    scalar_types: list[ColumnType] = [_SCALARS.get(kind, "json") for kind in classes - {int}]
    if int in classes:
        integers = [value for value in values if type(value) is int]
        scalar_types += [infer_type(min(integers)), infer_type(max(integers))]
    start: ColumnType = "null"
    return functools.reduce(merge_types, scalar_types, start)


def merge_types(left: ColumnType, right: ColumnType) -> ColumnType:
    """Return the type that holds the values of two types."""
    if left in (right, "null") or right == "null":  # equal types, or one of them has only nulls
        return right if left == "null" else left
    if isinstance(left, list) and isinstance(right, list):
        return [merge_types(left[0], right[0])]
    if isinstance(left, dict) and isinstance(right, dict):
        keys = left | right
        if len(keys) > _MAX_FIELDS:
            return "json"
        return {key: merge_types(left.get(key, "null"), right.get(key, "null")) for key in keys}
    if isinstance(left, str) and isinstance(right, str):
        return _WIDER.get(frozenset((left, right)), "json")
    return "json"


def name_columns(types: Mapping[str, ColumnType]) -> dict[str, str]:
    """Return a unique column name for each metadata key.

    Query engines ignore case, so names must differ in more than that.

    >>> name_columns({"URL": "string", "score": "int64"})
    {'URL': 'metadata_URL', 'score': 'score'}
    """
    taken = {*FIXED, "metadata", ""}
    names = {}
    for key in sorted(types):
        name = key
        while name.lower() in taken:
            name = f"metadata_{name}"
        taken.add(name.lower())
        names[key] = name
    return names


def arrow_type(kind: ColumnType, arrow: Any) -> Any:
    """Convert a column type to a ``pyarrow`` type.

    Parquet has no empty struct, so an empty object is stored as a JSON string.
    """
    if isinstance(kind, list):
        return arrow.list_(arrow_type(kind[0], arrow))
    if isinstance(kind, dict):
        fields = [(key, arrow_type(kind[key], arrow)) for key in sorted(kind)]
        return arrow.struct(fields) if fields else arrow.string()
    return arrow.type_for_alias(_STORED_AS.get(kind, kind))


def declare_type(kind: ColumnType) -> ColumnType:
    """Convert a column type to the form that ``arrow_arrays.build_array`` takes."""
    if kind in ("json", {}):
        return "json"
    if isinstance(kind, list):
        return [declare_type(kind[0])]
    if isinstance(kind, dict):
        return {key: declare_type(kind[key]) for key in sorted(kind)}
    return _STORED_AS.get(kind, kind)


def spell_as_json(value: Any) -> str:
    """Format a value as JSON with sorted keys, for a column of mixed types."""
    return orjson.dumps(value, option=orjson.OPT_SORT_KEYS).decode()


def to_cell(value: Any, kind: ColumnType) -> Any:
    """Convert a value to the form in which a column of the type ``kind`` stores it."""
    if value is None:
        return None
    if kind in ("json", {}) or (kind == "string" and not isinstance(value, str)):
        return spell_as_json(value)
    if isinstance(kind, list):
        return [to_cell(item, kind[0]) for item in value]
    if isinstance(kind, dict):
        return {key: to_cell(item, kind[key]) for key, item in value.items()}
    return value


def describe_type(kind: ColumnType) -> str:
    """Describe a column type in words, such as "list of int64"."""
    if kind in ("json", {}):
        return "JSON as string"
    if isinstance(kind, list):
        return f"list of {describe_type(kind[0])}"
    if isinstance(kind, dict):
        return "struct of (" + ", ".join(f"{key}: {describe_type(kind[key])}" for key in sorted(kind)) + ")"
    return _STORED_AS.get(kind, kind)
