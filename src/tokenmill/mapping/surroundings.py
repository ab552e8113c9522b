"""Detects changes that may affect a map's results but are not covered by its digests.

These *surroundings* are the working folder, package versions, environment variables, the data files that
the function or its modules name, and the modules that a command's scripts import. ``tokenmill.map`` records
them in the run folder, and ``api.map_changes`` compares them before results are reused. Many such changes
leave the results as they are, so the user decides.
"""

import contextlib
import json
import os
import re
import types
import zlib
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path

from tokenmill import storage
from tokenmill.executors.frozen.archives import is_private
from tokenmill.executors.frozen.packages import installed_versions
from tokenmill.mapping.batches import FORMAT
from tokenmill.mapping.command_context import NODE_VARIABLE
from tokenmill.mapping.listed_folders import digest_matches
from tokenmill.mapping.unwatched_data import DataDigests
from tokenmill.run_folder.secrets import secret_values
from tokenmill.storage.fingerprints import MAX_HASHED_BYTES, has_few_files, list_folder
from tokenmill.storage.names import PICKLES

_READ_VARIABLE = re.compile(rb"""\b(?:environ\[|environ\.get\(|getenv\()\s*["'](\w+)""")
_MAX_CHECKSUMS = 1000


@dataclass(frozen=True, kw_only=True)
class Surroundings:
    """The surroundings of one call of a map."""

    working_dir: str
    packages: Mapping[str, str]
    variables: Mapping[str, int]
    """The checksum of each environment variable that the user's code names."""
    data_files: Mapping[str, str]
    """The checksum, or else the size and time, of each named data file and each module of a command."""
    template_files: Mapping[str, str]
    """The same for the files that the function's path templates name (see ``mapping.template_files``)."""


def read_surroundings(
    variables: Mapping[str, str],
    data_files: Sequence[str],
    named_files: Sequence[str],
    template_files: Collection[str],
) -> Surroundings:
    """Return the current surroundings, given the values that tasks get for the variables."""
    return Surroundings(
        working_dir=os.getcwd(),
        packages=installed_versions(),
        variables=checksum_variables(variables),
        data_files={path: _identify_file(path) for path in named_files}
        | {path: storage.sha256_of(path) for path in data_files},
        template_files=_identify_template_files(template_files),
    )


def checksum_variables(variables: Mapping[str, str]) -> dict[str, int]:
    """Return a checksum of each environment variable that is no secret."""
    # Sixteen bits show a change, but do not reveal a secret that has an innocent name.
    public = {name: value for name, value in variables.items() if not secret_values({name: value})}
    return {name: zlib.crc32(os.fsencode(value)) & 0xFFFF for name, value in public.items()}


def _identify_template_files(paths: Collection[str]) -> dict[str, str]:
    """Identify files and small folders. The files get checksums only if they are few and small in total."""
    may_hash = len(paths) <= _MAX_CHECKSUMS and sum(map(os.path.getsize, paths)) <= MAX_HASHED_BYTES
    identities = {}
    for path in paths:
        if not os.path.isdir(path):
            identities[path] = _identify_file(path, may_hash=may_hash)
        elif has_few_files(path):
            files = list_folder(path).statuses
            stamps = (f"{name} {status.st_size} {status.st_mtime_ns}" for name, status in files.items())
            identities[path] = digest_matches(sorted(stamps))
    return identities


def _identify_file(path: str, *, may_hash: bool = True) -> str:
    """Return a file's checksum, or its size and time if it is large or may hold a guessable password."""
    status = os.stat(path)
    if not may_hash or status.st_size > MAX_HASHED_BYTES or is_private(status):
        return f"{status.st_size} {status.st_mtime_ns}"
    return storage.sha256_of(os.path.abspath(path))


