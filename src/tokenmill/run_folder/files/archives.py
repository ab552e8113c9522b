"""Small files of a job, folded into ZIP files under the paths that they had.

    folded/00017/0003-9f2c1a7e.zip    records and logs of attempts at the shards 17,000 to 17,999
    folded/tasks/0000-5b0d44c1.zip    heartbeats and output of tasks

An archive is never changed, and it is durable before its files are removed. So any number of processes may
fold at once, or die, and a reader that lists the single files first and the archives second misses nothing.
Of several copies of a file the single one counts, then that of the newest archive.
"""

import contextlib
import functools
import io
import os
import zipfile
import zlib
from collections.abc import Callable, Iterable, Iterator

from tokenmill import storage
from tokenmill.errors import InputError, StorageError
from tokenmill.run_folder.files.removal import Remover

__all__ = ["TASKS", "Archives", "members", "read_file", "read_present"]

TASKS = "tasks"
"""Key of the archives with the files of tasks."""
_FOLDER, _ENDING = "folded", ".zip"
_MAX_BYTES = 64_000_000
"""Bytes of files after which another archive begins; one is held in memory."""
_MAX_KEPT_BYTES = 150_000
"""Enough for the records of the hundred shards that a task folds at once."""


class Archives:
    """The archives of the job at ``url``."""

    def __init__(self, url: str) -> None:
        self._url = url

    def urls(self, key: str) -> list[str]:
        """Archives of one key, newest first."""
        folder = storage.join(self._url, _FOLDER, key)
        names = [name for name in storage.list_names(folder) if name.endswith(_ENDING)]
        return [storage.join(folder, name) for name in reversed(names)]

    def groups(self) -> list[str]:
        """Keys of the archives of shards."""
        return [key for key in storage.list_names(storage.join(self._url, _FOLDER)) if key != TASKS]

    def fold(self, key: str, files: Iterable[tuple[str, bytes]]) -> int:
        """Replace files, given by path and content, with archives; returns the number of files.

        Raises:
            StorageError: an archive could not be written; its files are untouched.
        """
        remover = Remover(self._url)
        if not remover.is_inside(f"{_FOLDER}/{key}"):
            return 0
        with remover.batch():
            return self._fold(key, files, remover)

    def _fold(self, key: str, files: Iterable[tuple[str, bytes]], remover: Remover) -> int:
        batch: list[tuple[str, bytes]] = []
        num_files = num_bytes = 0
        for path, data in files:
            if not remover.remove(path, dry_run=True):  # a link may lead to a private file
                continue
            batch.append((path, data))
            num_files, num_bytes = num_files + 1, num_bytes + len(data)
            if num_bytes >= _MAX_BYTES:
                self._write(key, batch)
                batch, num_bytes = [], 0
        if batch:
            self._write(key, batch)
        return num_files

    def _write(self, key: str, files: list[tuple[str, bytes]]) -> None:
        buffer = io.BytesIO()
        with zipfile.ZipFile(buffer, "w", zipfile.ZIP_DEFLATED) as archive:
            for path, data in files:
                archive.writestr(path, data)
        name = f"{len(self.urls(key)):04d}-{os.urandom(4).hex()}{_ENDING}"
        storage.write_atomic(storage.join(self._url, _FOLDER, key, name), buffer.getvalue())
        with Remover(self._url).batch() as remover:
            remover.remove_all(path for path, _ in files)

    def find(self, key: str, path: str) -> str:
        """URL of a file, single or as ``ARCHIVE.zip/PATH``; the single one's if there is neither."""
        single = storage.join(self._url, path)
        if storage.exists(single):
            return single
        holders = (url for url in self.urls(key) if path in _paths(url))
        return next((storage.join(url, path) for url in holders), single)


@contextlib.contextmanager
def _opened(url: str) -> Iterator[zipfile.ZipFile]:
    try:
        with storage.open_input(url) as file, zipfile.ZipFile(file) as archive:
            yield archive
    except (zipfile.BadZipFile, zlib.error, EOFError) as error:
        raise StorageError(
            "an archive of logs and records is damaged",
            where=url,
            got=str(error),
            fix="remove it; no result depends on it",
        ) from error


@functools.lru_cache(maxsize=64)
def _paths(url: str) -> frozenset[str]:
    with _opened(url) as archive:
        return frozenset(archive.namelist())


def members(url: str, is_wanted: Callable[[str], bool]) -> list[tuple[str, bytes]]:
    """Path and content of the wanted files of an archive.

    Raises:
        StorageError: the archive is damaged.
    """
    with _opened(url) as archive:
        return [(path, archive.read(path)) for path in archive.namelist() if is_wanted(path)]


@functools.lru_cache(maxsize=256)
def kept_members(url: str, prefix: str) -> list[tuple[str, bytes]] | None:
    """As ``members``, for the paths with a prefix; None if they are too large to be kept in memory.

    Status, report and explanation of a job each need all of its records, and an archive never changes.
    """
    with _opened(url) as archive:
        wanted = [info for info in archive.infolist() if info.filename.startswith(prefix)]
        if sum(info.file_size for info in wanted) > _MAX_KEPT_BYTES:
            return None
        return [(info.filename, archive.read(info)) for info in wanted]


def read_file(url: str) -> bytes | None:
    """Content of a file that ``Archives.find`` found in an archive; None for other URLs."""
    archive, ending, path = url.rpartition(f"{_ENDING}/")
    if not ending or archive.split("/")[-3:-2] != [_FOLDER] or not storage.exists(archive + _ENDING):
        return None
    with _opened(archive + _ENDING) as opened:
        return opened.read(path)


def read_present(job_url: str, paths: Iterable[str]) -> Iterator[tuple[str, bytes]]:
    """Path and content of single files, without those that have been folded since they were listed."""
    for path in paths:
        url = storage.join(job_url, path)
        try:
            yield path, storage.read_bytes(url)
        except InputError:
            if storage.exists(url):
                raise
