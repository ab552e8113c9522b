"""Lists source code inputs (``#unit=repository``), with one entry for each checkout or source tree.

``locations`` calls this module for local inputs of the code reader. Each repository counts as one file. So a
task gets whole repositories, and a plan does not grow with the number of their files.

Archives and *row files* (such as JSONL or Parquet) are entries too. Any other file outside a repository is a
*stray*, such as the script that has downloaded the rest, and is left out unless the input has nothing else.
"""

import contextlib
import glob
import hashlib
import logging
import os
import re
import shlex
import zlib
from collections.abc import Iterable, Iterator
from pathlib import Path

from tokenmill import storage
from tokenmill.base.deferred import lazy_pattern
from tokenmill.base.extras import optional
from tokenmill.errors import InputError
from tokenmill.run_folder.listing.file_formats import COMPRESSIONS, FILE_FORMATS
from tokenmill.storage import FileInfo, paths
from tokenmill.storage.versions import FileState

ARCHIVE = lazy_pattern(r"\.(tar(\.(gz|bz2|xz|zst))?|tgz|tbz2|txz|zip|whl|crate)$", re.IGNORECASE)
_ROW_FORMATS = [record for record in FILE_FORMATS if record.holds == "rows"]
_ROW_EXTENSIONS = [extension for record in _ROW_FORMATS for extension in record.extensions]
ROWS = lazy_pattern(rf"\.({'|'.join(_ROW_EXTENSIONS)})(\.({'|'.join(COMPRESSIONS)}))?$", re.IGNORECASE)
_ALSO_IN_PROJECTS = tuple(
    f".{extension}" for record in _ROW_FORMATS for extension in record.also_beside_documents
)
"""Extensions of row files, such as .json, that software projects use too.

Such files count as data only if there is other evidence, such as a folder with nothing but data.
"""
_PROJECT_FILES = frozenset(
    """CMakeLists.txt Cargo.toml DESCRIPTION Gemfile Makefile Makefile.am PKG-INFO build.gradle
    composer.json configure configure.ac go.mod meson.build package.json pom.xml pyproject.toml setup.py
    """.split()  # noqa: SIM905
)
"""Files that mark their folder as the top of a source tree."""
_COMMIT = "commit "
"""Prefix of a checkout's version, which is its commit.

Its size would not do as a version: a fetch changes the size, and switching branches does not.
"""
_HUB_REMOTE = lazy_pattern(rb"url = \S*(huggingface\.co|hf\.co)[:/]datasets/")
_MAX_SCRIPTS = 20  # loose files next to checkouts, such as download scripts and logs
_MAX_SHOWN = 3
_log = logging.getLogger("tokenmill.driver")


def is_checkout(folder: str) -> bool:
    """Return whether a local folder is a git checkout, a linked worktree or a bare repository."""
    if os.path.exists(os.path.join(folder, ".git")):
        return True
    return all(os.path.exists(os.path.join(folder, name)) for name in ("HEAD", "objects", "refs"))


def list_repositories(location: str) -> list[FileInfo]:
    """Return the checkouts, source trees, archives and row files at a local path or glob.

    Raises:
        InputError: a folder cannot be read, or most of its files would be left out.
    """
    path = str(storage.local_path(location))
    finder = _Finder()
    try:
        entries = _list_data_set(os.path.normpath(path)) or finder.search_all(_expand(path))
        files = [_describe_entry(entry) for entry in entries or finder.strays]
    except OSError as error:
        where = str(error.filename)
        raise InputError("a folder cannot be read", where=where, fix="check its permissions") from error

    is_single_entry = entries == [os.path.normpath(path)]
    if is_single_entry:
        _warn_if_mostly_rows(entries[0])
    if entries and finder.strays:
        _check_strays(location, entries, finder.strays)
    return files


