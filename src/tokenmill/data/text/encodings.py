"""Detect the encoding of a web page or a text file, and decode it.

The readers of HTML, WARC, text and mail call this module. It uses evidence in the bytes first, then
declarations, and finally a statistical guess:

    byte order mark ─> zeros of UTF-16 ─> UTF-8, few bytes broken ─> server ─> page ─> guess ─> windows-1252

A declaration by the server or the page is trusted only if the bytes do not contradict it. Invalid UTF-8 is
such a contradiction, as are long runs of high bytes in a page that is declared as Latin-1.

The names of encodings follow the WHATWG Encoding Standard, and the order of evidence follows section 13.2.3
of the HTML Standard.
"""

import codecs
import contextlib
import re

from tokenmill.base.deferred import lazy_pattern
from tokenmill.base.extras import optional

_BOMS = ((codecs.BOM_UTF8, "utf-8"), (codecs.BOM_UTF16_LE, "utf-16-le"), (codecs.BOM_UTF16_BE, "utf-16-be"))
_ESCAPES = (b"\x1b$", b"\x1b(")
"""Escape sequences of ISO-2022, whose text is valid ASCII."""
_HEAD_BYTES = 1 << 14
_GUESS_BYTES = 1 << 17
_DECLARED = lazy_pattern(
    rb"""<meta[^>]{0,400}?charset\s*=\s*["']?\s*([\w.:-]+)|<\?xml[^>]{0,200}?encoding\s*=\s*["']([\w.:-]+)""",
    re.IGNORECASE,
)
"""Matches the encoding that a page declares in a meta tag (group 1) or an XML declaration (group 2)."""
_MARKUP = lazy_pattern(rb"(?is)<(script|style)\b.*?</\1|<[^<>]*>|&[#\w]{1,12};")
_HIGH_RUNS = lazy_pattern(rb"[\x80-\xff]+")
_LONG_RUN = 3
_MAX_LONG_SHARE = 0.5
"""In Latin-alphabet text, at most this share of the high bytes is in runs of ``_LONG_RUN`` or more."""
_MIN_VALID = 4
"""A text counts as UTF-8 if it has at least this many valid non-ASCII characters per broken byte."""
_DEFAULT = "cp1252"
_SUPERSETS = {
    "gbk": "gb18030",
    "gb2312": "gb18030",
    "shift_jis": "cp932",
    "euc_kr": "cp949",
    "big5": "big5hkscs",
    "iso8859-11": "cp874",
}
"""Supersets that browsers use for these encodings."""
_MIN_ZEROS = 0.1
"""Minimum share of zero bytes in a UTF-16 page. The ASCII markup alone produces this many."""
_WEAK = frozenset({"cp1252", "ascii", "iso8859-1", "latin-1"})
"""Encodings in which almost any bytes decode, so that declaring one is weak evidence."""


def recode_html(payload: bytes, charset: str | None) -> tuple[bytes, str]:
    """Return a page as UTF-8 bytes, and its original encoding (see ``decode_html``).

    Most pages are already UTF-8, and are returned without a copy.
    """
    from tokenmill.data.text.utf8 import is_plain_utf8  # deferred: readers of other files need no Numba

    if is_plain_utf8(payload):
        return payload, "utf-8"
    text, encoding = decode_html(payload, charset)
    return text.encode(), encoding


def decode_html(payload: bytes, charset: str | None) -> tuple[str, str]:
    """Decode a web page, and return its text and its encoding.

    ``charset`` is the encoding that the server declared. Undecodable bytes become U+FFFD.
    """
    for mark, name in _BOMS:
        if payload.startswith(mark):
            return _strip_nul(payload[len(mark) :].decode(name, "replace")), name

    # In UTF-16, the "<" of a tag is followed by a zero byte. Its offset shows the byte order.
    offset = payload[:_HEAD_BYTES].find(b"<\0")
    if offset >= 0 and payload.count(0) >= _MIN_ZEROS * len(payload):
        name = "utf-16-be" if offset % 2 else "utf-16-le"
        return _strip_nul(payload.decode(name, "replace")), name

    # ISO-2022 text is valid ASCII, so do not try UTF-8 if the page has its escape sequences.
    is_iso_2022 = b"\x1b" in payload and any(escape in payload[: _HEAD_BYTES * 4] for escape in _ESCAPES)
    text = None if is_iso_2022 else _utf8(payload)
    if text is not None:
        # Search the bytes for NUL, which is faster than searching the text.
        return _strip_nul(text) if b"\0" in payload else text, "utf-8"

    name = encoding_of(payload, charset)
    return _strip_nul(_decode(payload, name)), name


