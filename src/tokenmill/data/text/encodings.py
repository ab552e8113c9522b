"""Decode a web page as a browser does.

The readers of HTML, WARC and mail call this module. Most pages are UTF-8 already, and need no conversion.
w3lib decodes the others by section 13.2.3 of the HTML Standard. Files of text or rows are decoded by
``formats.text_encoding`` instead.
"""

import codecs

from tokenmill.base.extras import optional


def decode_html(payload: bytes, charset: str | None) -> tuple[str, str]:
    """Decode a web page, and return its text and Python's name of its encoding.

    ``charset`` is the encoding that the server declared. Undecodable bytes become U+FFFD, and NUL is removed.
    """
    text = _read_utf8(payload)
    if text is not None:
        text = text.removeprefix("\ufeff")
        return text.replace("\0", "") if b"\0" in payload else text, "utf-8"  # bytes are faster to search
    w3lib = optional("w3lib.encoding", "decoding web pages that are not UTF-8")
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
