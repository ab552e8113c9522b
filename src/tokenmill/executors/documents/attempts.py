"""Connect an attempt at a shard to the search for bad documents.

When a document makes a block fail, crash or stall, the shard is attempted again until that document is
identified and skipped. Each attempt saves the state of this search as a note in its record, and the next
attempt continues from those notes. ``executors.attempt`` and ``executors.array`` call this module, which also
starts the thread that ends stalls.
"""

import contextlib
import os
import time
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import asdict
from typing import Any

from tokenmill.base.jit.compiling import around_compiling
from tokenmill.executors.documents.stalls import StallThread, StallTimer
from tokenmill.run_folder.evidence.records import (
    AttemptFailure,
    AttemptRecord,
    as_lost,
)
from tokenmill.run_folder.jobs.job import Task
from tokenmill.run_folder.leases import Heartbeat
from tokenmill.run_folder.ledger import JobFolder
from tokenmill.run_folder.task.document_faults import RECORD_KEY, FaultSearch
from tokenmill.run_folder.task.document_watch import SearchStep

_DEATHS = ("killed", "lost", "timeout")
"""Failure classes that a document may have caused."""


@contextlib.contextmanager
def watch_documents(
    folder: JobFolder, task: Task, record: Mapping[str, Any], heartbeat: Heartbeat | None, *, may_exit: bool
) -> Iterator[None]:
    """Monitor an array task's attempt for stalls, starting when its entry begins to process documents.

    ``heartbeat`` is None if the attempt runs in a child process, whose parent ends stalls instead. With
    ``may_exit``, the process exits if the stalled code cannot be interrupted.
    """
    watch = task.document_watch

    def give_up(step: SearchStep) -> None:
        if may_exit:
            try:
                record_search_step(folder, record, watch.search, step, has_died=True)
            finally:
                os._exit(1)

    def start() -> None:
        # If the process dies, this is how the next attempt knows that a document may be the cause.
        task.findings[RECORD_KEY] = _build_note(folder, watch.search)
        folder.write_attempt({**record, **task.findings})
        if heartbeat is not None:
            timer = StallTimer(folder, task.shard.index, watch.search)
            thread = StallThread(watch, timer, heartbeat.interrupt, give_up)
            stack.callback(thread.stop)
            thread.start()

    with contextlib.ExitStack() as stack, around_compiling(watch.paused):
        watch.on_start = start
        yield


def record_search_step(
    folder: JobFolder, record: Mapping[str, Any], search: FaultSearch, step: SearchStep, *, has_died: bool
) -> None:
    """Record the end of an attempt that has found suspect documents.

    ``has_died`` says whether the attempt's process has ended too.
    """
    note = _build_note(folder, search)
    # In a trial, the documents of a failed batch are passed to the block one at a time.
    trial = search.trial
    for fault in step.faults:
        if trial is not None and fault.block == trial.block and fault.last < trial.first:
            # The block has failed on a document before that batch too, so no document is to blame.
            note["excused"].append([fault.block, fault.kind])
        redacted = {"name": folder.redactor.text(fault.name), "detail": folder.redactor.text(fault.detail)}
        note["faults"].append(asdict(fault) | redacted)
    if step.excused is not None:
        note["excused"].append([step.excused.block, step.excused.kind])
    message = folder.redactor.text(str(step))
    ended = {
        **record,
        "ended": time.time(),
        "seconds": time.time() - AttemptRecord(record).started,
        RECORD_KEY: note,
    }
    if has_died:
        folder.write_attempt(as_lost(ended, "document", message))
    else:
        folder.write_attempt(
            ended | {"outcome": "error", "class": "document", **AttemptFailure(message=message).to_json()}
        )


def _build_note(folder: JobFolder, search: FaultSearch) -> dict[str, Any]:
    """Return the state of the search, as ``resume_search`` reads it from an attempt's record."""
    return {
        "inputs": folder.plan_inputs,
        "num_skipped": len(search.skipped),
        "trial": search.trial.block if search.trial else "",
        "faults": [],
        "excused": [],
    }


def list_search_notes(records: Iterable[AttemptRecord]) -> list[Mapping[str, Any]]:
    """Return the saved states of the search for bad documents, from a shard's failed attempts.

    ``resume_search`` continues from them. States from before a ``tokenmill resume`` are left out, since the
    code may have changed.
    """
    return [
        record.stored[RECORD_KEY] for record in records if record.has_failed and RECORD_KEY in record.stored
    ]


def needs_isolation(records: Iterable[AttemptRecord], *, num_alive: int, is_at_memory_cap: bool) -> bool:
    """Return whether an earlier attempt at a shard has died, possibly because of a document.

    Args:
        records: the records of the shard's attempts.
        num_alive: number of attempts known to be running. Further records without an outcome are from dead
            tasks.
        is_at_memory_cap: whether the task has the most memory it can get. Below that, more memory is tried
            first.
    """
    num_running = 0
    for record in records:
        if RECORD_KEY not in record.stored:  # the attempt never started on documents
            continue
        kind = record.recorded_kind
        if kind in _DEATHS or (kind == "oom" and is_at_memory_cap):
            return True
        if kind == "document" and record.outcome == "lost":
            return True
        if record.outcome == "running":
            num_running += 1
    return num_running > num_alive
