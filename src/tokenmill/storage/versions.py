"""Versions of files: short texts by which a reader notices that a file is not the one that was listed.

    1048576              the size
    1048576 5d41402a     the size and a tag: the ETag, or else the time of the last change
    until 1709251200     the size is not known; the file was not changed after this time

>>> FileState(num_bytes=5, tag="a1").version, size_of("5 a1"), size_of("until 1709251200")
('5 a1', 5, None)
"""

import math
import time
from dataclasses import dataclass

from tokenmill.errors import InputChangedError

__all__ = ["FileState", "size_of", "tag_of", "version_until"]

_UNTIL = "until"


@dataclass(frozen=True, kw_only=True)
class FileState:
    """A file as its server describes it."""

    num_bytes: int
    tag: str = ""
    """Changes with the content; empty if the server has none."""
    modified: float = 0.0
    """Time of the last change in seconds since 1970; 0 if unknown."""
    has_ranges: bool = True
    """Whether the server can send a part of the file."""

    @property
    def version(self) -> str:
        """Version of this content."""
        return f"{self.num_bytes} {self.tag}".strip()

    def matches(self, version: str) -> bool:
        """Whether the file may be of a version; any file matches the empty one."""
        head, _, rest = version.partition(" ")
        if head == _UNTIL:
            return self.modified <= int(rest)
        return not version or (int(head) == self.num_bytes and (not rest or self.tag in ("", rest)))

    def check(self, url: str, version: str) -> None:
        """Raise ``InputChangedError`` unless the file matches a version."""
        if not self.matches(version):
            raise InputChangedError(
                "an input file has changed since the run was planned",
                where=url,
                expected=_describe(version),
                got=_describe(self.version),
                fix="put the earlier file back, or keep the new one; then tokenmill resume RUN, which "
                "repeats the shards that have read another version of it",
            )


def version_until(seconds: float) -> str:
    """Version of a file of unknown size, as it is at this time."""
    return f"{_UNTIL} {math.ceil(seconds)}"


def size_of(version: str) -> int | None:
    """Size in bytes that a version names; None if it names none."""
    head = version.partition(" ")[0]
    return int(head) if head.isdecimal() else None


def tag_of(etag: str) -> str:
    """An ETag without its quotes, which listings and responses do not always agree on."""
    return etag.removeprefix("W/").strip('"')


def _describe(version: str) -> str:
    head, _, rest = version.partition(" ")
    if head == _UNTIL:
        return time.strftime("no change after %Y-%m-%d %H:%M:%S UTC", time.gmtime(int(rest)))
    return f"{int(head):,} bytes" + (f", tag {rest}" if rest else "")
