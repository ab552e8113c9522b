"""Remove the cache files of compiled kernels that are no longer used, for ``jit.cache``.

A file of another version is not stale at once, since the frozen code of a run, another environment or another
kind of node may share the folder. Removing too much is safe, since a missing kernel is compiled again.
"""

import contextlib
import os
import time
from pathlib import Path

from tokenmill.base.jit.dependencies import DIGEST_CHARS

MAX_VERSIONS = 4
"""Number of cached versions that are kept of one kernel, for the same types and processor."""
MAX_UNUSED_DAYS = 90
_DAY_SECONDS = 86_400
_DIGEST = "[0-9a-f]" * DIGEST_CHARS


def note_use(path: Path, modified: float) -> None:
    """Record that a cache file was used, by updating its modification time at most once a day.

    Access times cannot be used, since many file systems do not record them.
    """
    if time.time() - modified > _DAY_SECONDS:
        with contextlib.suppress(OSError):
            os.utime(path)


def remove_replaced(new: Path) -> None:
    """Remove the least recently used versions of a kernel, after a new one has been written."""
    kernel, _, variant = new.name.rsplit("-", 2)
    with contextlib.suppress(OSError):  # another process is doing the same
        other_versions = set(new.parent.glob(f"{kernel}-{_DIGEST}-{variant}")) - {new}
        for path in sorted(other_versions, key=os.path.getmtime, reverse=True)[MAX_VERSIONS - 1 :]:
            path.unlink()


def remove_unused(folder: Path) -> None:
    """Remove the cache files that were not used for ``MAX_UNUSED_DAYS``, checking at most once a day.

    Sibling folders that are named by a digest also hold compiled kernels, and are cleaned too.
    """
    stamp = folder / "kernels.checked"
    with contextlib.suppress(OSError):
        if stamp.exists() and time.time() - stamp.stat().st_mtime < _DAY_SECONDS:
            return
        stamp.touch()
        folders = (folder, *folder.parent.glob(_DIGEST))
        patterns = (f"*-{_DIGEST}-{_DIGEST}.nbc", f".{_DIGEST}.partial")
        paths = [path for parent in folders for pattern in patterns for path in parent.glob(pattern)]
        for path in paths:
            if time.time() - path.stat().st_mtime > MAX_UNUSED_DAYS * _DAY_SECONDS:
                path.unlink()
