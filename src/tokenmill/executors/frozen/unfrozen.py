"""Identify the files and packages that decide a job's result, but that no code snapshot holds.

``CodeFinder`` records their digests with those of the job's modules, so a change counts as an edit of the
job's code. There are three kinds:

* a file that the options of a custom job or block name, such as ``words_file: bad.txt``;
* a data file that a module names, and that is too large to be copied or is opened by its path;
* a package that was installed from a folder or a repository, as by ``pip install .``.
"""

import functools
import hashlib
import importlib.metadata
import os
from collections.abc import Iterator, Sequence

from tokenmill import storage
from tokenmill.executors.frozen.modules import UserModules, with_identifying_options
from tokenmill.executors.frozen.script_history import is_written_by_run
from tokenmill.run_folder.jobs.job import Job
from tokenmill.run_folder.jobs.option_files import list_custom_paths
from tokenmill.run_folder.listings import is_large

_PACKAGE_PREFIX = "the installed package "


class UnfrozenCode:
    """Computes the digests of what a run's jobs read in place.

    Args:
        modules: finds the modules that are not installed.
        run_url: the run, whose own outputs are left out. Empty if there is no run.
    """

    def __init__(self, modules: UserModules, run_url: str) -> None:
        self._modules = modules
        self._run_url = run_url
        self._file_digests: dict[str, str] = {}

    def digests(self, job: Job) -> dict[str, str]:
        """Return the digest of each file by its absolute path, and of each package by its description."""
        job = with_identifying_options(job)
        names, data_files = self._modules.find_unfrozen(job)
        paths = {*data_files, *map(os.path.abspath, list_custom_paths(job))}
        digests = {path: self._digest_file(path) for path in sorted(paths) if self._is_input(path)}
        for top in sorted(names):
            if top in self._package_digests:
                digests[_PACKAGE_PREFIX + top] = self._package_digests[top]
        return digests

    def _is_input(self, path: str) -> bool:
        """Return whether a path is a readable file, other than a log, a hidden file of keys or an output."""
        if not os.path.isfile(path) or not os.access(path, os.R_OK):
            return False
        if path.endswith(".log") or os.path.basename(path).startswith("."):
            return False
        return not (self._run_url and is_written_by_run(self._run_url, path))

    def _digest_file(self, path: str) -> str:
        if path not in self._file_digests:
            status = os.stat(path)
            if is_large(status.st_size):
                self._file_digests[path] = f"{status.st_size}:{status.st_mtime_ns}"
            else:
                self._file_digests[path] = storage.sha256_of(path)
        return self._file_digests[path]

    @functools.cached_property
    def _package_digests(self) -> dict[str, str]:
        """The digest of each top-level module that was not installed from a package index, by its name."""
        digests: dict[str, str] = {}
        for distribution in _list_own_distributions(self._modules.search_path):
            rows_by_top: dict[str, list[str]] = {}
            for file in distribution.files or ():
                if file.hash and file.suffix != ".pyc":
                    top = file.parts[0].partition(".")[0]
                    rows_by_top.setdefault(top, []).append(f"{file} {file.hash.value}")
            for top, rows in rows_by_top.items():
                digests.setdefault(top, hashlib.sha256(storage.dump_json(sorted(rows))).hexdigest())
        return digests


def is_unfrozen(key: str) -> bool:
    """Return whether a key of a job's digests comes from ``UnfrozenCode``."""
    return os.path.isabs(key) or key.startswith(_PACKAGE_PREFIX)


def may_be_only_touched(recorded: str, digest: str) -> bool:
    """Return whether two digests are those of a large file with the same size, and so prove no edit."""
    recorded_size, separator, _ = recorded.partition(":")
    return bool(separator) and digest.startswith(recorded_size + separator)


def _list_own_distributions(search_path: Sequence[str]) -> Iterator[importlib.metadata.Distribution]:
    """Yield the distributions that were installed from a path or URL (PEP 610)."""
    for distribution in importlib.metadata.distributions(path=list(search_path)):
        # A conda package keeps the record of the folder in which it was built.
        if distribution.read_text("direct_url.json") and "conda" not in (
            distribution.read_text("INSTALLER") or ""
        ):
            yield distribution
