"""Invalidation of Numba's disk cache.

Numba checks only a kernel's own source file, not the files of the kernels that it calls, so it can run stale
code. The whole cache is therefore cleared when any file with kernels changes or moves.
"""

import contextlib
import functools
import hashlib
import os
import tempfile
from pathlib import Path

_DIGEST_FILE = "kernels"
_DECORATORS = (b"@compiled", b"@intrinsic", b"@_instructions")


@functools.cache
def remove_stale(folder: Path) -> bool:
    """Clear the compiled code below a package's folder if its sources changed; True if any was removed.

    Checks once per process. Concurrent calls are safe: removed code is compiled again. A read-only folder is
    left alone: Numba then caches elsewhere, and installed files all change together.
    """
    stamp = folder / "__pycache__" / _DIGEST_FILE
    wanted = digest_of(folder)
    with contextlib.suppress(OSError):
        if stamp.read_text() == wanted:
            return False
    removed = [path for path in folder.rglob("__pycache__/*.nb[ic]") if _remove(path)]
    with contextlib.suppress(OSError):
        _write(stamp, wanted)
    return bool(removed)


def digest_of(folder: Path) -> str:
    """Digest of the sources below a folder that hold kernels."""
    digest = hashlib.sha256()
    for path in sorted(folder.rglob("*.py")):
        data = path.read_bytes()
        if any(decorator in data for decorator in _DECORATORS):
            digest.update(str(path.relative_to(folder)).encode() + b"\0" + data + b"\0")
    return digest.hexdigest()


def _remove(path: Path) -> bool:
    try:
        path.unlink()
    except OSError:
        return False
    return True


def _write(stamp: Path, text: str) -> None:
    stamp.parent.mkdir(exist_ok=True)
    descriptor, name = tempfile.mkstemp(dir=stamp.parent)
    with os.fdopen(descriptor, "w") as file:
        file.write(text)
    Path(name).replace(stamp)
