"""Reads the attempts of a large array for its usage: from the journals of its pools."""

from collections.abc import Iterator, Mapping
from typing import Any

from tokenmill import storage
from tokenmill.executors.control.postmortem import is_classified
from tokenmill.run_folder.evidence.records import AttemptRecord
from tokenmill.run_folder.files.paths import has_manifest
from tokenmill.run_folder.ledger import JobFolder
from tokenmill.run_folder.quota.journals import JournalReader

__all__: list[str] = []

_FINAL = ("done", "late", "stopped")
"""Outcomes whose records nobody rewrites."""


def read_new_attempts(
    folder: JobFolder, journals: JournalReader, ended: set[str]
) -> Iterator[Mapping[str, Any]]:
    """As ``AttemptFiles.read_new``; a record from a journal has only the times and sizes."""
    files = folder.attempt_files
    has_journals = journals.update()
    if not any(has_journals.values()):
        yield from files.read_new(ended)
        return
    launches = storage.list_names(folder.at("submissions"))
    is_complete = has_manifest(folder.url)
    open_launches = {each for each in launches if not (is_complete or is_classified(folder, each))}
    running: set[str] = set()
    for (shard, name), line in list(journals.records.items()):
        path = files.record_path(shard, name, line.rank)
        if path not in ended:
            record = line
            is_current = line.outcome == "running" and line.launch in open_launches
            if not is_current and line.outcome not in _FINAL:
                record = AttemptRecord(files.read_one(path) or line.stored)
            yield record.stored
            if record.outcome == "running":
                running.add(path)
                continue
        ended.add(path)
        del journals.records[shard, name]
    # An open launch without heartbeats has not begun. An ended one may have lost them to ``gc``.
    if not all(has_journals.get(each, each in open_launches) for each in launches):
        yield from files.read_new(ended, skipped=running)
