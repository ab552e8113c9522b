"""The column types that Parquet and Arrow files declare, as the JSON that ``RowLayout.types`` stores.

The reader records these types, so that the table writers can restore them. The forms are:

    "int32", "timestamp[us, tz=UTC]"       a scalar type, by Arrow's name
    [ITEM]                                 a list
    {"name": TYPE}                         a struct
    ["large_list", ITEM]
    ["fixed_size_list", ITEM, SIZE]
    ["map", KEY, ITEM]
    ["dictionary", VALUE, INDEX, IS_ORDERED]
    ["feature", TYPE, FEATURE]             a ``datasets`` feature, such as an image or a class label

A stored layout may also have Arrow's name in place of any form but the first three.

>>> merge_declared(["fixed_size_list", "float", 2], ["double"]), merge_declared("int8", "string")
(['double'], None)
"""

import functools
import re
from typing import Any

import orjson

from tokenmill.base.extras import optional

DeclaredType = str | list[Any] | dict[str, Any]
FEATURES_KEY = b"huggingface"
"""The key of a schema's metadata under which ``datasets`` stores its features."""
LISTS = ("list", "large_list", "fixed_size_list")
_MAX_FEATURE_BYTES = 4000
"""A larger feature, such as a thousand class names, is stored as null, since every row stores its layout."""
_PLAIN_FEATURES = ("Value", "List", "LargeList", "Sequence")
"""Features that need not be stored, since ``datasets`` derives them from the Arrow type."""
_ZONED = re.compile(r"timestamp\[(\w+), tz=(.+)\]")
_DECIMAL = re.compile(r"(decimal(?:32|64|128|256))\((\d+), (-?\d+)\)")
_FIXED_BINARY = re.compile(r"fixed_size_binary\[(\d+)\]")
_WIDER = (
    (re.compile(r"u?int(8|16|32)"), "int64"),
    (re.compile(r"halffloat|float"), "double"),
    (re.compile(r"large_string|string_view"), "string"),
    (re.compile(r"large_binary|binary_view|fixed_size_binary.*"), "binary"),
    (re.compile(r"timestamp\[m?s(.*)"), r"timestamp[us\1"),
)
"""Patterns of types, each with a wider type that holds all their values."""


def describe_columns(schema: Any) -> list[str]:
    """Return the JSON of each column's type in an Arrow schema."""
    features = _read_features((schema.metadata or {}).get(FEATURES_KEY, b""))
    described = []
    for field in schema:
        kind = describe_arrow_type(field.type)
        if field.name in features:
            kind = ["feature", kind, features[field.name]]
        described.append(orjson.dumps(kind).decode())
    return described


@functools.lru_cache(maxsize=4)
def _read_features(metadata: bytes) -> dict[str, Any]:
    """Return the ``datasets`` features in a schema's metadata that say more than the Arrow type does."""
    try:
        features = dict(orjson.loads(metadata)["info"]["features"])
        special = {name: feature for name, feature in features.items() if not _is_plain(feature)}
        return {
            name: feature if len(orjson.dumps(feature)) <= _MAX_FEATURE_BYTES else None
            for name, feature in special.items()
        }
    except (ValueError, KeyError, TypeError, RecursionError):  # the file was not written by ``datasets``
        return {}


def _is_plain(feature: Any) -> bool:
    if isinstance(feature, list):
        return all(map(_is_plain, feature))
    if not isinstance(feature, dict):
        return True
    name = feature.get("_type")
    if isinstance(name, str) and name not in _PLAIN_FEATURES:
        return False
    return all(map(_is_plain, feature.values()))


def describe_arrow_type(kind: Any) -> DeclaredType:  # noqa: PLR0911 - by form
    """Convert an Arrow type to its JSON form."""
    types = optional("pyarrow", "reading tables").types
    if types.is_dictionary(kind):
        return ["dictionary", describe_arrow_type(kind.value_type), str(kind.index_type), kind.ordered]
    if types.is_map(kind):
        return ["map", describe_arrow_type(kind.key_type), describe_arrow_type(kind.item_type)]
    if types.is_list(kind):
        return [describe_arrow_type(kind.value_type)]
    if types.is_large_list(kind):
        return ["large_list", describe_arrow_type(kind.value_type)]
    if types.is_fixed_size_list(kind):
        return ["fixed_size_list", describe_arrow_type(kind.value_type), kind.list_size]
    if types.is_struct(kind):
        return {field.name: describe_arrow_type(field.type) for field in kind}
    return str(kind)


