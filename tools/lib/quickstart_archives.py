"""Archives of the package index: obtained once, checked by checksum, kept in a cache folder."""

import contextlib
import os
import shutil
from collections.abc import Sequence
from concurrent.futures import FIRST_COMPLETED, ThreadPoolExecutor, wait
from pathlib import Path

from lib.quickstart_progress import Stage

from tokenmill.data.trained.package_index import FIX, Archive, download, obtain_archive
from tokenmill.errors import InputError, StorageError

__all__ = ["Archive", "check_space", "obtain"]

FREE_BYTES = 1_500_000_000
"""Free space that the download and the run need, in bytes."""


def obtain(archives: Sequence[Archive], folder: Path) -> list[Path]:
    """Paths of the archives in the cache folder; those that are missing or broken are downloaded.

    Raises:
        StorageError: the disk is full.
        InputError: no network, no such file, or a wrong checksum.
    """
    folder.mkdir(parents=True, exist_ok=True)
    check_space(folder)
    stage = Stage()
    with ThreadPoolExecutor(max_workers=4) as threads:
        started = [threads.submit(_obtain_one, archive, folder) for archive in archives]
        waiting, num_bytes = set(started), 0
        while waiting:
            done = len(started) - len(waiting)
            num_bytes = max(num_bytes, _size(archives, folder))  # a retry begins its file anew
            stage.update(f"download: {done} of {len(started)} archives, {num_bytes / 1e6:.0f} MB")
            _, waiting = wait(waiting, timeout=1, return_when=FIRST_COMPLETED)
        return [future.result() for future in started]


def _size(archives: Sequence[Archive], folder: Path) -> int:
    """Bytes downloaded so far."""
    total = 0
    paths = [folder / archive.file for archive in archives]
    for scratch in folder.glob("download-*"):
        paths += [Path(inner, name) for inner, _, names in os.walk(scratch) for name in names]
    for path in paths:
        with contextlib.suppress(OSError):  # missing, or moved to its place meanwhile
            total += path.stat().st_size
    return total


def check_space(folder: Path) -> None:
    """Refuse to start on a disk that will be full before the end."""
    free = shutil.disk_usage(folder).free
    if free < FREE_BYTES:
        raise StorageError(
            "not enough free space",
            where=str(folder),
            expected=f"{FREE_BYTES / 1e9:.1f} GB",
            got=f"{free / 1e9:.1f} GB",
            fix="free some space, or choose another disk with --cache and --run-dir",
        )


def _obtain_one(archive: Archive, folder: Path) -> Path:
    try:
        return obtain_archive(archive, folder, download=download)
    except InputError as error:
        fix = f"{FIX}; what is here is kept. Or give input of your own: tools/quickstart --input PATH"
        raise InputError(
            error.what, where=error.where, expected=error.expected, got=error.got, fix=fix
        ) from error
