"""File versions: short strings that let a reader detect that an input file has changed.

A file's version is recorded when the file is listed, and checked when it is read. It has one of four forms:

    1048576                   the size
    1048576 5d41402a          the size and a tag: the ETag, or else the modification time
    1048576 1709… sha256:9f…  the same with a checksum, which decides if the tag differs
    until 1709251200          the size is unknown, and the file must not have changed after this time

>>> FileState(num_bytes=5, tag="a1").version, size_of("5 a1"), size_of("until 1709251200")
('5 a1', 5, None)
"""

import math
import os
import time
from dataclasses import dataclass

from tokenmill.errors import InputChangedError
from tokenmill.storage.names import FileInfo

_UNTIL = "until"
_CHECKSUM = " sha256:"


@dataclass(frozen=True, kw_only=True)
class FileState:
    """A file's size, tag and modification time, as its server or file system reports them."""

    num_bytes: int
    tag: str = ""
    """A string that changes with the content, such as the ETag. Empty if the server gives none."""
    modified: float = 0.0
    """Modification time in seconds since 1970, or 0 if unknown."""
    has_ranges: bool = True
    """Whether the server supports range requests for the file."""

    @classmethod
    def of_local(cls, status: os.stat_result) -> "FileState":
        """Return the state of a local file, whose tag is its modification time in nanoseconds."""
        return cls(num_bytes=status.st_size, tag=str(status.st_mtime_ns))

    @property
    def version(self) -> str:
        """The file's version string: its size, followed by its tag if it has one."""
        return f"{self.num_bytes} {self.tag}".strip()

    def describe(self, url: str) -> FileInfo:
        """Return the entry of a listing for the file at ``url``."""
        return FileInfo(url=url, num_bytes=self.num_bytes, version=self.version, has_ranges=self.has_ranges)

    def matches(self, version: str) -> bool:
        """Return whether the file is consistent with a recorded version.

        Every file matches the empty version. Tags are compared only if both the file and the version have
        one.
        """
        if not version:
            return True
        first_word, _, second_word = version.partition(_CHECKSUM)[0].partition(" ")
        if first_word == _UNTIL:
            return self.modified <= int(second_word)
        recorded_size = int(first_word)
        recorded_tag = second_word
        tags_agree = not recorded_tag or not self.tag or self.tag == recorded_tag
        return recorded_size == self.num_bytes and tags_agree

    def check(self, url: str, version: str) -> None:
        """Raise ``InputChangedError`` unless the file matches the version that was recorded for it."""
        if not self.matches(version):
            raise InputChangedError(
                "an input file has changed since the run was planned",
                where=url,
                expected=_describe(version),
                got=_describe(self.version),
                fix="tokenmill resume RUN, after putting the earlier file back if you want its result",
            )


def version_until(seconds: float) -> str:
    """Return a version that matches any file last modified by the Unix time ``seconds``.

    It is used for files whose size is unknown.
    """
    return f"{_UNTIL} {math.ceil(seconds)}"


def size_of(version: str) -> int | None:
    """Return the size in bytes from a file's version string, or None if the string has no size."""
    head = version.partition(" ")[0]
    return int(head) if head.isdecimal() else None


def has_tag(version: str) -> bool:
    """Return whether a version has a size and a tag."""
    return size_of(version) is not None and " " in version


def checksum_of(version: str) -> str:
    """Return the SHA-256 in a version, or an empty string if it has none."""
    return version.partition(_CHECKSUM)[2]


def with_checksum(version: str, sha256: str) -> str:
    """Add a checksum, which may be empty, to a version that has a tag."""
    if not sha256 or not has_tag(version):
        return version
    return version.partition(_CHECKSUM)[0] + _CHECKSUM + sha256


def is_same_version(first: str, second: str) -> bool:
    """Return whether two versions of a file agree in everything that both have recorded.

    >>> is_same_version("5 a1", "5"), is_same_version("5 a1", "5 b2")
    (True, False)
    >>> is_same_version("5 a1 sha256:9f", "5 b2 sha256:9f")
    True
    """
    if checksum_of(first) and checksum_of(second):
        return checksum_of(first) == checksum_of(second)
    if has_tag(first) and has_tag(second):
        return first.partition(_CHECKSUM)[0] == second.partition(_CHECKSUM)[0]
    if size_of(first) is not None and size_of(second) is not None:
        return size_of(first) == size_of(second)
    # Neither has a size if the file is a git checkout, whose version is its commit.
    return first == second or first.startswith(_UNTIL) or second.startswith(_UNTIL)


def tag_of(etag: str) -> str:
    """Strip the quotes and ``W/`` from an ETag, since listings and responses can differ in them."""
    return etag.removeprefix("W/").strip('"')


def _describe(version: str) -> str:
    head, _, rest = version.partition(_CHECKSUM)[0].partition(" ")
    if head == _UNTIL:
        return time.strftime("no change after %Y-%m-%d %H:%M:%S UTC", time.gmtime(int(rest)))
    return f"{int(head):,} bytes" + (f", tag {rest}" if rest else "")
