"""Read the new attempt records of a large array job from journals instead of single files.

``operations.cost`` calls this module to add up a job's resource usage. Each pool of workers appends the times
and sizes of its attempts to a journal (see ``run_folder.quota.journals``), so one file per node is read
instead of one per attempt. Where a journal is missing or may be out of date, the attempt's own record is
read.
"""

from collections.abc import Iterator, Mapping
from typing import Any

from tokenmill import storage
from tokenmill.executors.control.postmortem import is_classified
from tokenmill.run_folder.evidence.records import AttemptRecord
from tokenmill.run_folder.files.paths import has_manifest
from tokenmill.run_folder.ledger import JobFolder
from tokenmill.run_folder.quota.journals import JournalReader

_FINAL_OUTCOMES = ("done", "late", "stopped")
"""Outcomes whose records are never rewritten, so that the line in the journal can be trusted."""


def read_new_attempts(
    folder: JobFolder, journals: JournalReader, ended: set[str]
) -> Iterator[Mapping[str, Any]]:
    """Yield the attempt records whose paths are not in ``ended``, like ``AttemptFiles.read_new``.

    The paths of attempts that have ended are added to ``ended``. A record that comes from a journal lacks the
    details of the full record, but has its times and sizes.
    """
    files = folder.attempt_files
    is_journaled_by_launch = journals.update()
    if not any(is_journaled_by_launch.values()):
        yield from files.read_new(ended)
        return

    # A launch may still be running until the job is complete or its lost attempts have been classified.
    launches = storage.list_names(folder.at("submissions"))
    is_complete = has_manifest(folder.url)
    live_launches = {launch for launch in launches if not (is_complete or is_classified(folder, launch))}

    # Yield the attempts in the journals. Running attempts stay in ``journals`` for the next call.
    running_paths: set[str] = set()
    for (shard, attempt_name), journal_record in list(journals.records.items()):
        path = files.record_path(shard, attempt_name, journal_record.rank)
        if path not in ended:
            record = journal_record
            is_still_running = journal_record.outcome == "running" and journal_record.launch in live_launches
            # The record of a failed or lost attempt may have been rewritten since its journal line, so read
            # the record itself.
            if not is_still_running and journal_record.outcome not in _FINAL_OUTCOMES:
                record = AttemptRecord(files.read_one(path) or journal_record.stored)
            yield record.stored
            if record.outcome == "running":
                running_paths.add(path)
                continue
        ended.add(path)
        del journals.records[shard, attempt_name]

    # Read the record files too if some launch has incomplete journals. A live launch without heartbeats has
    # not started, and so misses nothing. An ended launch may have lost its journals to `tokenmill gc`.
    if not all(is_journaled_by_launch.get(launch, launch in live_launches) for launch in launches):
        yield from files.read_new(ended, skipped=running_paths)
