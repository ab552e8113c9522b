"""File locks by which a process claims the kernels that it compiles ahead of time.

``jit.ahead`` takes the claims. A task that needs a claimed kernel waits for it, instead of starting its
own compiler. A claim is a lock on one byte of a shared lock file, at an offset that is hashed from the name
of the kernel's file. It ends when its process ends. Where files cannot be locked, no process waits.
"""

import contextlib
import fcntl
import functools
import hashlib
import os
from pathlib import Path

_own: set[Path] = set()
"""The claims of this process and of its parent, for which this process must not wait."""
_locked_kernels: set[str] = set()
"""The kernels that this process is compiling, and for which others may be waiting."""


def claim(path: Path) -> bool:
    """Claim the right to write a kernel's cache file. Returns False if another process has claimed it."""
    is_free = _lock(path, fcntl.LOCK_EX | fcntl.LOCK_NB)
    if is_free:
        _own.add(path)
    return is_free


def release(path: Path) -> None:
    """Release the claim on a kernel's file."""
    _own.discard(path)
    _lock(path, fcntl.LOCK_UN)


def is_claimed(path: Path) -> bool:
    """Return whether another process has claimed a file, and it is safe to wait for that process."""
    # The claimant, or one of its children, may be waiting for what this process holds. The system does not
    # notice such a deadlock, since a claimant waits for its children through a pipe.
    if _own or _locked_kernels:
        return False
    if not _lock(path, fcntl.LOCK_SH | fcntl.LOCK_NB):
        return True
    _lock(path, fcntl.LOCK_UN)
    return False


def wait_for_claim(path: Path) -> None:
    """Block until no other process has a claim on a file."""
    _lock(path, fcntl.LOCK_SH)
    _lock(path, fcntl.LOCK_UN)


def lock_kernel(folder: Path, name: str, operation: int) -> None:
    """Take or release the lock that a process holds while it compiles a kernel."""
    lock_name(folder, name, operation)
    if operation == fcntl.LOCK_UN:
        _locked_kernels.discard(name)
    else:
        _locked_kernels.add(name)


def _lock(path: Path, operation: int) -> bool:
    """Apply ``lock_name`` to a kernel's file, using the lock file in the same folder."""
    return lock_name(path.parent, path.name, operation)


def lock_name(folder: Path, name: str, operation: int) -> bool:
    """Apply a ``lockf`` operation to the byte that belongs to ``name``.

    Returns False if another process holds the lock. If locking is not possible at all, returns True.
    """
    offset = int.from_bytes(hashlib.sha256(name.encode()).digest()[:7])
    with contextlib.suppress(OSError):
        file = _open_locks(folder)
        try:
            fcntl.lockf(file, operation, 1, offset)
        except (BlockingIOError, PermissionError):  # POSIX allows either
            return False
    return True


@functools.cache  # the file is never closed, since that would release all of this process's locks on it
def _open_locks(folder: Path) -> int:
    folder.mkdir(parents=True, exist_ok=True)
    return os.open(folder / "compiling.lock", os.O_RDWR | os.O_CREAT, 0o666)
