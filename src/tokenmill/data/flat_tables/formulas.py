"""Texts in CSV that a spreadsheet program would run as formulas (OWASP, "CSV Injection")."""

import re

__all__: list[str] = []

_STARTS = ("=", "+", "-", "@", "\t", "\r")
_NUMBER = re.compile(r"[-+]([$£€¥]?[\d.,]+([eE][-+]?\d+)? ?[%$£€¥]?|inf)?")
"""A number, an amount, or a sign alone, which often marks a missing value."""
INNER_FORMULA = re.compile(r";[-=+@]")
"""The start of a formula within a text, if Excel separates cells by semicolons."""


def escape_formula(text: str) -> str:
    """Return a cell with an apostrophe before it, if it would be taken for a formula."""
    if text.startswith(_STARTS) and not _NUMBER.fullmatch(text):
        return f"'{text}"
    return text
