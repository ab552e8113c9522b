"""Machine code on disk that fits the kernels' sources.

Numba looks whether a kernel's own file has changed, and not the files of the kernels that it calls: after a
change of one of those, code from before would go on. So the code of all is forgotten when any source
has changed.
"""

import contextlib
import functools
import hashlib
import os
import tempfile
from pathlib import Path

_MARK = "kernels"
_DECORATORS = (b"@compiled", b"@intrinsic", b"@_instructions")


@functools.cache
def forget_old(folder: Path) -> bool:
    """Remove the compiled code below a package's folder if it is of other sources; True if some was removed.

    Looks once per process. Processes may do this at once: code that vanishes is compiled again. Where the
    folder is read-only, nothing is done: Numba keeps the code elsewhere, and installed files change together.

    Args:
        folder: of the package.
    """
    mark = folder / "__pycache__" / _MARK
    wanted = digest_of(folder)
    with contextlib.suppress(OSError):
        if mark.read_text() == wanted:
            return False
    removed = [path for path in folder.rglob("__pycache__/*.nb[ic]") if _remove(path)]
    with contextlib.suppress(OSError):
        _write(mark, wanted)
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


def _write(mark: Path, text: str) -> None:
    mark.parent.mkdir(exist_ok=True)
    descriptor, name = tempfile.mkstemp(dir=mark.parent)
    with os.fdopen(descriptor, "w") as file:
        file.write(text)
    Path(name).replace(mark)
