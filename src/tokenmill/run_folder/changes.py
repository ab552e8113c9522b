"""Detect input files and user modules that changed after a job was planned.

Input files are compared with the versions in the job's plan, and the user's modules with the digests stored
in the job folder. ``references.edits`` decides what a command does about a change. A *fresh* job, which has
no finished shard and no checkpoint, is simply planned again.
"""

import contextlib
import logging
import math
import os
import re
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Literal

from tokenmill import storage
from tokenmill.errors import InputError, StorageError
from tokenmill.run_folder.files.paths import is_run, parse_job_path
from tokenmill.run_folder.files.places import replace_paths
from tokenmill.run_folder.graph import Node, content_key
from tokenmill.run_folder.jobs.job import Task
from tokenmill.run_folder.jobs.plan import Plan, load_header
from tokenmill.run_folder.jobs.ports import NAMED_INPUTS
from tokenmill.run_folder.jobs.sources import Source
from tokenmill.run_folder.ledger import JobFolder
from tokenmill.run_folder.listing.locations import list_input, read_pin
from tokenmill.run_folder.listing.repositories import commit_of
from tokenmill.run_folder.reading import read_run
from tokenmill.storage import FileInfo
from tokenmill.storage.versions import checksum_of, has_tag, is_same_version, size_of

_REWRITTEN = "was written again"
KEPT_WORK = {"is_of_kept_work": True}
"""The logging ``extra`` for warnings that a job's finished work does not match the current files."""
_PLAN = "plan.jsonl"
_MODULES = "modules.json"
_LAST_MODULES = "last_modules.json"
_CHANGED_IN_JOB = "changed_in_job.json"
_MAX_SHOWN = 3
_COMMIT = re.compile(r"^(hf://[^@]+)@[0-9a-f]{40}")
"""Matches a Hub URL up to its commit hash. A stored plan may have URLs without a commit."""
_log = logging.getLogger("tokenmill.driver")


@dataclass(frozen=True)
class InputChange:
    """An input file that was added, modified or deleted after its job was planned."""

    url: str
    predicate: str
    """The change in words that follow the URL in a sentence, such as "is new"."""
    kind: Literal["new", "gone", "different", "touched", "superseded", "suspected"]
    """The kind of change. Apart from new and deleted files, there are these:

    - different: the content is known to differ.
    - touched: only the modification time or the ETag differs, and no checksum is known.
    - superseded: the input now names other files, but this one is still readable, as at an old Hub commit.
    - suspected: the plan has recorded too little to decide.
    """

    def __str__(self) -> str:
        return f"{self.url} {self.predicate}"


def changed_inputs(folder: JobFolder) -> list[str]:
    """Return one line for each recipe input file that was added or modified since a job was planned.

    Missing files are not listed: a job that still needs them reports them itself.
    """
    return [str(change) for change in find_input_changes(folder)]


def find_input_changes(folder: JobFolder, *, with_missing: bool = False) -> list[InputChange]:
    """Return the changes to a job's input files since the job was planned, without contacting a server.

    Deleted files are listed only if ``with_missing`` is set, and not if the whole input is gone.
    """
    changes = []
    for paths in dict.fromkeys(paths for source in folder.sources.values() for paths in list_paths(source)):
        planned = read_planned_files(folder, paths)
        current = []
        for path in paths:
            current += list_input(path) if storage.is_local(path) else read_pin(folder.run_url, path)
        if planned and current:
            changes += compare_files(planned, current, folder)
    return [change for change in changes if with_missing or change.kind not in ("gone", "superseded")]


def list_paths(source: Source) -> list[tuple[str, ...]]:
    """Return the paths of the recipe input in a source, as a list of one item. A job's output has none."""
    return [part.paths for part in (source, *source.parts) if part.paths]


