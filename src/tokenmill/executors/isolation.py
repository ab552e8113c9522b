"""Run an attempt in a child process, to find the document that crashed an earlier attempt.

An array task calls ``run_isolated`` for a shard on which an earlier attempt has died. The child writes its
current document to memory that it shares with the task. The task therefore survives a crash, knows which
document caused it, and can end a stall even in native code. A preemption or a lost node kills both processes,
so no document is blamed. Other shards run in the task's own process, without this overhead.
"""

import contextlib
import faulthandler
import json
import multiprocessing
import os
import resource
import signal
import sys
import time
from collections.abc import Mapping
from dataclasses import dataclass, replace
from multiprocessing.process import BaseProcess
from typing import Any

from tokenmill.base import system
from tokenmill.errors import TokenmillError
from tokenmill.executors.attempt import TaskPosition, run_watched
from tokenmill.executors.documents.attempts import record_search_step
from tokenmill.executors.documents.stalls import StallTimer
from tokenmill.executors.main_module import names_in_main, start_process, without_main_module
from tokenmill.executors.stop import Stop
from tokenmill.run_folder.evidence.records import (
    AttemptFailure,
    AttemptRecord,
    as_lost,
)
from tokenmill.run_folder.files.logs import RunLog
from tokenmill.run_folder.jobs.job import Job, Shard
from tokenmill.run_folder.leases import HEARTBEATS_PER_LEASE
from tokenmill.run_folder.ledger import JobFolder
from tokenmill.run_folder.reporting.telemetry import Throttle
from tokenmill.run_folder.secrets import Redactor
from tokenmill.run_folder.task.document_faults import DocumentFault, FaultSearch
from tokenmill.run_folder.task.document_watch import DocumentWatch, SearchStep, Work, describe_work
from tokenmill.storage.beneath import open_unless_link

_MARKER_BYTES = 1 << 14
"""Size of the shared memory that describes the child's current document."""
_GRACE_SECONDS = 2.0
"""Time that the child gets to exit before it is killed."""
_OOM_MEMORY_SHARE = 0.8
"""Share of the task's memory limit above which a SIGKILL is attributed to the kernel's OOM killer.

The share is below 1 because not all memory is resident.
"""


@dataclass(frozen=True, kw_only=True)
class _Inherited:
    """State of the task's process that a spawned child would lose."""

    redactor: Redactor
    start_method: str
    """The start method of ``multiprocessing``. A block's own process pool may depend on ``fork``."""


class _Marker:
    """Shared memory in which the child records the block and the document that it is processing."""

    def __init__(self) -> None:
        self._memory: Any = multiprocessing.get_context("spawn").RawArray("c", _MARKER_BYTES)
        self._num_writes = 0  # stored with each write, so that it differs from the previous one
        self._last_read = b""

    def write(self, work: Work | None) -> None:
        """Record the child's current block and document, or clear the record if ``work`` is None."""
        self._num_writes += 1
        if work:
            self._memory.value = json.dumps([self._num_writes, vars(describe_work(work))]).encode()
        else:
            self._memory.value = b""

    def read(self) -> DocumentFault | None:
        """Return the child's current block and document, or None if none is recorded."""
        try:
            return DocumentFault(**json.loads(self._memory.value)[1])
        except (ValueError, TypeError):  # the memory is empty, or half written
            return None

    def read_if_unchanged(self) -> DocumentFault | None:
        """Return the child's current block and document, or None if they changed since the last call."""
        previous_read = self._last_read
        work = self.read()
        self._last_read = self._memory.value
        return work if self._last_read == previous_read else None


def can_isolate(job: Job, place: TaskPosition) -> bool:
    """Return whether a child process can run the job.

    A child cannot import code that is defined in the driver's script or notebook.
    """
    return not (place.in_driver and any(names_in_main([job.entry, job.config])))


def run_isolated(
    folder: JobFolder,
    shard: Shard,
    place: TaskPosition,
    stop: Stop,
    *,
    record: dict[str, Any],
    watch: DocumentWatch,
) -> str:
    """Attempt a shard in a child process, and return the outcome as ``run_watched`` does."""
    marker = _Marker()
    inherited = _Inherited(redactor=folder.redactor, start_method=multiprocessing.get_start_method())
    child = multiprocessing.get_context("spawn").Process(
        target=_child_main,
        args=(folder.url, inherited, shard, replace(place, world=None), record, watch, marker),
    )
    with without_main_module() if place.in_driver else contextlib.nullcontext():
        start_process(child)
    folder.attempt_files.add_to_journal(record)  # the child has no journal
    try:
        stall = _wait_for_child(folder, shard.index, child, marker, watch.search, stop)
    finally:
        child.kill()
        child.join()

    # Use the outcome that the child has recorded, if it lived long enough to record one.
    latest = _reread_record(folder, shard.index, AttemptRecord(record))
    if latest.outcome != "running":
        folder.attempt_files.add_to_journal(latest.stored)
        return "search" if latest.kind == "document" else latest.outcome

    # The child ended without an outcome: the shard needs no more work, or the child stalled or crashed.
    final_record = {**latest.stored, "ended": time.time(), "seconds": time.time() - latest.started}
    if folder.is_settled(shard.index):
        has_won = folder.is_done(shard.index) and folder.committed(shard.index)["attempt"] == latest.attempt
        outcome = "done" if has_won else "late"
        folder.write_attempt(final_record | {"outcome": outcome})
        return outcome
    if stall is not None:
        record_search_step(folder, final_record, watch.search, SearchStep([stall]), has_died=True)
        return "search"
    exit_code = child.exitcode or 0
    suspect = None if stop.requested() else marker.read()  # after a stop request, no document is blamed
    return _record_death(folder, final_record, exit_code, suspect, watch)


