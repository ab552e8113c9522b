"""Pack a job's small files into ZIP archives, to stay within quotas on the number of files.

This is called *folding*. The files keep their paths inside the archive. Archives are grouped by a *key*,
which is the name of their folder::

    folded/00017/0003-9f2c1a7e.zip    records and logs of attempts at the shards 17,000 to 17,999
    folded/tasks/0000-5b0d44c1.zip    heartbeats and output of tasks

An archive is never changed, and it is durable before its files are removed. So any number of processes may
fold at once, or die, and a reader that lists the unfolded files first and the archives second misses nothing.
If a file exists in several places, the unfolded copy counts, and otherwise the copy in the newest archive.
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

TASKS = "tasks"
"""The key (subfolder) of the archives that hold the heartbeats and output of tasks."""
_FOLDER = "folded"
_ENDING = ".zip"
_MAX_BYTES = 64_000_000
"""The total file size after which a new archive is started, since an archive is built in memory."""
_MAX_KEPT_BYTES = 150_000
"""The size limit for caching an archive's files. It fits the hundred shards that a task folds at once."""


class Archives:
    """The archives of the job at ``url``."""

    def __init__(self, url: str) -> None:
        self._url = url

    def urls(self, key: str) -> list[str]:
        """Return the URLs of the archives in the subfolder ``key``, newest first."""
        folder = storage.join(self._url, _FOLDER, key)
        names = [name for name in storage.list_names(folder) if name.endswith(_ENDING)]
        return [storage.join(folder, name) for name in reversed(names)]

    def groups(self) -> list[str]:
        """Return the names of the subfolders whose archives belong to shards rather than to tasks."""
        return [key for key in storage.list_names(storage.join(self._url, _FOLDER)) if key != TASKS]

    def fold(self, key: str, files: Iterable[tuple[str, bytes]]) -> int:
        """Move files, given as (path, content) pairs, into archives, and return the number of files.

        Raises:
            StorageError: an archive could not be written. Its files are left untouched.
        """
        remover = Remover(self._url)
        if not remover.is_inside(f"{_FOLDER}/{key}"):
            return 0
        with remover.batch():
            return self._fold(key, files, remover)

    def _fold(self, key: str, files: Iterable[tuple[str, bytes]], remover: Remover) -> int:
        batch: list[tuple[str, bytes]] = []
        num_files = 0
        num_bytes = 0
        for path, data in files:
            # Skip files that may not be removed, since a link may lead to a private file.
            if not remover.remove(path, dry_run=True):
                continue
            batch.append((path, data))
            num_files += 1
            num_bytes += len(data)
            if num_bytes >= _MAX_BYTES:
                self._write(key, batch)
                batch = []
                num_bytes = 0
        if batch:
            self._write(key, batch)
        return num_files

    def _write(self, key: str, files: list[tuple[str, bytes]]) -> None:
        """Write one archive, and then remove the files that it contains."""
        buffer = io.BytesIO()
        with zipfile.ZipFile(buffer, "w", zipfile.ZIP_DEFLATED) as archive:
            for path, data in files:
                archive.writestr(path, data)
        name = f"{len(self.urls(key)):04d}-{os.urandom(4).hex()}{_ENDING}"
        storage.write_atomic(storage.join(self._url, _FOLDER, key, name), buffer.getvalue())
        with Remover(self._url).batch() as remover:
            remover.remove_all(path for path, _ in files)

    def find(self, key: str, path: str) -> str:
        """Return the URL of a job's file, which is ``ARCHIVE.zip/PATH`` if it was moved into an archive.

        ``key`` is the subfolder of the archives to search. If the file exists nowhere, its original URL is
        returned.
        """
        original_url = storage.join(self._url, path)
        if storage.exists(original_url):
            return original_url
        archive_urls = (url for url in self.urls(key) if path in _paths(url))
        return next((storage.join(url, path) for url in archive_urls), original_url)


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
    """Return the paths of the files in an archive, with caching."""
    with _opened(url) as archive:
        return frozenset(archive.namelist())


def members(url: str, is_wanted: Callable[[str], bool]) -> list[tuple[str, bytes]]:
    """Return the path and content of each file in an archive whose path passes ``is_wanted``.

    Raises:
        StorageError: the archive is damaged.
    """
    with _opened(url) as archive:
        return [(path, archive.read(path)) for path in archive.namelist() if is_wanted(path)]


@functools.lru_cache(maxsize=256)
def kept_members(url: str, prefix: str) -> list[tuple[str, bytes]] | None:
    """Return the path and content of an archive's files that start with ``prefix``, with caching.

    Returns None if the files are too large to cache. Caching helps because a job's status, report and
    explanation each read all of its records, and an archive never changes.
    """
    with _opened(url) as archive:
        wanted = [info for info in archive.infolist() if info.filename.startswith(prefix)]
        if sum(info.file_size for info in wanted) > _MAX_KEPT_BYTES:
            return None
        return [(info.filename, archive.read(info)) for info in wanted]


def read_file(url: str) -> bytes | None:
    """Read a file whose URL points into an archive, as from ``Archives.find``. Other URLs give None."""
    stem, separator, path = url.rpartition(f"{_ENDING}/")
    archive_url = stem + _ENDING
    is_in_archive_folder = stem.split("/")[-3:-2] == [_FOLDER]  # .../folded/KEY/NAME
    if not separator or not is_in_archive_folder or not storage.exists(archive_url):
        return None
    with _opened(archive_url) as archive:
        return archive.read(path)


def read_present(job_url: str, paths: Iterable[str]) -> Iterator[tuple[str, bytes]]:
    """Yield the path and content of a job's files, skipping those that no longer exist.

    Another process may have moved a file into an archive since the caller listed it.
    """
    for path in paths:
        url = storage.join(job_url, path)
        try:
            yield path, storage.read_bytes(url)
        except InputError:
            if storage.exists(url):
                raise