def read_planned_files(folder: JobFolder, paths: Sequence[str]) -> list[FileInfo]:
    """Return the files that a job has planned for the input with these paths, if it has a readable plan."""
    for name, source in folder.sources.items():
        if tuple(paths) in list_paths(source):
            # A result of another run can share the input. Its files have no versions.
            return [
                file
                for file in _read_planned(folder, name)
                if not source.parts or not _is_result(file, source)
            ]
    return []


def _is_result(file: FileInfo, source: Source) -> bool:
    is_given = any(file.url.startswith(path) for paths in list_paths(source) for path in paths)
    return bool(parse_job_path(file.url)) and not is_given


def _read_planned(folder: JobFolder, name: str) -> list[FileInfo]:
    """Return the planned files of a job's input. A file without a version gets its size as one."""
    if not folder.has_plan():
        return []
    try:
        header = load_header(folder.at(_PLAN))
    except StorageError:  # `verify` reports it
        return []
    pieces = Plan(header, ()).list_files(name) if name in header["files"] else ()
    return [
        FileInfo(url=piece.url, num_bytes=piece.num_bytes, version=piece.version or str(piece.num_bytes))
        for piece in pieces
    ]


def strip_commit(url: str) -> str:
    """Remove the commit from the URL of a file on the Hub."""
    return _COMMIT.sub(r"\1", url)


def compare_files(
    planned: Sequence[FileInfo], current: Sequence[FileInfo], folder: JobFolder
) -> list[InputChange]:
    """Return how the current files differ from those that the job in ``folder`` has planned."""
    unmatched = {strip_commit(file.url): file for file in planned}
    planned_at = storage.written_at(folder.at(_PLAN)) or math.inf
    changes = []
    for key, file in {strip_commit(file.url): file for file in current}.items():
        old_file = unmatched.pop(key, None)
        if old_file is None:
            changes.append(InputChange(file.url, "is new", "new"))
        elif change := _compare_file(old_file, file, planned_at):
            changes.append(change)
    for file in unmatched.values():
        # A file that is no longer listed may still exist, as when a new file takes its place in `#first=N`.
        is_readable = storage.is_hub(file.url) or (storage.is_local(file.url) and not _is_deleted(file.url))
        if is_readable:
            changes.append(InputChange(file.url, "is no longer part of the input", "superseded"))
        elif "/progress/" not in file.url or not parse_job_path(file.url):  # training prunes its checkpoints
            changes.append(InputChange(file.url, "no longer exists", "gone"))
    return changes


def _compare_file(planned: FileInfo, current: FileInfo, planned_at: float) -> InputChange | None:
    """Return how a file differs from its planned version, or None if it does not."""
    url = planned.url
    if url not in (current.url, strip_commit(current.url)):
        return InputChange(url, "is no longer at the newest commit", "superseded")
    if is_same_version(planned.version, current.version):
        # A plan without a tag knows a local file by its size alone.
        lacks_tag = has_tag(current.version) and not has_tag(planned.version)
        is_newer = lacks_tag and (storage.written_at(url) or 0) > planned_at
        return InputChange(url, _REWRITTEN, "suspected") if is_newer else None
    if commit_of(planned.version):  # the reader takes the files of that commit from the checkout's history
        return InputChange(url, "is at a different commit", "superseded")
    if size_of(planned.version) != size_of(current.version):
        return InputChange(
            url, f"had {planned.num_bytes:,} bytes, now has {current.num_bytes:,}", "different"
        )
    old_checksum = checksum_of(planned.version) if os.access(url, os.R_OK) else ""
    if old_checksum and old_checksum == (checksum_of(current.version) or storage.sha256_of(url)):
        return None
    return InputChange(url, _REWRITTEN, "different" if old_checksum else "touched")


def is_unchanged(file: FileInfo, recorded_version: str) -> bool:
    """Return whether a listed file is known to be at a version that a plan has recorded."""
    recorded = FileInfo(url=file.url, num_bytes=size_of(recorded_version) or 0, version=recorded_version)
    return _compare_file(recorded, file, math.inf) is None


