"""HTML files, one page each; the text stays HTML until the block ``extract`` takes out the main text."""

import re
from collections.abc import Iterator
from typing import BinaryIO

from tokenmill.base.deferred import lazy_pattern
from tokenmill.data.document import Document
from tokenmill.data.formats.containers import read_whole
from tokenmill.data.formats.encodings import decode_html
from tokenmill.data.formats.reading import ReadContext

__all__ = ["is_html", "read_html"]

_OPENING = lazy_pattern(
    # One match spans all comments; a repeated group would take exponential time where no tag follows.
    r"[\s\ufeff]*(?:<\?xml[^>]*>\s*)*(?:<!--.*?-->\s*(?:<\?xml[^>]*>\s*)*)?"
    r"<(?:(!doctype\s+html|html|head|body|title|meta|link|script|style)|div|main|article|section|table|h[1-6]|p)\b",
    re.IGNORECASE | re.DOTALL,
)
"""Start of a page or a fragment; group 1 is set if only whole pages begin with that tag."""
_MARKDOWN = lazy_pattern(r"^(#{1,6} \S|```|~~~|={3,}\s*$)|\]\(\S", re.MULTILINE)
"""Headings, code and links of Markdown, which often begins with a tag for a centred logo."""
_HEAD_CHARACTERS = 1 << 16
_PROBE_BYTES = 1 << 10


def is_html(text: str | bytes) -> bool:
    """Whether a text, or its UTF-8, begins like an HTML page.

    >>> is_html("<!DOCTYPE html><p>Hello"), is_html("The tag <p> begins a paragraph.")
    (True, False)
    """
    if isinstance(text, bytes):
        head = text[:_PROBE_BYTES].rpartition(b">")[0].decode()  # so that no name of a tag is cut
        opening = _OPENING.match(head)
        return bool(opening and opening[1]) or is_html(text.decode())
    opening = _OPENING.match(text, 0, _HEAD_CHARACTERS)
    return opening is not None and bool(opening[1] or not _MARKDOWN.search(text, 0, _HEAD_CHARACTERS))


def read_html(file: BinaryIO, source: ReadContext) -> Iterator[Document]:
    """The page in a plain or compressed file, decoded by ``decode_html``; only the first piece yields it."""
    if not source.is_first:
        return
    max_bytes = source.config.max_page_bytes
    payload = read_whole(file, source, max_bytes)
    if len(payload) > max_bytes:
        source.account.skip("too_large")
    elif payload.strip():
        text, encoding = decode_html(payload, None)
        name = source.piece.name
        source.account.documents += 1
        metadata = {"encoding": encoding} | source.read_signals(payload, encoding)
        yield Document(name, text, "", metadata, source.piece.file_index, 0)
