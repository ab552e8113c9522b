"""Invalidate cached Numba kernels by a digest of their source files.

A kernel is now cached under a key of its dependencies, which makes this unnecessary.

Deprecated: use ``tokenmill.base.jit.cache``.
"""

import contextlib
import functools
import hashlib
from pathlib import Path

_DECORATORS = (b"@compiled", b"@intrinsic", b"@_instructions")


@functools.cache
def remove_stale(folder: Path) -> bool:
    """Delete the compiled kernels below a folder if their sources have changed.

    Returns whether any file was deleted. Each folder is checked once per process. A read-only folder is left
    alone.
    """
    digest = digest_of(folder)
    stamp = folder / "__pycache__" / "kernels"
    with contextlib.suppress(OSError):
        if stamp.read_text() == digest:
            return False
    has_removed = False
    for path in list(folder.rglob("__pycache__/*.nb[ic]")):
        with contextlib.suppress(OSError):
            path.unlink()
            has_removed = True
    with contextlib.suppress(OSError):
        stamp.parent.mkdir(exist_ok=True)
        stamp.write_text(digest)
    return has_removed


def digest_of(folder: Path) -> str:
    """Return a digest of the source files below a folder that define kernels."""
    digest = hashlib.sha256()
    for path in sorted(folder.rglob("*.py")):
        data = path.read_bytes()
        if any(decorator in data for decorator in _DECORATORS):
            digest.update(str(path.relative_to(folder)).encode() + b"\0" + data + b"\0")
    return digest.hexdigest()
