"""Settings of malloc for processes that train or run a model on a CPU."""

import ctypes
import sys

# M_TRIM_THRESHOLD and M_MMAP_THRESHOLD of malloc.h
_TRIM_THRESHOLD = -1
_MMAP_THRESHOLD = -3
_LARGE_BYTES = 1 << 30


def keep_freed_memory() -> bool:
    """Make malloc keep freed blocks of up to a gigabyte, and return whether that succeeded.

    Otherwise activations are returned to the system and page-faulted in again in the next pass. That takes a
    fifth of a small model's time in training and inference. Without glibc's mallopt, nothing changes. See
    mallopt(3).
    """
    if not sys.platform.startswith("linux"):
        return False
    try:
        mallopt = ctypes.CDLL(None).mallopt
    except (OSError, AttributeError):  # another C library
        return False
    settings = {_MMAP_THRESHOLD: _LARGE_BYTES, _TRIM_THRESHOLD: _LARGE_BYTES}
    return all(mallopt(option, ctypes.c_int(value)) == 1 for option, value in settings.items())
