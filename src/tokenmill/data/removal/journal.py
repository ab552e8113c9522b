"""Apply a removal to a run's files through a journal, so that it can be resumed after a crash.

``api.removal.running`` calls the functions of this module, which write these files in order:

    1. removals/unfinished, and the record without results   from here on, the run cannot start
    2. removals/staged/*, and the record with results        the run's own files are still untouched
    3. removals/journal.json                                 lists the moves and deletions
    4. the moves and deletions, the report and the finished record; then the marks are deleted

Step 4 can safely be repeated. A removal that was interrupted before its journal existed starts again with the
scan, whose jobs keep their finished shards. If such a removal fails with an error that needs a repair or more
disk space, it is withdrawn.
"""

import contextlib
import os
import re
import shutil
from collections.abc import Callable
from dataclasses import replace
from datetime import UTC, datetime

from tokenmill import storage
from tokenmill.data.removal import derived
from tokenmill.data.removal.request import Request
from tokenmill.data.removal.scan import ScanResult
from tokenmill.data.removal.staging import Staged, stage_changes
from tokenmill.data.removal_rules.record import Removal, ShardCut, read_removals, write_removal
from tokenmill.errors import FormatError
from tokenmill.operations.passes.steps import StepRunner
from tokenmill.run_folder.files.latest import show_latest
from tokenmill.run_folder.files.marks import mark_url
from tokenmill.run_folder.files.paths import JobPath, locate_job_folder
from tokenmill.run_folder.files.removal import Remover
from tokenmill.run_folder.ledger import JobFolder
from tokenmill.run_folder.removals import FOLDER, RELEASED_MARK, STALE, UNFINISHED, delete_record
from tokenmill.run_folder.source_files import select_generated_ids

_JOURNAL = f"{FOLDER}/journal.json"
_STAGED = f"{FOLDER}/staged"
_INDEX = re.compile(r"inspect/[^/]+-[0-9a-f]{12}/\d+/[^/]+\.(zip|partial)$")
"""Matches the search indexes that ``tokenmill inspect`` writes into a run, also partly written ones."""


def _now() -> str:
    return datetime.now(UTC).isoformat(timespec="microseconds")


def find_unfinished(run_url: str) -> Removal | None:
    """Return the run's unfinished removal, or None if there is none."""
    return next((removal for removal in read_removals(run_url) if not removal.is_finished), None)


def has_journal(run_url: str) -> bool:
    """Return whether a removal has written its journal, so that only ``finish_removal`` remains."""
    return storage.exists(storage.join(run_url, _JOURNAL))


def begin_removal(run_url: str, request: Request) -> Removal:
    """Record a new removal request, and mark the run so that it cannot start meanwhile."""
    removal = Removal(
        number=max((earlier.number for earlier in read_removals(run_url)), default=0) + 1,
        started_at=_now(),
        reason=request.reason,
        domains=request.list_entries("domain"),
        urls=request.list_entries("url"),
        patterns=request.list_entries("pattern"),
        texts=request.list_entries("text"),
        anchors=request.anchors,
        ids=request.list_entries("id"),
        earlier_ids=tuple(sorted(request.earlier_ids)),
    )
    storage.write_atomic(storage.join(run_url, UNFINISHED), b"")
    write_removal(run_url, removal)
    return removal


def withdraw_removal(run_url: str, removal: Removal) -> None:
    """Cancel a removal that has not written its journal, and so has not changed any of the run's files."""
    _discard_staged(run_url)
    delete_record(run_url, removal.number)
    storage.remove(storage.join(run_url, UNFINISHED))


def list_deleted(findings: ScanResult) -> list[str]:
    """Return the paths that a removal deletes.

    These are caches, outputs that cannot be edited (see ``derived``), and unreadable files that no commit
    record names.
    """
    files = findings.files
    released_outputs = set(derived.list_released(findings))
    unreadable = set(findings.unreadable)
    return [
        path
        for path, file in files.files.items()
        if file.kind == "cache"
        or (file.job, file.port) in released_outputs
        or (path in unreadable and file.is_leftover)
    ]


def prepare_removal(findings: ScanResult, removal: Removal, runner: StepRunner) -> None:
    """Write all changed files to the staging folder, and then write the journal.

    Raises:
        FormatError: a file that must be rewritten is damaged.
    """
    files = findings.files
    staging_folder = storage.join(files.url, _STAGED)
    Remover(files.url).check_inside(_STAGED)
    staged = stage_changes(findings, staging_folder, removal.started_at, runner)
    # Check now that all staged files exist. Later, a missing one is assumed to have been moved already.
    if missing_names := set(staged.moves.values()).difference(storage.list_names(staging_folder)):
        raise FormatError(
            "a rewritten file is missing from the removal's staging folder",
            where=storage.join(staging_folder, min(missing_names)),
        )

    # Stage the marks for the outputs that are deleted, and the lists of tables that may become invalid.
    released = derived.list_released(findings)
    for job, port in released:
        staged.write(mark_url(locate_job_folder("", job), port), RELEASED_MARK)
    for job, tables in derived.list_stale_tables(files).items():
        staged.write(JobPath("", job, STALE).url, storage.dump_json(tables))
    deleted = set(list_deleted(findings))
    # Check for symbolic links now. Once the moves have started, a link would stop the removal halfway.
    for parent in {os.path.dirname(path) for path in staged.moves}:
        Remover(files.url).check_inside(parent)

    # Add the results to the removal's record.
    results = replace(
        removal,
        documents=tuple(sorted({hit.digest for hit in findings.list_hits()} - {""})),
        signed=_list_signed(findings),
        generated_ids=_list_generated_ids(findings),
        num_documents=len(findings.group_hits()),
        num_tokens=_count_tokens(findings, staged),
        shards=tuple(staged.cuts),
        examples=_list_examples(findings),
    )
    write_removal(files.url, results)

    # Write the journal last, after the staged files have been synced. The removal then has to be finished.
    if staged.moves:
        storage.sync_names(staging_folder)
    journal = {
        "moves": {path: name for path, name in staged.moves.items() if path not in deleted},
        "deleted": sorted(deleted),
        "released": sorted({job for job, _ in released}),
    }
    storage.write_atomic(storage.join(files.url, _JOURNAL), storage.dump_json(journal))


