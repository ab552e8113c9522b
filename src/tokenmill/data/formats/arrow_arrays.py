"""Build an Arrow array from the JSON values of a column, one level of nesting at a time.

The writers of Parquet and Arrow files use this module. Readers turn dates, decimals and bytes into strings,
which are parsed again here. Arrow's own conversion would drop an unknown key, or treat a string as a list of
characters, so the values are checked first. It would also import pandas, which takes as long as converting
100,000 rows, so the arrays are built from buffers.

>>> build_array([["2024-05-01"], None], ["date32[day]"]).to_pylist()
[[datetime.date(2024, 5, 1)], None]
"""

import array
import itertools
import math
from collections.abc import Callable, Sequence
from typing import Any

import numpy as np

from tokenmill.base.extras import optional
from tokenmill.data.formats.declared_types import LISTS, DeclaredType, build_arrow_type, split_type

Spell = Callable[[Any], str]
"""A function that formats a value as a string, for a column of mixed types."""
_NULL = type(None)
_WITHOUT_VIEWS = {"string_view": "string", "binary_view": "binary"}
"""Replacements for Arrow's view types. Arrow cannot filter their rows, which removing documents needs."""
_TYPE_CODES = {"b": "int8", "i": "int32", "q": "int64", "Q": "uint64", "d": "double"}
"""The Arrow type for each type code of Python's ``array`` module."""


def build_array(
    values: Sequence[Any], kind: DeclaredType, spell: Spell | None = None, *, has_nan: bool = False
) -> Any:
    """Convert JSON values to an Arrow array of a given type.

    Args:
        values: the cells of a column.
        kind: the type. In it, ``json`` means values of mixed types, which become strings.
        spell: formats the values of type ``json``, and the non-string values of type ``string``.
        has_nan: whether a null among floats stands for NaN.

    Raises:
        ValueError: a value does not fit the type, or the type is not supported.
    """
    arrow = optional("pyarrow", "writing tables")
    try:
        return _ArrayBuilder(arrow, spell, has_nan).build(values, kind)
    except (arrow.ArrowException, TypeError, OverflowError) as error:
        raise ValueError(str(error)) from error


def _check_classes(values: Sequence[Any], *classes: type) -> None:
    """Raise TypeError unless every value is None or of exactly one of ``classes``."""
    if unexpected := set(map(type, values)) - {_NULL, *classes}:
        raise TypeError(f"a value has the unexpected type {unexpected.pop().__name__}")


def _parse_bytes(text: str) -> bytes:
    """Return the bytes of a binary cell, which a reader stored as hexadecimal or as UTF-8 text."""
    try:
        data = bytes.fromhex(text)
    except ValueError:
        return text.encode()
    return data if data.hex() == text else text.encode()


def _map_non_null(function: Callable[[Any], Any], values: Sequence[Any]) -> list[Any]:
    """Apply a function to each value that is not None."""
    return [None if value is None else function(value) for value in values]


