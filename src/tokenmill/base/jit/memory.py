"""Return memory that this process and its native libraries have freed to the operating system."""

import contextlib
import ctypes


def release_freed_memory() -> None:
    """Return freed heap memory to the system with glibc's malloc_trim(3). Without glibc, do nothing."""
    with contextlib.suppress(OSError, AttributeError):
        ctypes.CDLL(None).malloc_trim(0)
