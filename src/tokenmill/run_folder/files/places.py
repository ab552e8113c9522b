"""Recorded paths, after a run or its whole project has been renamed, moved or copied.

Records hold absolute paths, which tasks of earlier releases read. Each record also has its *place*: where
the run lay when it was written, and which other runs it refers to. A reader compares that with the run's
present folder, so a read-only copy works too. The next driver stores the new paths, so that its tasks need
not search.

    a file of the run itself    is in the run's present folder
    a file of another run       is in the run that was created at the same moment, under its name or another:
                                at the same relative path, else at the recorded one, else beside this run
    any other local input       is at the same relative path if it was moved or copied along, else as recorded
"""

import contextlib
import os
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from typing import Any

from tokenmill import storage
from tokenmill.errors import TokenmillError
from tokenmill.listing.options import split_options
from tokenmill.run_folder.files.paths import (
    find_run,
    is_job,
    locate_job_folder,
    locate_run_file,
    parse_job_path,
)

__all__: list[str] = []

_MAX_COMPARED_FILES = 16
_COMPARED_BYTES = 65_536


def read_run_id(run_url: str) -> float | None:
    """Return the moment at which a local run was created, which its copies share; None if it is unknown."""
    if storage.is_local(run_url):
        with contextlib.suppress(TokenmillError, OSError, LookupError, TypeError, ValueError):
            return float(storage.read_json(locate_run_file(run_url))["created"])
    return None


def describe_place(run_url: str, other_runs: Iterable[str]) -> dict[str, Any]:
    """Return the place of a record that is written now, and that refers to some other runs."""
    ids = {url: read_run_id(url) for url in sorted(set(other_runs) - {"", run_url})}
    known = {url: each for url, each in ids.items() if each is not None}
    inodes = {url: _read_inode(url) for url in known}
    return {"home": storage.absolute(run_url) if run_url else "", "runs": known, "inodes": inodes}


def _read_inode(run_url: str) -> int:
    """Return the number by which a renamed run differs from its copies."""
    return storage.local_path(run_url).stat().st_ino


def resolve_links(url: str) -> str:
    """Return the one spelling of a local path by which it is compared; other URLs stay as they are."""
    return os.path.realpath(storage.local_path(url)) if storage.is_local(url) else url


def split_move(old: str, new: str) -> tuple[str, str]:
    """Return the old and the new name of the folder whose move has turned one path into the other.

    >>> split_move("/home/ann/first/runs/sft", "/scratch/second/runs/sft")
    ('/home/ann/first', '/scratch/second')
    """
    while old != new and os.path.basename(old) == os.path.basename(new) != "":
        old = os.path.dirname(old)
        new = os.path.dirname(new)
    return old, new


