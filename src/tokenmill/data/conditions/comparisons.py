"""Compare a cell with the values in a condition, for the ``where`` block.

The type of the condition's values decides how the cell is read:

    value          cells that can be compared with it
    3, 0.5         numbers, and texts that spell one: 007, 1.10, 6%, $1,446.18, and the decimals of Parquet
    true           booleans, and the texts true and false in any case
    '2024-01-31'   dates and times in ISO 8601
    'de'           texts, and every cell of CSV and Excel as the file spells it
    '50%'          like a text with = and in, and otherwise like the number 0.5

So no result depends on the type that a reader has inferred from the first rows of a CSV file.
"""

import contextlib
import math
import operator
import struct
from collections.abc import Callable, Iterable, Mapping
from datetime import datetime
from decimal import Decimal
from typing import Any

from tokenmill.base.deferred import lazy_pattern
from tokenmill.data.conditions.columns import Cell
from tokenmill.data.conditions.number_texts import is_number_like, parse_amount, sorts_by_letters
from tokenmill.data.conditions.syntax import NUMBER, ColumnTest
from tokenmill.data.extraction.office.cells import parse_formatted_number
from tokenmill.data.formats.cells import cell_parser

_ORDERINGS: Mapping[str, Callable[[Any, Any], bool]] = {
    "<": operator.lt,
    "<=": operator.le,
    ">": operator.gt,
    ">=": operator.ge,
}
_NUMBER = lazy_pattern(rf"{NUMBER}|[-+]?(?ai:inf|infinity)")
_DATE = lazy_pattern(r"[0-9]{4}-[0-9]{2}-[0-9]{2}")
_NARROW_FLOATS = {"float": "f", "halffloat": "e"}
"""Maps Arrow's names of the floats below double precision to their ``struct`` format codes."""
_parse_boolean = cell_parser(["true"])
"""Turns the text of a cell into a boolean, or into None if the text marks a missing value."""


class WrongTypeError(Exception):
    """A cell cannot be compared with the values of a test. The argument says what the test needs."""


Comparison = Callable[[Cell], bool | None]
"""A function that tests a cell, and returns None (unknown) if the cell is null.

It raises ``WrongTypeError`` for a cell that cannot be compared.
"""


def build_comparison(test: ColumnTest) -> Comparison:
    """Return the function that applies a test to a cell."""
    if not test.values:
        return is_null
    if isinstance(test.values[0], bool):
        return _compare_booleans(test)
    if isinstance(test.values[0], Decimal):
        return _compare_numbers(test)
    if test.operator != "=" and not _NUMBER.fullmatch(test.values[0]):
        amount = parse_amount(test.values[0])
        if amount is not None:
            return _compare_numbers(ColumnTest(test.column, test.operator, (amount,)))
    parsed_times = [time for value in test.values if (time := _parse_time(str(value)))]
    return (
        _compare_times(test, parsed_times) if len(parsed_times) == len(test.values) else _compare_texts(test)
    )


def is_null(cell: Cell) -> bool:
    """Return whether a cell is null or NaN, or is empty in a file without types."""
    if cell.spelling == "":
        return True
    if cell.value is None:  # a stored row of CSV may have null for infinity
        return not _NUMBER.fullmatch(cell.spelling or "")
    return isinstance(cell.value, float) and math.isnan(cell.value)


def _build_predicate(test: ColumnTest, values: Iterable[Any]) -> Callable[[Any], bool]:
    """Return a function that applies the test's operator to a value.

    ``values`` are the test's values, already converted to the type that is compared.
    """
    if test.operator == "=":
        return frozenset(values).__contains__
    [limit] = values
    ordering = _ORDERINGS[test.operator]
    return lambda value: ordering(value, limit)


def _read_text(cell: Cell) -> str | None:
    if cell.spelling is not None:
        return cell.spelling
    return cell.value if isinstance(cell.value, str) else None


def _is_missing(cell: Cell) -> bool:
    """Return whether a cell that should be a number, a boolean or a time is null, or a text such as n/a."""
    text = _read_text(cell)
    return is_null(cell) or (text is not None and _parse_boolean(text.strip()) is None)


def _round_float(number: float, declared_type: str) -> float:
    """Round a number to a column's float precision, so that 0.7 equals the 0.7 in that column."""
    code = _NARROW_FLOATS[declared_type]
    with contextlib.suppress(OverflowError):
        return float(struct.unpack(code, struct.pack(code, number))[0])
    return number


def _compare_numbers(test: ColumnTest) -> Comparison:
    # Integers and decimals are compared exactly, since a float cannot distinguish all 64-bit ids.
    test_exactly = _build_predicate(test, test.values)
    floats = [float(value) for value in test.values]
    test_double = _build_predicate(test, floats)
    narrow_tests = {
        name: _build_predicate(test, [_round_float(number, name) for number in floats])
        for name in _NARROW_FLOATS
    }

    def compare(cell: Cell) -> bool | None:
        value = cell.value
        if isinstance(value, int) and not isinstance(value, bool):
            return test_exactly(value)
        if isinstance(value, float) and not math.isnan(value):
            return narrow_tests.get(cell.declared_type, test_double)(value)
        text = (_read_text(cell) or "").strip()
        if _NUMBER.fullmatch(text):
            return test_exactly(Decimal(text))
        amount = parse_formatted_number(text) if cell.has_number_format else parse_amount(text)
        if amount is not None:
            return test_exactly(amount)
        if _is_missing(cell):
            return None
        raise WrongTypeError("a number")

    return compare


def _compare_booleans(test: ColumnTest) -> Comparison:
    test_value = _build_predicate(test, test.values)

    def compare(cell: Cell) -> bool | None:
        value = _parse_boolean(cell.value.strip()) if isinstance(cell.value, str) else cell.value
        if isinstance(value, bool):
            return test_value(value)
        if _is_missing(cell):
            return None
        raise WrongTypeError("true or false")

    return compare


def _parse_time(text: str) -> datetime | None:
    if _DATE.match(text):
        with contextlib.suppress(ValueError):
            return datetime.fromisoformat(text)
    return None


def _compare_times(test: ColumnTest, times: list[datetime]) -> Comparison:
    # Unless both sides have a time zone, the times are compared as they are written.
    test_written = _build_predicate(test, [time.replace(tzinfo=None) for time in times])
    test_instant = _build_predicate(test, times)
    has_zones = all(time.tzinfo for time in times)

    def compare(cell: Cell) -> bool | None:
        time = _parse_time((_read_text(cell) or "").strip())
        if time is None:
            if _is_missing(cell):
                return None
            raise WrongTypeError("a date such as 2024-01-31, or a time such as 2024-01-31 12:00:00")
        if has_zones and time.tzinfo:
            return test_instant(time)
        return test_written(time.replace(tzinfo=None))

    return compare


def _compare_texts(test: ColumnTest) -> Comparison:
    test_value = _build_predicate(test, test.values)
    limit = str(test.values[0])
    may_order_numbers = test.operator != "=" and is_number_like(limit)

    def compare(cell: Cell) -> bool | None:
        if cell.spelling and test.operator == "=":
            return test_value(cell.spelling)
        if is_null(cell):
            return None
        # Refuse to order numbers as texts, where "10" would come before "3".
        if not isinstance(cell.value, str) or cell.declared_type.startswith("decimal"):
            raise WrongTypeError("a text")
        if may_order_numbers and not sorts_by_letters(cell.value, limit) and is_number_like(cell.value):
            raise WrongTypeError(f"a text that can be ordered against {limit!r} letter by letter")
        return test_value(cell.value)

    return compare
