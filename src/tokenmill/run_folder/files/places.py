"""Resolve recorded paths after a run, or its whole project, was renamed, moved or copied.

Records hold absolute paths. Each record also has a *place*: the run's folder at the time of writing (its
*home*), and the other runs that the record refers to. A run's *id* is its creation time. ``Relocator``
compares the place with the run's current folder when the record is read, so a read-only copy works too. The
next driver stores the new paths, so that its tasks need not search.

A recorded path is found as follows:

- A file of the run itself is in the run's current folder.
- A file of another run is in the run with the same id, even if that was renamed. It is searched at the same
  relative path, then at the recorded path, then next to this run.
- Any other local input is at the same relative path if it was moved or copied with the run, and otherwise at
  the recorded path.
"""

import contextlib
import os
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from typing import Any

from tokenmill import storage
from tokenmill.errors import TokenmillError
from tokenmill.migrations.homes import infer_home
from tokenmill.run_folder.files.paths import (
    find_run,
    is_job,
    list_folder_names,
    locate_job_folder,
    parse_job_path,
)
from tokenmill.run_folder.files.run_file import read_run_file
from tokenmill.run_folder.listing.options import split_options
from tokenmill.storage.names import JOB_YAML

_MAX_COMPARED_FILES = 16
_COMPARED_BYTES = 65_536


def read_run_id(run_url: str) -> float | None:
    """Return a local run's id, which is its creation time, or None if it is unknown.

    Copies of a run have the same id.
    """
    if storage.is_local(run_url):
        with contextlib.suppress(TokenmillError, OSError, LookupError, TypeError, ValueError):
            return float(read_run_file(run_url)["created"])
    return None


def describe_place(run_url: str, other_runs: Iterable[str]) -> dict[str, Any]:
    """Return the current paths, ids and inodes of runs, by which they can be found after a move.

    A record stores the result, which ``Relocator`` reads. For the record's own run, only the path is
    included.
    """
    ids = {url: read_run_id(url) for url in sorted(set(other_runs) - {"", run_url})}
    known_ids = {url: run_id for url, run_id in ids.items() if run_id is not None}
    inodes = {url: _read_inode(url) for url in known_ids}
    return {"home": storage.absolute(run_url) if run_url else "", "runs": known_ids, "inodes": inodes}


def _read_inode(run_url: str) -> int:
    """Return the inode of a run's folder, which distinguishes a renamed run from its copies."""
    return storage.local_path(run_url).stat().st_ino


def resolve_links(url: str) -> str:
    """Return the real path of a local URL, for comparisons. Other URLs are returned unchanged."""
    return os.path.realpath(storage.local_path(url)) if storage.is_local(url) else url


def split_move(old: str, new: str) -> tuple[str, str]:
    """Return the old and new path of the moved folder, by stripping the paths' common ending.

    >>> split_move("/home/ann/first/runs/sft", "/scratch/second/runs/sft")
    ('/home/ann/first', '/scratch/second')
    """
    while old != new and os.path.basename(old) == os.path.basename(new) != "":
        old = os.path.dirname(old)
        new = os.path.dirname(new)
    return old, new


def _find_home(run_url: str, folder_name: str) -> str:
    """Return where a run was when its jobs were recorded, for a record without a place.

    The job folder ``folder_name`` is checked first. If no job reads the output of another job, the run counts
    as not moved, and ``run_url`` is returned.
    """
    if folder_name:
        home = _read_home(run_url, folder_name)
        if home:
            return home
    homes = (_read_home(run_url, name) for name in list_folder_names(run_url))
    return next(filter(None, homes), run_url)


def _read_home(run_url: str, folder_name: str) -> str:
    # A damaged record is reported by the code that reads the job itself.
    with contextlib.suppress(TokenmillError, LookupError, TypeError):
        return infer_home(storage.read_json(storage.join(locate_job_folder(run_url, folder_name), JOB_YAML)))
    return ""