def _check_strays(location: str, entries: list[str], strays: list[str]) -> None:
    """Refuse a folder that is mostly loose files, since it is probably a project. Warn of a few strays."""
    shown = ", ".join(strays[:_MAX_SHOWN])
    may_be_scripts = len(strays) <= _MAX_SCRIPTS and any(map(is_checkout, entries))
    if len(strays) > len(entries) and not may_be_scripts:
        raise InputError(
            "most files of the folder are outside any repository or archive, and would be left out",
            where=location,
            got=f"{len(strays):,} such files: {shown}",
            fix="to read the folder as one project, put an empty .gitignore next to these files; "
            "to leave them out, name the archives, tables or subfolders with a glob",
        )
    _log.warning(
        "warning: %s: skipping files that are outside any repository or archive (%d): %s",
        *(location, len(strays), shown),
    )


def commit_of(version: str) -> str:
    """Return the commit in a listed repository's version, or "" if it is not a git checkout."""
    return version.removeprefix(_COMMIT) if version.startswith(_COMMIT) else ""


def _find_version(path: str) -> str:
    """Return the version of a checkout, which names its HEAD commit.

    Returns "" for a damaged checkout, which the reader reports later.
    """
    git = optional("dulwich.repo", "reading git checkouts", "code")
    with contextlib.suppress(*list_git_errors()), git.Repo(path) as repository:
        return _COMMIT + str(repository.head().decode())
    return ""


def list_git_errors() -> tuple[type[Exception], ...]:
    """Return the errors that dulwich raises for a damaged or unreadable checkout."""
    git = optional("dulwich.repo", "reading git checkouts", "code")
    errors = optional("dulwich.errors", "reading git checkouts", "code")
    return (
        *(errors.NotGitRepository, errors.ChecksumMismatch, errors.FileFormatException),
        *(errors.ApplyDeltaError, git.UnsupportedVersion, git.UnsupportedExtension, zlib.error),
        *(KeyError, ValueError, AssertionError, FileNotFoundError, PermissionError),
    )


def _list_data_set(folder: str) -> list[str]:
    """Return the data files (such as Parquet) of a checkout that is really a data set, or else [].

    That is a clone of a data set on the Hub, or a checkout with nothing but data files. Read as a repository,
    it would yield only Git LFS pointers.
    """
    if not os.path.exists(os.path.join(folder, ".git")):
        return []
    config = Path(folder, ".git", "config")
    is_hub_clone = config.is_file() and _HUB_REMOTE.search(config.read_bytes())
    row_files = []
    for path in _walk_visible(folder):
        if ROWS.search(path):
            row_files.append(path)
        elif not is_hub_clone:
            return []
    # Files such as JSON count only in a clone from the Hub, and only if it has no other row files.
    unambiguous = [path for path in row_files if not path.endswith(_ALSO_IN_PROJECTS)]
    if unambiguous:
        return unambiguous
    return row_files if is_hub_clone else []


def _warn_if_mostly_rows(folder: str) -> None:
    """Warn if at least half the files of an input's only repository are data files, such as Parquet.

    It may then be a data set that happens to have a Makefile, for example.
    """
    names = list(_walk_visible(folder))
    rows = [name for name in names if ROWS.search(name) and not name.endswith(_ALSO_IN_PROJECTS)]
    if rows and 2 * len(rows) >= len(names):
        _log.warning(
            "warning: %s is read as one repository. To read its rows, name their files: %s",
            *(folder, shlex.quote(f"{folder}/**/*{os.path.splitext(rows[0])[1]}")),
        )


def _walk_visible(folder: str) -> Iterator[str]:
    """Yield the files below a folder, except hidden files and descriptions such as READMEs."""
    for parent, folders, names in os.walk(folder):
        folders[:] = [name for name in folders if not name.startswith(".")]
        visible = (name for name in names if not name.startswith(".") and not paths.is_description(name))
        yield from (os.path.join(parent, name) for name in visible)


def _expand(path: str) -> list[str]:
    """Return the path itself if it exists, and otherwise its matches as a glob."""
    if os.path.exists(path):
        return [os.path.normpath(path)]
    for pattern in paths.candidate_globs(path):
        if matches := glob.glob(pattern, recursive=True):
            return sorted(map(os.path.normpath, matches))
    return []


