"""Search for the code and configs of a project, which may share its folder with millions of data files.

``frozen.project`` uses this search. A script can import any module by a computed name, as with Hydra's
``_target_``, so following its imports is not enough. The folders that are nearest to Python files are listed
first. A search that reaches a limit then leaves out only data, or code that is far from other code.
"""

import contextlib
import heapq
import itertools
import os
import tempfile
import time
from collections.abc import Collection, Iterable
from dataclasses import dataclass, field
from pathlib import Path
from typing import NamedTuple

from tokenmill.executors.frozen.archives import PACKAGE, is_private
from tokenmill.executors.frozen.modules import MAX_PACKAGE_BYTES, MAX_PACKAGE_FILES
from tokenmill.executors.frozen.project_configs import names_config
from tokenmill.executors.frozen.scripts import CONFIG_SUFFIXES
from tokenmill.storage.names import RUN_JSON

MAX_FOLDERS = 5000
MAX_ENTRIES = 200_000
MAX_SECONDS = 10.0
"""Limits of one search. Only on a slow network file system is the time limit reached first."""
MAX_DATA_ENTRIES = 1000
"""A subfolder with no Python file among this many entries counts as data, and is not listed further."""
_MAX_WALK_SECONDS = 30.0
"""Limit on the search for edits in the folders that a search has left out."""
_FOLDER_SHARE = 0.4
"""Share of the limits that one folder may use, so that a data folder leaves some for the packages."""

_TOKENMILL = os.path.realpath(PACKAGE)
_STANDARD_LIBRARY = os.path.realpath(os.path.dirname(os.__file__))
_FOREIGN_NAMES = frozenset({"__pycache__", "site-packages", "dist-packages", "node_modules"})
_FOREIGN_MARKERS = (
    "pyvenv.cfg",  # a virtual environment
    "conda-meta",  # a conda environment or installation
    "CACHEDIR.TAG",  # a cache, such as uv's
    ".hydra",  # the output folder of a Hydra job
    "multirun.yaml",  # the output folder of a Hydra sweep
)
_WEIGHT_SUFFIXES = (".safetensors", ".ckpt", ".pt", ".pth")
"""A folder with such a file and without code is a checkpoint, whose YAML and JSON files are no configs."""
_RUN_MARKERS = ("jobs", "drivers")
"""Other programs also write a ``run.json``, so a run folder must have one of these too."""


class _QueuedFolder(NamedTuple):
    """A folder in the search's priority queue. The fields are in the order of their priority."""

    distance: int
    """Number of consecutive folders directly above this folder that have no Python file."""
    depth: int
    root_number: int
    path: str


@dataclass(kw_only=True)
class _Listing:
    """The entries of one folder that may be code or configs."""

    files: dict[str, os.stat_result] = field(default_factory=dict)
    configs: dict[str, int] = field(default_factory=dict)
    folders: list[str] = field(default_factory=list)
    has_weights: bool = False
    has_installed_packages: bool = False
    is_complete: bool = True


