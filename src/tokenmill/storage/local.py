"""Atomic and durable writes on a POSIX file system. ``storage`` uses them for local paths.

A file is first written under a hidden temporary name, its *partial* file. It is then renamed to replace the
target, or hard-linked to create the target only once.
"""

import contextlib
import errno
import os
from pathlib import Path

from tokenmill.errors import StorageError
from tokenmill.storage import lookup, sharing
from tokenmill.storage.names import FileInfo


def fix_of(error: OSError) -> str:
    """Return a suggested fix for a file system error, or an empty string if there is none."""
    if error.errno in (errno.ENOSPC, errno.EDQUOT):
        return "free space, then run again"
    if error.errno in (errno.EACCES, errno.EPERM, errno.EROFS, errno.ENOTDIR):
        missing = sharing.missing_permission(str(error.filename)) if error.filename else ""
        return missing or "choose a folder that you can write to"
    return ""


def sync_folder(path: str) -> None:
    """Fsync the folder that contains ``path``, so that the file's name survives a crash."""
    descriptor = os.open(os.path.dirname(path) or ".", os.O_RDONLY)
    try:
        os.fsync(descriptor)
    finally:
        os.close(descriptor)


def unlink(path: str) -> None:
    """Remove a file if it exists."""
    with contextlib.suppress(FileNotFoundError):
        lookup.retried(os.unlink, path)


def create(path: str, mode: int = 0o666) -> int:
    """Create a new file for writing and return its descriptor. A missing folder is created too."""
    flags = os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC
    try:
        descriptor = os.open(path, flags, mode)
    except FileNotFoundError:
        sharing.make_folders(os.path.dirname(path))
        descriptor = os.open(path, flags, mode)
    sharing.share_file(descriptor, path)
    return descriptor


def _write_all(descriptor: int, data: bytes) -> None:
    unwritten = memoryview(data)
    while unwritten:
        unwritten = unwritten[os.write(descriptor, unwritten) :]


def name_partial(path: str) -> str:
    """Return a new hidden name next to ``path``, under which a file is written until it is complete."""
    name_start = path.rfind("/") + 1
    return f"{path[:name_start]}.{path[name_start : name_start + 100]}.{os.urandom(6).hex()}.partial"


def write_partial(path: str, data: bytes, durable: bool) -> str:
    """Write data to a hidden temporary file next to ``path``, and return that file's path.

    With ``durable``, the file is fsynced.
    """
    # Use strings and descriptors rather than Path and open: these lines are a third of a small shard's cost.
    partial = name_partial(path)
    try:
        descriptor = create(partial, sharing.choose_mode(path))
        try:
            _write_all(descriptor, data)
            if durable:
                os.fsync(descriptor)
        finally:
            os.close(descriptor)
    except BaseException:
        unlink(partial)
        raise
    return partial


def publish(target: str, data: bytes, durable: bool, sync_name: bool) -> bool:
    """Create a file by a hard link unless it exists, and return whether this call created it.

    See ``storage.publish_once`` for the guarantees.
    """
    # A shortcut for an existing file. If the name seems free, link(2) makes the final decision.
    if os.path.exists(target) and lookup.exists(target):
        return False
    partial = write_partial(target, data, durable)
    try:
        os.link(partial, target)
    except OSError as error:
        # With two links, the call succeeded and only the file server's reply was lost.
        if os.stat(partial).st_nlink != 2:
            if isinstance(error, FileExistsError):
                return False
            # Writing the partial file has worked, so these errors mean that links are not supported.
            if error.errno in (errno.EPERM, errno.ENOTSUP, errno.ENOSYS):
                raise StorageError(
                    "the file system has no hard links, which tokenmill needs to coordinate its tasks",
                    where=os.path.dirname(target),
                    got=error.strerror or "",
                    fix="choose a --run-dir on another file system (NFS, Lustre, GPFS, a local disk); for a "
                    "mounted bucket, pass its s3:// or gs:// URL. Inputs can stay on this file system",
                ) from error
            raise
    finally:
        unlink(partial)
    if sync_name:
        sync_folder(target)
    return True


def list_partials(folder: str) -> list[FileInfo]:
    """Return the hidden temporary files of atomic writes below a folder, sorted by path."""
    partials = sorted(path for path in Path(folder).rglob(".*.partial") if path.is_file())
    return [FileInfo(url=str(path), num_bytes=path.stat().st_size) for path in partials]
