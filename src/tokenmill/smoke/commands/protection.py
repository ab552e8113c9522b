"""Keep a smoke test from destroying weights, and its own files out of the real run's way.

The tested command writes where it always does, and other jobs may write there at the same time. So only
files that are known to be the test's are moved, into a hidden folder that the user may delete. A visible
folder gets the earlier version of the weights that have changed, which may be their only copy. Nothing is put
back, since the new version may be another job's.
"""

import contextlib
import os
import shutil
import tempfile
from collections.abc import Iterable

BACKUP_PREFIX = "weights-before-smoke-test-"
_MAX_COPIED_BYTES = 10_000_000_000
"""Larger weights are usually a pretrained model that the script only reads, and take minutes to copy."""


class SetAside:
    """Moves files and folders into a new folder of the working folder, whose name starts with ``prefix``.

    Attributes:
        folder: the new folder, or "" until something is moved.
        paths: the moved paths.
    """

    def __init__(self, working_dir: str, prefix: str = ".smoke-test-") -> None:
        self._working_dir = working_dir
        self._prefix = prefix
        self.folder = ""
        self.paths: list[str] = []

    def move(self, path: str) -> None:
        """Move a path, which may be relative to the working folder, if it exists."""
        source = os.path.normpath(os.path.join(self._working_dir, path))
        if os.path.lexists(source):
            self.store(source, source)
            self.paths.append(path)

    def store(self, file: str, original: str) -> None:
        """Move a file into the new folder, under the name of the absolute path ``original``."""
        self.folder = self.folder or tempfile.mkdtemp(prefix=self._prefix, dir=self._working_dir)
        target = os.path.join(self.folder, original.removeprefix(self._working_dir + os.sep).lstrip(os.sep))
        os.makedirs(os.path.dirname(target), exist_ok=True)
        shutil.move(file, target)


class WeightsBackup:
    """Copies of existing weights. ``paths`` are copied into ``folder`` in their order, as far as they fit.

    Attributes:
        uncopied: the paths that have no copy.
    """

    def __init__(self, working_dir: str, paths: Iterable[str], folder: str) -> None:
        self._folder = tempfile.mkdtemp(prefix="weights-", dir=folder)
        self._free_bytes = min(_MAX_COPIED_BYTES, shutil.disk_usage(folder).free // 2)
        self._copies: dict[str, str] = {}
        self._stamps: dict[str, tuple[int, int] | None] = {}
        self.uncopied: list[str] = []
        for path in paths:
            full_path = os.path.join(working_dir, path)
            # A script may replace a link, or write through it.
            if not (self._copy(os.path.realpath(full_path)) and self._copy(_resolve_folder(full_path))):
                self.uncopied.append(path)

    def _copy(self, path: str) -> bool:
        """Copy a file or a link unless it has a copy, and return whether it has one now."""
        with contextlib.suppress(OSError):  # an unreadable file, or a full disk
            num_bytes = os.lstat(path).st_size
            if path not in self._copies and num_bytes <= self._free_bytes:
                copy = os.path.join(self._folder, f"{len(self._copies)}-{os.path.basename(path)}")
                self._copies[path] = shutil.copy2(path, copy, follow_symlinks=False)
                self._stamps[path] = _read_stamp(path)
                self._free_bytes -= num_bytes
        return path in self._copies

    def keep_changed(self, aside: SetAside) -> list[str]:
        """Keep the copies of the changed weights, remove the others, and return the changed paths."""
        changed = [path for path, stamp in self._stamps.items() if _read_stamp(path) != stamp]
        for path in changed:
            aside.store(self._copies[path], path)
        shutil.rmtree(self._folder)
        return changed


def _resolve_folder(path: str) -> str:
    return os.path.join(os.path.realpath(os.path.dirname(path)), os.path.basename(path))


def _read_stamp(path: str) -> tuple[int, int] | None:
    if not os.path.lexists(path):
        return None
    status = os.lstat(path)
    return status.st_size, status.st_mtime_ns
