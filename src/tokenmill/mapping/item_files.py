"""Record the versions of the files and folders that a map's item names, and compare them in a later call.

The child process in ``mapping.calls`` reads each file's status before and after the item runs, which shows
whether the item has written the file. The versions are stored in front of the pickle of the item's result.
``api.map_changes`` compares them with the current files.
"""

import contextlib
import dataclasses
import functools
import hashlib
import json
import os
import stat
from collections.abc import Iterable, Iterator, Sequence
from typing import Any, Literal, NamedTuple

from tokenmill.storage.fingerprints import (
    MAX_HASHED_BYTES,
    FilesFingerprint,
    LocalFiles,
    has_few_files,
    list_folder,
)

NODE_FOLDERS = ("/usr/", "/bin/", "/sbin/", "/etc/", "/opt/", "/sys/")
"""Folders whose files may differ from node to node, and so are left to ``unwatched_data``."""
_MAX_PROBES = 100
"""An item whose first strings name no file is taken for text, which spares the file server."""
_MAX_PATH_CHARACTERS = 4096
_MAX_DEPTH = 2
_MARK = b"F"
"""The first byte of a result that has file versions. A pickle begins with another byte."""

Comparison = Literal["same", "changed", "unknown", "deleted"]


class _Stamp(NamedTuple):
    num_bytes: int
    mtime_ns: int
    ctime_ns: int


class ItemPaths(NamedTuple):
    """The strings of an item, or of its command, that may be paths of files."""

    own: Sequence[str]
    shared: Sequence[str] = ()
    """The paths that the command names for every item."""


class FileVersion(NamedTuple):
    """The state of a file after an item has run. Runs store it as a list, so new fields go at the end."""

    path: str
    num_bytes: int
    mtime_ns: int
    ctime_ns: int = 0
    sha256: str = ""
    """Empty if the file is large or unreadable, or if the item has created it."""
    use: Literal["read", "changed", "created"] = "read"
    is_shared: bool = False
    folder: Sequence[str] = ()
    """For a folder, the ``FilesFingerprint`` of its files."""
    is_opened: bool = False
    """Whether the file is known only because the function has opened it (see ``opened_files``)."""
    matches: str = ""
    """For a listing, whose ``path`` is a glob pattern, the digest of its matches (see ``listed_folders``)."""

    def with_checksum(self) -> "FileVersion":
        """Return the version with the file's checksum, unless the file is large or has changed since."""
        if self.num_bytes > MAX_HASHED_BYTES:
            return self
        stamp = _Stamp(self.num_bytes, self.mtime_ns, self.ctime_ns)
        return self._replace(sha256=_hash_file(os.path.abspath(self.path), stamp))

    def compare(self) -> Comparison:
        """Compare the file's current content with this version, as far as that is possible."""
        if self.folder:
            files = list_folder(self.path)
            # Users delete or empty a folder to free disk space, and some folders exist only on the nodes.
            return files.compare(FilesFingerprint(*self.folder)) if files.statuses else "same"
        stamp = _read_stamp(self.path)
        if stamp is None:
            return "deleted"
        if stamp.num_bytes != self.num_bytes:
            return "changed"
        if stamp == (self.num_bytes, self.mtime_ns, self.ctime_ns):
            return "same"
        checksum = _hash_file(os.path.abspath(self.path), stamp) if self.sha256 else ""
        if checksum:
            return "same" if checksum == self.sha256 else "changed"
        return "same" if stamp.mtime_ns == self.mtime_ns else "unknown"


def is_system_file(path: str) -> bool:
    """Return whether a path belongs to the kernel or to the system's programs, and so is no data."""
    is_program = path.startswith(NODE_FOLDERS) and not {"bin", "sbin"}.isdisjoint(path.split("/"))
    return is_program or path.startswith(("/proc/", "/dev/", "/sys/"))


def holds_any(folder: str, paths: Iterable[str]) -> bool:
    """Return whether one of some paths is a folder itself, or is below it."""
    prefix = os.path.join(os.path.realpath(folder), "")
    return any(f"{os.path.realpath(path)}/".startswith(prefix) for path in paths)


def list_item_paths(function: object, item: object) -> ItemPaths:
    """Return the strings that may name an item's files, without accessing the file system.

    >>> list_item_paths(len, {"file": "a.txt", "sizes": [1, 2]}).own
    ['a.txt']
    """
    if list_paths := getattr(type(function), "list_item_paths", None):  # a ``ShellCommand``
        paths: ItemPaths = list_paths(function, item)
        return paths
    return ItemPaths(list(_find_strings(item, _MAX_DEPTH)))


def _find_strings(value: Any, depth: int) -> Iterator[str]:
    """Yield the strings and paths in a value, and in its containers down to ``depth``."""
    if isinstance(value, str | os.PathLike):
        path = os.fsdecode(value)
        if len(path) <= _MAX_PATH_CHARACTERS and "\n" not in path:
            yield path
        return
    if not depth:
        return
    members: Sequence[Any] = ()
    if isinstance(value, tuple | list):
        members = value
    elif isinstance(value, dict):
        members = list(value.values())
    elif dataclasses.is_dataclass(value):
        members = [getattr(value, field.name, None) for field in dataclasses.fields(value)]
    if len(members) <= _MAX_PROBES or isinstance(members[0], str | os.PathLike):
        for member in members:
            yield from _find_strings(member, depth - 1)


