"""Look up files on a shared file system, bypassing the stale caches of NFS and FUSE clients.

An NFS client remembers for up to a minute that a name was missing, or present, and asks the server again only
when it finds that the folder has changed. Opening a folder or a file makes it check (close-to-open
consistency, see nfs(5)). That costs one request, however many files the folder has. ``storage`` looks up
local files through this module, so that it sees a file that another host has just written.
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

T = TypeVar("T")
_MISSING_ERRNOS = (errno.ENOENT, errno.ENOTDIR, errno.ENAMETOOLONG, errno.ELOOP)
_MAX_STALE_HANDLES = 3
_CLOCK_SECONDS = 600.0
"""The seconds for which a measurement of a file server's clock is reused."""
_MAX_SKEW_SECONDS = 600.0
"""The assumed maximum skew of a file server's clock that cannot be measured."""
_USUAL_SKEW_SECONDS = 60.0
"""The assumed skew in a process that only displays runs, where mistaking a live run for dead is harmless."""
_MAX_NON_FUSE_FOLDERS = 10_000
_non_fuse_folders: set[str] = set()
"""A cache of the folders that are not on FUSE, where a check takes two system calls instead of four."""
_clocks: dict[str, tuple[float, float]] = {}
"""The server's time and this process's monotonic time at the last measurement, by folder."""


def exists(path: str) -> bool:
    """Return whether a file or folder exists. Raises ``OSError`` if that cannot be determined."""
    is_known_non_fuse = os.path.dirname(path) in _non_fuse_folders
    refresh(path, is_missing=not is_known_non_fuse and not _stat_finds(path))
    return _stat_finds(path)


def _stat_finds(path: str) -> bool:
    """Return whether ``stat`` finds a path. The answer may come from this host's cache."""
    try:
        os.stat(path)
    except ValueError:  # the string is not a valid path
        return False
    except OSError as error:
        if error.errno not in _MISSING_ERRNOS:
            raise
        return False
    return True


def refresh(path: str, *, is_missing: bool = True) -> None:
    """Make this host revalidate its cached entry for a path, and for missing folders above it.

    ``is_missing`` says that the path may be cached as missing. On FUSE, that takes an extra read of the
    folder.
    """
    folder = os.path.dirname(path.rstrip("/")) or "."
    if not _open_folder(folder, is_missing) and folder not in (".", "/"):
        refresh(folder)
        _open_folder(folder, is_missing)


def _open_folder(folder: str, is_missing: bool) -> bool:
    """Open and close a folder to revalidate its cached entries. Returns False if it is missing."""
    try:
        with os.scandir(folder) as entries:
            # A FUSE daemon may not be told of an open, but it does get the request for entries.
            if is_missing and _is_on_fuse(folder):
                next(entries, None)
    except (PermissionError, ValueError):  # its files may be accessible although it cannot be listed
        return True
    except OSError as error:
        if error.errno not in _MISSING_ERRNOS:
            raise
        return False
    return True


def _is_on_fuse(folder: str) -> bool:
    if folder in _non_fuse_folders:
        return False
    if _is_fuse(os.stat(folder).st_dev):
        return True
    if os.path.isabs(folder) and len(_non_fuse_folders) < _MAX_NON_FUSE_FOLDERS:
        _non_fuse_folders.add(folder)
    return False


@functools.cache
def _is_fuse(device: int) -> bool:
    return system.is_fuse(device)


def retried(action: Callable[[str], T], path: str) -> T:
    """Return ``action(path)``, retrying after a refresh if it failed on a stale cache or file handle."""
    for _ in range(_MAX_STALE_HANDLES):
        try:
            return action(path)
        except FileNotFoundError:
            refresh(path)
            break
        except OSError as error:
            if error.errno != errno.ESTALE:  # ESTALE: another host has replaced the file since it was opened
                raise
            refresh(path)
    return action(path)


def read_file(path: str) -> bytes:
    """Return the whole content of a local file."""
    return retried(_read_once, path)


def _read_once(path: str) -> bytes:
    with open_file(path) as file:
        return file.read()


def open_file(path: str) -> BinaryIO:
    """Open a local file for reading, subject to this process's ``confinement``."""
    file = open(path, "rb")  # noqa: SIM115 - the caller closes it
    confinement.check_opened(file)
    return file


def list_folder(folder: str) -> list[str]:
    """Return the names in a folder, or an empty list if the folder is missing."""
    try:
        return retried(os.listdir, folder or ".")
    except (FileNotFoundError, NotADirectoryError):
        return []


def modified_at(path: str) -> float:
    """Return a file's current modification time by the server's clock.

    The file is opened, since ``stat`` alone may return a cached time that is a minute old.
    """
    descriptor = os.open(path, os.O_RDONLY | os.O_CLOEXEC)
    try:
        return os.fstat(descriptor).st_mtime
    finally:
        os.close(descriptor)


def server_time(folder: str) -> float:
    """Return the current time by the clock of a folder's file server.

    It is measured by creating a temporary file in the folder. If that is not possible, a lower bound is
    returned.
    """
    if confinement.is_confined():  # a confined process creates no file, not even for a moment
        return time.time() - _USUAL_SKEW_SECONDS
    server_seconds, measured_at = _clocks.get(folder, (0.0, float("-inf")))
    if time.monotonic() - measured_at > _CLOCK_SECONDS:
        probe = os.path.join(folder, f".clock.{os.urandom(6).hex()}.partial")
        try:
            os.close(os.open(probe, os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC, 0o666))
            measured_at = time.monotonic()  # before further requests, which an outage could hold up
            server_seconds = modified_at(probe)
        except OSError:
            return time.time() - _MAX_SKEW_SECONDS
        finally:
            with contextlib.suppress(OSError):
                os.unlink(probe)
        _clocks[folder] = server_seconds, measured_at
    return server_seconds + time.monotonic() - measured_at