class _ArrayBuilder:
    """Builds Arrow arrays recursively. Raises TypeError for a value that does not fit its type."""

    def __init__(self, arrow: Any, spell: Spell | None, has_nan: bool) -> None:
        self._has_nan = has_nan
        self._arrow = arrow
        self._spell = spell

    def build(self, values: Sequence[Any], kind: DeclaredType) -> Any:
        if isinstance(kind, str):
            return self._build_scalars(values, kind)
        if isinstance(kind, dict):
            return self._build_structs(values, kind)
        form, parts = split_type(kind)
        if form in LISTS or form == "map":
            return self._build_lists(values, form, parts)
        inner = self.build(values, parts[0])
        # Let Arrow choose the index type. The merged dictionaries of the sources may be too large for theirs.
        return inner.dictionary_encode() if form == "dictionary" else inner

    def _mask_nulls(self, values: Sequence[Any]) -> Any:
        if None not in values:
            return None
        return self._pack_numbers([value is None for value in values], "b").cast(self._arrow.bool_())

    def _build_structs(self, values: Sequence[Any], fields: dict[str, Any]) -> Any:
        _check_classes(values, dict)
        if not fields or not fields.keys() >= set().union(*filter(None, values)):
            raise TypeError("an object has keys that its struct type lacks")
        arrays = [
            self.build([value.get(name) if value else None for value in values], kind)
            for name, kind in fields.items()
        ]
        return self._arrow.StructArray.from_arrays(arrays, list(fields), mask=self._mask_nulls(values))

    def _build_lists(self, values: Sequence[Any], form: str, parts: Sequence[Any]) -> Any:
        arrow = self._arrow
        _check_classes(values, list)
        items = list(itertools.chain.from_iterable(filter(None, values)))
        lengths = [len(value) if value else 0 for value in values]
        offsets = self._pack_numbers(list(itertools.accumulate(lengths, initial=0)), "i")
        mask = self._mask_nulls(values)
        if form == "map":
            _check_classes(items, list)
            keys = self.build([key for key, _ in items], parts[0])
            if keys.null_count:
                raise TypeError("a key of a map is null")
            mapped = self.build([item for _, item in items], parts[1])
            return arrow.MapArray.from_arrays(offsets, keys, mapped, mask=mask)
        lists = arrow.ListArray.from_arrays(offsets, self.build(items, parts[0]), mask=mask)
        if form == "large_list":
            return lists.cast(arrow.large_list(lists.type.value_type))
        if form == "fixed_size_list":
            return lists.cast(arrow.list_(lists.type.value_type, parts[1]))
        return lists

    def _build_scalars(self, values: Sequence[Any], name: str) -> Any:
        spell = self._spell
        if spell and name == "json":
            return self._build_scalars(_map_non_null(spell, values), "string")
        if spell and name == "string":
            values = [value if value is None or isinstance(value, str) else spell(value) for value in values]
        types = self._arrow.types
        kind = build_arrow_type(_WITHOUT_VIEWS.get(name, name))
        if types.is_null(kind):
            _check_classes(values)
            return self._arrow.nulls(len(values))
        if types.is_boolean(kind):
            _check_classes(values, bool)
            packed = self._pack_numbers(values, "b")
        elif types.is_integer(kind):
            _check_classes(values, int)
            packed = self._pack_numbers(values, "Q" if name == "uint64" else "q")
        elif types.is_floating(kind):
            _check_classes(values, float, int, str)  # infinity is stored as a text
            if self._has_nan:
                values = [math.nan if value is None else value for value in values]
            packed = self._pack_numbers(_map_non_null(float, values), "d")
        else:
            _check_classes(values, str)
            packed = self._pack_from_strings(values, kind)
        return packed.cast(kind)

    def _pack_from_strings(self, texts: Sequence[Any], kind: Any) -> Any:
        """Return strings as an array that Arrow can cast to the type ``kind``."""
        arrow = self._arrow
        if "binary" in str(kind):
            return self._pack_bytes(_map_non_null(_parse_bytes, texts))
        if arrow.types.is_duration(kind):
            return self._pack_numbers(_map_non_null(int, texts), "q")
        if arrow.types.is_time(kind):  # Arrow parses a time only after a date
            moments = self._pack_texts(_map_non_null("1970-01-01 {}".format, texts))
            return moments.cast(arrow.timestamp(kind.unit))
        return self._pack_texts(texts)

    def _pack_texts(self, texts: Sequence[str | None]) -> Any:
        encoded = [None if text is None else text.encode() for text in texts]
        return self._pack_bytes(encoded).view(self._arrow.large_string())

    def _pack_bytes(self, values: Sequence[Any]) -> Any:
        validity, filled = _split_nulls(values, b"")
        offsets = array.array("q", itertools.accumulate(map(len, filled), initial=0))
        return self._wrap("large_binary", len(values), [validity, offsets, b"".join(filled)])

    def _pack_numbers(self, values: Sequence[Any], code: str) -> Any:
        validity, filled = _split_nulls(values, 0)
        return self._wrap(_TYPE_CODES[code], len(values), [validity, array.array(code, filled)])

    def _wrap(self, name: str, length: int, buffers: Sequence[Any]) -> Any:
        arrow = self._arrow
        wrapped = [None if buffer is None else arrow.py_buffer(buffer) for buffer in buffers]
        return arrow.Array.from_buffers(arrow.type_for_alias(name), length, wrapped)


def _split_nulls(values: Sequence[Any], filler: object) -> tuple[bytes | None, Sequence[Any]]:
    """Return Arrow's validity bitmap, and the values with ``filler`` in place of each null.

    The bitmap is None if there are no nulls.
    """
    if None not in values:
        return None, values
    validity = np.packbits([value is not None for value in values], bitorder="little").tobytes()
    return validity, [filler if value is None else value for value in values]
