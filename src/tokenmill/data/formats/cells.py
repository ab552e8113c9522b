"""Infer numbers, booleans and nulls in CSV cells, so that they match JSON of the same rows.

The readers of CSV and Excel parse cells with this module, and the table writers format them again. A column
is numeric if all its non-missing cells are. Only the notation that programs and spreadsheets write counts, so
007 and 1.10 remain strings.
"""

import contextlib
import json
import re
from collections.abc import Callable, Sequence
from typing import Any

CellParser = Callable[[str], Any]
"""A function that converts the text of a cell to its value."""
HEXADECIMAL = re.compile(r"(?:[0-9a-f]{2})+")
"""Matches a stored binary cell that is in hexadecimal. Any other text is the UTF-8 of the bytes."""
_INTEGER = re.compile(r"-?(0|[1-9]\d{0,17})")
_EXPONENT = re.compile(r"-?\d(\.\d+)?[eE][-+]\d{2,3}")
_BOOLEANS = {"true": True, "false": False}
_MISSING = frozenset(
    {"", "na", "n/a", "#n/a", "#na", "<na>", "nan", "-nan", "null", "none"}
    | {"#div/0!", "#ref!", "#name?", "#value!", "#num!", "#null!"}
)
"""Missing-value markers of data frames and spreadsheets, in lower case."""
_INFINITE = frozenset({"inf", "-inf", "infinity", "-infinity"})
"""These cells of a numeric column stay texts, since JSON has no such number. Conditions compare them."""
_UNTYPED = _MISSING | _INFINITE


def cell_parser(cells: Sequence[str], has_decimal_comma: bool = False) -> CellParser:
    """Return a parser for a column, whose type is inferred from the sample ``cells``.

    With ``has_decimal_comma``, 4,5 is a number.

    >>> [cell_parser(["7", "1.5", "n/a"])(cell) for cell in ("7", "1.5", "n/a")], cell_parser(["07"])("07")
    ([7, 1.5, None], '07')
    """
    filled = [cell for cell in cells if cell.lower() not in _UNTYPED]
    for parse in (_parse_number, _parse_number_with_comma, _parse_boolean):
        if parse is _parse_number_with_comma and not has_decimal_comma:
            continue
        # A parser returns a cell that it cannot convert as a string.
        if filled and not any(isinstance(parse(cell), str) for cell in filled):
            return parse
    return lambda cell: cell or None


def _parse_number(cell: str) -> Any:
    """Return a cell as a number, as None if it marks a missing value, or else unchanged."""
    if _INTEGER.fullmatch(cell):
        return int(cell)
    if cell.lower() in _MISSING:
        return None
    if cell.lower() in _INFINITE:
        return cell
    try:
        number = float(cell)
    except ValueError:
        return cell
    return number if repr(number) == cell or _EXPONENT.fullmatch(cell) else cell


def _parse_number_with_comma(cell: str) -> Any:
    """Parse a cell like ``_parse_number``, but also accept a decimal comma."""
    value = _parse_number(cell.replace(",", "."))
    return cell if isinstance(value, str) else value


def _parse_boolean(cell: str) -> Any:
    """Return a cell as a boolean, as None if it marks a missing value, or else unchanged."""
    return None if cell.lower() in _UNTYPED else _BOOLEANS.get(cell.lower(), cell)


def format_cell(value: Any) -> str:
    """Format a value as a CSV cell. Lists and objects become JSON."""
    if type(value) is str:
        return value
    if value is None:
        return ""
    if isinstance(value, (bool, list, tuple, dict)):
        return json.dumps(value, ensure_ascii=False)
    return str(value)


def parse_exactly(cell: str) -> Any:
    """Return a cell as a number, boolean or null if that loses nothing, and else unchanged.

    >>> [parse_exactly(cell) for cell in ("-5", "TRUE", "", "007", "1.50", "n/a")]
    [-5, True, None, '007', '1.50', 'n/a']
    """
    value = _parse_number(cell)
    if isinstance(value, str):
        return _BOOLEANS.get(cell.lower(), cell)
    return value if format_cell(value) == cell else cell


def is_spelling_of(cell: str, value: Any) -> bool:
    """Return whether a reader could have parsed ``cell`` as ``value``."""
    readings = [_parse_number_with_comma(cell), _parse_boolean(cell)]
    with contextlib.suppress(ValueError):
        readings.append(json.loads(cell))
    return value in readings
