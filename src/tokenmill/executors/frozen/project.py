"""Collect the Python files of a user's project, so that they can be frozen with a script job.

A project consists of the files in its folders, and those of the user's other packages that it imports.
``job_code`` and ``script_code`` use ``ProjectReader``, and ``project_search`` does the directory walk.
"""

import contextlib
import itertools
import os
import re
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass

from tokenmill import storage
from tokenmill.executors.frozen.archives import SourceFile, is_private, read_source
from tokenmill.executors.frozen.modules import UserModules
from tokenmill.executors.frozen.project_search import MAX_DATA_ENTRIES, ProjectSearch

_IMPORT = re.compile(
    rb"^[ \t]*(?:from|import)[ \t]+([A-Za-z_][\w.]*)(?:[ \t]+import[ \t(]+(\w+))?", re.MULTILINE
)
"""Matches the start of an import statement. Parsing every file of a large project would be too slow."""


@dataclass(frozen=True, kw_only=True)
class Project:
    """The files that the search of a project has found."""

    files: Mapping[str, SourceFile]
    """The Python files, by their absolute paths."""
    configs: Mapping[str, int]
    """The size in bytes of each YAML, JSON or similar file, by its absolute path."""
    left_out: Sequence[str]
    """The folders that were not searched completely."""
    notes: Sequence[str]
    """A warning for the user if the search's limits have left folders out."""


class ProjectReader:
    """Reads projects, and searches each only once, since a recipe's scripts usually share a project.

    Args:
        modules: finds the modules that are not installed.
        run_url: the run folder, which is excluded from the search. Empty if there is no run.
    """

    def __init__(self, modules: UserModules, run_url: str) -> None:
        self.modules = modules
        is_local = run_url and storage.is_local(run_url)
        self._run_folder = os.path.realpath(storage.local_path(run_url)) if is_local else ""
        self._projects: dict[tuple[tuple[str, ...], bool], Project] = {}

    def read(self, folders: Iterable[str], names: Iterable[str], *, takes_private: bool) -> Project:
        """Read the Python files below some folders, and those of the packages that they import.

        Args:
            folders: the project's own folders, the most important one first.
            names: dotted names that may lead to further packages of the user.
            takes_private: also read the files that only their owner can read.
        """
        roots = tuple(dict.fromkeys([*folders, *self.modules.locate_folders(names)]))
        if (roots, takes_private) not in self._projects:
            self._projects[roots, takes_private] = self._search(roots, takes_private=takes_private)
        return self._projects[roots, takes_private]

    def _search(self, roots: Sequence[str], *, takes_private: bool) -> Project:
        search = ProjectSearch(takes_private=takes_private, run_folder=self._run_folder)
        files: dict[str, SourceFile] = {}
        # Repeat with the folders of the user's packages that the new files import, until there are none.
        while roots:
            search.add(roots)
            new_files = read_files(path for path in search.files if path not in files)
            files |= new_files
            imported_names = {name for file in new_files.values() for name in _list_imports(file)}
            roots = self.modules.locate_folders(imported_names)
        return Project(
            files=files,
            configs=search.configs,
            left_out=list(search.left_out),
            notes=_describe_left_out(search.left_out),
        )


def read_files(paths: Iterable[str]) -> dict[str, SourceFile]:
    """Read files, skipping any that are missing or unreadable, since a job cannot read them either."""
    files = {}
    for path in paths:
        with contextlib.suppress(OSError):
            files[path] = read_source(path)
    return files


def has_only_private_code(folder: str) -> bool:
    """Return whether only their owner can read the Python files in a folder.

    If the folder has no Python files, its own permissions decide.
    """
    try:
        with os.scandir(folder) as entries:
            first_entries = list(itertools.islice(entries, MAX_DATA_ENTRIES))
        statuses = [entry.stat() for entry in first_entries if entry.name.endswith(".py") and entry.is_file()]
        return all(map(is_private, statuses or [os.stat(folder)]))
    except OSError:  # an earlier job may not have created the folder yet
        return False


def _list_imports(file: SourceFile) -> list[str]:
    """Return the first dotted name that each import statement of a file imports."""
    return [b".".join(filter(None, parts)).decode() for parts in _IMPORT.findall(file.data)]


def _describe_left_out(left_out: Mapping[str, str]) -> list[str]:
    """Return a warning about the folders that the search has left out, or no warning if none was."""
    if not left_out:
        return []
    first, reason = next(iter(left_out.items()))
    others = f" and {len(left_out) - 1:,} more folders" if len(left_out) > 1 else ""
    note = (
        f"Python files in {first}{others} may be left out, since {reason}. Unless an import statement leads "
        "to such a file, it is not frozen, so queued tasks read it in place. To freeze all files, "
        "keep the code in a folder of its own, without data, and install large libraries without --editable"
    )
    return [note]
