"""Decide which stored results of a map are out of date, so that their items run again.

``api.mapping`` calls ``follow_changes`` when it loads a map:

    a file that an item has only read has other content            the item runs again
    such a file was deleted, or is large and was written again     refused
    a file that the item has changed, or that all items read       refused
    a file that the item has created was deleted                   refused
    the surroundings of the function (``mapping.surroundings``)    refused
    another file that the function has opened for reading          refused
    the names in another folder that the function has listed       refused
    a file whose path the function computes for a native reader    refused
    the names that match such a path                               refused

A folder that an item or its command names counts as one file.

``--keep-old-inputs`` keeps all results, and ``--use-new-inputs`` runs the items again in place of a refusal.
An item that runs again gets a new key, which is the hash of its last key. Its earlier result then belongs to
another item as far as ``mapping.reuse`` can see, and a later call finds the newest key by the same hashing.
"""

import functools
import math
import os
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any

from tokenmill import storage
from tokenmill.api.flags import print_note
from tokenmill.api.options import print_warning
from tokenmill.errors import ConfigError, InputChangedError
from tokenmill.executors.frozen.pickles import hash_bytes
from tokenmill.mapping.batches import MapConfig, items_url
from tokenmill.mapping.command import CommandResult, ShellCommand
from tokenmill.mapping.item_files import Comparison, FileVersion, list_item_paths, split_result
from tokenmill.mapping.listed_folders import digest_matches, find_listing_time, list_matches
from tokenmill.mapping.outcomes import list_outcome_files
from tokenmill.mapping.records import Codec, RecordKind
from tokenmill.mapping.reuse import MapJob, list_jobs, list_keys, list_trusted_files, read_stored_keys
from tokenmill.mapping.surroundings import Surroundings, SurroundingsRecord
from tokenmill.mapping.template_files import (
    TemplateFiles,
    find_arrival_time,
    find_deletion_time,
    match_patterns,
)
from tokenmill.mapping.unwatched_data import list_changed_paths
from tokenmill.mapping.used_packages import find_used_packages
from tokenmill.run_folder.changes import describe_changes
from tokenmill.storage.fingerprints import list_folder

_ABSENT = ""
"""The recorded checksum of a file that was added after an item that may read it had finished."""


@dataclass(frozen=True, kw_only=True)
class ChangeOptions:
    """The options for changed inputs, and their spelling in messages."""

    keeps_old: bool = False
    uses_new: bool = False
    keep_option: str = "keep_old_inputs=True"
    new_option: str = "use_new_inputs=True"

    def __post_init__(self) -> None:
        if self.keeps_old and self.uses_new:
            where = f"{self.keep_option}, {self.new_option}"
            raise ConfigError("two options contradict each other", where=where, fix="remove one of them")


@dataclass(frozen=True, kw_only=True)
class MapCall:
    """One call of a map, as far as the comparison with earlier calls needs it."""

    run_url: str
    config: MapConfig
    function: Callable[[Any], object]
    items: Sequence[Any]
    item_digests: bytes
    surroundings: Surroundings
    template_files: Sequence[TemplateFiles]
    modules: Sequence[str] = ()
    """The names of the modules that the function refers to."""
    code_files: Sequence[str] = ()
    """The paths of the user's modules that the function or the command needs."""

    def find_packages(self) -> set[str]:
        """Return the installed packages that the function or the command uses."""
        if isinstance(self.function, ShellCommand):  # a word may be a module, as in `python -m NAME`
            modules = [word.removesuffix("/__main__.py") for word in self.function.other_words]
            return find_used_packages(modules, [*self.function.scripts, *self.code_files])
        return find_used_packages(self.modules, self.code_files)

    def with_keys(self, keys: Sequence[bytes]) -> "MapCall":
        """Return the call with other keys for its items."""
        digests = b"".join(keys)
        digest = hash_bytes(bytes.fromhex(self.config.function_digest) + digests).hex()
        return replace(self, config=replace(self.config, digest=digest), item_digests=digests)


