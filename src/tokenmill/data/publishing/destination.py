"""The place of a published data set: a folder, here or in an object store, or a repository of the Hub."""

import contextlib
import hashlib
import re
from collections.abc import Mapping, Sequence
from typing import Any, BinaryIO

from tokenmill import storage
from tokenmill.errors import StorageError
from tokenmill.executors.planning.estimate import EstimateRequest, Findings
from tokenmill.object_store.hub_upload import HubUpload
from tokenmill.run_folder.jobs.job import Piece, Task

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

    def write(self, files: Mapping[str, Piece], card: bytes, task: Task, stale: Sequence[str] = ()) -> None:
        """Copy files to their paths, remove stale ones, and write the card last."""
        meter = task.progress_meter()

        def report(done: int) -> None:
            meter.update(f"{done:,} of {len(files):,} files published", done, len(files))

        if self._hub:
            self._hub.upload({path: piece.url for path, piece in files.items()}, card, stale, report)
            return
        for done, (path, piece) in enumerate(files.items(), 1):
            copy_checked(piece, storage.join(self._url, path))
            report(done)
        for path in stale:
            storage.remove(storage.join(self._url, path))
        storage.write_atomic(storage.join(self._url, CARD), card)


def check_upload(config: Any, request: EstimateRequest) -> Findings:
    """Refuse the wrong kind of repository before the queue, for a config with ``folder`` and ``private``."""
    if storage.is_hub(config.folder):
        HubUpload(config.folder, _open_source).check_early(private=config.private)
    return Findings()


def list_data_files(url: str) -> dict[str, int]:
    """Return the bytes of each file below a destination's folder ``data``, by its path."""
    listed = storage.list_files(storage.join(storage.absolute(url), "data"))
    # A listing may spell the destination otherwise, so the folders called data are counted.
    depth = storage.absolute(url).split("/").count("data") + 1
    return {
        "data/" + re.split(r"(?<=/)data/", file.url, maxsplit=depth)[-1]: file.num_bytes for file in listed
    }


def _open_source(url: str) -> contextlib.AbstractContextManager[str | BinaryIO]:
    if storage.is_local(url):  # the Hub's fast protocol takes only paths
        return contextlib.nullcontext(str(storage.local_path(url)))
    return storage.open_input(url)


def copy_checked(piece: Piece, url: str) -> str:
    """Copy a file to a URL, unless it is there; returns its SHA-256.

    Raises:
        StorageError: the copy reads back as something else.
    """
    data = storage.read_bytes(piece.url)
    digest = hashlib.sha256(data).hexdigest()
    if not (storage.exists(url) and storage.sha256_of(url) == digest):
        storage.write_atomic(url, data)
        got = storage.sha256_of(url)
        if got != digest:
            raise StorageError("a copy differs", where=url, expected=digest, got=got, fix="run again")
    return digest
