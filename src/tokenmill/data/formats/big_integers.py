"""Keep the digits of JSON integers beyond 64 bits, which orjson would round when it reads, and cannot write.

A document holds such an integer as a string. Its ``RowLayout`` records the path to each of these strings, so
that a table gets the integers back.

>>> stored, paths = store_big_integers({"ids": [1, 2**64]})
>>> stored, paths
({'ids': [1, '18446744073709551616']}, ('["ids",1]',))
>>> restore_big_integers(stored, paths)
{'ids': [1, 18446744073709551616]}
"""

import contextlib
import re
from collections.abc import Sequence
from typing import Any

import numpy as np
import orjson

from tokenmill.data.formats.text_cells import Address, replace_cells

_INTEGERS = range(-(1 << 63), 1 << 64)
_LONG_INTEGER = re.compile(rb"-9\d{18}|[-:,\[\s]\d{20}")
"""Matches an integer that may be beyond 64 bits, with the byte before it. It may be within a string."""
_DIGITS = re.compile(r"-?[1-9][0-9]*")
_IS_DIGIT = np.isin(np.arange(256), list(b"0123456789"))
_MAY_PRECEDE_INTEGER = np.isin(np.arange(256), list(b"-:,[ \t\r\n"))


def may_have_big_integer(data: bytes) -> bool:
    """Return whether JSON text may have an integer beyond 64 bits.

    A search with the regular expression would take longer than parsing, so NumPy finds the few candidates.
    """
    # Any 19 digits fill four aligned words of four bytes, and the upper half of a digit's byte is 3.
    words = np.frombuffer(data, np.uint32, len(data) // 4)
    has_4_digits = words & 0xF0F0F0F0 == 0x30303030
    has_8_digits = has_4_digits[:-1] & has_4_digits[1:]
    starts = 4 * np.flatnonzero(has_8_digits[:-2] & has_8_digits[2:])
    if not len(starts):
        return False
    # Step back to the first digit, and leave out the decimals of floats and the many ids of 19 digits.
    text = np.frombuffer(data, np.uint8)
    for _ in range(3):
        starts -= _IS_DIGIT[text[starts - 1]]
    before = text[starts - 1]
    is_long = _IS_DIGIT[text.take(starts + 19, mode="clip")] | (before == ord("-"))
    candidates = starts[_MAY_PRECEDE_INTEGER[before] & is_long]
    return any(_LONG_INTEGER.match(data, start - 1) for start in candidates.tolist())


def store_big_integers(value: Any) -> tuple[Any, tuple[str, ...]]:
    """Return a JSON value with its integers beyond 64 bits as strings, and the JSON of the path to each."""
    paths: list[str] = []

    def convert(item: Any, address: Address) -> Any:
        if isinstance(item, dict):
            return {key: convert(inner, (*address, key)) for key, inner in item.items()}
        if isinstance(item, list | tuple):
            return [convert(inner, (*address, index)) for index, inner in enumerate(item)]
        if type(item) is int and item not in _INTEGERS:
            paths.append(orjson.dumps(address).decode())
            return str(item)
        return item

    with contextlib.suppress(orjson.JSONEncodeError):
        orjson.dumps(value)  # a quick test, since it fails for such integers
        return value, ()
    return convert(value, ()), tuple(paths)


def restore_big_integers(row: dict[str, Any], paths: Sequence[str]) -> dict[str, Any]:
    """Return a row with integers in place of the strings at ``paths``, unless a block has changed them."""
    edits: dict[Address, int] = {}
    for path in paths:
        with contextlib.suppress(LookupError, TypeError, ValueError):
            address = tuple(orjson.loads(path))
            cell: Any = row
            for step in address:
                cell = cell[step]
            if _DIGITS.fullmatch(cell):
                edits[address] = int(cell)
    return replace_cells(row, edits) if edits else row
