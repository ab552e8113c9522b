"""The files of an external model that a checkpoint reads in place, and the proof that they are unchanged.

The index has the SHA-256 of each file, which decides. To spare every reader that digest, ``sources.json``
beside the index has the size and the times that the file had then. It is no part of the checkpoint, so an
import of the same files gives the same bytes again; without it, or after a ``touch``, readers hash the file.
"""

import contextlib
import os
from collections.abc import Iterable, Mapping
from typing import Any

from tokenmill import storage
from tokenmill.errors import IdentityError, InputError, TokenmillError
from tokenmill.inputs.model_names import download_hub_file
from tokenmill.storage.confinement import check_url

__all__: list[str] = []

STAMPS_NAME = "sources.json"


class SourceFiles:
    """Collects the sources of the checkpoint that is being written into a folder.

    Without digests, a file counts as changed as soon as it is touched.
    """

    def __init__(self, folder_url: str, *, has_digests: bool = True) -> None:
        self._folder = folder_url
        self._has_digests = has_digests
        self._stamps: dict[str, list[int]] = {}
        self._digests: dict[str, str] = {}

    def can_refer_to(self, model_url: str) -> bool:
        """Return false if the model or the checkpoint is in a store, whose readers may not share a disk."""
        return storage.is_local(self._folder) and (storage.is_local(model_url) or storage.is_hub(model_url))

    def watch(self, urls: Iterable[str]) -> None:
        """Note the state of files before their first tensor is read."""
        for url in urls:
            with contextlib.suppress(FileNotFoundError):  # it is unused, or its reader reports it
                self._stamps[url] = _read_stamp(_find_path(url))

    def use(self, url: str) -> None:
        """Make a watched file a source; it is hashed now, while its pages are cached."""
        if url not in self._digests:
            self._digests[url] = storage.sha256_of(_find_path(url)) if self._has_digests else ""

    def record(self) -> dict[str, str]:
        """Return URL -> digest for the index; raises IdentityError if a file has changed meanwhile."""
        known = {}
        for url, sha256 in self._digests.items():
            path = _find_path(url)
            if _read_stamp(path) != self._stamps.get(url):
                raise _changed_error(url)
            relative = os.path.relpath(path, storage.local_path(self._folder))
            known[url] = {"sha256": sha256, "stamp": self._stamps[url], "relative": relative}
        storage.write_atomic(storage.join(self._folder, STAMPS_NAME), storage.dump_json(known, indent=1))
        return self._digests


class SourceReader:
    """Finds and checks the sources of the checkpoint in a folder, given URL -> digest from its index."""

    def __init__(self, folder_url: str, digests: Mapping[str, str]) -> None:
        self._folder = folder_url
        self.digests = digests
        self._checked: dict[str, tuple[str, list[int]]] = {}

    def find_unchanged(self, url: str, *, trusts_times: bool = True) -> str:
        """Return the local path of a source.

        Raises:
            InputError: it is missing or cannot be read.
            IdentityError: it has other bytes than at the import.
        """
        path, trusted = self._checked.get(url) or self._find_recorded(url)
        check_url(path)
        try:
            stamp = _read_stamp(path)
        except OSError as error:
            raise InputError(
                "a file of the model, which is read in place, is missing",
                where=path,
                expected="the file as it was imported, on every node",
                got=error.strerror or "",
                fix="put it back or download it again; "
                "or give the model's new path, to this command or a new run",
            ) from error
        if (stamp != trusted or not trusts_times) and storage.sha256_of(path) != self.digests[url]:
            raise _changed_error(path)
        self._checked[url] = path, stamp
        return path

    def _find_recorded(self, url: str) -> tuple[str, list[int]]:
        path = _find_path(url)
        with contextlib.suppress(TokenmillError, LookupError, TypeError, ValueError):  # the digest decides
            known: dict[str, Any] = storage.read_json(storage.join(self._folder, STAMPS_NAME))[url]
            moved = os.path.normpath(os.path.join(self._folder, known["relative"]))
            if not os.path.exists(path) and os.path.exists(moved):  # run and model have moved together
                path = moved
            if known["sha256"] == self.digests[url]:
                return path, known["stamp"]
        return path, []


def _find_path(url: str) -> str:
    """Return the path of a file; one that has left the Hub's cache is downloaded again."""
    return download_hub_file(url) if storage.is_hub(url) else str(storage.local_path(url))


def _read_stamp(path: str) -> list[int]:
    """Return what any write changes: ``cp -p`` restores the time of modification, but not that of change."""
    status = os.stat(path)
    return [status.st_size, status.st_mtime_ns, status.st_ctime_ns]


def _changed_error(where: str) -> IdentityError:
    return IdentityError(
        "a file of the model, which is read in place, has changed",
        where=where,
        expected="the file as it was imported",
        got="one that was written since",
        fix="put the earlier file back; or give the new model's path, to this command or a new run",
    )