class Relocator:
    """Maps the paths in one stored record to their current locations, after runs were moved.

    A path that is not found is returned unchanged.

    Args:
        run_url: the current folder of the run.
        place: the record's result of ``describe_place``, or None if the record has none.
        folder_name: the folder name of the job that the record belongs to, if any.

    Attributes:
        home: the run's folder when the record was written.
        has_moved: whether ``home`` differs from the run's current folder.
    """

    def __init__(self, run_url: str, place: Mapping[str, Any] | None, folder_name: str = "") -> None:
        self._run_url = storage.absolute(run_url)
        self._has_ids = place is not None
        if place is None:
            place = {"home": run_url and _find_home(self._run_url, folder_name), "runs": {}}
        self.home: str = place["home"]
        self.has_moved = False
        if run_url and self.home not in ("", self._run_url):
            self.has_moved = resolve_links(self.home) != resolve_links(self._run_url)
        self._ids: Mapping[str, float] = place["runs"]
        self._inodes: Mapping[str, int] = place.get("inodes", {})
        self._located_runs: dict[str, str] = {}

    def locate(self, text: str) -> str:
        """Return the current location of a recorded path, glob, or ``RUN:job.port``."""
        if not self._may_differ:
            return text
        # The output of a run is wherever that run is now.
        if run_url := find_run(text):
            job_path = parse_job_path(text)
            folder_name = job_path.folder_name if job_path else ""
            return self.locate_run(run_url, folder_name) + text.removeprefix(run_url)

        # Any other local path may have moved together with this run.
        if not (self.has_moved and text.startswith("/")):
            return text
        old_path = split_options(text)[0]
        new_path = self.move_along(old_path)
        if new_path == old_path or not _exists(new_path):
            return text
        # If both paths exist, use the new one only if it is a copy of the old one. Another project may have a
        # different file of the same name.
        if _exists(old_path):
            was_copied_with_run = self._is_in_moved_folder(old_path) and _is_copy(old_path, new_path)
            if not was_copied_with_run:
                return text
        return new_path + text.removeprefix(old_path)

    def locate_destination(self, path: str, is_own: Callable[[str], bool]) -> str:
        """Return the current location of the folder to which the run publishes a data set.

        ``is_own`` returns whether a folder holds files that this run has published.
        """
        moved = self.move_along(path)
        if moved == path or not self._is_in_moved_folder(path):
            return path
        is_copy = read_run_id(self.home) == read_run_id(self._run_url)  # the original run is still there
        has_project_moved = not _exists(os.path.commonpath([self.home, os.path.normpath(path)]))
        return moved if is_copy or has_project_moved or is_own(moved) else path

    def _is_in_moved_folder(self, path: str) -> bool:
        """Return whether a recorded path is inside the parent folder that has moved with the run."""
        old_root, _ = self._roots
        return os.path.normpath(path).startswith(f"{old_root}/")

    def locate_files(self, urls: Iterable[str]) -> Iterator[str]:
        """Yield the current location of each file of an input, searching only once per folder."""
        current_folders: dict[str, str] = {}
        for url in urls:
            folder, slash, name = url.rpartition("/")
            if folder not in current_folders:
                current_folders[folder] = self.locate(url).rpartition("/")[0]
            yield current_folders[folder] + slash + name

    def locate_run(self, url: str, folder_name: str = "") -> str:
        """Return the current folder of the run that was recorded at ``url``.

        ``folder_name`` names one of that run's job folders, which helps to recognize the run.
        """
        if os.path.normpath(url) == os.path.normpath(self.home):
            return self._run_url if self.has_moved else url
        if url not in self._located_runs:
            self._located_runs[url] = self._search_run(url, folder_name) if storage.is_local(url) else url
        return self._located_runs[url]

    def move_along(self, path: str) -> str:
        """Return where ``path`` would be if it had moved together with the run."""
        if not self.has_moved or not all(url.startswith("/") for url in (path, self.home, self._run_url)):
            return path
        moved = os.path.normpath(os.path.join(self._run_url, os.path.relpath(path, self.home)))
        if moved == os.path.normpath(path):
            return path
        # Keep the spelling of a path with `..`, since repeating the command produces that spelling again.
        old_root, new_root = self._roots
        same_spelling = new_root + path.removeprefix(old_root)
        return same_spelling if os.path.normpath(same_spelling) == moved else moved

    @property
    def _roots(self) -> tuple[str, str]:
        """The old and new path of the parent folder that has moved with the run.

        The run's own name is left out, since the run may also have been renamed.
        """
        return split_move(os.path.normpath(f"{self.home}/.."), os.path.normpath(f"{self._run_url}/.."))

    @property
    def _may_differ(self) -> bool:
        """Whether any path may have changed, because the run has moved or other runs may have."""
        return self.has_moved or bool(self._ids) or not self._has_ids

    def _search_run(self, url: str, folder_name: str) -> str:
        """Search for another run by its recorded id, and return ``url`` if it is not found."""
        expected_paths = list(dict.fromkeys([self.move_along(url), url]))
        if url not in self._ids:
            return self._search_by_job(expected_paths, folder_name) or url
        run_id = self._ids[url]
        next_to_this_run = os.path.join(os.path.dirname(self._run_url), os.path.basename(url))
        for path in dict.fromkeys([*expected_paths, next_to_this_run]):
            if read_run_id(path) == run_id:
                return path
            # The run may have been renamed. Among runs with its id, prefer the one with the same inode,
            # since the others are copies. Then prefer one that has the job folder.
            same_id = [other for other in _list_neighbours(path) if read_run_id(other) == run_id]
            same_inode = [other for other in same_id if _read_inode(other) == self._inodes.get(url)]
            with_job = [other for other in same_id if is_job(locate_job_folder(other, folder_name))]
            if same_id:
                return (same_inode or with_job or same_id)[0]
        return url

    def _search_by_job(self, expected: Sequence[str], folder_name: str) -> str:
        """Find a run that has no recorded id, or return an empty string.

        If it is not at one of the ``expected`` paths, it is recognized by having the job folder
        ``folder_name``.
        """
        for path in expected:
            if read_run_id(path) is not None:
                return path
        if not folder_name:
            return ""
        neighbours = (other for path in (*expected, self._run_url) for other in _list_neighbours(path))
        for neighbour in neighbours:
            if read_run_id(neighbour) is not None and is_job(locate_job_folder(neighbour, folder_name)):
                return neighbour
        return ""