def differ_by_edit(folder: JobFolder, other: JobFolder) -> bool:
    """Return whether two jobs of a run have planned the same files with different content.

    A new modification time alone counts only if the run has followed an edit of that input.
    """
    run = read_run(folder.run_url) if is_run(folder.run_url) else {}
    edits = run.get("recipe", {}).get("edits", {})
    for name, source in folder.sources.items():
        if not source.paths or name in NAMED_INPUTS:
            continue
        is_edited = content_key(replace_paths(source.paths, run.get("first_paths", {}))) in edits
        for first, second in zip(_read_planned(folder, name), _read_planned(other, name), strict=False):
            is_certain = is_edited or (checksum_of(first.version) and checksum_of(second.version))
            if is_certain and not is_same_version(first.version, second.version):
                return True
    return False


def check_input_versions(task: Task) -> None:
    """Raise ``InputChangedError`` if a local data file of a task's shard differs from its planned version.

    This protects the entries that open their files themselves. A model is checked by the job that loads it,
    since most files in its folder do not matter.
    """
    for name, pieces in task.shard.inputs.items():
        if name not in NAMED_INPUTS:
            for url, version in {
                piece.url: piece.version for piece in pieces if has_tag(piece.version)
            }.items():
                storage.check_version(url, version)


def _is_deleted(path: str) -> bool:
    """Return whether a file was deleted. An unreachable file, as on a stale mount, does not count."""
    try:
        os.stat(path)
    except OSError as error:
        return isinstance(error, FileNotFoundError | NotADirectoryError)
    return False


@contextlib.contextmanager
def collect_kept_work() -> Iterator[list[str]]:
    """Collect the texts of the warnings that are logged with ``KEPT_WORK`` inside the block.

    A command can then repeat the warnings with its results, since they have scrolled away by then.
    """
    texts: list[str] = []

    def collect(record: logging.LogRecord) -> bool:
        if KEPT_WORK.keys() <= vars(record).keys():
            texts.append(record.getMessage())
        return True

    _log.addFilter(collect)
    try:
        yield texts
    finally:
        _log.removeFilter(collect)


def record_modules(folder: JobFolder, digests: Mapping[str, str]) -> None:
    """Record the digests of the user's modules with which a job starts or continues.

    A job without finished shards or checkpoints stores them in ``modules.json``. A job that continues with
    different modules stores them in ``last_modules.json``. Nothing is recorded for a job whose shards are all
    done.
    """
    if not digests:
        return
    content = storage.dump_json(digests, indent=1)
    if is_fresh(folder):
        if storage.exists(folder.at(_LAST_MODULES)):  # stale: the work done with those modules was removed
            storage.remove(folder.at(_LAST_MODULES))
        storage.write_atomic(folder.at(_MODULES), content)
    elif len(folder.done()) != folder.num_shards() and digests != read_last_modules(folder):
        storage.write_atomic(folder.at(_LAST_MODULES), content)


def read_modules(folder: JobFolder) -> dict[str, str]:
    """Return the digests of the user's modules with which a job began."""
    url = folder.at(_MODULES)
    return dict(storage.read_json(url)) if storage.exists(url) else {}


def read_last_modules(folder: JobFolder) -> dict[str, str]:
    """Return the digests of the user's modules with which a job was completed, or last continued."""
    url = folder.at(_LAST_MODULES)
    return dict(storage.read_json(url)) if storage.exists(url) else read_modules(folder)


def find_time_of_modules(folder: JobFolder) -> float:
    """Return the Unix time at which a job recorded its initial modules, or 0 if it is unknown."""
    return storage.written_at(folder.at(_MODULES)) or 0.0


