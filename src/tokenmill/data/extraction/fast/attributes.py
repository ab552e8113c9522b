"""Parse the attributes of HTML tags, for the few tags whose attributes affect the extracted text.

These are formulas, table cells that span several others, and numbered lists.
"""

import html
from functools import lru_cache

from tokenmill.base.deferred import lazy_pattern

_ATTRIBUTE = lazy_pattern(r"""([^\s=/>]+)(?:\s*=\s*(?:"([^"]*)"?|'([^']*)'?|([^\s>]*)))?""")
_INTEGER = lazy_pattern(r"\s*([-+]?[0-9]{1,9})")
_REFERENCE = lazy_pattern(r"(&[^\t\n\f <&;]{0,40};?)")
_resolve_reference = lru_cache(maxsize=1024)(html.unescape)


def unescape(text: str) -> str:
    """Resolve HTML character references.

    ``html.unescape`` on the whole text is slower, and fails on a reference with thousands of digits.
    """
    parts = _REFERENCE.split(text)
    parts[1::2] = map(_resolve_reference, parts[1::2])
    return "".join(parts)


def parse_attributes(tag: bytes) -> dict[str, str]:
    """Return a tag's attributes by their lower-case names.

    As in browsers, an attribute that is repeated keeps its first value.

    >>> parse_attributes(b'ALT="a &lt; b" start=3 reversed>')
    {'reversed': '', 'start': '3', 'alt': 'a < b'}
    """
    attributes = _ATTRIBUTE.findall(tag.decode(errors="replace"))
    return {name.lower(): unescape("".join(values)) for name, *values in reversed(attributes)}


def parse_integer(value: str | None, default: int) -> int:
    """Return the number with which an attribute's value begins (HTML Standard, 2.3.4.1)."""
    match = _INTEGER.match(value or "")
    return int(match[1]) if match else default
