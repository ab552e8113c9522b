"""Detect whether a text is HTML, from the way it begins.

Extraction, tokenization and the page language filter use this to tell raw pages from extracted text.
"""

import re

from tokenmill.base.deferred import lazy_pattern

_OPENING = lazy_pattern(
    # One lazy match spans all leading comments. A repeated group would take exponential time if no tag
    # follows.
    r"[\s\ufeff]*(?:<\?xml[^>]*>\s*)*(?:<!--.*?-->\s*(?:<\?xml[^>]*>\s*)*)?"
    r"<(?:(!doctype\s+html|html|head|body|title|meta|link|script|style)|div|main|article|section|table|h[1-6]|p)\b",
    re.IGNORECASE | re.DOTALL,
)
"""Matches the start of a page or a fragment. Group 1 is set for tags that only start whole pages."""
_MARKDOWN = lazy_pattern(r"^(#{1,6} \S|```|~~~|={3,}\s*$)|\]\(\S", re.MULTILINE)
"""Matches headings, code and links of Markdown, which often starts with an HTML tag for a logo."""
_HEAD_CHARACTERS = 1 << 16
_PROBE_BYTES = 1 << 10


def is_whole_page(text: str) -> bool:
    """Return whether a text begins like a whole HTML page, and not like a fragment of one."""
    opening = _OPENING.match(text, 0, _HEAD_CHARACTERS)
    return bool(opening and opening[1])


def is_html(text: str | bytes) -> bool:
    """Return whether a text, or its UTF-8 bytes, starts like an HTML page or fragment.

    >>> is_html("<!DOCTYPE html><p>Hello"), is_html("The tag <p> begins a paragraph.")
    (True, False)
    """
    if isinstance(text, bytes):
        # Try the first bytes before decoding everything. End them at a ">", so that no tag name is cut.
        head = text[:_PROBE_BYTES].rpartition(b">")[0].decode()
        opening = _OPENING.match(head)
        return bool(opening and opening[1]) or is_html(text.decode())
    opening = _OPENING.match(text, 0, _HEAD_CHARACTERS)
    if opening is None:
        return False
    is_page = bool(opening[1])
    return is_page or not _MARKDOWN.search(text, 0, _HEAD_CHARACTERS)
