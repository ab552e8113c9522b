"""Delete the files that dead attempts, launches and writers have left in a run folder.

This module implements `tokenmill gc`. It deletes these kinds of files:

    data/              outputs of attempts that were not committed
    exchange/          messages between the ranks of an ended attempt
    heartbeats/        heartbeats of ended launches, once they are no longer needed
    leases/            leases of ended launches
    progress/          checkpoints and scored items of a complete job, except outputs and held checkpoints
    flight_recorder/   NCCL's dumps, once the job is complete
    *.request          operator requests that a complete job will not serve
    .*.partial         files whose writer died
    RUN/passes/        work files of an interrupted verify, remove, training-summary or search
    RUN/sheets/        parsed sheets of workbooks, which the jobs of an interrupted run have left
    upload             in an object store, the parts of an upload that was never completed

It keeps the run's events, alert marks, excluded nodes and code, and a job's statuses and set-aside
checkpoints. If any file of a job's checkpoints is unreadable, all of its checkpoints are kept. The job may
have left the unreadable checkpoint out of its outputs, or the other checkpoints may be the last ones that
load.

Afterwards, the records and logs of larger jobs are *folded*, that is, packed into archives. See
``run_folder.quota.folding``.

The outputs, leases and heartbeats of a live launch are kept, and so are the files that a commit record or
manifest refers to. A launch that seems dead may still have a process on a lost node, whose commit would then
refer to missing files. So an output is removed only if another attempt has completed its shard, or its own
attempt has ended. Uploads without a known attempt are aborted after a day. Files that tokenmill did not
write, and files behind symbolic links, are kept and reported. See ``run_folder.files.removal``.
"""

import logging
import os
import re
import time
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, field

from tokenmill import storage
from tokenmill.errors import TokenmillError
from tokenmill.executors.control.postmortem import is_classified
from tokenmill.executors.control.trust import confirm_run
from tokenmill.executors.launch import Executor
from tokenmill.operations.idle import live_launches
from tokenmill.operations.passes.folders import list_passes
from tokenmill.run_folder.evidence.records import AttemptRecord
from tokenmill.run_folder.files.marks import was_restored
from tokenmill.run_folder.files.paths import SHEET_FILE, SHEETS, has_manifest, is_job
from tokenmill.run_folder.files.removal import CHECKPOINT_FILE, FOREIGN, JOB_FILE, Remover
from tokenmill.run_folder.holds import read_holds
from tokenmill.run_folder.job_records import FORMAT
from tokenmill.run_folder.jobs.workload import STAGES_FOLDER
from tokenmill.run_folder.ledger import JobFolder
from tokenmill.run_folder.quota.release import references_of
from tokenmill.run_folder.reading import driver_of, folders_of
from tokenmill.run_folder.removals import refuse_unfinished
from tokenmill.run_folder.subscriptions import end_deleted_subscriptions

_ENDED = {"error", "forgiven", "late", "stopped"}
"""Outcomes of attempts that will not commit any more."""
_CHECKPOINTS = "progress/step-"
_PROGRESS = (
    _CHECKPOINTS,
    "progress/best-",
    "progress/mapped/",
    "progress/merged-",
    "progress/scored/",
    "progress/written/",
    f"{STAGES_FOLDER}/",
)
"""Path prefixes of checkpoints and partial results. Other files in ``progress/`` may be needed to resume."""
_RUN_RECORDS = ("alerts", "events", "nodes", SHEETS)
"""Folders of a run in which a dead writer may have left a partial file."""
_OF_SHARD = re.compile(r"\d{5}\.")
"""Matches the five-digit shard number at the start of an output's file name."""
_OLD_UPLOAD_SECONDS = 86_400.0
_MIN_FOLDED = 16
"""The number of shards or separate attempt records from which a job's files are packed into archives."""
_log = logging.getLogger("tokenmill.gc")


@dataclass(frozen=True, kw_only=True)
class Orphan:
    """A file that no record refers to."""

    job: str
    """Name of the job that the file belongs to. Empty for a file of the run itself."""
    kind: str
    """The kind of file, such as ``data``, ``leases``, ``partial`` or ``upload``."""
    url: str
    num_bytes: int
    """Size in bytes. It is 0 for an upload, because object stores do not report the size of its parts."""
    upload: storage.Upload | None = None
    """The unfinished upload to abort. None if the orphan is an ordinary file."""


