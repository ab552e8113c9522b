"""Metadata that writers accept: the parsers of input files admit more than ``document.to_line`` can write."""

from typing import Any

import orjson

__all__: list[str] = []

_INTEGERS = range(-(1 << 63), 1 << 64)


def make_writable(metadata: dict[str, Any]) -> dict[str, Any]:
    """Return metadata whose integers beyond 64 bits are floats, as the strict parser of JSON reads them.

    >>> make_writable({"sizes": [2**64 - 1, 2**64, 10**400]})
    {'sizes': [18446744073709551615, 1.8446744073709552e+19, None]}

    Raises:
        orjson.JSONEncodeError: it is nested too deeply, or a value has no form in JSON.
        RecursionError: it is nested too deeply even for Python.
    """
    try:
        orjson.dumps((metadata,))  # a document's line adds one level
    except orjson.JSONEncodeError:
        metadata = _round_integers(metadata)
        orjson.dumps((metadata,))
    return metadata


def has_huge_number(value: Any) -> bool:
    """Return whether a JSON value has a number that was or will be rounded if it was given as an integer."""
    if isinstance(value, dict):
        for item in value.values():  # noqa: SIM110 - every row passes here, and a generator is slower
            if type(item) is not str and has_huge_number(item):
                return True
        return False
    if isinstance(value, list):
        return any(map(has_huge_number, value))
    if type(value) is float:
        return value.is_integer() and not _INTEGERS.start < value < _INTEGERS.stop
    return type(value) is int and value not in _INTEGERS


def _round_integers(value: Any) -> Any:
    if isinstance(value, dict):
        return {key: _round_integers(item) for key, item in value.items()}
    if isinstance(value, list | tuple):
        return [_round_integers(item) for item in value]
    if type(value) is not int or value in _INTEGERS:
        return value
    try:
        return float(value)
    except OverflowError:
        return None  # as Infinity is read
