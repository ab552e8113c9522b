"""Track the files of an external model that a checkpoint refers to instead of copying them.

Such files are the checkpoint's *sources*. The import records them with ``SourceFiles``, and checkpoint
readers use ``SourceReader`` to verify that they are unchanged.

The index has each file's SHA-256, which is authoritative. To spare readers the hashing, ``sources.json`` next
to the index has each file's *stamp*: its size and timestamps at the import. If that file is missing or a
stamp differs, as after a ``touch``, readers hash the source. ``sources.json`` is not part of the checkpoint,
so importing the same files again gives identical bytes.
"""

import contextlib
import os
from collections.abc import Iterable, Mapping
from typing import Any

from tokenmill import storage
from tokenmill.errors import IdentityError, InputError, TokenmillError
from tokenmill.executors.references.model_names import download_hub_file
from tokenmill.storage.confinement import check_url

STAMPS_NAME = "sources.json"


class SourceFiles:
    """Records the external files that a checkpoint will refer to, while the checkpoint is written.

    With ``has_digests=False`` the files are not hashed, so a file counts as changed as soon as it is touched.
    """

    def __init__(self, folder_url: str, *, has_digests: bool = True) -> None:
        self._folder = folder_url
        self._has_digests = has_digests
        self._stamps: dict[str, list[int]] = {}
        self._digests: dict[str, str] = {}

    def can_refer_to(self, model_url: str) -> bool:
        """Return whether the checkpoint may refer to a model's files instead of copying them.

        This is False if either is in an object store, since readers may then not share a disk.
        """
        return storage.is_local(self._folder) and (storage.is_local(model_url) or storage.is_hub(model_url))

    def watch(self, urls: Iterable[str]) -> None:
        """Record the size and timestamps of files before their first tensor is read."""
        for url in urls:
            with contextlib.suppress(FileNotFoundError):  # the file is unused, or its reader reports it
                self._stamps[url] = _read_stamp(_find_path(url))

    def use(self, url: str) -> None:
        """Mark a file as one that the checkpoint refers to, and hash it while it is in the page cache.

        ``watch`` must have been called for the file.
        """
        if url not in self._digests:
            self._digests[url] = storage.sha256_of(_find_path(url)) if self._has_digests else ""

    def record(self) -> dict[str, str]:
        """Write ``sources.json``, and return the SHA-256 of each external file by URL, for the index.

        Raises:
            IdentityError: a file has changed since ``watch`` was called.
        """
        entries = {}
        for url, sha256 in self._digests.items():
            path = _find_path(url)
            if _read_stamp(path) != self._stamps.get(url):
                raise _changed_error(url)
            relative = os.path.relpath(path, storage.local_path(self._folder))
            entries[url] = {"sha256": sha256, "stamp": self._stamps[url], "relative": relative}
        storage.write_atomic(storage.join(self._folder, STAMPS_NAME), storage.dump_json(entries, indent=1))
        return self._digests


class SourceReader:
    """Locates and verifies the external files that a checkpoint refers to.

    ``digests`` maps each file's URL to its SHA-256, as recorded in the checkpoint's index.
    """

    def __init__(self, folder_url: str, digests: Mapping[str, str]) -> None:
        self._folder = folder_url
        self.digests = digests
        self._checked: dict[str, tuple[str, list[int]]] = {}

    def find_unchanged(self, url: str, *, trusts_times: bool = True) -> str:
        """Verify that an external file of the checkpoint is unchanged, and return its local path.

        With ``trusts_times=False``, the file is hashed even if its size and timestamps match.

        Raises:
            InputError: the file is missing or cannot be read.
            IdentityError: the file's contents have changed since the import.
        """
        path, trusted_stamp = self._checked.get(url) or self._find_recorded(url)
        check_url(path)
        try:
            stamp = _read_stamp(path)
        except OSError as error:
            raise InputError(
                "a file of the model, which is read in place, is missing",
                where=path,
                expected="the file as it was imported, on every node",
                got=error.strerror or "",
                fix="restore it or download it again; "
                "or pass the model's new path to this command or to a new run",
            ) from error
        if (stamp != trusted_stamp or not trusts_times) and storage.sha256_of(path) != self.digests[url]:
            raise _changed_error(path)
        self._checked[url] = path, stamp
        return path

    def _find_recorded(self, url: str) -> tuple[str, list[int]]:
        """Return an external file's path, and its size and timestamps from ``sources.json``.

        The list of size and timestamps is empty if no valid one is recorded.
        """
        path = _find_path(url)
        # If sources.json is missing or damaged, the caller falls back on the digest.
        with contextlib.suppress(TokenmillError, LookupError, TypeError, ValueError):
            entry: dict[str, Any] = storage.read_json(storage.join(self._folder, STAMPS_NAME))[url]
            relocated_path = os.path.normpath(os.path.join(self._folder, entry["relative"]))
            # The run and the model may have moved together.
            if not os.path.exists(path) and os.path.exists(relocated_path):
                path = relocated_path
            if entry["sha256"] == self.digests[url]:
                return path, entry["stamp"]
        return path, []


def _find_path(url: str) -> str:
    """Return a file's local path, downloading it again if it is no longer in the Hub cache."""
    return download_hub_file(url) if storage.is_hub(url) else str(storage.local_path(url))


def _read_stamp(path: str) -> list[int]:
    """Return a file's size, mtime and ctime, which together change with any write.

    The ctime is needed because ``cp -p`` restores the mtime.
    """
    status = os.stat(path)
    return [status.st_size, status.st_mtime_ns, status.st_ctime_ns]


def _changed_error(where: str) -> IdentityError:
    return IdentityError(
        "a file of the model, which is read in place, has changed",
        where=where,
        expected="the file as it was imported",
        got="a file that was modified after the import",
        fix="restore the earlier file; or pass the new model's path to this command or to a new run",
    )
