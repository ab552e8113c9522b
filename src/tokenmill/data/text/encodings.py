"""Decode a web page as a browser does.

The readers of HTML, WARC and mail call this module. Most pages are UTF-8 already, and need no conversion.
w3lib decodes the others by section 13.2.3 of the HTML Standard. Files of text or rows are decoded by
``formats.text_encoding`` instead.
"""

import codecs

from tokenmill.base.extras import optional
from tokenmill.data.text.stray_bytes import is_mostly_utf8


def decode_html(payload: bytes, charset: str | None, *, fallback: str = "") -> tuple[str, str]:
    """Decode a web page, and return its text and Python's name of its encoding.

    ``charset`` is the encoding that the server declared. ``fallback`` is Python's name of the encoding of a
    page that is not UTF-8, and has neither a byte order mark nor a tag that declares another encoding.
    Undecodable bytes become U+FFFD, and NUL is removed.
    """
    text = _read_utf8(payload)
    if text is not None:
        text = text.removeprefix("\ufeff")
        return text.replace("\0", "") if b"\0" in payload else text, "utf-8"  # bytes are faster to search
    w3lib = optional("w3lib.encoding", "decoding web pages that are not UTF-8")
    if is_mostly_utf8(payload):
        charset = "utf-8"  # w3lib would take one stray byte as proof of another encoding
    elif fallback and not w3lib.read_bom(payload)[0]:
        declared = w3lib.html_body_declared_encoding(payload)
        if declared in (None, "utf-8"):
            return payload.decode(fallback, "replace").replace("\0", ""), codecs.lookup(fallback).name
    content_type = f"text/html; charset={charset}" if charset else None
    encoding, decoded = w3lib.html_to_unicode(content_type, payload)
    return decoded.replace("\0", ""), encoding


def recode_html(payload: bytes, charset: str | None) -> tuple[bytes, str]:
    """Like ``decode_html``, but return the text as UTF-8 bytes. A page in UTF-8 is not copied."""
    if _read_utf8(payload) is not None:
        return payload.removeprefix(codecs.BOM_UTF8).replace(b"\0", b""), "utf-8"
    text, encoding = decode_html(payload, charset)
    return text.encode(), encoding


def _read_utf8(payload: bytes) -> str | None:
    """Return the text of a page that is UTF-8, or None for any other page.

    Such a page may declare another encoding, since people who save a page as UTF-8 leave its tags alone.
    """
    # UTF-16 and ISO-2022 can look like ASCII with NUL or ESC, which is valid UTF-8 too.
    if payload.isascii() and (b"\0" in payload or b"\x1b" in payload):
        return None
    try:
        return payload.decode()
    except UnicodeDecodeError:
        return None