@dataclass(kw_only=True)
class _FileChanges:
    """The changes of the files of finished items, each as a sentence by the index of its item."""

    certain: dict[int, str] = field(default_factory=dict)
    doubtful: dict[int, str] = field(default_factory=dict)


def follow_changes(call: MapCall, record: SurroundingsRecord, options: ChangeOptions) -> MapCall:
    """Return the call with the keys under which its items have valid results, or will get them.

    Nothing is written, but ``record`` is updated for the caller to save.

    Raises:
        InputChangedError: a result may be out of date, and ``options`` do not say what to do.
    """
    first_call = _in_generation(call, record.generation)
    stored_keys = read_stored_keys(call.run_url, call.config.function_digest)
    current = _with_newest_keys(first_call, stored_keys, needs_results=options.keeps_old)
    results = _Results(current, record)
    if not results.versions:
        # The files of path templates stay, since the items of earlier calls have read them.
        for path in call.surroundings.data_files:
            record.data_files.pop(path, None)
        return current

    other_changes = record.list_changes(
        call.surroundings, results.job_digests, results.find_time, call.run_url
    )
    other_changes += record.list_package_changes(call.surroundings, results.job_digests, call.find_packages)
    other_changes += results.list_unwatched_changes()
    other_changes += results.list_opened_changes()
    other_changes += results.list_listing_changes()
    other_changes += results.list_template_changes()
    other_changes += results.list_added_files()
    other_changes += results.list_deleted_files()
    files = results.compare_files()
    if options.keeps_old:
        if kept := [*other_changes, *files.certain.values(), *files.doubtful.values()]:
            print_warning(f"warning: {options.keep_option} keeps the earlier results, although {_join(kept)}")
        return current
    if other_changes and options.uses_new:
        print_note(f"all items run again, since {_join(other_changes)}")
        record.start_generation(call.surroundings)
        return _in_generation(call, record.generation)

    outdated = dict(files.certain)
    if options.uses_new:
        outdated |= files.doubtful
    elif other_changes or files.doubtful:
        raise InputChangedError(
            "results of earlier calls of this map may be out of date",
            where=call.run_url,
            got=_join([*other_changes, *files.doubtful.values()]),
            fix=f"to run the affected items again, add {options.new_option}; "
            f"to keep their results, add {options.keep_option}",
        )
    if not outdated:
        return current
    print_note(f"items that run again: {len(outdated):,}, since {_join(list(outdated.values()))}")
    keys = list_keys(current.item_digests)
    return current.with_keys([_renew(key) if index in outdated else key for index, key in enumerate(keys)])


def _join(changes: Sequence[str]) -> str:
    return describe_changes(list(dict.fromkeys(changes)))


def _renew(key: bytes) -> bytes:
    return hash_bytes(key + b" again")


def _in_generation(call: MapCall, generation: int) -> MapCall:
    """Return the call with the keys that its items have after all items were run again so many times."""
    if not generation:
        return call
    return call.with_keys(
        [hash_bytes(b"%b of %d" % (key, generation)) for key in list_keys(call.item_digests)]
    )


def _with_newest_keys(call: MapCall, stored_keys: set[bytes], *, needs_results: bool) -> MapCall:
    """Return the call with the last key that a job has for each item.

    With ``needs_results``, an item that has failed or not yet run under that key gets the key before it.
    """
    if not stored_keys:
        return call
    keys = list_keys(call.item_digests)
    previous_keys = {}
    for index in range(len(keys)):
        while _renew(keys[index]) in stored_keys:
            previous_keys[index] = keys[index]
            keys[index] = _renew(keys[index])
    if not previous_keys:
        return call
    if needs_results:
        newest = call.with_keys(keys)
        jobs = list_jobs(call.run_url, newest.config, newest.item_digests)
        outcomes = (pair for job in jobs for pair in job.read_outcomes())
        done = {index for index, outcome in outcomes if outcome.kind == RecordKind.RESULT}
        keys = [key if index in done else previous_keys.get(index, key) for index, key in enumerate(keys)]
    return call.with_keys(keys)