@dataclass(kw_only=True)
class _Ledger:
    """Records that decide which files of a job are kept."""

    named: set[str] = field(default_factory=set)
    """Paths that a commit record or the manifest refers to, relative to the job folder."""
    extensions: dict[str, set[str]] = field(default_factory=dict)
    """The extensions of the committed files of each port (a named output of the job)."""
    launches: set[str] = field(default_factory=set)
    done: set[int] = field(default_factory=set)
    attempts: dict[str, list[AttemptRecord]] = field(default_factory=dict)
    """The records of each attempt, by the attempt's name. A gang has one record for each rank."""
    is_complete: bool = False
    """Whether the manifest exists and all its shards are done."""


def gc(run_url: str, executor: Executor, *, dry_run: bool = False) -> list[Orphan]:
    """Delete the files of a run that no record refers to, and return them.

    ``executor`` must be the executor that started the run's tasks.

    Raises:
        InputError: the folder is not a run.
        IdentityError: a driver is working on the run, and there is no scheduler to ask about its tasks.
        SubmissionError: the scheduler does not answer.
        StorageError: a commit record cannot be read, so its files are unknown.
    """
    folders = folders_of(run_url)
    refuse_unfinished(run_url)
    jobs_to_fold = {name for name, folder in folders.items() if _is_large(folder)}
    if not dry_run and any(folders[name].record["format"] != FORMAT for name in jobs_to_fold):
        # Folding rewrites a job record of another format, which would then look like this user's own.
        confirm_run(run_url)

    # List the files before the live launches. A launch that starts in between has no file in the lists.
    candidates = {name: _files(folder, is_folded=name in jobs_to_fold) for name, folder in folders.items()}
    partials = {name: storage.list_partials(folder.url) for name, folder in folders.items()}
    uploads = {name: storage.list_uploads(folder.url) for name, folder in folders.items()}
    live = live_launches(run_url, folders.values(), executor)
    orphans: list[Orphan] = []
    for name, folder in folders.items():
        orphans += find_orphans(name, folder, candidates[name], live)
        orphans += find_uploads(name, folder, uploads[name], live)
        if not set(folder.launch_order()) & live:
            orphans += _orphans(name, "partial", partials[name])
    # Partial files of the run itself are orphans only if nothing works on the run.
    if not live and driver_of(run_url) is None:
        orphans += _orphans("", "partial", _list_run_partials(storage.absolute(run_url)))
        orphans += _orphans("", "sheet", storage.list_files(storage.join(storage.absolute(run_url), SHEETS)))
    # Delete the orphans, and keep in the list only those that could be deleted.
    removers = {name: _make_remover(folder) for name, folder in folders.items()}
    removers[""] = Remover(storage.absolute(run_url), f"{JOB_FILE}|{SHEET_FILE}")
    orphans = [orphan for orphan in orphans if _remove(orphan, removers[orphan.job], dry_run=dry_run)]
    if not dry_run:
        for folder in folders.values():
            end_deleted_subscriptions(folder.url)
        for name in sorted(jobs_to_fold):
            _fold(folders[name], live)
    return orphans + _collect_passes(storage.absolute(run_url), dry_run=dry_run)


def _list_run_partials(run_url: str) -> list[storage.FileInfo]:
    """List the partial files at the top level of a run folder, and in the folders of the run's records."""
    partials = [info for info in storage.list_partials(run_url) if info.url.rsplit("/", 1)[0] == run_url]
    for name in _RUN_RECORDS:
        partials += storage.list_partials(storage.join(run_url, name))
    return partials


def _collect_passes(run_url: str, *, dry_run: bool) -> list[Orphan]:
    """Delete the work folders that commands such as an interrupted verify left, and return their files."""
    orphans = []
    for folder in list_passes(run_url):
        if folder.is_idle():
            orphans += _orphans("", "pass", storage.list_files(folder.url))
            if not dry_run:
                folder.delete()
    return orphans


def _is_large(folder: JobFolder) -> bool:
    """Return whether a job has enough shards or attempt records to pack its files into archives."""
    return (folder.num_shards() or 0) >= _MIN_FOLDED or folder.attempt_files.num_single() >= _MIN_FOLDED


def _fold(folder: JobFolder, live: set[str]) -> None:
    """Pack a job's records and logs into archives, unless one of its launches is live."""
    if not set(folder.launch_order()) & live and Remover(folder.url).is_inside():
        folder.upgrade()
        is_complete = has_manifest(folder.url)
        folder.folding.fold(folder.num_shards() or 0, is_complete=is_complete, has_ended=True)