def _list_examples(findings: ScanResult) -> dict[str, list[tuple[int, int]]]:
    """Return the number and the token count of each removed example, by the path of its file."""
    return {
        # Line 0 of a file of examples is its header.
        file.path: sorted((line - 1, hit.num_tokens) for line, hit in findings.hits[file.path].items())
        for file in findings.files.list_files("examples")
        if file.path in findings.hits
    }


def _list_generated_ids(findings: ScanResult) -> tuple[str, ...]:
    """Return the request's ids that have the generated form ``FILE/POSITION`` and match a whole id."""
    exact = {hit.id for hit in findings.list_hits() if ("id", hit.id) in hit.causes}
    return tuple(sorted(select_generated_ids(findings.files.url, exact)))


def _list_signed(findings: ScanResult) -> tuple[str, ...]:
    """Return the removed documents' ``hash_signed`` values in hex, if the run has MinHash signatures."""
    if not any(file.port == "signatures" for file in findings.files.files.values()):
        return ()
    return tuple(sorted({f"{hit.signed:016x}" for hit in findings.list_hits()}))


def _count_tokens(findings: ScanResult, staged: Staged) -> int:
    """Return the number of tokens that are cut from the committed shards of the run's current jobs.

    Shards that are copies of other shards are counted only if no other shard was cut.
    """
    files = findings.files

    def is_current(cut: ShardCut) -> bool:
        file = files.files[cut.path]
        is_committed = bool(file.name)
        return is_committed and file.job in files.current

    def is_copy(cut: ShardCut) -> bool:
        job_folder = files.jobs[files.files[cut.path].job]
        return job_folder.job.kind.stage == "tokens"

    current_cuts = [cut for cut in staged.cuts if is_current(cut)]
    counted_cuts = [cut for cut in current_cuts if not is_copy(cut)] or current_cuts
    return sum(length for cut in counted_cuts for _, _, length in cut.documents)


def finish_removal(run_url: str, write_report: Callable[[], None]) -> None:
    """Apply the journal if there is one, and then delete all marks of the unfinished removal."""
    if has_journal(run_url):
        journal = storage.read_json(storage.join(run_url, _JOURNAL))
        remover = Remover(run_url, ".+")

        # Move the staged files into place, and delete what cannot be edited.
        for job in journal["released"]:
            JobFolder(locate_job_folder(run_url, os.path.basename(job))).upgrade()
        for path, staged_name in journal["moves"].items():
            _move(remover, storage.join(run_url, _STAGED, os.path.basename(staged_name)), path)
        remover.remove_all([*journal["deleted"], *_list_inspections(run_url)])

        # Update what is derived from those files.
        for job in journal["released"]:
            show_latest(locate_job_folder(run_url, os.path.basename(job)))
        if "report.html" in journal["deleted"]:
            write_report()

        # The journal is deleted last, so that an interrupted command repeats all of these steps.
        if removal := find_unfinished(run_url):
            write_removal(run_url, replace(removal, finished_at=_now()))
        storage.remove(storage.join(run_url, _JOURNAL))
    _discard_staged(run_url)
    storage.remove(storage.join(run_url, UNFINISHED))


def _list_inspections(run_url: str) -> list[str]:
    """Return the paths of the page and the indexes that ``tokenmill inspect`` writes into a run.

    They are listed again here, because they may have been written after the scan listed the run.
    """
    folder = storage.join(run_url, "inspect")
    files = (*storage.list_files(folder), *storage.list_partials(folder))
    matches = (_INDEX.search(info.url) for info in files)
    return ["inspect.html", *(match[0] for match in matches if match)]


def _discard_staged(run_url: str) -> None:
    folder = storage.join(run_url, _STAGED)
    Remover(run_url).check_inside(_STAGED)
    for info in [*storage.list_files(folder), *storage.list_partials(storage.join(run_url, FOLDER))]:
        storage.remove(info.url)
    if storage.is_local(folder):
        with contextlib.suppress(FileNotFoundError):
            os.rmdir(storage.local_path(folder))


def _move(remover: Remover, staged_url: str, path: str) -> None:
    """Move a staged file to its place in the run, unless an earlier attempt has already moved it."""
    if not storage.exists(staged_url):
        return
    url = storage.join(remover.url, path)
    if ".." in path.split("/"):
        raise FormatError(
            "the journal of a removal names a path outside its run", where=remover.url, got=path
        )
    remover.check_inside(os.path.dirname(path))
    if storage.is_local(url):
        target = storage.local_path(url)
        storage.make_folders(str(target.parent))
        if target.exists():
            # Keep the modification time of a controller's log. Cost estimates take it as the end of that job.
            copy_state = shutil.copystat if path.endswith(".out") else shutil.copymode
            copy_state(target, storage.local_path(staged_url))
        shutil.move(storage.local_path(staged_url), target)
        storage.sync_names(str(target.parent))
        return
    with storage.open_input(staged_url, span=(0, None)) as source, storage.create(url) as sink:
        shutil.copyfileobj(source, sink)  # an object store shows the object only once it is complete
    storage.remove(staged_url)