def _list_neighbours(url: str) -> list[str]:
    """Return all entries in the parent folder of a local path."""
    parent = os.path.dirname(url)
    if storage.is_local(url):
        with contextlib.suppress(TokenmillError):  # a colleague's folder may be unreadable
            return [storage.join(parent, name) for name in storage.list_names(parent)]
    return []


def _exists(path: str) -> bool:
    """Return whether a path exists or, as a glob, matches files. An unreadable path gives False."""
    with contextlib.suppress(TokenmillError, OSError):
        return storage.exists(path) or bool(storage.list_files(path))
    return False


def _is_copy(original: str, copy: str) -> bool:
    """Return whether two inputs look like copies of each other.

    All file sizes must match, and so must the first and last bytes of the largest files.
    """
    with contextlib.suppress(TokenmillError, OSError, ValueError):
        pairs = list(zip(storage.list_files(original), storage.list_files(copy), strict=True))
        if all(old.num_bytes == new.num_bytes for old, new in pairs):
            largest = sorted(pairs, key=lambda pair: -pair[0].num_bytes)[:_MAX_COMPARED_FILES]
            return all(_read_ends(old) == _read_ends(new) for old, new in largest)
    return False


def _read_ends(file: storage.FileInfo) -> bytes:
    """Return the first and the last ``_COMPARED_BYTES`` of a local file."""
    with open(file.url, "rb") as stream:
        start = stream.read(_COMPARED_BYTES)
        stream.seek(max(0, file.num_bytes - _COMPARED_BYTES))
        return start + stream.read(_COMPARED_BYTES)


def replace_paths(value: Any, paths: Mapping[str, str]) -> Any:
    """Replace each string that is a key of ``paths`` in a nested JSON value, including dict keys."""
    if not paths:
        return value
    if isinstance(value, str):
        return paths.get(value, value)
    if isinstance(value, Mapping):
        return {paths.get(key, key): replace_paths(item, paths) for key, item in value.items()}
    if isinstance(value, list | tuple):
        return [replace_paths(item, paths) for item in value]
    return value
