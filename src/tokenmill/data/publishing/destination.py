"""The place of a published data set: a folder, here or in an object store, or a repository of the Hub."""

import contextlib
import re
from collections.abc import Callable, Mapping, Sequence
from typing import Any, BinaryIO

from tokenmill import storage
from tokenmill.data.publishing.layout import find_splits
from tokenmill.errors import StorageError
from tokenmill.executors.planning.estimate import EstimateRequest, Findings
from tokenmill.run_folder.jobs.job import Piece, Task
from tokenmill.storage.hub_upload import HubUpload, SentFile

__all__ = ["CARD", "Destination", "copy_checked"]

CARD = "README.md"


class Destination:
    """A folder or repository; nothing is asked or written before ``prepare``.

    Attributes:
        name: ``OWNER/NAME`` of a repository, or the last part of a folder's path.
    """

    def __init__(self, url: str) -> None:
        self._url = url
        self._hub = HubUpload(url, _open_source) if storage.is_hub(url) else None
        self.name = self._hub.name if self._hub else url.rstrip("/").rpartition("/")[2]

    def prepare(self, *, private: bool) -> list[str]:
        """Create a repository if it is missing; returns the paths of the card and the data that are there."""
        if self._hub:
            return self._hub.create(private=private)
        paths = list(list_data_files(self._url))
        return [*paths, CARD] if storage.exists(storage.join(self._url, CARD)) else paths

    def check(self, files: Mapping[str, Piece], card: bytes, stale: Sequence[str]) -> None:
        """Raise ``InputError`` if the Hub would refuse a ``write``."""
        if self._hub:
            self._hub.check(_list_sources(files), card, stale)

    def send(self, files: Mapping[str, Piece], task: Task, *, private: bool) -> dict[str, SentFile]:
        """Transfer some files ahead of ``write``. Many tasks may do so at once, also with the same files."""
        report = _start_progress(task, len(files))
        if self._hub:
            return self._hub.preupload(_list_sources(files), report, private=private)
        sent = {}
        for path, piece in files.items():
            url = storage.join(self._url, path)
            digest = copy_checked(piece, url)
            sent[path] = _describe_copy(storage.list_files(url)[0], digest)
            report(len(sent))
        return sent

    def write(
        self,
        files: Mapping[str, Piece],
        card: bytes,
        task: Task,
        stale: Sequence[str] = (),
        sent: Mapping[str, SentFile] | None = None,
    ) -> None:
        """Copy files to their paths, remove stale ones, and write the card last.

        Files that were ``sent`` are not read again, unless the destination has lost or changed them since.
        """
        report = _start_progress(task, len(files))
        if self._hub:
            self._hub.upload(_list_sources(files), card, stale, report, sent)
            return
        intact = self._find_intact(sent) if sent else set()
        for done, (path, piece) in enumerate(files.items(), 1):
            if path not in intact:
                copy_checked(piece, storage.join(self._url, path))
            report(done)
        for path in stale:
            storage.remove(storage.join(self._url, path))
        # What a killed attempt has left would be shared with the folder, and outlast a removal of documents.
        own = tuple({f".{split}-" for split in find_splits(files).values()})
        for partial in storage.list_partials(storage.join(self._url, "data")):
            if partial.url.rpartition("/")[2].startswith(own):
                storage.remove(partial.url)
        storage.write_atomic(storage.join(self._url, CARD), card)

    def _find_intact(self, sent: Mapping[str, SentFile]) -> set[str]:
        return {
            path
            for path, file in _list_data(self._url).items()
            if path in sent and sent[path] == _describe_copy(file, sent[path].sha256)
        }


def _describe_copy(file: storage.FileInfo, sha256: str) -> SentFile:
    return SentFile(sha256, file.num_bytes, str(storage.written_at(file.url) or file.version))


def _list_sources(files: Mapping[str, Piece]) -> dict[str, str]:
    return {path: piece.url for path, piece in files.items()}


def _start_progress(task: Task, total: int) -> Callable[[int], None]:
    meter = task.progress_meter()
    return lambda done: meter.update(f"{done:,} of {total:,} files published", done, total)


def check_upload(config: Any, request: EstimateRequest) -> Findings:
    """Refuse the wrong kind of repository before the queue, for a config with ``folder`` and ``private``."""
    if storage.is_hub(config.folder):
        HubUpload(config.folder, _open_source).check_early(private=config.private)
    return Findings()


def list_data_files(url: str) -> dict[str, int]:
    """Return the bytes of each file below a destination's folder ``data``, by its path."""
    return {path: file.num_bytes for path, file in _list_data(url).items()}


def _list_data(url: str) -> dict[str, storage.FileInfo]:
    listed = storage.list_files(storage.join(storage.absolute(url), "data"))
    # A listing may spell the destination otherwise, so the folders called data are counted.
    depth = storage.absolute(url).split("/").count("data") + 1
    return {"data/" + re.split(r"(?<=/)data/", file.url, maxsplit=depth)[-1]: file for file in listed}


def _open_source(url: str) -> contextlib.AbstractContextManager[str | BinaryIO]:
    if storage.is_local(url):  # the Hub's fast protocol takes only paths
        return contextlib.nullcontext(str(storage.local_path(url)))
    return storage.open_input(url)


def copy_checked(piece: Piece, url: str) -> str:
    """Copy a file to a URL, unless it is there; returns its SHA-256.

    Raises:
        StorageError: the copy reads back as something else.
    """
    digest = storage.sha256_of(url) if storage.exists(url) else ""
    if not digest or digest != storage.sha256_of(piece.url):
        digest = storage.copy_atomic(piece.url, url)
        got = storage.sha256_of(url)
        if got != digest:
            raise StorageError("a copy differs", where=url, expected=digest, got=got, fix="run again")
    return digest
