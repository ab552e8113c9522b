"""Detect the encoding and line ends of text files, and convert them to UTF-8 with LF.

The line readers use this module. The encoding is the first of these that applies:

    byte order mark ─> zeros of UTF-16 and UTF-32 ─> UTF-8 ─> ``reader.encoding`` otherwise

UTF-8 is not converted, so such a file can be split anywhere. Other files are decoded from their start.
"""

import codecs
import re
from collections.abc import Iterator
from dataclasses import dataclass

from tokenmill.data.formats.containers import Blocks
from tokenmill.storage import find_byte_order_mark

HEAD_BYTES = 1 << 16
_LINE_END = re.compile(rb"\r?\n|\r(?!\n|$)")
"""Matches a line end. A CR at the end of the bytes does not count, since an LF may follow it."""
_MIN_ZERO_SHARE = 0.05
"""Minimum share of ASCII characters in UTF-16 text of any script. Each of them has a zero byte."""


@dataclass(frozen=True, kw_only=True)
class TextForm:
    """Encoding and line ends of a stored text."""

    encoding: str = "utf-8"
    """Python's name of the encoding."""
    mark_bytes: int = 0
    """The length of the byte order mark in bytes, or 0 if there is none."""
    ends_with_cr: bool = False
    """Whether lines end with CR alone, as on old Macs and in some exports."""


UTF8 = TextForm()


def form_of(head: bytes, encoding: str = "") -> TextForm:
    """Detect a text's encoding and line ends from its first bytes, which may end mid-character.

    ``encoding`` is used if the text is not Unicode.
    """
    mark, marked_encoding = find_byte_order_mark(head)
    name = marked_encoding or _wide_encoding(head)
    if not name:
        name = "utf-8" if not encoding or _is_utf8(head) else encoding
    text = head if name == "utf-8" else codecs.getincrementaldecoder(name)("replace").decode(head).encode()
    first_end = _LINE_END.search(text)
    ends_with_cr = first_end is not None and first_end[0] == b"\r"
    return TextForm(encoding=name, mark_bytes=len(mark), ends_with_cr=ends_with_cr)


def _wide_encoding(head: bytes) -> str:
    """Detect UTF-16 or UTF-32 without a byte order mark by its zero bytes. Returns "" for other text."""
    zero_counts = [head[offset::4].count(0) for offset in range(4)]
    threshold = max(1.0, _MIN_ZERO_SHARE * len(head) / 4)
    # For each byte position modulo 4, "0" means that it is often zero.
    pattern = "".join("0" if count >= threshold else "." for count in zero_counts)
    encodings = {".0.0": "utf-16-le", "0.0.": "utf-16-be", ".000": "utf-32-le", "000.": "utf-32-be"}
    return encodings.get(pattern, "")


def _is_utf8(head: bytes) -> bool:
    try:
        codecs.getincrementaldecoder("utf-8")().decode(head)
    except UnicodeDecodeError:
        return False
    return True


def as_utf8(blocks: Blocks, form: TextForm) -> Blocks:
    """Convert a text, from its first byte on, to UTF-8 with LF and no byte order mark."""
    blocks = _without_mark(blocks, form.mark_bytes)
    if form.encoding != "utf-8":
        blocks = _transcode(blocks, form.encoding)
    return with_lf(blocks) if form.ends_with_cr else blocks


def with_lf(blocks: Blocks) -> Blocks:
    """Replace CR by LF."""
    return (block and block.replace(b"\r", b"\n") for block in blocks)


def _without_mark(blocks: Blocks, mark_bytes: int) -> Iterator[bytes | None]:
    """Remove the byte order mark from the first block."""
    for block in blocks:
        yield block[mark_bytes:] if block and mark_bytes else block
        mark_bytes = 0


def _transcode(blocks: Blocks, encoding: str) -> Iterator[bytes | None]:
    """Convert blocks from ``encoding`` to UTF-8. A None block marks a gap after damage, and is kept."""
    decoder = codecs.getincrementaldecoder(encoding)("replace")
    for block in blocks:
        if block is None:
            decoder.reset()
            yield None
        else:
            yield decoder.decode(block).encode("utf-8", "replace")
    yield decoder.decode(b"", final=True).encode("utf-8", "replace")