class _Results:
    """The stored results of a call's items.

    Attributes:
        versions: the versions of the files of each finished item, by the item's index.
        job_digests: the digests of the jobs that hold these results.
    """

    def __init__(self, call: MapCall, record: SurroundingsRecord) -> None:
        self._call = call
        self._record = record
        self._jobs: list[MapJob] = []
        self._job_numbers: dict[int, int] = {}
        """The position in ``_jobs`` of the job that has each item's result, by the item's index."""
        self.versions: dict[int, Sequence[FileVersion]] = {}
        for job in list_jobs(call.run_url, call.config, call.item_digests):
            num_before = len(self.versions)
            confirm_trust = functools.cache(functools.partial(list_trusted_files, job))
            for index, outcome in job.read_outcomes():
                if outcome.kind == RecordKind.RESULT and index not in self.versions:
                    versions, pickled = split_result(outcome.data)
                    self.versions[index] = versions or self._read_old_versions(index, pickled, confirm_trust)
                    self._job_numbers[index] = len(self._jobs)
            if len(self.versions) > num_before:
                self._jobs.append(job)
        self.job_digests = [job.config.digest for job in self._jobs]
        self.find_time = functools.cache(self._find_time)
        self._find_periods = functools.cache(self._list_periods)
        self._find_change_time = functools.cache(_find_change_time)

    def _find_time(self) -> float:
        """Return the Unix time at which the last of the results was saved."""
        return max(map(_find_end_time, self._jobs), default=0.0)

    def list_unwatched_changes(self) -> list[str]:
        """Describe the changes of large folders, and of other data that the tasks do not observe."""
        call = self._call
        if not isinstance(call.function, ShellCommand):
            return []
        paths = list(filter(os.path.exists, call.function.list_shared_words()))
        if not paths:
            return []
        periods = self._find_periods()
        works = [
            (self._record.unwatched_data.get(job.config.digest, {}), end)
            for job, (_, end) in zip(self._jobs, periods, strict=True)
        ]
        return [f"{path!r} has changed" for path in list_changed_paths(paths, works, periods, call.run_url)]

    def _list_periods(self) -> list[tuple[float, float]]:
        """Return the Unix times at which each job with results started and ended."""
        return [(self._find_start_time(job), _find_end_time(job)) for job in self._jobs]

    def _find_start_time(self, job: MapJob) -> float:
        """Return the Unix time of the call that led to a job's first result."""
        if recorded := self._record.unwatched_data.get(job.config.digest):
            return min(digests["taken_at"] for digests in recorded.values())
        return storage.written_at(items_url(self._call.run_url, job.config)) or 0.0

    def list_opened_changes(self) -> list[str]:
        """Describe the changes of the files that the function has read, and that no item has written.

        They concern all items, since a process may read a file once and keep its content.
        """
        versions = {
            version for versions in self.versions.values() for version in versions if not version.matches
        }
        written = {version.path for version in versions if version.use != "read"}
        inputs = (version for version in versions if version.is_opened and version.path not in written)
        changed = {version.path for version in inputs if version.compare() in ("changed", "unknown")}
        return [f"the file {path!r} has changed" for path in sorted(changed)]

    def list_listing_changes(self) -> list[str]:
        """Describe the listings that would now give other names, unless the map itself has changed them."""
        listings = {version for versions in self.versions.values() for version in versions if version.matches}
        outputs = {listing.path for listing in listings if listing.use != "read"}
        digests_by_pattern: dict[str, set[str]] = {}
        for listing in listings:
            digests_by_pattern.setdefault(listing.path, set()).add(listing.matches)
        changes = []
        for pattern in sorted(digests_by_pattern.keys() - outputs):
            paths = list_matches(pattern, os.getcwd(), self._call.run_url)
            # Users delete or empty a folder to free disk space, and some folders exist only on the nodes.
            if not paths or digests_by_pattern[pattern] == {digest_matches(paths)}:
                continue
            changed_at = find_listing_time(paths)
            if not any(start <= changed_at <= end for start, end in self._find_periods()):
                changes.append(f"other files now match {pattern!r}")
        return changes

    def list_template_changes(self) -> list[str]:
        """Describe the changes of the files that the function's path templates name for finished items."""
        recorded = self._record.data_files
        current = self._call.surroundings.template_files
        suspects = {
            path for path, identity in current.items() if recorded.get(path) not in (None, _ABSENT, identity)
        }
        if not suspects:
            return []
        suspects = self._omit_opened(self._omit_named(suspects))
        changed = set()
        for files in self._call.template_files:
            times = {path: self._find_change_time(path) for path in suspects.intersection(files.paths)}
            changed.update(self._select_later(times, files))
        return [f"the file {path!r} has changed" for path in sorted(changed)]

    def list_added_files(self) -> list[str]:
        """Describe the files that have come to match the path templates of finished items."""
        recorded = self._record.data_files
        current = self._call.surroundings.template_files
        suspects = self._omit_named({path for path in current if recorded.get(path, _ABSENT) == _ABSENT})
        added = set()
        for files in self._call.template_files:
            if files.is_listing:
                times = {
                    path: find_arrival_time(path, files.pattern)
                    for path in suspects.intersection(files.paths)
                }
                added.update(self._select_later(times, files))
        # A call that keeps the old results must not record these files as known.
        recorded.update(dict.fromkeys(added, _ABSENT))
        return [f"the file {path!r} was added" for path in sorted(added)]

    def list_deleted_files(self) -> list[str]:
        """Describe the files that are missing from the remaining matches of finished items' templates."""
        recorded = self._record.data_files
        unseen = recorded.keys() - self._call.surroundings.template_files.keys()
        missing = self._omit_named(
            {path for path in unseen if recorded[path] != _ABSENT and not os.path.exists(path)}
        )
        if not missing:
            return []
        listings = [files for files in self._call.template_files if files.is_listing]
        matches = match_patterns({files.pattern for files in listings}, missing)
        deleted = set()
        for files in listings:
            times = {path: find_deletion_time(path) for path in matches[files.pattern]}
            deleted.update(self._select_later(times, files))
        # Forget the harmless deletions, since any later change of their folders would make them seem new.
        for path in {path for paths in matches.values() for path in paths} - deleted:
            del recorded[path]
        return [f"the file {path!r} was deleted" for path in sorted(deleted)]

    def _select_later(self, change_times: Mapping[str, float], files: TemplateFiles) -> list[str]:
        """Return the paths that changed after an item of ``files`` had finished, while no job ran."""
        if not change_times:
            return []
        periods = self._find_periods()
        ends = [periods[self._job_numbers[index]][1] for index in files.indices if index in self.versions]
        first_end = min(ends, default=math.inf)
        return [
            path
            for path, changed_at in change_times.items()
            if changed_at > first_end and not any(start <= changed_at <= end for start, end in periods)
        ]

    def _omit_named(self, paths: set[str]) -> set[str]:
        """Leave out the paths that items name, since they have versions."""
        if not paths:
            return paths
        versions = {version for versions in self.versions.values() for version in versions}
        named = {Path(version.path).absolute() for version in versions if not version.is_opened}
        absolute = {path: Path(path).absolute() for path in paths}
        return {path for path in paths if named.isdisjoint([absolute[path], *absolute[path].parents])}

    def _omit_opened(self, paths: set[str]) -> set[str]:
        """Leave out the paths whose reader is evidently written in Python.

        Such a reader has opened a file with the same folder and suffix, so its own files have versions.
        """

        def name_kind(path: str) -> tuple[Path, str]:
            return Path(path).absolute().parent, Path(path).suffix

        versions = {version for versions in self.versions.values() for version in versions}
        opened = {
            name_kind(version.path) for version in versions if version.is_opened and not version.matches
        }
        return {path for path in paths if name_kind(path) not in opened}

    def _read_old_versions(
        self, index: int, pickled: bytes, confirm_trust: Callable[[], object]
    ) -> Sequence[FileVersion]:
        """Return the sizes and times of an item's files from the fields ``files`` and ``stamps``."""
        item = self._call.items[index]
        stamps: Mapping[str, Sequence[int]] = self._record.files
        if isinstance(self._call.function, ShellCommand):
            confirm_trust()
            stamps = CommandResult(*Codec({}).loads(pickled)).stamps
        if not stamps:
            return ()
        paths = list_item_paths(self._call.function, item).own
        # These fields do not say whether the item has written a file.
        return [
            FileVersion(path, stamps[path][0], stamps[path][1], use="changed")
            for path in paths
            if path in stamps
        ]

    def compare_files(self) -> _FileChanges:
        """Compare the files of the finished items with their versions."""
        all_versions = [
            (index, version)
            for index, versions in self.versions.items()
            for version in versions
            if not version.is_opened
        ]
        written = (version for _, version in all_versions if version.use != "read")
        num_writers = Counter(version.path for version in written if version.ctime_ns or version.folder)
        num_users = Counter(version.path for _, version in all_versions if version.folder)
        compare = functools.cache(FileVersion.compare)
        changes = _FileChanges()
        for index, version in all_versions:
            path = version.path
            # A file that other items write, such as a log or a cache, is no input.
            is_only_writer = num_writers[path] == 1 and version.use != "read" and not version.is_shared
            if num_writers[path] and not is_only_writer:
                continue
            state = compare(version)
            if state == "same":
                continue
            if version.folder:
                is_shared = version.is_shared or num_users[path] > 1
                self._note_folder(changes, index, version, state, is_shared=is_shared)
            elif version.use == "created":
                if state == "deleted":
                    changes.doubtful[index] = f"the output {path!r} was deleted"
            elif state == "deleted":
                # Users delete a whole folder to free disk space, and some folders exist only on the nodes.
                if not version.is_shared and os.path.isdir(os.path.dirname(path) or "."):
                    changes.doubtful[index] = f"the file {path!r} was deleted"
            elif not version.ctime_ns and os.path.getmtime(path) <= self.find_time():
                continue  # a time without ctime was read before the function ran, which may have written it
            elif state == "unknown":
                changes.doubtful[index] = f"the file {path!r} was written again, and has no checksum"
            elif version.use == "read" and not version.is_shared:
                changes.certain[index] = f"the file {path!r} has changed"
            else:  # running again would cost all results, or would apply a change in place twice
                changes.doubtful[index] = f"the file {path!r} has changed"
        return changes

    def _note_folder(
        self, changes: _FileChanges, index: int, version: FileVersion, state: Comparison, *, is_shared: bool
    ) -> None:
        """Add a folder that differs from its version to ``changes``, unless the map itself has written it."""
        if version.use == "created":
            return
        is_own_input = version.use == "read" and not is_shared
        if state == "changed" and is_own_input:
            changes.certain[index] = f"the folder {version.path!r} has changed"
        elif is_own_input or self._find_change_time(version.path) > self.find_time():
            change = "has changed" if state == "changed" else "was written again, and has no checksum"
            changes.doubtful[index] = f"the folder {version.path!r} {change}"


def _find_end_time(job: MapJob) -> float:
    """Return the Unix time at which a job saved its last result."""
    urls = (url for urls in list_outcome_files(job.folder).values() for url in urls)
    return max((storage.written_at(url) or 0.0 for url in urls), default=0.0)


def _find_change_time(path: str) -> float:
    """Return the Unix time at which a file, or a file below a folder, was last added, written or deleted."""
    if not os.path.isdir(path):
        return max(os.path.getmtime(path), os.path.getctime(path))
    files = list_folder(path).statuses
    folders = {path, *(os.path.join(path, os.path.dirname(name)) for name in files)}
    return max([*map(os.path.getmtime, folders), *(status.st_ctime for status in files.values())])
