"""Format the cells of an Excel workbook as text, keeping currency, percent signs and leading zeros.

The ``xlsx`` reader uses this module, and so does ``documents`` for a workbook that is too large for anydoc.
Both read the workbook with openpyxl.
"""

import contextlib
import datetime
import io
import re
from collections.abc import Iterator
from decimal import Decimal
from typing import Any

from tokenmill.base.deferred import lazy_pattern
from tokenmill.base.extras import optional
from tokenmill.data.extraction.office.markup import RAISED_END, RAISED_START

_ESCAPE = lazy_pattern(r"_x(00[01][0-9A-Fa-f])_")
"""Excel's spelling of a control character, such as a carriage return, which openpyxl leaves as it is."""
_RAISED = lazy_pattern(f"{RAISED_START}([^{RAISED_END}]*){RAISED_END}")
_CURRENCY = lazy_pattern(r'\[\$[^-\]]|(?<![\[_])[$£¥\u20a0-\u20c0]|"\s?[A-Z]{3}\s?"')
"""Matches a currency in a number format: ``[$EUR]``, a currency symbol, or a quoted code."""
_FORMAT_MARKUP = lazy_pattern(r'\[\$([^-\]]*)[^\]]*\]|"([^"]*)"|\\(.)|\[[^\]]*\]|[_*].')
"""Matches the markup in a number format.

The groups capture what Excel shows: a currency, quoted text and an escaped character. Colours and padding
match without a group.
"""
_AMOUNT = lazy_pattern(r"([^#0?]*)([#0,]*[#0])(?:\.(0*)#*)?([^#0?,%]*)")
"""Splits a number format into its prefix, integer digits, fixed decimal places and suffix."""


def read_sparse_sheets(content: bytes) -> Iterator[tuple[str, list[dict[int, str]]]]:
    """Yield the name and the non-empty rows of each visible sheet.

    A row maps column numbers to the texts of its cells.
    """
    load = optional("openpyxl", "Excel files").load_workbook
    with contextlib.closing(load(io.BytesIO(content), read_only=True, data_only=True)) as workbook:
        for sheet in workbook.worksheets:
            if sheet.sheet_state != "visible":
                continue
            sheet.reset_dimensions()  # otherwise every row would be as wide as the widest
            rows = (
                {cell.column: format_cell(cell) for cell in row if cell.value is not None}
                for row in filter(None, sheet.rows)
            )
            yield sheet.title, list(filter(None, rows))


def format_cell(cell: Any) -> str:
    """Return a cell's value as text.

    Dates are written in ISO 8601, and numbers with the 15 significant digits that Excel keeps.
    """
    value = cell.value
    if value is None:
        return ""
    if isinstance(value, bool):
        return str(value).upper()
    if isinstance(value, int | float):
        return _format_money(value, cell.number_format) or _format_number(value, cell.number_format)
    if isinstance(value, datetime.datetime) and value.time() == datetime.time():
        return value.date().isoformat()
    text = _RAISED.sub(_format_raised, str(value).replace(RAISED_END + RAISED_START, ""))
    return _ESCAPE.sub(lambda match: chr(int(match[1], 16)), text)


def _format_raised(match: re.Match[str]) -> str:
    """Return a superscript with a leading caret if it has a digit.

    Any other superscript, such as the "st" of "1st", is not an exponent and gets no caret.
    """
    return f"^{match[1]}" if any(map(str.isdigit, match[1])) else match[1]


def _format_money(value: float, number_format: str) -> str:
    """Return an amount with the currency and the decimal places of its format, but not rounded.

    Returns "" if ``number_format`` is not a simple currency format.
    """
    positive_format = number_format.partition(";")[0]
    if not _CURRENCY.search(positive_format):
        return ""
    match = _AMOUNT.fullmatch(_FORMAT_MARKUP.sub(lambda markup: "".join(markup.groups("")), positive_format))
    if match is None:
        return ""
    prefix, digits, decimal_zeros, suffix = match.groups("")
    integer_part, _, decimals = format(
        Decimal(f"{abs(value):.15g}"), ",f" if "," in digits else "f"
    ).partition(".")
    # Keep leading zeros, since the format of a code, such as "INV"0000, looks like a currency format.
    integer_part = integer_part.zfill(digits.count("0"))
    amount = f"{integer_part}.{decimals.ljust(len(decimal_zeros), '0')}".rstrip(".")
    return f"{'-' if value < 0 else ''}{prefix.lstrip()}{amount}{suffix.rstrip()}"


def _format_number(value: float, number_format: str) -> str:
    """Return a number with the percent sign or leading zeros of its format, but not rounded."""
    if number_format.endswith("%"):
        return f"{100 * value:.15g}%"
    if not isinstance(value, int):
        return f"{value:.15g}"
    has_zeros = re.fullmatch("0+", number_format)  # as for postal codes
    return str(value).zfill(len(number_format) if has_zeros else 0)
