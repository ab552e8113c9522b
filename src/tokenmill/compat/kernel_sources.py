"""Digests of the sources with kernels. A kernel is now stored by its dependencies, which needs neither.

Deprecated: use ``tokenmill.native.cache``.
"""

import contextlib
import functools
import hashlib
from pathlib import Path

__all__ = ["digest_of", "remove_stale"]

_DECORATORS = (b"@compiled", b"@intrinsic", b"@_instructions")


@functools.cache
def remove_stale(folder: Path) -> bool:
    """Clear the compiled code below a package's folder if its sources changed; True if any was removed.

    Checks once per process. A read-only folder is left alone.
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
    """Digest of the sources below a folder that hold kernels."""
    digest = hashlib.sha256()
    for path in sorted(folder.rglob("*.py")):
        data = path.read_bytes()
        if any(decorator in data for decorator in _DECORATORS):
            digest.update(str(path.relative_to(folder)).encode() + b"\0" + data + b"\0")
    return digest.hexdigest()