class ProjectSearch:
    """Finds the Python files below some folders, within the limits of a snapshot.

    Args:
        takes_private: also take the files and folders that only their owner can read, as with umask 077.
        run_folder: a folder to leave out, even if it does not contain a run yet.

    Attributes:
        files: the status of each file that was found, by its path. Symbolic links in a path are not resolved.
        configs: the size in bytes of each YAML, JSON or similar file, by its path.
        left_out: for each folder that was not searched completely, the reason.
    """

    def __init__(self, *, takes_private: bool, run_folder: str = "") -> None:
        self.files: dict[str, os.stat_result] = {}
        self.configs: dict[str, int] = {}
        self.left_out: dict[str, str] = {}
        self._takes_private = takes_private
        self._run_folder = run_folder
        self._roots: list[str] = []
        self._seen: set[str] = set()  # the folders that have been visited
        self._link_targets: set[str] = set()  # the folders that have been entered through a symbolic link
        self._num_entries = 0
        self._num_bytes = 0
        self._spent_seconds = 0.0
        self._deadline = 0.0

    def add(self, roots: Collection[str]) -> None:
        """Search more folders, with what remains of the limits."""
        self._deadline = time.monotonic() + MAX_SECONDS - self._spent_seconds
        waiting: list[_QueuedFolder] = []
        for root in map(os.path.realpath, roots):
            if root not in self._seen and not _is_installation(root):
                heapq.heappush(
                    waiting, _QueuedFolder(distance=0, depth=0, root_number=len(self._roots), path=root)
                )
                self._roots.append(root)
        while waiting:
            folder = heapq.heappop(waiting)
            if folder.path in self._seen:
                continue
            if limit := self._find_reached_limit():
                self.left_out[folder.path] = f"the search ended after {limit}"
                continue
            self._seen.add(folder.path)
            for subfolder in self._visit(folder):
                heapq.heappush(waiting, subfolder)
        self._spent_seconds = MAX_SECONDS - (self._deadline - time.monotonic())

    def _find_reached_limit(self) -> str:
        """Describe the limit that the search has reached, such as "10 seconds", or return "" if none."""
        if len(self._seen) >= MAX_FOLDERS:
            return f"{MAX_FOLDERS:,} folders"
        if self._num_entries >= MAX_ENTRIES:
            return f"{MAX_ENTRIES:,} files"
        if time.monotonic() > self._deadline:
            return f"{MAX_SECONDS:g} seconds"
        return ""

    def _visit(self, folder: _QueuedFolder) -> list[_QueuedFolder]:
        """Take the files of a folder, and return its subfolders."""
        is_root = folder.depth == 0
        if not is_root and not self._may_enter(folder.path):
            return []
        is_package = os.path.isfile(os.path.join(folder.path, "__init__.py"))
        is_project_folder = is_root or is_package or names_config(os.path.basename(folder.path))
        listing = self._list(folder.path, may_be_data=not is_project_folder)
        if listing.has_installed_packages and not is_root:  # as after pip's option --target
            return []
        if not listing.is_complete:
            self.left_out[folder.path] = "listing it took too long"
        self._take(folder.path, listing.files)
        if is_project_folder or listing.files or not listing.has_weights:
            self.configs |= listing.configs

        subfolders = listing.folders
        if is_root and _holds_many_projects(folder.path):  # such as the home folder
            subfolders = [
                path
                for path in subfolders
                if os.path.isfile(f"{path}/__init__.py") or names_config(os.path.basename(path))
            ]
            if len(subfolders) < len(listing.folders):
                self.left_out[folder.path] = "it is not a project folder, so only its packages are searched"
        distance = 0 if listing.files or is_root else folder.distance + 1
        return [_QueuedFolder(distance, folder.depth + 1, folder.root_number, path) for path in subfolders]

    def _may_enter(self, folder: str) -> bool:
        """Return whether a subfolder may hold code of the project, and may be searched."""
        if folder == self._run_folder or _is_foreign(folder):
            return False
        try:
            if not self._takes_private and _is_private_entry(folder):
                return False
        except OSError:
            return False
        if not os.path.islink(folder):
            return True
        # Avoid endless loops through a link to a parent folder, or through two folders that link to each
        # other.
        target = os.path.realpath(folder)
        parent = os.path.realpath(os.path.dirname(folder))
        if target in self._link_targets or _is_inside(parent, target) or _holds_many_projects(target):
            return False
        self._link_targets.add(target)
        return not _is_installation(target)

    def _list(self, folder: str, *, may_be_data: bool) -> _Listing:
        """List a folder's Python files and subfolders.

        With ``may_be_data``, the listing is empty if the first ``MAX_DATA_ENTRIES`` have no Python file.
        """
        listing = _Listing()
        deadline = min(self._deadline, time.monotonic() + _FOLDER_SHARE * MAX_SECONDS)
        # The job cannot import from a folder that cannot be listed, since Python lists it too.
        with contextlib.suppress(OSError), os.scandir(folder) as entries:
            for number, entry in enumerate(entries):
                if number < _FOLDER_SHARE * MAX_ENTRIES:  # further entries do not count against the limit
                    self._num_entries += 1
                if may_be_data and number >= MAX_DATA_ENTRIES and not listing.files:
                    return _Listing()
                if time.monotonic() > deadline:
                    listing.is_complete = False
                    break
                with contextlib.suppress(OSError):  # a broken link, or a file that was just deleted
                    self._add_entry(entry, listing)
        return listing

    def _add_entry(self, entry: os.DirEntry[str], listing: _Listing) -> None:
        if entry.name.startswith(".") or not entry.name.isprintable():  # an archive needs names in UTF-8
            return
        if entry.name.endswith(".dist-info"):
            listing.has_installed_packages = True
        elif entry.is_dir():
            listing.folders.append(entry.path)
        elif entry.name.endswith(_WEIGHT_SUFFIXES):
            listing.has_weights = True
        elif entry.name.endswith(CONFIG_SUFFIXES) and entry.is_file():
            listing.configs[entry.path] = entry.stat().st_size
        elif entry.name.endswith(".py") and entry.is_file():
            is_allowed = self._takes_private or not _is_private_entry(entry.path)
            # Skip the Python file that has the same name as the run folder of a submitit gang. It only lists
            # that run's imports.
            if is_allowed and not _is_run(entry.path.removesuffix(".py")):
                listing.files[entry.path] = entry.stat()

    def _take(self, folder: str, files: dict[str, os.stat_result]) -> None:
        """Take all files of a folder or none, so that the result does not depend on the listing's order."""
        num_bytes = self._num_bytes + sum(status.st_size for status in files.values())
        if len(self.files) + len(files) > MAX_PACKAGE_FILES or num_bytes > MAX_PACKAGE_BYTES:
            limits = f"{MAX_PACKAGE_FILES:,} Python files or {MAX_PACKAGE_BYTES >> 20} MiB"
            self.left_out[folder] = f"the project has over {limits}"
            return
        self.files |= files
        self._num_bytes = num_bytes