@contextlib.contextmanager
def record_changes_in_job(folder: JobFolder, working_dir: str) -> Iterator[None]:
    """Record which of a script job's code files change while the script runs.

    These files are those of ``read_last_modules``. A file that changes during the job may be an output of the
    script. Timestamps would show this only until another run writes the same file, so the names are stored in
    the job folder.
    """
    base = os.path.realpath(working_dir)
    paths = {name: os.path.join(base, name) for name in read_last_modules(folder)}
    before = {name: _read_change_time(path) for name, path in paths.items() if os.path.isfile(path)}
    try:
        yield
    finally:
        changed = {name for name in before if _read_change_time(paths[name]) != before[name]}
        if changed:
            names = sorted(changed | read_changed_in_job(folder))
            storage.write_atomic(folder.at(_CHANGED_IN_JOB), storage.dump_json(names, indent=1))


def _read_change_time(path: str) -> int | None:
    try:
        return os.stat(path).st_ctime_ns
    except OSError:
        return None


def read_changed_in_job(folder: JobFolder) -> frozenset[str]:
    """Return the code files of a script job that changed during one of its attempts."""
    url = folder.at(_CHANGED_IN_JOB)
    return frozenset(storage.read_json(url) if storage.exists(url) else ())


def warn_of_changed_modules(name: str, nodes: Mapping[str, Node], digests: Mapping[str, str]) -> None:
    """Warn if the user's modules have changed since a job produced its finished work.

    Args:
        name: the name of the job.
        nodes: all jobs of the run, in topological order.
        digests: path below ``PYTHONPATH`` -> digest of the file that the job would import now.
    """
    folder = nodes[name].folder
    if not digests or is_fresh(folder):
        return
    recorded = read_modules(folder)
    # A script resumes by itself, so only the code that finished it counts.
    if folder.job.kind.role == "script":
        recorded = read_last_modules(folder) if folder.done() else {}
    if changes := list_changed_modules(recorded, digests):
        _log.warning(
            "job %s: its code has changed since it began, and finished work is kept as it is: %s. "
            "For results of only the new code choose another --run-dir",
            name,
            describe_changes(changes),
            extra=KEPT_WORK,
        )


def list_changed_modules(recorded: Mapping[str, str], digests: Mapping[str, str]) -> list[str]:
    """Return the files whose digests differ from the recorded ones, ignoring unrecorded files."""
    return [file for file in sorted(digests) if recorded.get(file, digests[file]) != digests[file]]


def describe_changes(changes: Sequence[str]) -> str:
    """Join the first few changes into one line that ends with the number of omitted changes."""
    more = f", and {len(changes) - _MAX_SHOWN:,} more" if len(changes) > _MAX_SHOWN else ""
    return "; ".join(changes[:_MAX_SHOWN]) + more


def is_outdated(folder: JobFolder) -> bool:
    """Return whether a job has no finished work yet, and its plan has other files than the run has pinned."""
    if folder.num_shards() is None or not is_fresh(folder):
        return False
    for name, source in folder.sources.items():
        if source.folder:  # only a repair changes the output of another job in the run
            continue
        with contextlib.suppress(InputError):  # the job reports a missing input itself
            pinned = [
                FileInfo(url=file.url, num_bytes=file.num_bytes, version=file.version or str(file.num_bytes))
                for file in folder.list_input(name)
            ]
            planned = _read_planned(folder, name)
            if planned and compare_files(planned, pinned, folder):
                return True
    return False


def renew_plan(folder: JobFolder) -> None:
    """Withdraw a job's plan if it is outdated, so that the job is planned again.

    No task of the job may be running.
    """
    if is_outdated(folder):
        folder.withdraw(_PLAN)


def is_fresh(folder: JobFolder) -> bool:
    """Return whether a job has neither finished shards nor checkpoints."""
    return not folder.done() and not has_checkpoints(folder)


def has_checkpoints(folder: JobFolder) -> bool:
    """Return whether a job has saved progress, such as the checkpoints of a training job."""
    return bool(storage.list_names(folder.at("progress")))