@dataclass(kw_only=True)
class SurroundingsRecord:
    """The recorded surroundings of all calls of one function, as stored in ``pickles/DIGEST.json``."""

    format: int = FORMAT
    working_dir: str
    packages: dict[str, str]
    files: dict[str, list[int]] = field(default_factory=dict)
    """The size and modification time of each item that is a file. This is only read, and never added to."""
    variables: dict[str, list[dict[str, int]]] = field(default_factory=dict)
    """For each job's digest, the checksums of the environment variables at each call that ran items."""
    data_files: dict[str, str] = field(default_factory=dict)
    """The checksum, at the first call, of each named data file and each module of a command."""
    generation: int = 0
    """Number of times that all items were run again because the surroundings had changed."""
    other_packages: dict[str, list[dict[str, str]]] = field(default_factory=dict)
    """For each job's digest, the versions that differed from ``packages`` at each call that ran items."""
    unwatched_data: dict[str, dict[str, DataDigests]] = field(default_factory=dict)
    """For each job's digest, the digests of the command's large folders before the job's first result."""

    def list_changes(
        self, now: Surroundings, job_digests: Iterable[str], find_time: Callable[[], float], run_url: str
    ) -> list[str]:
        """Describe what has changed since some jobs computed their results, one text per change.

        ``find_time`` returns the Unix time of the last of those results.
        """
        changes = []
        if self._has_other_folder(now.working_dir, run_url):
            changes.append(f"the working folder was {self.working_dir}")
        calls = [call for digest in job_digests for call in self.variables.get(digest, ())]
        names = {name for call in calls for name, _ in call.items() ^ now.variables.items()}
        changes += [f"${name} had a different value" for name in sorted(names)]
        for path, checksum in now.data_files.items():
            if self._has_file_changed(path, checksum, find_time):
                changes.append(f"the file {path!r} has changed")
        return changes

    def _has_file_changed(self, path: str, checksum: str, find_time: Callable[[], float]) -> bool:
        is_module = path.endswith(".py")
        if path not in self.data_files:  # a stored record may lack the modules
            return is_module and os.path.getmtime(path) > find_time()
        if checksum == self.data_files[path]:
            return False
        # A data file that changed before the last result may be a cache that the function writes.
        # `mv` and `cp -p` keep the modification time, but not the time of the status change.
        return is_module or max(os.path.getmtime(path), os.path.getctime(path)) > find_time()

    def _has_other_folder(self, working_dir: str, run_url: str) -> bool:
        """Return whether the map is called from another folder, and its project was not moved or copied."""
        if working_dir == self.working_dir or not os.path.isdir(self.working_dir):
            return False
        run_path = Path(run_url)
        return run_path.is_relative_to(self.working_dir) or not run_path.is_relative_to(working_dir)

    def list_package_changes(
        self, now: Surroundings, job_digests: Iterable[str], find_used: Callable[[], set[str]]
    ) -> list[str]:
        """Describe each used package that had another version when some jobs computed their results."""
        calls = [call for digest in job_digests for call in self.other_packages.get(digest, [{}])]
        versions = {pair for call in calls for pair in (self.packages | call).items()}
        changed = sorted((name, old) for name, old in versions if now.packages.get(name, old) != old)
        used = find_used() if changed else set()  # the search reads the metadata of all packages
        return [
            f"the package {name} was {old}, is {now.packages[name]}" for name, old in changed if name in used
        ]

    def start_generation(self, now: Surroundings) -> None:
        """Begin again with the current surroundings, under which no item has a result."""
        self.generation += 1
        self.working_dir = now.working_dir
        self.packages = dict(now.packages)
        self.data_files = {}

    def add_call(self, now: Surroundings, job_digest: str, *, has_results: bool) -> None:
        """Note that a job is about to run items in the current surroundings."""
        earlier = self.variables.get(job_digest, []) if has_results else []
        self.variables[job_digest] = earlier if now.variables in earlier else [*earlier, dict(now.variables)]
        differences = dict(now.packages.items() - self.packages.items())
        calls = self.other_packages.get(job_digest, [{}]) if has_results else []
        self.other_packages[job_digest] = calls if differences in calls else [*calls, differences]
        self.data_files = {**now.template_files, **now.data_files, **self.data_files}

    def save(self, run_url: str, function_digest: str) -> None:
        """Write the record to the run folder."""
        data = json.dumps(vars(self)).encode()  # json.dumps also escapes file names that are not UTF-8
        storage.write_atomic(_record_url(run_url, function_digest), data)


def read_record(run_url: str, function_digest: str, now: Surroundings) -> SurroundingsRecord:
    """Read the recorded surroundings of a function, or begin a record with the current ones."""
    url = _record_url(run_url, function_digest)
    if storage.exists(url):
        return SurroundingsRecord(**storage.read_json(url))
    return SurroundingsRecord(working_dir=now.working_dir, packages=dict(now.packages))


def _record_url(run_url: str, function_digest: str) -> str:
    return storage.join(run_url, PICKLES, f"{function_digest}.json")


def find_variable_names(code_objects: Iterable[types.CodeType], files: Iterable[str]) -> set[str]:
    """Return the string literals in the user's code that may be names of environment variables.

    Variables that each node sets for itself are left out.
    """
    readers = [code for code in code_objects if {"environ", "getenv"}.intersection(code.co_names)]
    names = {constant for code in readers for constant in code.co_consts if isinstance(constant, str)}
    for path in files:
        with contextlib.suppress(OSError):
            names.update(name.decode() for name in _READ_VARIABLE.findall(Path(path).read_bytes()))
    return {name for name in names if not NODE_VARIABLE.fullmatch(name)}