class FolderVersions:
    """Observes the folders of the items of one process.

    Each folder is listed only for the first item that names it, since all items may name one output folder.
    """

    def __init__(self, run_url: str) -> None:
        self._own_folders = [os.path.realpath(path) for path in (".", run_url)]
        self._before: dict[str, LocalFiles] = {}
        self._versions: dict[str, FileVersion] = {}
        self.is_shared_input = functools.cache(_may_be_shared_input)

    def watch(self, paths: Iterable[str]) -> list[str]:
        """List the folders of an item before it runs, and return those that get a version.

        Left out are the folders that hold the working folder or the run, such as "." and "/".
        """
        watched = [path for path in paths if not holds_any(path, self._own_folders)]
        self._before = {path: list_folder(path) for path in watched if path not in self._versions}
        return watched

    def read_version(self, path: str) -> FileVersion:
        """Return the version of a watched folder, after its item has run."""
        if path not in self._versions:
            before = self._before[path]
            after = list_folder(path)
            version = FileVersion(path, num_bytes=0, mtime_ns=0)
            # A hidden lock or cache that the item has written does not make its input an output.
            if after.describe_visible() != before.describe_visible():
                version = version._replace(use="changed" if before.statuses else "created")
            fingerprint = after.take_fingerprint(with_content=version.use != "created")
            self._versions[path] = version._replace(folder=fingerprint)
        return self._versions[path]


def _may_be_shared_input(path: str) -> bool:
    """Return whether a path that a command names for all items is a folder that every task can list.

    A folder with the sticky bit, such as /tmp, is everybody's scratch space and no input.
    """
    status = _read_status(path)
    if status is None or not stat.S_ISDIR(status.st_mode) or status.st_mode & stat.S_ISVTX:
        return False
    return has_few_files(path)


class FileWatch:
    """Observes the files and folders of one item. Create it before the item runs."""

    def __init__(self, paths: ItemPaths, folders: FolderVersions) -> None:
        self._shared = set(paths.shared).difference(paths.own)
        statuses = {path: _read_status(path) for path in paths.own[:_MAX_PROBES]}
        if any(statuses.values()):
            statuses |= {path: _read_status(path) for path in paths.own[_MAX_PROBES:]}
        self._before = {path: _to_stamp(status) for path, status in statuses.items()}
        self._before |= {path: _read_stamp(path) for path in self._shared}
        self._folders = folders
        own_folders = [path for path, status in statuses.items() if status and stat.S_ISDIR(status.st_mode)]
        self._folder_paths = folders.watch([*own_folders, *filter(folders.is_shared_input, self._shared)])

    def list_versions(self) -> list[FileVersion]:
        """Return the versions of the files and folders, after the item has run."""
        files = [version for path in self._before if (version := self._read_version(path))]
        folders = map(self._folders.read_version, self._folder_paths)
        return files + [folder._replace(is_shared=folder.path in self._shared) for folder in folders]

    def _read_version(self, path: str) -> FileVersion | None:
        before = self._before[path]
        after = _read_stamp(path)
        if after is None:  # it never existed, or the item has removed it, as gzip does
            return None
        version = FileVersion(path, *after, is_shared=path in self._shared)
        if before is None:
            return version._replace(use="created")
        if (before.num_bytes, before.mtime_ns) != (after.num_bytes, after.mtime_ns):
            version = version._replace(use="changed")
        is_shared_output = version.is_shared and version.use == "changed"
        return version if is_shared_output else version.with_checksum()


def attach_versions(versions: Sequence[FileVersion], result: bytes) -> bytes:
    """Return the pickle of an item's result, preceded by the versions of its files if it has any."""
    return b"%b%b\n%b" % (_MARK, json.dumps(versions).encode(), result) if versions else result


def split_result(data: bytes) -> tuple[list[FileVersion], bytes]:
    """Return the file versions and the pickle of a stored result."""
    if not data.startswith(_MARK):
        return [], data
    line, _, pickled = data.partition(b"\n")
    versions = (FileVersion(*fields) for fields in json.loads(line.removeprefix(_MARK)))
    return [version._replace(folder=tuple(version.folder)) for version in versions], pickled


def _read_status(path: str) -> os.stat_result | None:
    try:
        return os.stat(path)
    except (OSError, ValueError):
        return None


def _to_stamp(status: os.stat_result | None) -> _Stamp | None:
    """Return the size and the times of a regular file, or None for anything else."""
    if status is None or not stat.S_ISREG(status.st_mode):
        return None
    return _Stamp(status.st_size, status.st_mtime_ns, status.st_ctime_ns)


def _read_stamp(path: str) -> _Stamp | None:
    return _to_stamp(_read_status(path))


@functools.lru_cache(maxsize=1024)
def _hash_file(path: str, stamp: _Stamp) -> str:
    """Return the SHA-256 of a file, or "" if it is unreadable or no longer has this ``stamp``."""
    with contextlib.suppress(OSError), open(path, "rb") as file:
        checksum = hashlib.file_digest(file, "sha256").hexdigest()
        if _read_stamp(path) == stamp:
            return checksum
    return ""
