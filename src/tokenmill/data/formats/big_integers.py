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

__all__: list[str] = []

_INTEGERS = range(-(1 << 63), 1 << 64)
_LONG_INTEGER = re.compile(rb"[:,\[]\s*+(?:-\d{19}|\d{20})\d*+\s*+[,\]}]")
"""Matches an integer that may be beyond 64 bits. It also matches such a text within a string."""
_DIGITS = re.compile(r"-?[1-9][0-9]*")


def may_have_big_integer(data: bytes) -> bool:
    """Return whether JSON text may have an integer beyond 64 bits."""
    # Most texts have no run of so many digits, and this test is much faster than the regular expression.
    is_digit = (np.frombuffer(data, np.uint8) - ord("0") < 10).tobytes()
    if b"\1" * 19 not in is_digit:
        return False
    may_be_big = b"\1" * 20 in is_digit or b"-9" in data  # many ids have 19 digits, and fit
    return may_be_big and _LONG_INTEGER.search(data) is not None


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
