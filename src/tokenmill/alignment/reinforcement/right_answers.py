"""Read a row's right answers or tests in the form that a checker takes.

A *checker* is a built-in rule that grades a sampled answer, such as ``boxed`` or ``python``.

Only texts and numbers are accepted as answers. Other values raise an error instead of being turned into text.
"""

from collections.abc import Mapping
from decimal import Decimal
from typing import Any

from tokenmill.evaluation.grading.answers import PYTHON
from tokenmill.evaluation.grading.program_tests import tests_as_text

_ABSENT = object()


def has_column(row: Mapping[str, Any], column: str) -> bool:
    """Return whether a row has a column, even if it is null. Dots in the name select nested fields."""
    return _find_value(row, column) is not _ABSENT


def read_right_answers(row: Mapping[str, Any], column: str, checker: str) -> tuple[str, ...]:
    """Return a row's right answers, or its tests for the python checker.

    Raises:
        ValueError: the column has a value of an unsupported type.
    """
    value = _find_value(row, column)
    if value is None or value is _ABSENT:
        return ()
    if checker == PYTHON:
        tests = tests_as_text(value, row)
        return (tests,) if tests else ()
    texts = []
    answers = value if isinstance(value, list) else [value]
    for answer in answers:
        if isinstance(answer, float):  # tables with gaps store 72 as 72.0
            texts.append(f"{Decimal(str(answer)):f}".removesuffix(".0"))
        elif isinstance(answer, str | int):
            texts.append(str(answer))
        elif answer is not None:
            raise ValueError(f"{type(answer).__name__} {answer!r:.100}")
    return tuple(filter(None, texts))


def _find_value(row: Mapping[str, Any], column: str) -> Any:
    """Return a column's value, or ``_ABSENT``. A name that is not a key of the row is a dotted path."""
    value: Any = row
    keys = [column] if column in row else column.split(".")
    for key in keys:
        value = value.get(key, _ABSENT) if isinstance(value, Mapping) else _ABSENT
    return value