def _reread_record(folder: JobFolder, shard: int, initial: AttemptRecord) -> AttemptRecord:
    """Return an attempt's record as the child last wrote it, or ``initial`` if the child wrote none."""
    shard_records = folder.read_attempts(f"{shard:05d}.")
    child_records = [stored for stored in shard_records if stored.attempt == initial.attempt]
    return child_records[0] if child_records else initial


def _wait_for_child(
    folder: JobFolder, shard: int, child: BaseProcess, marker: _Marker, search: FaultSearch, stop: Stop
) -> DocumentFault | None:
    """Wait until the child has ended, has stalled or is no longer needed.

    Returns the document on which the child stalled, or None.
    """
    timer = StallTimer(folder, shard, search)
    settled_check = Throttle(folder.job.resources.lease_seconds / HEARTBEATS_PER_LEASE)
    stall = None
    while stall is None and child.is_alive():
        if stop.requested():
            child.terminate()  # the child also treats SIGTERM as a stop request
        if settled_check.is_due():
            settled_check.restart()
            if _is_settled(folder, shard):
                break
        child.join(timer.poll_seconds)
        stall = timer.poll(marker.read_if_unchanged())
    if stall is not None and child.pid and child.is_alive():
        os.kill(child.pid, signal.SIGABRT)  # faulthandler then logs the stack
    child.join(_GRACE_SECONDS)
    timer.reset()
    return stall


def _is_settled(folder: JobFolder, shard: int) -> bool:
    """Return whether the shard needs no more work, or False if its records cannot be read."""
    try:
        return folder.is_settled(shard)
    except (TokenmillError, OSError):  # an outage is no reason to give up work
        return False


def _record_death(
    folder: JobFolder,
    record: Mapping[str, Any],
    exit_code: int,
    work: DocumentFault | None,
    watch: DocumentWatch,
) -> str:
    """Record that the child process died, and return the attempt's outcome.

    A negative ``exit_code`` is the number of the signal that killed the child. ``work`` is the document that
    the child was processing, if any.
    """
    if exit_code < 0:
        cause = f"signal {-exit_code} ({signal.strsignal(-exit_code)})"
    else:
        cause = f"exit code {exit_code}"
    is_oom = _was_oom_killed(exit_code, AttemptRecord(record))
    message = f"the process ended with {cause}" + (", probably out of memory" if is_oom else "")

    if work is not None:
        fault = replace(work, kind="crashed", detail=message)
        # Running out of memory is blamed on a document only once a retry cannot get more memory.
        may_get_more_memory = is_oom and not watch.is_at_memory_cap
        if watch.search.may_blame(work.block, "crashed") and not may_get_more_memory:
            record_search_step(folder, record, watch.search, SearchStep([fault]), has_died=True)
            return "search"
        message = folder.redactor.text(str(fault))

    if is_oom:
        ended = as_lost(record, "oom", message)
    elif work is not None:
        # The block crashes on other documents too, so the crash counts as an error of the entry.
        message += "; it also crashes on other documents, so none is skipped"
        ended = {**record, "outcome": "error", "class": "error", **AttemptFailure(message=message).to_json()}
    else:
        ended = as_lost(record, "killed", message)
    folder.write_attempt(ended)
    return "error"


def _was_oom_killed(exit_code: int, record: AttemptRecord) -> bool:
    """Return whether the child got SIGKILL while the task and the child were near the memory limit."""
    used_bytes = system.peak_rss_bytes() + system.max_rss_bytes(resource.RUSAGE_CHILDREN)
    return exit_code == -signal.SIGKILL and 0 < _OOM_MEMORY_SHARE * record.memory_bytes <= used_bytes


def _child_main(
    job_url: str,
    inherited: _Inherited,
    shard: Shard,
    place: TaskPosition,
    record: Mapping[str, Any],
    watch: DocumentWatch,
    marker: _Marker,
) -> None:
    """Set up the child process, and run the attempt in it."""
    system.end_with_parent(AttemptRecord(record).pid)
    multiprocessing.set_start_method(inherited.start_method, force=True)
    # These signals reach all processes of a task, and the parent decides how to respond.
    for number in (signal.SIGINT, signal.SIGUSR2):
        signal.signal(number, signal.SIG_IGN)
    stop = Stop()
    # If the parent is a pool's worker that ignores SLURM's SIGUSR1, the child ignores it too. The parent
    # passes a stop request on as SIGTERM.
    inherits_ignored_sigusr1 = signal.getsignal(signal.SIGUSR1) == signal.SIG_IGN
    stop.install_handlers()
    if inherits_ignored_sigusr1:
        signal.signal(signal.SIGUSR1, signal.SIG_IGN)
    resource.setrlimit(resource.RLIMIT_CORE, (0, 0))  # the first crash has left a core dump, if enabled
    folder = JobFolder(job_url)
    folder.redactor = inherited.redactor
    sys.stdout = folder.redactor.stream(sys.stdout)
    sys.stderr = folder.redactor.stream(sys.stderr)
    _log_fatal_stacks(folder.run_url, folder.log_url(shard.index, AttemptRecord(record).attempt))
    watch.on_work = marker.write
    run_watched(folder, shard, place, stop.requested, record=record, watch=watch)


def _log_fatal_stacks(run_url: str, log_url: str) -> None:
    """Write the stack of a crash to the attempt's log, or to stderr if the log cannot be opened."""
    descriptor = 2  # standard error
    flags = os.O_WRONLY | os.O_CREAT | os.O_APPEND
    with contextlib.suppress(OSError):
        descriptor = open_unless_link(str(RunLog(run_url, log_url).path), flags)
    faulthandler.enable(descriptor)
