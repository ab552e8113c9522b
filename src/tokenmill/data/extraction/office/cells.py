"""Format the cells of an Excel workbook as text, keeping currency, percent signs and leading zeros.

``workbook`` calls these functions while it parses a sheet.
"""

import datetime
import functools
from decimal import Decimal

from tokenmill.base.deferred import lazy_pattern

_ESCAPE = lazy_pattern(r"_x(00[01][0-9A-Fa-f])_")
"""Excel's spelling of a control character, such as a carriage return."""
_CURRENCY = lazy_pattern(r'\[\$[^-\]]|(?<![\[_])[$£¥\u20a0-\u20c0]|"\s?[A-Z]{3}\s?"')
"""Matches a currency in a number format: ``[$EUR]``, a currency symbol, or a quoted code."""
_FORMAT_MARKUP = lazy_pattern(r'\[\$([^-\]]*)[^\]]*\]|"([^"]*)"|\\(.)|\[[^\]]*\]|[_*].')
"""Matches the markup in a number format.

The groups capture what Excel shows: a currency, quoted text and an escaped character. Colours and padding
match without a group.
"""
_AMOUNT = lazy_pattern(r"([^#0?]*)([#0,]*[#0])(?:\.(0*)#*)?([^#0?,%]*)")
"""Splits a number format into its prefix, integer digits, fixed decimal places and suffix."""
_FORMATTED_NUMBER = lazy_pattern(r"(?P<sign>-?)\D*(?P<digits>\d[\d,]*(\.\d+)?(e[-+]\d+)?)\D*")
"""Matches a result of ``format_number``, possibly with a currency or a percent sign."""


def unescape_text(text: str) -> str:
    """Return a cell's text with its control characters decoded."""
    return _ESCAPE.sub(lambda match: chr(int(match[1], 16)), text) if "_x" in text else text


def format_raised(text: str) -> str:
    """Return a superscript with a leading caret if it has a digit.

    Any other superscript, such as the "st" of "1st", is not an exponent and gets no caret.
    """
    return f"^{text}" if any(map(str.isdigit, text)) else text


def format_date(value: datetime.date | datetime.time | datetime.timedelta) -> str:
    """Return a date, a time or a duration as text. Dates are in ISO 8601, without the time at midnight."""
    if isinstance(value, datetime.datetime) and value.time() == datetime.time():
        return value.date().isoformat()
    return str(value)


def format_number(value: float, number_format: str) -> str:
    """Return a number with the currency, percent sign or leading zeros of its format.

    It is not rounded to its format, and has the 15 significant digits that Excel keeps.
    """
    if amount_parts := _split_money_format(number_format):
        return _format_money(value, *amount_parts)
    if number_format.endswith("%"):
        return f"{100 * value:.15g}%"
    if not isinstance(value, int):
        return f"{value:.15g}"
    has_zeros = not number_format.strip("0")  # as for postal codes
    return str(value).zfill(len(number_format) if has_zeros else 0)


def parse_formatted_number(text: str) -> Decimal | None:
    """Return the number that ``format_number`` has turned into a text, or None for a date or a boolean."""
    match = _FORMATTED_NUMBER.fullmatch(text)
    if match is None:
        return None
    number = Decimal(match["sign"] + match["digits"].replace(",", ""))
    return number / 100 if text.endswith("%") else number


@functools.lru_cache(maxsize=1024)
def _split_money_format(number_format: str) -> tuple[str, ...]:
    """Return the parts of ``_AMOUNT``, or nothing if ``number_format`` is not a simple currency format."""
    positive_format = number_format.partition(";")[0]
    if not _CURRENCY.search(positive_format):
        return ()
    match = _AMOUNT.fullmatch(_FORMAT_MARKUP.sub(lambda markup: "".join(markup.groups("")), positive_format))
    return match.groups("") if match else ()


def _format_money(value: float, prefix: str, digits: str, decimal_zeros: str, suffix: str) -> str:
    """Return an amount with the currency and at least the decimal places of its format."""
    integer_part, _, decimals = format(
        Decimal(f"{abs(value):.15g}"), ",f" if "," in digits else "f"
    ).partition(".")
    # Keep leading zeros, since the format of a code, such as "INV"0000, looks like a currency format.
    integer_part = integer_part.zfill(digits.count("0"))
    amount = f"{integer_part}.{decimals.ljust(len(decimal_zeros), '0')}".rstrip(".")
    return f"{'-' if value < 0 else ''}{prefix.lstrip()}{amount}{suffix.rstrip()}"
