"""The control characters that carry a page's structure through its text, until ``layout`` resolves them.

Text that contains them is called *marked text* in this package. XML cannot hold these characters, so they
cannot come from a page itself. Exponents and inline code use the same marks as the extractor for web pages.
"""

import re

from tokenmill.data.extraction.fast.inline import CODE_MARK, SUBSCRIPT_MARK, SUPERSCRIPT_MARK

NOTHING = "\x0e"
"""Marks the place of removed markup, so that the apostrophes and spaces around it keep their meaning."""
BREAK = "\x0f"
"""A line break within a paragraph."""
ITEM = "\x10"
"""Precedes each of the signs of a list item: ``*``, ``#``, ``;`` or ``:``."""
HEADING = "\x11"
"""Starts a heading's line, and is followed by the heading's level."""
# The kinds of placeholders for a text on the ``Shelf``. A placeholder is its kind, an index and ``_END``.
LITERAL = "\x12"
"""Finished text."""
FORMULA = "\x13"
"""A formula in TeX."""
BLOCK = "\x14"
"""A table or a code listing."""
LOST = "\x15"
"""The name of a template or tag that could not be written."""
_END = "\x16"
FRACTION = "\x17"
"""Precedes a fraction, so that its digits are not joined to a whole number before it."""
PLACEHOLDER = re.compile(f"([{LITERAL}-{LOST}])([0-9]+){_END}")
BLOCK_PLACEHOLDER = re.compile(f"({BLOCK}[0-9]+{_END})")
LOST_PLACEHOLDER = re.compile(f"{LOST}([0-9]+){_END}")
FORMULA_LINE = re.compile(f"{FORMULA}([0-9]+){_END} ?([.,;]?)")
CONTROL = re.compile("[\x00-\x08\x0b-\x1f]")


class Shelf:
    """Holds texts that are replaced by placeholders, so that no later step takes them for markup."""

    def __init__(self) -> None:
        self.texts: list[str] = []

    def put(self, kind: str, text: str) -> str:
        """Store a text, and return a placeholder of the given kind for it."""
        self.texts.append(text)
        return f"{kind}{len(self.texts) - 1}{_END}"


def superscript(text: str) -> str:
    """Mark a text as superscript."""
    return _enclose(SUPERSCRIPT_MARK, text)


def subscript(text: str) -> str:
    """Mark a text as subscript."""
    return _enclose(SUBSCRIPT_MARK, text)


def inline_code(text: str) -> str:
    """Mark a text as code."""
    return _enclose(CODE_MARK, text)


def _enclose(mark: int, text: str) -> str:
    return f"{chr(mark)}{text}{chr(mark + 1)}" if text else ""
