"""Copy a data set to its destination: a local folder, an object store or a Hub repository.

The publishing jobs use a ``Destination`` in stages. ``prepare`` lists the files that are already there.
``send`` can transfer data files from many tasks in parallel. ``write`` transfers whatever is still missing,
deletes stale files, and writes the card last.
"""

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

CARD = "README.md"


class Destination:
    """The folder or Hub repository that a data set is published to.

    Creating this object sends no request and writes nothing.

    Attributes:
        name: ``OWNER/NAME`` of a repository, or the last part of a folder's path.
    """

    def __init__(self, url: str) -> None:
        self._url = url
        self._hub = HubUpload(url, _open_source) if storage.is_hub(url) else None
        self.name = self._hub.name if self._hub else url.rstrip("/").rpartition("/")[2]

    def prepare(self, *, private: bool) -> list[str]:
        """Create the Hub repository if it is missing, and return the paths that exist at the destination.

        For a folder, these are the paths of the data files and the card.
        """
        if self._hub:
            return self._hub.create(private=private)
        paths = list(list_data_files(self._url))
        return [*paths, CARD] if storage.exists(storage.join(self._url, CARD)) else paths

    def check(self, files: Mapping[str, Piece], card: bytes, stale: Sequence[str]) -> None:
        """Raise ``InputError`` if the Hub would refuse a ``write``."""
        if self._hub:
            self._hub.check(_list_sources(files), card, stale)

    def send(self, files: Mapping[str, Piece], task: Task, *, private: bool) -> dict[str, SentFile]:
        """Transfer some data files ahead of ``write``, and return a receipt for each path.

        Many tasks may call this at the same time, even with the same files.
        """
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
        """Copy the data files to the destination, remove the ``stale`` paths, and write the card last.

        ``sent`` holds the receipts from ``send``. Those files are not read again, unless they have since been
        lost or changed at the destination.
        """
        report = _start_progress(task, len(files))
        if self._hub:
            self._hub.upload(_list_sources(files), card, stale, report, sent)
            return
        intact = self._find_intact(sent) if sent else set()
        for num_done, (path, piece) in enumerate(files.items(), 1):
            if path not in intact:
                copy_checked(piece, storage.join(self._url, path))
            report(num_done)
        for path in stale:
            storage.remove(storage.join(self._url, path))
        # Delete the partial files that a killed attempt left for these splits. They would be shared along
        # with the folder, and would survive a removal of documents.
        partial_prefixes = tuple({f".{split}-" for split in find_splits(files).values()})
        for partial in storage.list_partials(storage.join(self._url, "data")):
            if partial.url.rpartition("/")[2].startswith(partial_prefixes):
                storage.remove(partial.url)
        storage.write_atomic(storage.join(self._url, CARD), card)

    def _find_intact(self, sent: Mapping[str, SentFile]) -> set[str]:
        """Return the paths of the sent files whose size and write time or version are unchanged."""
        return {
            path
            for path, file in _list_data(self._url).items()
            if path in sent and sent[path] == _describe_copy(file, sent[path].sha256)
        }


def _describe_copy(file: storage.FileInfo, sha256: str) -> SentFile:
    """Return the receipt for a copied file, by which a later change of the copy can be detected."""
    return SentFile(sha256, file.num_bytes, str(storage.written_at(file.url) or file.version))


def _list_sources(files: Mapping[str, Piece]) -> dict[str, str]:
    return {path: piece.url for path, piece in files.items()}


def _start_progress(task: Task, total: int) -> Callable[[int], None]:
    """Return a function that reports how many of the ``total`` files have been published."""
    meter = task.progress_meter()
    return lambda done: meter.update(f"{done:,} of {total:,} files published", done, total)


def check_upload(config: Any, request: EstimateRequest) -> Findings:
    """Check the visibility of an existing Hub repository before the job is queued.

    ``config`` must have the fields ``folder`` and ``private``. Other destinations are not checked.
    """
    if storage.is_hub(config.folder):
        HubUpload(config.folder, _open_source).check_early(private=config.private)
    return Findings()


def list_data_files(url: str) -> dict[str, int]:
    """Return the size in bytes of each file in a destination's ``data`` folder, by relative path."""
    return {path: file.num_bytes for path, file in _list_data(url).items()}


def _list_data(url: str) -> dict[str, storage.FileInfo]:
    listed = storage.list_files(storage.join(storage.absolute(url), "data"))
    # A listing may spell the destination's URL differently, so it cannot be stripped as a prefix. Instead,
    # skip as many folders named "data" as that URL has, plus the one that was listed.
    depth = storage.absolute(url).split("/").count("data") + 1
    return {"data/" + re.split(r"(?<=/)data/", file.url, maxsplit=depth)[-1]: file for file in listed}


def _open_source(url: str) -> contextlib.AbstractContextManager[str | BinaryIO]:
    if storage.is_local(url):  # the Hub's fast upload protocol accepts paths, but not file objects
        return contextlib.nullcontext(str(storage.local_path(url)))
    return storage.open_input(url)


def copy_checked(piece: Piece, url: str) -> str:
    """Copy a file to a URL, verify the copy, and return its SHA-256.

    The copy is skipped if an identical file is already there.

    Raises:
        StorageError: the copy's checksum differs when it is read back.
    """
    existing_digest = storage.sha256_of(url) if storage.exists(url) else ""
    if existing_digest and existing_digest == storage.sha256_of(piece.url):
        return existing_digest
    source_digest = storage.copy_atomic(piece.url, url)
    copy_digest = storage.sha256_of(url)
    if copy_digest != source_digest:
        raise StorageError(
            "the checksum of a copy differs from that of its source",
            where=url,
            expected=source_digest,
            got=copy_digest,
            fix="run again",
        )
    return source_digest
