"""Measure the disk usage of runs and caches, counting hard-linked files once.

`tokenmill gc`, the list of runs in `tokenmill status` and the web UI show these sizes.
"""

import contextlib
import itertools
import os
import stat
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, replace

from tokenmill import storage
from tokenmill.base.environment import variable
from tokenmill.run_folder.reporting import units

MAX_MEASURED_FILES = 5000
"""Maximum files measured in a cache or a listed run, so that it stays quick on a parallel file system."""


@dataclass(frozen=True, kw_only=True)
class DiskUse:
    """The size of some local folders. A file with several hard links counts once."""

    num_bytes: int
    shared_bytes: int
    """The part of ``num_bytes`` in files that also have a hard link elsewhere, and so would not be freed."""
    num_files: int
    is_partial: bool = False
    """True if there are more files than were measured."""

    @property
    def freed_bytes(self) -> int:
        """The bytes that removing these files would free."""
        return self.num_bytes - self.shared_bytes

    def describe(self) -> str:
        """Return the size as text."""
        prefix = "over " if self.is_partial else ""
        return prefix + units.size(self.num_bytes)


class DiskMeter:
    """Adds up the sizes of files, of which some may be hard links to others."""

    def __init__(self) -> None:
        self._num_bytes = 0
        self._num_files = 0
        self._shared: dict[tuple[int, int], tuple[int, int]] = {}
        """For each (device, inode): the number of its hard links that are not added yet, and its size."""

    def add(self, status: os.stat_result) -> int:
        """Add one hard link of a file, and return the bytes that deleting it would free.

        The bytes are freed only by the file's last link, assuming that all links added earlier are deleted
        too.
        """
        key = (status.st_dev, status.st_ino)
        self._num_files += 1
        if key not in self._shared:
            self._num_bytes += status.st_size
        num_links_left, _ = self._shared.pop(key, (status.st_nlink, 0))
        if num_links_left <= 1:
            return status.st_size
        self._shared[key] = (num_links_left - 1, status.st_size)
        return 0

    def total(self) -> DiskUse:
        """Return the total size of the files that were added."""
        shared = sum(size for _, size in self._shared.values())
        return DiskUse(num_bytes=self._num_bytes, shared_bytes=shared, num_files=self._num_files)


def measure_folders(
    urls: Iterable[str], max_files: int | None = None, also: DiskMeter | None = None
) -> DiskUse:
    """Measure local folders and files, without following symbolic links.

    At most ``max_files`` files are measured. They are added to the meter ``also`` as well, if it is given.
    """
    meter = DiskMeter()
    files = (file_status for url in urls if storage.is_local(url) for file_status in _stat_files(url))
    for status in itertools.islice(files, max_files):
        meter.add(status)
        if also is not None:
            also.add(status)
    return replace(meter.total(), is_partial=next(files, None) is not None)


def _stat_files(url: str) -> Iterator[os.stat_result]:
    root = str(storage.local_path(url))
    below = (os.path.join(folder, name) for folder, _, names in os.walk(root) for name in names)
    for path in itertools.chain([root], below):
        with contextlib.suppress(OSError):  # a task has just removed it
            status = os.lstat(path)
            if stat.S_ISREG(status.st_mode):
                yield status


def measure_caches() -> dict[str, DiskUse]:
    """Return the sizes of tokenmill's cache and the Hugging Face Hub cache by folder, if not empty."""
    home = variable("XDG_CACHE_HOME") or os.path.expanduser("~/.cache")
    hub_home = variable("HF_HOME") or os.path.join(home, "huggingface")
    folders = [os.path.join(home, "tokenmill"), variable("HF_HUB_CACHE") or os.path.join(hub_home, "hub")]
    sizes = {folder: measure_folders([os.path.expanduser(folder)], MAX_MEASURED_FILES) for folder in folders}
    return {folder: use for folder, use in sizes.items() if use.num_bytes}
