"""Convert text files to UTF-8 with LF, and distinguish stray bytes from another encoding.

The line readers use this module. A file is in the encoding of its byte order mark. Without a mark it is
UTF-8, or else in ``reader.encoding``. No encoding is guessed: a file that is none of these is refused.

UTF-8 is not converted, so such a file can be split anywhere. Other files are decoded from their start.

Two or more invalid bytes count as another encoding if they are over a fifth of the non-ASCII characters. A
dataset's shard is still accepted with up to ten invalid bytes that affect at most 1 % of its texts. A file is
not taken for UTF-16 or UTF-32 if it has neither a byte order mark nor a zero byte in its first 64 KiB, since
every space and line end would have one.
"""

import codecs
import re
from collections.abc import Iterable, Iterator
from dataclasses import dataclass

from tokenmill.data.text.stray_bytes import ByteCounts, is_mostly_utf8, names_utf8
from tokenmill.errors import FOR_ONE_JOB, ONE_ENCODING_ADVICE, FormatError
from tokenmill.storage import find_byte_order_mark

HEAD_BYTES = 1 << 16
ENCODING_ADVICE = "(save it as UTF-8, or name its encoding: --encoding NAME, which applies to all such files)"
"""The detail that is logged for a file that is skipped as ``unknown_encoding``."""
_LINE_END = re.compile(rb"\r?\n|\r(?!\n|$)")
"""Matches a line end. A CR at the end of the bytes does not count, since an LF may follow it."""
_ZEROS = re.compile(rb"\0+")
_MIN_ZERO_SHARE = 0.025
"""Minimum share of zero bytes in UTF-16 text of any script. Each space and line end has one."""
_MAX_STRAY_ZEROS = 2
_PADDING = b"\0" * 8
"""Binary and damaged files have such runs of zero bytes, and UTF-16 and UTF-32 text does not."""
_ENOUGH_CHARACTERS = 10_000
"""Number of non-ASCII characters after which the rest of a file need not be checked."""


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


class OtherEncodingError(FormatError):
    """Files are not UTF-8, and neither a byte order mark nor the user has named their encoding."""

    @classmethod
    def for_files(cls, files: str, example: str = "cp1252", job: str = "JOB") -> "OtherEncodingError":
        """Build the error for some files, with an example of an encoding's name."""
        return cls(
            "the input contains text that is not valid UTF-8",
            where=files,
            expected="UTF-8, a byte order mark, or a named encoding",
            fix=f"save it as UTF-8, or name its encoding, such as --encoding {example}{FOR_ONE_JOB}"
            f"--set jobs.{job}.config.reader.encoding={example}\n    {ONE_ENCODING_ADVICE}",
        )


def has_other_encoding(blocks: Iterable[bytes | None]) -> bool:
    """Return whether a whole text has too many invalid bytes to be UTF-8."""
    counts = ByteCounts()
    for block in blocks:
        counts.add(block or b"")
        if counts.num_invalid + counts.num_valid > _ENOUGH_CHARACTERS:
            break
    return counts.is_other_encoding


def form_of(head: bytes, encoding: str = "", url: str = "") -> TextForm:
    """Return a text's encoding and line ends, given its first bytes, which may end mid-character.

    ``encoding`` applies only to a text that is not UTF-8, so that an input may have files of both kinds.

    Raises:
        OtherEncodingError: the file ``url`` has the zero bytes of UTF-16 or UTF-32, but neither a byte order
            mark nor ``encoding`` says which. Such bytes can be valid UTF-8, so no later check would notice.
            Or ``encoding`` is UTF-16 or UTF-32, but the file has no zero byte, not even for a line end.
    """
    mark, name = find_byte_order_mark(head)
    if not name and _has_wide_characters(head):
        name = codecs.lookup(encoding).name if encoding else ""
        if name != "utf-8" and not name.endswith(("-le", "-be")):
            raise OtherEncodingError.for_files(url, "utf-16-le")
    if not name:
        name = "utf-8" if not encoding or names_utf8(encoding) or _is_utf8(head) else encoding
        if b"\0" not in head and is_wide_encoding(name):
            raise OtherEncodingError.for_files(url)
    try:
        text = (
            head if name == "utf-8" else codecs.getincrementaldecoder(name)("replace").decode(head).encode()
        )
    except UnicodeError as error:  # the codecs utf-16 and utf-32 need a byte order mark
        raise OtherEncodingError.for_files(url, "utf-16-le") from error
    first_end = _LINE_END.search(text)
    ends_with_cr = first_end is not None and first_end[0] == b"\r"
    return TextForm(encoding=name, mark_bytes=len(mark), ends_with_cr=ends_with_cr)


def is_wide_encoding(encoding: str) -> bool:
    """Return whether a name stands for UTF-16 or UTF-32, which would garble a text without zero bytes."""
    return bool(encoding) and codecs.lookup(encoding).name.startswith(("utf-16", "utf-32"))


def _has_wide_characters(head: bytes) -> bool:
    """Return whether the zero bytes of a text are spread as in UTF-16 and UTF-32."""
    if b"\0" not in head or _PADDING in head:
        return False
    return len(_ZEROS.findall(head)) > max(_MAX_STRAY_ZEROS, _MIN_ZERO_SHARE * len(head))


def _is_utf8(head: bytes) -> bool:
    """Return whether the start of a text is UTF-8, apart from stray bytes."""
    try:
        codecs.getincrementaldecoder("utf-8")().decode(head)
    except UnicodeDecodeError:
        # A character that the end of the head cuts in two is not a stray byte.
        text = codecs.getincrementaldecoder("utf-8")("surrogateescape").decode(head)
        return is_mostly_utf8(text.encode("utf-8", "surrogateescape"))
    return True


def as_utf8(blocks: Iterator[bytes | None], form: TextForm) -> Iterator[bytes | None]:
    """Convert a text, from its first byte on, to UTF-8 with LF and no byte order mark."""
    blocks = _without_mark(blocks, form.mark_bytes)
    if form.encoding != "utf-8":
        blocks = _transcode(blocks, form.encoding)
    return with_lf(blocks) if form.ends_with_cr else blocks


def with_lf(blocks: Iterator[bytes | None]) -> Iterator[bytes | None]:
    """Replace CR by LF."""
    return (block and block.replace(b"\r", b"\n") for block in blocks)


def _without_mark(blocks: Iterator[bytes | None], mark_bytes: int) -> Iterator[bytes | None]:
    """Remove the byte order mark from the first block."""
    for block in blocks:
        yield block[mark_bytes:] if block and mark_bytes else block
        mark_bytes = 0


def _transcode(blocks: Iterator[bytes | None], encoding: str) -> Iterator[bytes | None]:
    """Convert blocks from ``encoding`` to UTF-8. A None block marks a gap after damage, and is kept."""
    decoder = codecs.getincrementaldecoder(encoding)("replace")
    for block in blocks:
        if block is None:
            decoder.reset()
            yield None
        else:
            yield decoder.decode(block).encode("utf-8", "replace")
    yield decoder.decode(b"", final=True).encode("utf-8", "replace")