def list_newer_files(folders: Iterable[str], since: float) -> list[str]:
    """Return the code and configs below left-out folders that have changed after the Unix time ``since``.

    Nothing is read, so only time limits this walk. If it runs out, the result ends with the folder reached.
    """
    deadline = time.monotonic() + _MAX_WALK_SECONDS
    newer: list[str] = []
    tops = (top for top in folders if not _is_foreign(top))
    for folder, subfolders, names in itertools.chain.from_iterable(map(os.walk, tops)):
        if time.monotonic() > deadline:
            return [*newer, folder]
        visible = [name for name in subfolders if not name.startswith(".")]
        subfolders[:] = [name for name in visible if not _is_foreign(os.path.join(folder, name))]
        is_config_folder = any(map(names_config, Path(folder).parts[-2:]))  # such as conf/optimizer
        suffixes = (".py", *CONFIG_SUFFIXES) if is_config_folder else (".py",)
        paths = (os.path.join(folder, name) for name in names if name.endswith(suffixes))
        newer += [path for path in paths if _read_change_time(path) > since]
    return newer


def _read_change_time(path: str) -> float:
    try:
        return os.stat(path).st_ctime
    except OSError:  # a broken link, or a file that was just deleted
        return 0.0


def _is_inside(path: str, folder: str) -> bool:
    """Return whether an absolute path equals ``folder`` or is below it.

    >>> _is_inside("/a/b", "/a"), _is_inside("/a", "/a"), _is_inside("/ab", "/a"), _is_inside("/a", "/")
    (True, True, False, True)
    """
    return os.path.join(path, "").startswith(os.path.join(folder, ""))


def _is_private_entry(path: str) -> bool:
    """Return whether a file or folder is private, or is a link into a private folder from outside of it."""
    if is_private(os.stat(path)):
        return True
    if not os.path.islink(path):
        return False
    parent = os.path.realpath(os.path.dirname(path))
    folders = Path(os.path.realpath(path)).parents
    return any(is_private(folder.stat()) for folder in folders if not _is_inside(parent, str(folder)))


def _holds_many_projects(folder: str) -> bool:
    """Return whether a folder is the user's home or the temporary folder, or is above one of them."""
    shared = (os.path.expanduser("~"), tempfile.gettempdir())
    return any(_is_inside(os.path.realpath(path), folder) for path in shared)


def _is_installation(folder: str) -> bool:
    """Return whether a folder belongs to Python, to an environment, or to tokenmill itself."""
    if _FOREIGN_NAMES.intersection(folder.split("/")):
        return True
    if _is_inside(folder, _TOKENMILL) or _is_inside(folder, _STANDARD_LIBRARY):
        return True
    parent, name = os.path.split(folder)
    return name == "bin" and _is_foreign(parent)  # the scripts of an environment


def _is_foreign(folder: str) -> bool:
    """Return whether a folder holds an environment or a program's outputs, and so no code of the project."""
    name = os.path.basename(folder)
    if name in _FOREIGN_NAMES or folder == _TOKENMILL or _is_run(folder):
        return True
    if os.path.isfile(os.path.join(folder, "__init__.py")):
        return False
    return name == "wandb" or any(
        os.path.lexists(os.path.join(folder, marker)) for marker in _FOREIGN_MARKERS
    )


def _is_run(folder: str) -> bool:
    if not os.path.exists(os.path.join(folder, RUN_JSON)):
        return False
    return any(os.path.isdir(os.path.join(folder, name)) for name in _RUN_MARKERS)