class _Finder:
    """Searches folders for repositories, archives and data files, which are called *entries*.

    Other files outside the repositories are collected in ``strays``.
    """

    def __init__(self) -> None:
        self.strays: list[str] = []
        self._seen: set[str] = set()  # real paths of the folders that have been searched

    def search_all(self, matches: Iterable[str]) -> list[str]:
        """Return the entries at or below the paths that the user named.

        A named folder that contains no repository, archive or row file is itself a source tree.
        """
        entries: dict[str, None] = {}  # used as an ordered set
        for path in matches:
            parents = (path[: slash.start()] for slash in re.finditer("/", path))
            # A glob with ** also matches the contents of an entry that has already been found.
            if not any(parent in entries for parent in parents):
                entries |= dict.fromkeys(self._collect([path], is_data_folder=True, is_named=True))
        return list(entries)

    def _search(self, folder: str) -> list[str]:
        """Return the folder itself if it is a checkout or a project, and else the entries inside it."""
        if is_checkout(folder):
            return [folder]
        names = sorted(os.listdir(folder))
        children = [os.path.join(folder, name) for name in names if not name.startswith(".")]
        files = [child for child in children if not os.path.isdir(child) and not paths.is_description(child)]
        is_data_folder = all(ROWS.search(file) or ARCHIVE.search(file) for file in files)
        has_project_file = not _PROJECT_FILES.isdisjoint(names)
        looks_like_project = has_project_file or (".gitignore" in names and not is_data_folder)
        # A folder with checkouts in it is a collection of repositories, even if it has a Makefile.
        if looks_like_project and not any(map(is_checkout, children)):
            return [folder]
        return self._collect(children, is_data_folder=is_data_folder, is_named=False)

    def _collect(self, children: Iterable[str], *, is_data_folder: bool, is_named: bool) -> list[str]:
        """Return the entries among ``children`` and below them, and record the strays.

        A subfolder without entries is a source tree, provided that a sibling is or has an entry, or that the
        user named it (``is_named``). With ``is_data_folder``, ambiguous files such as JSON count as data.
        """
        entries: list[str] = []
        source_trees = []
        strays = []
        for child in children:
            if os.path.isdir(child):
                real_path = os.path.realpath(child)
                if real_path in self._seen:  # a symlink to a parent, or to a folder that was already searched
                    continue
                self._seen.add(real_path)
                inner_entries = self._search(child)
                entries += inner_entries
                if not inner_entries and os.listdir(child):
                    source_trees.append(child)
            elif paths.is_description(child) or not os.path.isfile(child):
                if child.endswith("/state.json"):  # it lists the files of a saved data set
                    entries.append(child)
            elif _is_archive_or_rows(child, is_data_folder=is_data_folder):
                entries.append(child)
            else:
                strays.append(child)
        if not entries and not is_named:
            return []  # the caller may take the whole folder as one source tree
        self.strays += strays
        return entries + source_trees


def _is_archive_or_rows(path: str, *, is_data_folder: bool) -> bool:
    """Return whether a file outside any repository is read, because it is an archive or a data file."""
    if ARCHIVE.search(path):
        return True
    return bool(ROWS.search(path)) and (is_data_folder or not path.endswith(_ALSO_IN_PROJECTS))


def _describe_entry(path: str) -> FileInfo:
    """Return the size and version of a file, a source tree, or a checkout's objects including history.

    A source tree's version has a digest of its files' names, sizes and modification times.
    """
    if not os.path.isdir(path):
        return FileState.of_local(os.stat(path)).describe(path)
    object_folders = (os.path.join(path, ".git", "objects"), os.path.join(path, "objects"))
    root = next(filter(os.path.isdir, object_folders), path) if is_checkout(path) else path
    files = (os.path.join(folder, name) for folder, _, names in os.walk(root) for name in names)
    statuses = {file.removeprefix(root): os.lstat(file) for file in files}
    num_bytes = max(1, sum(status.st_size for status in statuses.values()))
    if is_checkout(path):
        return FileInfo(url=path, num_bytes=num_bytes, version=_find_version(path))
    stamps = sorted((name, status.st_size, status.st_mtime_ns) for name, status in statuses.items())
    tag = hashlib.sha256(ascii(stamps).encode()).hexdigest()[:16]
    return FileState(num_bytes=num_bytes, tag=tag).describe(path)
