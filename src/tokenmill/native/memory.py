"""The memory of this process, including that of native libraries."""

import contextlib
import ctypes
import mmap
from pathlib import Path

__all__: list[str] = []


def read_private_bytes() -> int:
    """Return the resident memory without mapped files; 0 on a system without ``/proc``."""
    try:
        _, resident, shared, *_ = Path("/proc/self/statm").read_bytes().split()
    except OSError:
        return 0
    return (int(resident) - int(shared)) * mmap.PAGESIZE


def release_freed_memory() -> None:
    """Give the holes between live blocks back to the system, where glibc's malloc_trim(3) is there."""
    with contextlib.suppress(OSError, AttributeError):
        ctypes.CDLL(None).malloc_trim(0)
