"""Distinguish UTF-8 with a few stray bytes from text in another encoding, for files and for web pages."""

import codecs
import re
from dataclasses import dataclass

_INVALID = re.compile("[\udc80-\udcff]{1,4}")  # one broken character has up to four bytes
_MIN_VALID = 4
"""Valid non-ASCII characters per invalid sequence that a text needs to count as UTF-8."""


@dataclass(kw_only=True)
class ByteCounts:
    """Counts of the valid and invalid UTF-8 sequences in some bytes."""

    num_invalid: int = 0
    """The number of invalid byte sequences."""
    num_valid: int = 0
    """The number of valid non-ASCII characters."""

    def add(self, data: bytes) -> None:
        """Count some more bytes."""
        if data.isascii():
            return
        try:
            text = data.decode("utf-8", "surrogatepass")  # ``characters`` joins such surrogates
        except UnicodeDecodeError:
            text, num_invalid = _INVALID.subn("", data.decode("utf-8", "surrogateescape"))
            self.num_invalid += num_invalid
        self.num_valid += len(text) - len(text.encode("ascii", "ignore"))

    @property
    def is_other_encoding(self) -> bool:
        """Whether the invalid bytes are too many to be stray bytes in UTF-8."""
        return self.num_invalid > 1 and self.num_valid < _MIN_VALID * self.num_invalid


def count_sequences(data: bytes) -> ByteCounts:
    """Count the valid and invalid UTF-8 sequences of one text."""
    counts = ByteCounts()
    counts.add(data)
    return counts


def is_mostly_utf8(data: bytes) -> bool:
    r"""Return whether a text has valid non-ASCII characters, and no more than stray bytes beside them.

    One or two valid characters are not enough, since text in other encodings has some by chance.

    >>> is_mostly_utf8("été déjà".encode() + b"\xff"), is_mostly_utf8("模型".encode("gbk"))
    (True, False)
    """
    counts = count_sequences(data)
    return counts.num_valid > 0 and counts.num_valid >= _MIN_VALID * counts.num_invalid


def names_utf8(encoding: str) -> bool:
    """Return whether an encoding's name is one of Python's names of UTF-8."""
    return bool(encoding) and codecs.lookup(encoding).name in ("utf-8", "utf-8-sig")
