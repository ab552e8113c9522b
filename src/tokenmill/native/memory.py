"""The memory of this process, including that of native libraries."""

import contextlib
import ctypes

__all__: list[str] = []


def release_freed_memory() -> None:
    """Give the holes between live blocks back to the system, where glibc's malloc_trim(3) is there."""
    with contextlib.suppress(OSError, AttributeError):
        ctypes.CDLL(None).malloc_trim(0)
