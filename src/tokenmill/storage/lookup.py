"""Names and times in a folder that several hosts share, as the file server has them now.

An NFS client remembers for up to a minute that a name was missing, or present, and asks the server again only
when it finds the folder changed. Opening a folder or a file makes it check (close-to-open consistency, see
nfs(5)). That costs one request, however many files the folder has.
"""

import contextlib
import errno
import functools
import os
import time
from collections.abc import Callable
from typing import BinaryIO, TypeVar

from tokenmill.base import system
from tokenmill.storage import confinement

__all__ = ["exists", "list_folder", "modified_at", "read_file", "refresh", "retried", "server_time"]

T = TypeVar("T")
_MISSING = (errno.ENOENT, errno.ENOTDIR, errno.ENAMETOOLONG, errno.ELOOP)
_MAX_STALE_HANDLES = 3
_CLOCK_SECONDS = 600.0
"""Time for which a measurement of a server's clock is used."""
_MAX_SKEW_SECONDS = 600.0
"""Allowance for the clock of a server that cannot be measured."""
_USUAL_SKEW_SECONDS = 60.0
"""The same for a process that only shows runs, and so does no harm if it takes a live one for dead."""
_MAX_PLAIN_FOLDERS = 10_000
_plain_folders: set[str] = set()
"""Folders that are not on FUSE, in which a check takes two calls in place of four."""
_clocks: dict[str, tuple[float, float]] = {}
"""Folder -> its server's time and this process's monotonic time, at the last measurement."""


def exists(path: str) -> bool:
    """Whether a file or folder exists; raises ``OSError`` if that cannot be known."""
    is_plain = os.path.dirname(path) in _plain_folders
    refresh(path, is_missing=not is_plain and not _is_known(path))
    return _is_known(path)


def _is_known(path: str) -> bool:
    try:
        os.stat(path)
    except ValueError:  # a text that is no path
        return False
    except OSError as error:
        if error.errno not in _MISSING:
            raise
        return False
    return True


def refresh(path: str, *, is_missing: bool = True) -> None:
    """Make this host check what it remembers of a name, and of missing folders above it."""
    folder = os.path.dirname(path.rstrip("/")) or "."
    if not _open_folder(folder, is_missing) and folder not in (".", "/"):
        refresh(folder)
        _open_folder(folder, is_missing)


def _open_folder(folder: str, is_missing: bool) -> bool:
    """Open and close a folder; False if it is missing."""
    try:
        with os.scandir(folder) as entries:
            # a FUSE daemon need not learn of an open, but it gets a request for entries
            if is_missing and _is_on_fuse(folder):
                next(entries, None)
    except (PermissionError, ValueError):  # its names may be usable although it cannot be listed
        return True
    except OSError as error:
        if error.errno not in _MISSING:
            raise
        return False
    return True


def _is_on_fuse(folder: str) -> bool:
    if folder in _plain_folders:
        return False
    if _is_fuse(os.stat(folder).st_dev):
        return True
    if os.path.isabs(folder) and len(_plain_folders) < _MAX_PLAIN_FOLDERS:
        _plain_folders.add(folder)
    return False


@functools.cache
def _is_fuse(device: int) -> bool:
    return system.is_fuse(device)


def retried(action: Callable[[str], T], path: str) -> T:
    """Result of an action on a path; it is repeated if it failed on what this host remembered."""
    for _ in range(_MAX_STALE_HANDLES):
        try:
            return action(path)
        except FileNotFoundError:
            refresh(path)
            break
        except OSError as error:
            if error.errno != errno.ESTALE:  # another host has replaced the file since it was opened
                raise
            refresh(path)
    return action(path)


def read_file(path: str) -> bytes:
    """Whole content of a file."""
    return retried(_read_once, path)


def _read_once(path: str) -> bytes:
    with open_file(path) as file:
        return file.read()


def open_file(path: str) -> BinaryIO:
    """Open a file for reading, if this process may."""
    file = open(path, "rb")  # noqa: SIM115 - the caller closes it
    confinement.check_opened(file)
    return file


def list_folder(folder: str) -> list[str]:
    """Names in a folder; none if it is missing."""
    try:
        return retried(os.listdir, folder or ".")
    except (FileNotFoundError, NotADirectoryError):
        return []


def modified_at(path: str) -> float:
    """Modification time by the server's clock; ``stat`` alone may return one that is a minute old."""
    descriptor = os.open(path, os.O_RDONLY | os.O_CLOEXEC)
    try:
        return os.fstat(descriptor).st_mtime
    finally:
        os.close(descriptor)


def server_time(folder: str) -> float:
    """The time by the clock that stamps a folder's files; a lower bound if no file can be made there."""
    if confinement.is_confined():  # it makes no file, not even for a moment
        return time.time() - _USUAL_SKEW_SECONDS
    stamp, measured = _clocks.get(folder, (0.0, float("-inf")))
    if time.monotonic() - measured > _CLOCK_SECONDS:
        probe = os.path.join(folder, f".clock.{os.urandom(6).hex()}.partial")
        try:
            os.close(os.open(probe, os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC, 0o666))
            measured = time.monotonic()  # before further requests, which an outage could hold up
            stamp = modified_at(probe)
        except OSError:
            return time.time() - _MAX_SKEW_SECONDS
        finally:
            with contextlib.suppress(OSError):
                os.unlink(probe)
        _clocks[folder] = stamp, measured
    return stamp + time.monotonic() - measured
