"""Escape CSV cells that a spreadsheet program would run as formulas, and undo that when they are read.

The escape is an apostrophe before the cell (OWASP, "CSV Injection"). A text that looks like an escaped
cell gets one more, so that reading returns every text as it was:

>>> [escape_formula(text) for text in ("=1+1", "'=1+1", "-5", "'tis", "'-' is a dash")]
["'=1+1", "''=1+1", '-5', "'tis", "'-' is a dash"]
>>> unescape_formula("'=1+1"), unescape_formula("''=1+1")
('=1+1', "'=1+1")
"""

import re

_STARTS = ("=", "+", "-", "@", "\t", "\r")
_NUMBER = re.compile(r"[-+]([$£€¥]?[\d.,]+([eE][-+]?\d+)? ?[%$£€¥]?|inf)?")
"""Matches cells that need no escape: a number, an amount, or a lone sign for a missing value."""
_CALL = re.compile(r"[^\W\d][\d.]*+[\s\0]*+\(|![\w$']|'#")
"""Matches the call of a function, and a reference to another file in Excel or LibreOffice."""
_QUOTATION = re.compile(r"'(?:[-+=@]++\w*+'(?![\w!#])|[^']*+'\Z)")
"""Matches a cell whose first apostrophe is a quotation mark, as in ``'-' is a dash`` or ``'@anna hi'``."""
INNER_FORMULA = re.compile(r";[-=+@]")
"""Matches where a formula would start inside a cell if Excel separates cells by semicolons."""


def _is_formula(text: str) -> bool:
    return text.startswith(_STARTS) and not _NUMBER.fullmatch(text)


def escape_formula(text: str) -> str:
    """Prefix a cell with an apostrophe if a spreadsheet would treat it as a formula."""
    if not _is_formula(text.lstrip("'")) or _QUOTATION.match(text):
        return text
    # One apostrophe alone would be read as a part of the text if it opens a quotation.
    return f"''{text}" if _QUOTATION.match(f"'{text}") else f"'{text}"


def escape_call(text: str) -> str:
    """Escape a cell that was read from CSV, unless a spreadsheet cannot call anything with it.

    >>> [escape_call(text) for text in ("- apple", "@anna hi!", "+49 (0) 30", "-SUM(A1)", "=A1")]
    ['- apple', '@anna hi!', '+49 (0) 30', "'-SUM(A1)", "'=A1"]
    """
    if not text.startswith(_STARTS):
        return escape_formula(text)
    starts_program = "|" in text and "!" in text  # Dynamic Data Exchange, as in +cmd|' /C calc'!A0
    if text.lstrip().startswith("=") or starts_program or _CALL.search(text):
        return escape_formula(text)
    return text


def unescape_formula(cell: str) -> str:
    """Return the text for which ``escape_formula`` gives a cell, or else the cell itself."""
    if not cell.startswith("'"):
        return cell
    return next((text for text in (cell[1:], cell[2:]) if escape_formula(text) == cell), cell)