def _make_remover(folder: JobFolder) -> Remover:
    """Return a ``Remover`` that accepts the names of the files that a job writes.

    A custom entry may name its checkpoint files freely, so those names are taken from its committed
    checkpoint.
    """
    manifest = folder.manifest() if storage.list_names(folder.at("progress")) else None
    paths = [output["path"] for output in manifest["outputs"]] if manifest else []
    names = {path.split("/", 2)[-1] for path in paths if path.startswith(_CHECKPOINTS)}
    custom_patterns = [
        rf"{_CHECKPOINTS}\d+/{re.escape(name)}" for name in names if not re.fullmatch(CHECKPOINT_FILE, name)
    ]
    return Remover(folder.url, "|".join([JOB_FILE, *custom_patterns]))


def _remove(orphan: Orphan, remover: Remover, *, dry_run: bool) -> bool:
    """Delete an orphaned file, or abort an orphaned upload. Return False if the file must stay."""
    if orphan.upload is None:
        return remover.remove(_path_below(remover.url, orphan.url), dry_run=dry_run)
    if not dry_run:
        storage.abort_upload(orphan.upload)
    return True


def _path_below(folder_url: str, url: str) -> str:
    """Return the path of ``url`` relative to ``folder_url``."""
    if not url.startswith(folder_url) and storage.is_local(url):  # a listing resolves the .. of `gc ../run`
        folder_url = os.path.normpath(folder_url)
    return url.removeprefix(folder_url).lstrip("/")


def totals(orphans: Iterable[Orphan]) -> dict[str, tuple[int, int]]:
    """Return the number of files and their total bytes for each kind of orphan."""
    by_kind: dict[str, tuple[int, int]] = {}
    for orphan in orphans:
        files, size = by_kind.get(orphan.kind, (0, 0))
        by_kind[orphan.kind] = (files + 1, size + orphan.num_bytes)
    return by_kind


def _files(folder: JobFolder, *, is_folded: bool) -> list[storage.FileInfo]:
    """List the files of a job that may be orphans.

    Heartbeats are left out if ``is_folded``, which means that the job's files will be packed into archives.
    """
    heartbeats = [] if is_folded else ["heartbeats"]
    requests = [name for name in storage.list_names(folder.url) if name.endswith(".request")]
    names = ["data", "exchange", *heartbeats, "leases", "progress", "flight_recorder", *requests]
    return [info for name in names for info in storage.list_files(folder.at(name))]


def _orphans(job: str, kind: str, infos: Iterable[storage.FileInfo]) -> list[Orphan]:
    return [Orphan(job=job, kind=kind, url=info.url, num_bytes=info.num_bytes) for info in infos]


def find_orphans(
    job: str, folder: JobFolder, infos: Iterable[storage.FileInfo], live: set[str]
) -> list[Orphan]:
    """Return the files among ``infos`` that no record refers to and no attempt can still need.

    ``live`` holds the tokens of the launches that may still have running tasks.
    """
    infos = list(infos)
    ledger = _read(folder)
    may_remove_progress = ledger.is_complete and _are_checkpoints_readable(job, folder, infos)
    held_steps = read_holds(folder.at("progress"), is_for_gc=True) if may_remove_progress else {}
    held_prefixes = tuple(
        f"progress/{kind}-{step:06d}/" for step in held_steps for kind in ("step", "merged")
    )
    # For each top-level folder of a job, a function that decides from the parts of a path whether the file
    # may be deleted. In ``heartbeats`` and ``leases``, the second part is the token of a launch. In
    # ``exchange``, it is the name of an attempt.
    rules: Mapping[str, Callable[[list[str]], bool]] = {
        "data": lambda parts: _is_dead(_attempt_of(parts[-1]), ledger, live),
        "exchange": lambda parts: _launch_of(parts[1]) not in live,
        "heartbeats": lambda parts: (
            parts[1] not in live and (ledger.is_complete or is_classified(folder, parts[1]))
        ),
        "leases": lambda parts: parts[1] not in live,
        "progress": lambda parts: may_remove_progress and "/".join(parts).startswith(_PROGRESS),
        "flight_recorder": lambda parts: ledger.is_complete,
    }
    orphans: list[Orphan] = []
    for info in infos:
        path = _path_below(folder.url, info.url)
        parts = path.split("/")
        if path in ledger.named or path.startswith(held_prefixes):
            continue
        if parts[0] == "data" and not _is_of_an_attempt(path, ledger):
            Remover(folder.url).leave(path, FOREIGN)
        elif len(parts) > 1 and parts[0] in rules and rules[parts[0]](parts):
            orphans += _orphans(job, parts[0], [info])
        elif len(parts) == 1 and path.endswith(".request") and ledger.is_complete:
            orphans += _orphans(job, "request", [info])
    return orphans


