"""Compare the current files of a recipe input with the files on which a run's work is based.

The plan of a job names each file that the job reads, with the file's version (see ``storage.versions``). An
``InputListing`` lists an input once, finds the changes against these plans, and returns the listing that the
run continues with. ``references.edits`` decides what a command does about a change, and ``pins`` stores
the result.

The files of a small local input are hashed, so a file that was only touched or copied is no change. A file of
a large input costs one ``stat``. If only its modification time differs, only the user knows whether
its content is the same.
"""

import os
from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import replace

from tokenmill import storage
from tokenmill.errors import ConfigError, FormatError, InputChangedError, InputError, NetworkError
from tokenmill.run_folder.changes import (
    InputChange,
    compare_files,
    has_checkpoints,
    is_fresh,
    read_planned_files,
    strip_commit,
)
from tokenmill.run_folder.files.paths import has_manifest, is_job
from tokenmill.run_folder.jobs.job import Piece
from tokenmill.run_folder.jobs.sources import without_needless_tag
from tokenmill.run_folder.ledger import JobFolder
from tokenmill.run_folder.listing import crawl
from tokenmill.run_folder.listing.locations import Listing, current_file, list_input, read_pins
from tokenmill.run_folder.listing.repositories import commit_of
from tokenmill.storage import FileInfo
from tokenmill.storage.versions import size_of, with_checksum

MAX_SMALL_BYTES = 100_000_000
"""A local input of up to this size is hashed by every ``run`` and ``resume``."""
MAX_SMALL_FILES = 1000
_ERROR_TYPES = (InputChangedError.__name__, FormatError.__name__)
"""The error types of a shard failure that may mean that an input file was replaced."""


def is_large(num_bytes: int, num_files: int = 0) -> bool:
    """Return whether an input is too large to be hashed by every command."""
    return num_bytes > MAX_SMALL_BYTES or num_files > MAX_SMALL_FILES


class InputListing:
    """The current files of one recipe input.

    A *reader* is the folder of a job that reads the input.

    Attributes:
        paths: the input's paths.
        files: the current files, without those inside the run folder.
    """

    def __init__(self, run_url: str, paths: Sequence[str]) -> None:
        self.paths = tuple(paths)
        self._run_url = run_url
        self._pinned = read_pins(run_url, paths)
        self._listed = {path: self._list(path) for path in paths}
        self._own_prefix = f"{run_url.rstrip('/')}/"
        listed_files = (file for files in self._listed.values() for file in files)
        self.files = [file for file in listed_files if not file.url.startswith(self._own_prefix)]
        self._checksums: dict[str, str] = {}

    def _list(self, path: str) -> Sequence[FileInfo]:
        pinned = self._pinned.get(path, [])
        if pinned and path.startswith(crawl.SCHEME):  # a Common Crawl dump gets no new files
            return pinned
        try:
            return [without_needless_tag(file, self._run_url) for file in list_input(path)]
        except (ConfigError, FormatError, InputError, NetworkError):  # a job that needs the input reports it
            return pinned

    @property
    def is_small(self) -> bool:
        """Whether the input consists of few local files or git checkouts, of a small total size."""
        if not all(storage.is_local(path) for path in self.paths):
            return False
        if is_large(sum(file.num_bytes for file in self.files), len(self.files)):
            return False
        return all(storage.is_local(file.url) and not _is_source_tree(file) for file in self.files)

    def hash_files(self) -> dict[str, str]:
        """Compute the SHA-256 of each readable file, which becomes part of the file's version."""
        urls = [file.url for file in self.files if os.path.isfile(file.url) and os.access(file.url, os.R_OK)]
        self.add_checksums({url: storage.sha256_of(url) for url in urls})
        return self._checksums

    def add_checksums(self, checksums: Mapping[str, str]) -> None:
        """Make the SHA-256 of files part of their versions. ``checksums`` is keyed by URL."""
        self._checksums |= checksums

    @property
    def current(self) -> Listing:
        """The listing of the current files."""
        return {
            path: [
                replace(file, version=with_checksum(file.version, self._checksums.get(file.url, "")))
                for file in files
            ]
            for path, files in self._listed.items()
        }

    @property
    def current_or_pinned_commit(self) -> Listing:
        """The current listing, except that a path on the Hub stays at the commit that the run has pinned."""
        hub_pins = {path: files for path, files in self._pinned.items() if storage.is_hub(path)}
        return {**self.current, **hub_pins}

    def find_changes(self, readers: Sequence[JobFolder]) -> list[InputChange]:
        """Return the differences between the current files and the plans of ``readers``, by URL.

        An input without any file has no changes, since users delete whole inputs to free disk space.
        """
        if not self.files:
            return []
        changes = self._find_failed_files(readers)
        current = [file for files in self.current.values() for file in files]
        for reader in readers:
            planned = read_planned_files(reader, self.paths)
            if planned:
                changes += compare_files(planned, current, reader)
        changes = [change for change in changes if not change.url.startswith(self._own_prefix)]
        return sorted(dict.fromkeys(changes), key=lambda change: change.url)

    def _find_failed_files(self, readers: Sequence[JobFolder]) -> list[InputChange]:
        """Return the files without a planned size on which shards have failed, and query their versions.

        For a long list of remote files, the plan has neither sizes nor ETags, and a repaired file may keep
        its date. Repeating a few shards is better than mixing two versions.
        """
        urls = set()
        for reader in readers:
            failures = reader.final_failures()
            shards = [shard for shard, failure in failures.items() if failure.error_type in _ERROR_TYPES]
            pieces = _list_pieces(reader, shards)
            urls |= {piece.url for piece in pieces if piece.version and size_of(piece.version) is None}
        urls &= {file.url for file in self.files if not commit_of(file.version)}
        queried = {file.url: file for file in map(current_file, urls) if file}
        for path, files in self._listed.items():
            self._listed[path] = [queried.get(file.url, file) for file in files]
        return [InputChange(url, "may have been replaced", "suspected") for url in queried]

    def keep(self, readers: Sequence[JobFolder], kept_urls: Collection[str]) -> Listing:
        """Return the listing on which the work of ``readers`` is based.

        The files in ``kept_urls`` keep their planned versions, so a task that opens one fails. The other
        planned files get their current versions.
        """
        planned = next(filter(None, (read_planned_files(reader, self.paths) for reader in readers)), [])
        if not planned:
            return self.current
        current = self.current
        current_files = {file.url: file for files in current.values() for file in files}
        # A plan does not say which of the input's paths has listed a file.
        paths = {
            strip_commit(file.url): path
            for listing in (self._pinned, current)
            for path, files in listing.items()
            for file in files
        }
        kept: dict[str, list[FileInfo]] = {path: [] for path in self.paths}
        for file in planned:
            current_state = current_files.get(file.url)
            is_renewed = (
                current_state and file.url not in kept_urls and size_of(current_state.version) is not None
            )
            path = paths.get(strip_commit(file.url), self.paths[0])
            kept[path].append(current_state if current_state and is_renewed else file)
        return kept


