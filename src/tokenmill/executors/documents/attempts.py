"""The part of an attempt that serves the search: its notes in the record, and the thread that ends stalls."""

import contextlib
import os
import time
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import asdict
from typing import Any

from tokenmill.executors.documents.stalls import StallThread, StallTimer
from tokenmill.native.compiling import around_compiling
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

__all__: list[str] = []

_DEATHS = ("killed", "lost", "timeout")
"""Failure classes that a document may have caused."""


@contextlib.contextmanager
def watch_documents(
    folder: JobFolder, task: Task, record: Mapping[str, Any], heartbeat: Heartbeat | None, *, may_exit: bool
) -> Iterator[None]:
    """Watch the attempt of an array, once its entry turns out to work on documents.

    Without a ``heartbeat`` the attempt is in a child process, whose parent ends stalls.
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
        task.findings[RECORD_KEY] = _note(folder, watch.search)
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
    """Record the end of an attempt with its findings; ``has_died`` if its process has ended with it."""
    note = _note(folder, search)
    trial = search.trial
    for fault in step.faults:
        if trial is not None and fault.block == trial.block and fault.last < trial.first:
            note["excused"].append([fault.block, fault.kind])  # it has failed on the trial's control
        texts = {"name": folder.redactor.text(fault.name), "detail": folder.redactor.text(fault.detail)}
        note["faults"].append(asdict(fault) | texts)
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


def _note(folder: JobFolder, search: FaultSearch) -> dict[str, Any]:
    """Return the value that ``resume_search`` reads from the record of an attempt."""
    return {
        "inputs": folder.plan_inputs,
        "num_skipped": len(search.skipped),
        "trial": search.trial.block if search.trial else "",
        "faults": [],
        "excused": [],
    }


def list_search_notes(records: Iterable[AttemptRecord]) -> list[Mapping[str, Any]]:
    """Return the notes for ``resume_search``; none from before a ``resume``, which may bring new code."""
    return [each.stored[RECORD_KEY] for each in records if each.has_failed and RECORD_KEY in each.stored]


def needs_isolation(records: Iterable[AttemptRecord], *, num_alive: int, is_at_memory_cap: bool) -> bool:
    """Return whether a process has died in an attempt at a shard, perhaps from a document.

    Args:
        records: of the shard's attempts.
        num_alive: attempts that are known to run. Other records without an outcome are those of dead tasks.
        is_at_memory_cap: whether the task has all the memory that it can get. Until then more is tried first.
    """
    num_running = 0
    for record in (record for record in records if RECORD_KEY in record.stored):
        kind = record.recorded_kind
        if kind in _DEATHS or (kind == "oom" and is_at_memory_cap):
            return True
        if kind == "document" and record.outcome == "lost":
            return True
        num_running += record.outcome == "running"
    return num_running > num_alive
