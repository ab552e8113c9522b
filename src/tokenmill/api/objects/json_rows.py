"""Store rows that have no column types, such as a list of dicts, as a JSON Lines file.

Equal rows give the same bytes, and so the same digest, in every process.
"""

import datetime
import decimal
import hashlib
import math
import sys
from collections.abc import Callable, Iterable, Iterator, Mapping
from pathlib import Path
from typing import Any

import numpy as np
import orjson

from tokenmill.api.objects.store import ObjectFiles
from tokenmill.config.yaml_values import name_type
from tokenmill.errors import InputError

_JSON_OPTIONS = orjson.OPT_APPEND_NEWLINE | orjson.OPT_NON_STR_KEYS


def describe_rows(read_rows: Callable[[], Iterable[Any]], keyword: str, name: str) -> ObjectFiles:
    """Describe the file ``NAME.jsonl`` that rows are stored as.

    Raises:
        InputError: there are no rows, or a value has no form in JSON.
    """
    digest = hashlib.sha256(f"{name}\n".encode())
    for line in _encode_rows(read_rows(), keyword):
        digest.update(line)

    def write(path: Path) -> None:
        with path.open("wb") as file:
            file.writelines(_encode_rows(read_rows(), keyword))

    return ObjectFiles(keyword=keyword, name=f"{name}.jsonl", digest=digest.hexdigest(), write=write)


def build_empty_error(where: str) -> InputError:
    """Return the error for a table without rows."""
    return InputError("the table has no rows", where=where, expected="at least one row")


def _encode_rows(rows: Iterable[Any], where: str) -> Iterator[bytes]:
    index = -1
    for index, row in enumerate(rows):
        if not isinstance(row, Mapping):
            raise InputError("a row is not a dict", where=f"{where}, row {index}", got=name_type(row))
        try:
            yield _encode_row(dict(row))
        except orjson.JSONEncodeError:
            raise _unstorable_row_error(row, f"{where}, row {index}") from None
    if index < 0:
        raise build_empty_error(where)


def _encode_row(row: dict[Any, Any]) -> bytes:
    line = orjson.dumps(row, _to_json, _JSON_OPTIONS)
    if b"null" not in line:  # orjson writes an infinite number as null
        return line
    return orjson.dumps(
        _spell_infinities(row), lambda value: _spell_infinities(_to_json(value)), _JSON_OPTIONS
    )


def _spell_infinities(value: Any) -> Any:
    """Replace infinite numbers with the strings "inf" and "-inf", as the readers of files do.

    >>> _spell_infinities({"scores": [1.5, -math.inf]})
    {'scores': [1.5, '-inf']}
    """
    if isinstance(value, dict):
        return {key: _spell_infinities(item) for key, item in value.items()}
    if isinstance(value, list | tuple):
        return [_spell_infinities(item) for item in value]
    return str(value) if isinstance(value, float) and math.isinf(value) else value


def _unstorable_row_error(row: Mapping[Any, object], where: str) -> InputError:
    """Return the error for a row that JSON cannot hold, naming the column at fault."""
    got = ""
    for column, value in row.items():
        try:
            orjson.dumps({column: value}, _to_json, _JSON_OPTIONS)
        except orjson.JSONEncodeError as error:
            where += f", column {column!r:.60}"
            got = str(error)
            break
    return InputError(
        "a value cannot be stored as JSON",
        where=where,
        expected="strings, numbers, booleans, dates, lists and dicts",
        got=got,
        fix="convert the column, or remove it",
    )


def _to_json(value: Any) -> object:
    """Convert a value that orjson cannot serialize into one that it can.

    NaN needs no conversion, since orjson writes it as null.
    """
    pandas = sys.modules.get("pandas")
    if pandas and (value is pandas.NA or value is pandas.NaT):
        return None
    if isinstance(value, datetime.date):
        return value.isoformat()
    if isinstance(value, decimal.Decimal | datetime.timedelta | Path):
        return str(value)
    if isinstance(value, Mapping):
        return dict(value)
    if hasattr(value, "tolist"):  # the numbers and arrays of NumPy and torch
        return _convert_numpy(value) if isinstance(value, np.ndarray | np.generic) else value.tolist()
    raise TypeError


def _convert_numpy(value: Any) -> object:
    """Convert a NumPy value. ``tolist`` alone turns a date into nanoseconds, and 0.7 into 0.699999988."""
    kind = value.dtype.kind
    if value.dtype in (np.float16, np.float32):
        return value.astype(str).astype(np.float64).tolist()
    if kind not in "mM":
        return value.tolist()
    if value.ndim:
        return list(value)
    is_too_fine = isinstance(value.tolist(), int)  # Python's dates and durations have only microseconds
    if not is_too_fine:
        return value.tolist()
    rounded = value.astype(f"{kind}8[us]")
    return rounded.tolist() if rounded == value else str(value)