def _is_source_tree(file: FileInfo) -> bool:
    return not commit_of(file.version) and os.path.isdir(file.url)


def _list_pieces(reader: JobFolder, shards: Sequence[int]) -> list[Piece]:
    if not shards or not reader.has_plan():
        return []
    plan = reader.plan()
    return [piece for shard in shards for pieces in plan[shard].inputs.values() for piece in pieces]


def select_repaired(changes: Iterable[InputChange], readers: Sequence[JobFolder]) -> list[InputChange]:
    """Return the modified files that ``resume`` takes over, by repeating the shards that have read them.

    That is how a damaged file of a large input is repaired. It is not possible once a job has passed on its
    result or has saved a checkpoint. A local file that may only have been touched must not cost a finished
    shard.
    """
    modified = [change for change in changes if change.kind in ("different", "touched", "suspected")]
    if not modified or any(has_manifest(reader.url) or has_checkpoints(reader) for reader in readers):
        return []
    read_urls = {piece.url for reader in readers for piece in _list_pieces(reader, sorted(reader.done()))}
    return [
        change
        for change in modified
        if change.kind == "different" or change.url not in read_urls or not storage.is_local(change.url)
    ]


def select_needed(changes: Iterable[InputChange], pending: Sequence[JobFolder]) -> list[InputChange]:
    """Return the changes to files whose planned version one of the jobs ``pending`` still has to read."""
    lost = [change for change in changes if change.kind in ("gone", "different", "touched")]
    if not lost:
        return []
    needed_urls: set[str] = set()
    for folder in pending:
        num_shards = folder.num_shards() if is_job(folder.url) and not is_fresh(folder) else None
        open_shards = sorted(set(range(num_shards or 0)) - folder.done())
        if not open_shards:  # the job has not begun, or must compute a released output again
            return lost
        needed_urls |= {piece.url for piece in _list_pieces(folder, open_shards)}
    return [change for change in lost if change.url in needed_urls]
