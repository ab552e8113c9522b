"""The cells of an Excel workbook as text, with their currency, percent sign and leading zeros."""

import contextlib
import datetime
import io
import re
from collections.abc import Iterator
from decimal import Decimal
from typing import Any

from tokenmill.base.deferred import lazy_pattern
from tokenmill.data.extraction.office.markup import RAISED_END, RAISED_START
from tokenmill.native import optional

__all__: list[str] = []

_ESCAPE = lazy_pattern(r"_x(00[01][0-9A-Fa-f])_")
"""Excel's spelling of a control character, such as a carriage return, which openpyxl leaves as it is."""
_RAISED = lazy_pattern(f"{RAISED_START}([^{RAISED_END}]*){RAISED_END}")
_CURRENCY = lazy_pattern(r'\[\$[^-\]]|(?<![\[_])[$£¥\u20a0-\u20c0]|"\s?[A-Z]{3}\s?"')
_FORMAT_MARKUP = lazy_pattern(r'\[\$([^-\]]*)[^\]]*\]|"([^"]*)"|\\(.)|\[[^\]]*\]|[_*].')
"""In a number format: a currency, quoted and escaped text, which are shown; colours and padding."""
_AMOUNT = lazy_pattern(r"([^#0?]*)([#0,]*[#0])(?:\.(0*)#*)?([^#0?,%]*)")


def read_sparse_sheets(content: bytes) -> Iterator[tuple[str, list[dict[int, str]]]]:
    """Yield the name of each visible sheet, and its rows that have values, as column -> text."""
    load = optional("openpyxl", "Excel files").load_workbook
    with contextlib.closing(load(io.BytesIO(content), read_only=True, data_only=True)) as workbook:
        for sheet in workbook.worksheets:
            if sheet.sheet_state != "visible":
                continue
            sheet.reset_dimensions()  # or every row would be as wide as the widest
            rows = (
                {
                    cell.column: format_cell(cell, keeps_currency=True)
                    for cell in row
                    if cell.value is not None
                }
                for row in filter(None, sheet.rows)
            )
            yield sheet.title, list(filter(None, rows))


def format_cell(cell: Any, keeps_currency: bool) -> str:
    """Return a cell's value: dates as in ISO 8601, and numbers with the 15 digits that Excel keeps."""
    value = cell.value
    if value is None:
        return ""
    if isinstance(value, bool):
        return str(value).upper()
    if isinstance(value, int | float):
        money = _format_money(value, cell.number_format) if keeps_currency else ""
        return money or _format_number(value, cell.number_format)
    if isinstance(value, datetime.datetime) and value.time() == datetime.time():
        return value.date().isoformat()
    text = _RAISED.sub(_format_raised, str(value).replace(RAISED_END + RAISED_START, ""))
    return _ESCAPE.sub(lambda match: chr(int(match[1], 16)), text)


def _format_raised(match: re.Match[str]) -> str:
    """Return an exponent with a caret; other raised text, as in 1st, needs none."""
    return f"^{match[1]}" if any(map(str.isdigit, match[1])) else match[1]


def _format_money(value: float, number_format: str) -> str:
    """Return an amount with its currency and decimal places, but not rounded; empty for another format."""
    positive = number_format.partition(";")[0]
    if not _CURRENCY.search(positive):
        return ""
    match = _AMOUNT.fullmatch(_FORMAT_MARKUP.sub(lambda markup: "".join(markup.groups("")), positive))
    if match is None:
        return ""
    before, digits, zeros, after = match.groups("")
    whole, _, decimals = format(Decimal(f"{abs(value):.15g}"), ",f" if "," in digits else "f").partition(".")
    whole = whole.zfill(digits.count("0"))  # the format of a code, such as "INV"0000, looks like a currency
    amount = f"{whole}.{decimals.ljust(len(zeros), '0')}".rstrip(".")
    return f"{'-' if value < 0 else ''}{before.lstrip()}{amount}{after.rstrip()}"


def _format_number(value: float, number_format: str) -> str:
    """Return a number with its percent sign or leading zeros, but not rounded as the cell shows it."""
    if number_format.endswith("%"):
        return f"{100 * value:.15g}%"
    if not isinstance(value, int):
        return f"{value:.15g}"
    has_zeros = re.fullmatch("0+", number_format)  # as for postal codes
    return str(value).zfill(len(number_format) if has_zeros else 0)
