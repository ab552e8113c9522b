"""List the files that the readers of a datatrove pipeline divide among its ranks.

A rank reads every n-th file of that list. So after any change of the list, the ranks that are still to do
would skip some files and read others twice. ``completions`` therefore compares the list with the earlier one.
"""

import functools
import glob
import hashlib
import os
from collections.abc import Collection
from typing import Any, Literal

import fsspec
from fsspec.implementations.local import LocalFileSystem

from tokenmill.storage.fingerprints import FilesFingerprint, LocalFiles

_VERSION_KEYS = ("ETag", "etag", "blob_id", "md5Hash", "mtime", "LastModified", "created")
"""The keys under which fsspec's file systems give a file's version, the most exact first."""
_UNLISTED = FilesFingerprint(sizes="", times="")
_EMPTY = FilesFingerprint(sizes="empty", times="")


class RemoteFiles:
    """The files of a reader in a remote folder. They are listed at first use, so a first dry run is offline.

    Args:
        step: the reader.
        written: the prefixes of the URLs that are outputs.
    """

    def __init__(self, step: Any, written: tuple[str, ...]) -> None:
        self._step = step
        self._written = written

    def take_fingerprint(self) -> FilesFingerprint:
        """Return the digests of the files' names and sizes, and of their versions."""
        if self._details is None:
            return _UNLISTED
        if not self._details:
            return _EMPTY
        sizes = [(name, details.get("size")) for name, details in self._details.items()]
        versions = [
            next((str(details[key]) for key in _VERSION_KEYS if details.get(key)), "")
            for details in self._details.values()
        ]
        return FilesFingerprint(
            *(hashlib.sha256(ascii(rows).encode()).hexdigest() for rows in (sizes, versions))
        )

    def compare(self, recorded: FilesFingerprint) -> Literal["same", "changed", "unknown", "unlisted"]:
        """Compare the files with an earlier fingerprint. As for local files, an empty folder is no input."""
        current = self.take_fingerprint()
        if _UNLISTED in (current, recorded):
            return "unlisted"
        if _EMPTY in (current, recorded) or current == recorded:
            return "same"
        return "unknown" if current.sizes == recorded.sizes else "changed"

    @functools.cached_property
    def _details(self) -> dict[str, dict[str, Any]] | None:
        """The listing's entry of each file by its name, or None if this machine cannot list the files."""
        try:
            found = self._list_entries()
        except (
            Exception
        ):  # only the nodes may have the network or the keys, and each store has its own errors
            return None
        prefix = _find_prefix(self._step.data_folder)
        return {
            name: details
            for name, details in found.items()
            if details["type"] != "directory" and not f"{prefix}{name}".startswith(self._written)
        }

    def _list_entries(self) -> dict[str, dict[str, Any]]:
        step = self._step
        folder = step.data_folder
        folder.fs.invalidate_cache()
        if getattr(step, "paths_file", None):
            from datatrove.io import get_shard_from_paths_file

            names = list(get_shard_from_paths_file(step.paths_file, 0, 1))
            entries: dict[str, dict[str, Any]] = {}
            for parent in set(map(os.path.dirname, names)):  # a request for each file would take too long
                entries |= folder.find(parent, maxdepth=1, detail=True)
            return {name: entries[name] for name in names if name in entries}
        max_depth = None if getattr(step, "recursive", True) else 1
        pattern = step.glob_pattern
        if not pattern:
            return dict(sorted(folder.find("", maxdepth=max_depth, detail=True).items()))
        pattern = pattern if glob.has_magic(pattern) else f"*{pattern}"  # datatrove takes it for a suffix
        return dict(sorted(folder.glob(pattern, maxdepth=max_depth, detail=True).items()))


ReadFiles = LocalFiles | RemoteFiles


def list_read_files(executor: Any, earlier_executors: Collection[Any] = ()) -> dict[str, ReadFiles]:
    """Return the files of each reader, by its folder and its pattern.

    A local reader without files is left out, since users delete whole inputs to free disk space. So are the
    files that the executor itself writes, and those of ``earlier_executors``, which may still be running.
    """
    own_outputs = _list_output_prefixes(executor)
    earlier_outputs = tuple(path for other in earlier_executors for path in _list_output_prefixes(other))

    files_by_reader: dict[str, ReadFiles] = {}
    for step in executor.pipeline:
        folder = getattr(step, "data_folder", None)
        if folder is None or not hasattr(step, "glob_pattern"):
            continue
        prefix = _find_prefix(folder)
        if prefix.startswith(earlier_outputs):
            continue
        written = tuple(path for path in (*own_outputs, *earlier_outputs) if path.startswith(prefix))
        reader = prefix + (step.glob_pattern or "")
        paths_file = getattr(step, "paths_file", None)
        has_remote_list = bool(paths_file) and (not isinstance(paths_file, str) or "://" in paths_file)
        if paths_file:
            files_by_reader |= _list_chosen_files(folder, paths_file)
        if has_remote_list or not _is_local(folder):
            files_by_reader[reader] = RemoteFiles(step, written)
        elif not paths_file:
            recursive = getattr(step, "recursive", True)
            names = folder.list_files(recursive=recursive, glob_pattern=step.glob_pattern)
            if read_names := [name for name in names if not f"{prefix}{name}".startswith(written)]:
                files_by_reader[reader] = LocalFiles(folder.path, read_names)
    return files_by_reader


def _list_output_prefixes(executor: Any) -> list[str]:
    """Return the prefixes of the folders that an executor writes to."""
    folders = [executor.logging_dir]
    for step in executor.pipeline:
        writers = (step, getattr(step, "exclusion_writer", None), getattr(step, "output_writer", None))
        folders += [getattr(writer, "output_folder", None) for writer in writers]
    return [_find_prefix(folder) for folder in folders if hasattr(folder, "fs")]


def _find_prefix(folder: Any) -> str:
    """Return the path or the URL of a datatrove folder, with a slash at its end."""
    return f"{folder.path}/" if _is_local(folder) else f"{folder.fs.unstrip_protocol(folder.path)}/"


def _list_chosen_files(folder: Any, paths_file: object) -> dict[str, LocalFiles]:
    """Return a reader's local ``paths_file``, and the local files that it names in the reader's folder."""
    if not isinstance(paths_file, str) or not os.path.isfile(paths_file):
        return {}
    path = os.path.abspath(paths_file)
    chosen = {path: LocalFiles(os.path.dirname(path), [os.path.basename(path)])}
    if _is_local(folder):
        with fsspec.open(path, "rt", compression="infer") as lines:
            files = LocalFiles(folder.path, map(str.strip, lines))
        if files.statuses:
            chosen[f"{folder.path} that {path} names"] = files
    return chosen


def _is_local(folder: Any) -> bool:
    return isinstance(getattr(folder, "fs", None), LocalFileSystem)
