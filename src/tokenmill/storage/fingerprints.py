"""Describe many local files by a few digests, so that a later command can detect a change.

A map does this for a folder that is an item, and a datatrove script for the files of its readers. Neither has
a plan in which it could store a version for each file.
"""

import contextlib
import hashlib
import itertools
import os
import re
import stat
from collections.abc import Iterable, Iterator, Mapping
from typing import Literal, NamedTuple

MAX_HASHED_BYTES = 100_000_000
MAX_HASHED_FILES = 1000
"""The content of more bytes or files than this gets no digest."""
_TOOL_FILE = re.compile(
    r"/(__pycache__|\.ipynb_checkpoints|\.(mypy|pytest|ruff)_cache|\.DS_Store|\.nfs\w+|\.[^/]+\.sw[op]"
    r"|\.git/(objects|logs|index|FETCH_HEAD))$"
)
"""Matches the files and folders that tools write on their own. Git's references show each new commit."""


class FilesFingerprint(NamedTuple):
    """The digests of a set of files. Runs store it as a list, so new fields go at the end."""

    sizes: str
    """The digest of the files' names and sizes."""
    times: str
    """The digest of their modification times."""
    content: str = ""
    """The digest of their bytes. Empty if the files are large or unreadable."""


class LocalFiles:
    """The regular files among some paths relative to a folder, as they were when this object was created.

    Attributes:
        statuses: the status of each file, by its relative path.
    """

    def __init__(self, folder: str, names: Iterable[str]) -> None:
        self._folder = folder
        statuses = {}
        for name in sorted(names):
            with contextlib.suppress(OSError):  # a broken link, or a file that was deleted meanwhile
                statuses[name] = os.stat(os.path.join(folder, name))
        self.statuses: Mapping[str, os.stat_result] = {
            name: status for name, status in statuses.items() if stat.S_ISREG(status.st_mode)
        }

    def describe_visible(self) -> dict[str, tuple[int, int]]:
        """Return the size and the time of each file that is neither hidden nor in a hidden folder."""
        return {
            name: (status.st_size, status.st_mtime_ns)
            for name, status in self.statuses.items()
            if not is_hidden(name)
        }

    def take_fingerprint(self, *, with_content: bool = True) -> FilesFingerprint:
        """Return the digests of the files."""
        return FilesFingerprint(
            sizes=_digest([(name, status.st_size) for name, status in self.statuses.items()]),
            times=_digest([status.st_mtime_ns for status in self.statuses.values()]),
            content=self._digest_content() if with_content else "",
        )

    def compare(self, recorded: FilesFingerprint) -> Literal["same", "changed", "unknown"]:
        """Compare the files with an earlier fingerprint. Large files with new times are "unknown"."""
        current = self.take_fingerprint(with_content=False)
        if current.sizes != recorded.sizes:
            return "changed"
        if current.times == recorded.times:
            return "same"
        content = self._digest_content() if recorded.content else ""
        if not content:
            return "unknown"
        return "same" if content == recorded.content else "changed"

    def _digest_content(self) -> str:
        num_bytes = sum(status.st_size for status in self.statuses.values())
        if num_bytes > MAX_HASHED_BYTES or len(self.statuses) > MAX_HASHED_FILES:
            return ""
        checksums = []
        try:
            for name in self.statuses:
                with open(os.path.join(self._folder, name), "rb") as file:
                    checksums.append(hashlib.file_digest(file, "sha256").hexdigest())
        except OSError:
            return ""
        return _digest(checksums)


def is_hidden(name: str) -> bool:
    """Return whether a part of a normalized relative path begins with a dot."""
    return "/." in f"/{name}"


def list_folder(folder: str) -> LocalFiles:
    """Return the files below a folder and its linked folders, without the caches of tools."""
    return LocalFiles(folder, _walk_names(folder))


def has_few_files(folder: str) -> bool:
    """Return whether a folder has at most ``MAX_HASHED_FILES`` entries, without listing more."""
    return len(list(itertools.islice(_walk_names(folder), MAX_HASHED_FILES + 1))) <= MAX_HASHED_FILES


def _walk_names(folder: str, prefix: str = "", parents: tuple[str, ...] = ()) -> Iterator[str]:
    """Yield the relative paths of the entries below a folder. ``os.walk`` would read each folder whole."""
    real_path = os.path.join(os.path.realpath(folder), "")
    if any(parent.startswith(real_path) for parent in parents):  # a link leads back up
        return
    with contextlib.suppress(OSError), os.scandir(folder) as entries:
        for entry in entries:
            if _TOOL_FILE.search(entry.path):
                continue
            yield prefix + entry.name
            if os.path.isdir(entry) if entry.is_symlink() else entry.is_dir():
                yield from _walk_names(entry.path, f"{prefix}{entry.name}/", (*parents, real_path))


def _digest(values: object) -> str:
    return hashlib.sha256(ascii(values).encode()).hexdigest()[:32]