def encoding_of(payload: bytes, charset: str | None) -> str:
    """Return Python's codec name for a page that is not UTF-8, given the server's ``charset``."""
    declared = [
        name
        for name in (_codec_name(charset), _codec_name(_declared_label(payload)))
        if name and name != "utf-8"
    ]
    # Trust a specific declaration if the bytes fit it, and a weak one if the text looks Western European.
    for name in declared:
        if name not in _WEAK and _is_possible(payload, name):
            return name
    if declared and _is_latin(payload):
        return declared[0]
    guess = _guess(payload)
    if guess not in ("utf-8", "ascii") and _is_possible(payload, guess):
        return guess
    return declared[0] if declared else _DEFAULT


def guess_file_encoding(sample: bytes) -> str:
    """Return the likely encoding of a file that is not UTF-8.

    Windows-1252 is preferred if it gives the same text as the guessed encoding.
    """
    guess = encoding_of(sample, None)
    return _DEFAULT if _decode(sample, guess) == _decode(sample, _DEFAULT) else guess


def decode_by_guess(data: bytes) -> tuple[str, str] | None:
    """Return a whole file's text and its guessed encoding, or None if the file is (nearly) UTF-8."""
    with contextlib.suppress(UnicodeDecodeError):
        # An incremental decoder tolerates data that ends in the middle of a character.
        codecs.getincrementaldecoder("utf-8")("surrogatepass").decode(data)
        return None
    if _utf8(data) is not None:
        return None
    name = guess_file_encoding(data)
    return _decode(data, name), name


def _utf8(payload: bytes) -> str | None:
    """Decode bytes as UTF-8, tolerating a few broken bytes. Return None if there are too many."""
    try:
        return payload.decode()
    except UnicodeDecodeError:
        pass
    text = payload.decode("utf-8", "replace")
    num_broken = text.count("\ufffd")
    num_valid = len(text) - len(text.encode("ascii", "ignore")) - num_broken
    return text if num_valid >= _MIN_VALID * num_broken else None


def find_superset(name: str) -> str:
    """Return the superset that browsers use to decode an encoding, or the encoding itself."""
    return _SUPERSETS.get(name, name)


def _decode(payload: bytes, name: str) -> str:
    return payload.decode(find_superset(name), "replace")


def _strip_nul(text: str) -> str:
    return text.replace("\0", "")


def _declared_label(payload: bytes) -> str | None:
    match = _DECLARED.search(payload[:_HEAD_BYTES])
    return (match[1] or match[2]).decode("ascii", "replace") if match else None


def _codec_name(label: str | None) -> str | None:
    """Return Python's codec name for a web encoding label, or None if the label is unknown."""
    if not label:
        return None
    encodings = optional("resiliparse.parse.encoding", "the encoding of HTML")
    name: str | None = encodings.map_encoding_to_html5(label, fallback_utf8=False)
    return name


def _is_possible(payload: bytes, name: str) -> bool:
    """Return whether bytes decode with no more errors than a truncated or concatenated page would have."""
    if name.startswith("utf-16"):
        return False  # nearly any bytes decode; real UTF-16 was detected earlier
    try:
        text = _decode(payload, name)
    except LookupError:
        return False
    # The replacement characters are among the non-ASCII ones, hence the added 1.
    num_non_ascii = len(text) - len(text.encode("ascii", "ignore"))
    return num_non_ascii >= (_MIN_VALID + 1) * text.count("\ufffd")


def _strip_markup(payload: bytes) -> bytes:
    """Replace each tag, character reference, script and style of a page with a space.

    The text after an unclosed script is kept.
    """
    for name in (b"script", b"style"):
        # Turn unclosed scripts and styles into ordinary tags by inserting a space. Otherwise the pattern
        # would search from each of them to the end of the page.
        last = max(0, payload.lower().rfind(b"</" + name))
        payload = payload[:last] + re.sub(rb"<(?i:%s)\b" % name, b"< " + name, payload[last:])
    return _MARKUP.sub(b" ", payload)


def _is_latin(payload: bytes) -> bool:
    """Return whether a page's non-ASCII bytes mostly occur singly, as in Western European text."""
    runs = [len(run) for run in _HIGH_RUNS.findall(_strip_markup(payload))]
    return sum(length for length in runs if length >= _LONG_RUN) <= _MAX_LONG_SHARE * sum(runs)


def _guess(payload: bytes) -> str:
    """Guess a page's encoding statistically, ignoring the markup because it resembles English."""
    encodings = optional("resiliparse.parse.encoding", "the encoding of HTML")
    text = _strip_markup(payload)[:_GUESS_BYTES]
    # With html5_compatible, Korean would be reported as UTF-8.
    options = {"html5_compatible": False, "from_html_meta": False}
    guess: str = encodings.detect_encoding(text, max_len=_GUESS_BYTES, **options) or _DEFAULT
    # Apart from Korean cp949, the guesses without a web label are DOS code pages, which pages do not use.
    return _codec_name(guess) or (guess if guess == "cp949" else _DEFAULT)