def _is_of_an_attempt(path: str, ledger: _Ledger) -> bool:
    """Return whether a file in ``data/`` may have been written by an attempt of this job."""
    port, extension = _port_and_extension(path)
    if port in ledger.extensions and extension not in ledger.extensions[port]:
        return False  # a user's file that is named after an output, such as a .bak or the result of zstd -d
    name = path.rpartition("/")[2]
    attempt = _attempt_of(name)
    is_recorded = attempt in ledger.attempts or _launch_of(attempt) in ledger.launches
    return is_recorded or bool(_OF_SHARD.match(name))  # a crash may have lost the records


def _port_and_extension(path: str) -> tuple[str, str]:
    """Return the port and the full extension of an output file below ``data/``.

    >>> _port_and_extension("data/documents/00003.ba658b99-33a216.jsonl.zst")
    ('documents', 'jsonl.zst')
    """
    parts = path.split("/")
    return parts[1], "".join(parts[-1].split(".", 2)[2:])


def _are_checkpoints_readable(job: str, folder: JobFolder, infos: Iterable[storage.FileInfo]) -> bool:
    """Return whether all checkpoint folders of a job can be listed and all their files read."""
    progress = folder.at("progress")
    prefix = folder.at(_CHECKPOINTS)
    try:
        for url in (storage.join(progress, name) for name in storage.list_names(progress)):
            if url.startswith(prefix):
                storage.list_names(url)  # may raise, whereas `list_files` skips a folder that it cannot list
        for info in infos:
            if _path_below(folder.url, info.url).startswith(_CHECKPOINTS) and info.num_bytes:
                storage.read_range(info.url, 0, 1)
    except (TokenmillError, OSError) as error:
        _log.warning("job %s: keeping all its checkpoints, since one is unreadable: %s", job, error)
        return False
    return True


def find_uploads(
    job: str, folder: JobFolder, uploads: Iterable[storage.Upload], live: set[str]
) -> list[Orphan]:
    """Return the unfinished uploads of a job that no task will complete.

    ``live`` holds the tokens of the launches that may still have running tasks.
    """
    uploads = list(uploads)
    ledger = _read(folder) if uploads else _Ledger()
    now = time.time()
    orphans: list[Orphan] = []
    for upload in uploads:
        attempt = _attempt_of(upload.url.rsplit("/", 1)[-1])
        is_old = now - upload.started > _OLD_UPLOAD_SECONDS and _launch_of(attempt) not in live
        if is_old or (attempt and _is_dead(attempt, ledger, live)):
            orphans.append(Orphan(job=job, kind="upload", url=upload.url, num_bytes=0, upload=upload))
    return orphans


def _read(folder: JobFolder) -> _Ledger:
    """Read the commits, manifest, attempts and launches that decide which files of a job are kept."""
    ledger = _Ledger()
    if not is_job(folder.url):
        return ledger
    for commit in folder.commits():
        ledger.done.add(commit["shard"])
        ledger.named |= {output["path"] for output in commit["outputs"]}
    if manifest := folder.manifest():
        ledger.named |= {output["path"] for output in manifest["outputs"]}
        ledger.is_complete = len(ledger.done) == manifest["num_shards"]
    if was_restored(folder.url):  # other jobs may refer to files of commits that were dropped
        jobs_url, _, folder_name = folder.url.rpartition("/")
        for name in storage.list_names(jobs_url):
            references = references_of(storage.join(jobs_url, name))
            ledger.named |= {output["path"].removeprefix(f"../{folder_name}/") for output in references}
    for record in folder.read_attempts():
        ledger.attempts.setdefault(record.attempt, []).append(record)
    for port, extension in (_port_and_extension(path) for path in ledger.named if path.startswith("data/")):
        ledger.extensions.setdefault(port, set()).add(extension)
    ledger.launches = set(folder.launch_order())
    return ledger


def _is_dead(attempt: str, ledger: _Ledger, live: set[str]) -> bool:
    """Return whether an attempt that has not committed its shard will never do so."""
    if _launch_of(attempt) in live:
        return False
    records = ledger.attempts.get(attempt, [])
    if not records:
        return ledger.is_complete
    if records[0].shard in ledger.done:
        return True
    return all(record.outcome in _ENDED for record in records)


def _attempt_of(name: str) -> str:
    """Return the attempt in an output's file name, which ``Task.output`` forms as stem.attempt.extension."""
    parts = name.split(".")
    return parts[1] if len(parts) > 1 else ""


def _launch_of(attempt: str) -> str:
    return attempt.partition("-")[0]