class Relocator:
    """Finds the paths of one record where they are now. A path that is not found stays as recorded.

    Args:
        run_url: the present folder of the run.
        place: the record's place; None if an earlier release wrote it.
        folder_name: the job that the record belongs to, if any.

    Attributes:
        home: the run's folder when the record was written.
        has_moved: whether that is another folder than the present one.
    """

    def __init__(self, run_url: str, place: Mapping[str, Any] | None, folder_name: str = "") -> None:
        self._run_url = storage.absolute(run_url)
        self._has_ids = place is not None
        if place is None:
            from tokenmill.compat.unrecorded.homes import guess_home

            place = {"home": run_url and guess_home(self._run_url, folder_name), "runs": {}}
        self.home: str = place["home"]
        self.has_moved = False
        if run_url and self.home not in ("", self._run_url):
            self.has_moved = resolve_links(self.home) != resolve_links(self._run_url)
        self._ids: Mapping[str, float] = place["runs"]
        self._inodes: Mapping[str, int] = place.get("inodes", {})
        self._runs: dict[str, str] = {}

    def locate(self, text: str) -> str:
        """Return the present form of a path, a glob, or ``RUN:job.port``."""
        if not self._may_differ:
            return text
        if run_url := find_run(text):
            path = parse_job_path(text)
            return self.locate_run(run_url, path.folder_name if path else "") + text.removeprefix(run_url)
        if not (self.has_moved and text.startswith("/")):
            return text
        location = split_options(text)[0]
        moved = self.move_along(location)
        if moved == location or not _exists(moved):
            return text
        # Another project may have a file of the same name.
        if _exists(location) and not (self._is_in_moved_folder(location) and _is_copy(location, moved)):
            return text
        return moved + text.removeprefix(location)

    def locate_destination(self, path: str, is_own: Callable[[str], bool]) -> str:
        """Return the present form of a data set's folder; ``is_own`` says whether one has the run's files."""
        moved = self.move_along(path)
        if moved == path or not self._is_in_moved_folder(path):
            return path
        is_copy = read_run_id(self.home) == read_run_id(self._run_url)  # the old folder is the original's
        has_project_moved = not _exists(os.path.commonpath([self.home, os.path.normpath(path)]))
        return moved if is_copy or has_project_moved or is_own(moved) else path

    def _is_in_moved_folder(self, path: str) -> bool:
        return os.path.normpath(path).startswith(f"{self._roots[0]}/")

    def locate_files(self, urls: Iterable[str]) -> Iterator[str]:
        """As ``locate`` for the files of one input, of which only the first in each folder is searched."""
        folders: dict[str, str] = {}
        for url in urls:
            folder, slash, name = url.rpartition("/")
            if folder not in folders:
                folders[folder] = self.locate(url).rpartition("/")[0]
            yield folders[folder] + slash + name

    def locate_run(self, url: str, folder_name: str = "") -> str:
        """Return the present folder of a run, which has a job's folder of this name if one is given."""
        if os.path.normpath(url) == os.path.normpath(self.home):
            return self._run_url if self.has_moved else url
        if url not in self._runs:
            self._runs[url] = self._search_run(url, folder_name) if storage.is_local(url) else url
        return self._runs[url]

    def move_along(self, path: str) -> str:
        """Return the path that lies to the run's present folder as this one lay to its former folder."""
        if not self.has_moved or not all(each.startswith("/") for each in (path, self.home, self._run_url)):
            return path
        moved = os.path.normpath(os.path.join(self._run_url, os.path.relpath(path, self.home)))
        if moved == os.path.normpath(path):
            return path
        # A path with .. keeps its spelling, which the same command gives again.
        old, new = self._roots
        spelled = new + path.removeprefix(old)
        return spelled if os.path.normpath(spelled) == moved else moved

    @property
    def _roots(self) -> tuple[str, str]:
        """The old and the new name of the folder that has moved with the run, which may be renamed itself."""
        return split_move(os.path.normpath(f"{self.home}/.."), os.path.normpath(f"{self._run_url}/.."))

    @property
    def _may_differ(self) -> bool:
        return self.has_moved or bool(self._ids) or not self._has_ids

    def _search_run(self, url: str, folder_name: str) -> str:
        expected = list(dict.fromkeys([self.move_along(url), url]))
        if url not in self._ids:
            return self._search_by_job(expected, folder_name) or url
        for path in dict.fromkeys(
            [*expected, os.path.join(os.path.dirname(self._run_url), os.path.basename(url))]
        ):
            if read_run_id(path) == self._ids[url]:
                return path
            copies = [each for each in _list_neighbours(path) if read_run_id(each) == self._ids[url]]
            renamed = [each for each in copies if _read_inode(each) == self._inodes.get(url)]
            with_job = [each for each in copies if is_job(locate_job_folder(each, folder_name))]
            if copies:
                return (renamed or with_job or copies)[0]
        return url

    def _search_by_job(self, expected: Sequence[str], folder_name: str) -> str:
        """Find a run without a recorded id. Under a new name, only the folder of its job shows it."""
        for path in expected:
            if read_run_id(path) is not None:
                return path
        neighbours = (each for path in (*expected, self._run_url) for each in _list_neighbours(path))
        for each in neighbours if folder_name else ():
            if read_run_id(each) is not None and is_job(locate_job_folder(each, folder_name)):
                return each
        return ""


def _list_neighbours(url: str) -> list[str]:
    parent = os.path.dirname(url)
    if storage.is_local(url):
        with contextlib.suppress(TokenmillError):  # a colleague's folder may be closed
            return [storage.join(parent, name) for name in storage.list_names(parent)]
    return []


def _exists(path: str) -> bool:
    with contextlib.suppress(TokenmillError, OSError):
        return storage.exists(path) or bool(storage.list_files(path))
    return False


def _is_copy(original: str, copy: str) -> bool:
    """Return whether two inputs have files of the same sizes, the largest of which begin and end alike."""
    with contextlib.suppress(TokenmillError, OSError, ValueError):
        pairs = list(zip(storage.list_files(original), storage.list_files(copy), strict=True))
        if all(old.num_bytes == new.num_bytes for old, new in pairs):
            largest = sorted(pairs, key=lambda pair: -pair[0].num_bytes)[:_MAX_COMPARED_FILES]
            return all(_read_ends(old) == _read_ends(new) for old, new in largest)
    return False


def _read_ends(file: storage.FileInfo) -> bytes:
    with open(file.url, "rb") as stream:
        start = stream.read(_COMPARED_BYTES)
        stream.seek(max(0, file.num_bytes - _COMPARED_BYTES))
        return start + stream.read(_COMPARED_BYTES)


def replace_paths(value: Any, paths: Mapping[str, str]) -> Any:
    """Return plain values in which each text that is one of some paths is replaced, also as a key."""
    if not paths:
        return value
    if isinstance(value, str):
        return paths.get(value, value)
    if isinstance(value, Mapping):
        return {paths.get(key, key): replace_paths(item, paths) for key, item in value.items()}
    if isinstance(value, list | tuple):
        return [replace_paths(item, paths) for item in value]
    return value