def split_type(kind: DeclaredType) -> tuple[str, list[Any]]:
    """Return the form of a type, such as ``list``, and its parts. A type without parts is a ``scalar``."""
    if isinstance(kind, str):
        return "scalar", []
    if isinstance(kind, dict):
        return "struct", list(kind.values())
    if len(kind) == 1:
        return "list", kind
    return kind[0], kind[1:]


def build_arrow_type(kind: DeclaredType) -> Any:  # noqa: PLR0911 - by form
    """Convert a type's JSON form to an Arrow type. Raises ValueError for an unknown type."""
    arrow = optional("pyarrow", "writing tables")
    if isinstance(kind, str):
        return _build_scalar_type(kind, arrow)
    if isinstance(kind, dict):
        return arrow.struct({name: build_arrow_type(item) for name, item in kind.items()})
    form, parts = split_type(kind)
    inner = build_arrow_type(parts[0])
    match form:
        case "list":
            return arrow.list_(inner)
        case "large_list":
            return arrow.large_list(inner)
        case "fixed_size_list":
            return arrow.list_(inner, parts[1])
        case "map":
            return arrow.map_(inner, build_arrow_type(parts[1]))
        case "dictionary":
            return arrow.dictionary(build_arrow_type(parts[1]), inner, parts[2])
        case "feature":
            return inner
    raise ValueError(f"unknown type {form}")


def _build_scalar_type(name: str, arrow: Any) -> Any:
    if match := _ZONED.fullmatch(name):
        return arrow.timestamp(match[1], match[2])
    if match := _DECIMAL.fullmatch(name):
        return getattr(arrow, match[1])(int(match[2]), int(match[3]))
    if match := _FIXED_BINARY.fullmatch(name):
        return arrow.binary(int(match[1]))
    return arrow.type_for_alias(name)


def name_type(kind: DeclaredType) -> str:
    """Return a declared type's name, as Arrow prints it."""
    try:
        return str(build_arrow_type(kind))
    except ValueError:  # such as an extension type, of which only the name is stored
        return kind if isinstance(kind, str) else orjson.dumps(kind).decode()


def holds_bytes(kind: DeclaredType) -> bool:
    """Return whether a type is binary, or has a binary part."""
    if isinstance(kind, str):
        return _widen(kind) == "binary"
    return any(map(holds_bytes, list_inner_types(kind)))


def list_inner_types(kind: DeclaredType) -> list[DeclaredType]:
    """Return the types that are directly nested in a type."""
    form, parts = split_type(kind)
    return parts if form in ("struct", "map") else parts[:1]


def merge_declared(left: DeclaredType, right: DeclaredType) -> DeclaredType | None:  # noqa: PLR0911 - by form
    """Return a type that holds the values of two types without loss, or None if there is none."""
    if left == "null":
        return right
    if right in (left, "null"):
        return left
    left_form, left_parts = split_type(left)
    right_form, right_parts = split_type(right)
    if left_form in ("feature", "dictionary"):
        return merge_declared(left_parts[0], right)
    if right_form in ("feature", "dictionary"):
        return merge_declared(left, right_parts[0])
    if isinstance(left, str) and isinstance(right, str):
        return _widen(left) if _widen(left) == _widen(right) else None
    if isinstance(left, dict) and isinstance(right, dict):
        fields = {
            name: merge_declared(left.get(name, "null"), right.get(name, "null")) for name in left | right
        }
        return None if None in fields.values() else fields
    if left_form in LISTS and right_form in LISTS:
        item = merge_declared(left_parts[0], right_parts[0])
        return None if item is None else [item]
    if left_form == right_form == "map":
        parts = list(map(merge_declared, left_parts, right_parts))
        return None if None in parts else ["map", *parts]
    return None


def _widen(name: str) -> str:
    for pattern, wider in _WIDER:
        if match := pattern.fullmatch(name):
            return match.expand(wider)
    return name


def read_back(schema: Any) -> Any:
    """Return the schema as it comes back after being written to a Parquet file and read again."""
    arrow = optional("pyarrow", "writing Parquet")
    parquet = optional("pyarrow.parquet", "writing Parquet")
    file = arrow.BufferOutputStream()
    parquet.ParquetWriter(file, schema).close()
    return parquet.read_schema(arrow.BufferReader(file.getvalue()))


@functools.lru_cache(maxsize=1024)
def is_writable(declared: str) -> bool:
    """Return whether Parquet can store a type, which is given as JSON."""
    arrow = optional("pyarrow", "writing Parquet")
    try:
        read_back(arrow.schema({"column": build_arrow_type(orjson.loads(declared))}))
    except (arrow.ArrowException, ValueError, OSError):
        return False
    return True
