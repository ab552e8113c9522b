"""Finish an attempt: record its outcome, explain its error, and delete uncommitted outputs.

``executors.attempt`` calls this module when the job's entry function returns, raises or hangs.
"""

import os
import time
import traceback
from collections.abc import Mapping
from contextlib import ExitStack, suppress
from dataclasses import dataclass, field
from typing import Any

from tokenmill import storage
from tokenmill.base.system import peak_rss_bytes
from tokenmill.config import values
from tokenmill.errors import FixScope, GangError, StorageError, TokenmillError
from tokenmill.executors.documents.attempts import record_search_step
from tokenmill.executors.gangs.ending import MAX_CLEANUP_SECONDS, exit_after, holds_nccl
from tokenmill.run_folder.evidence.failures import error_class
from tokenmill.run_folder.evidence.last_failure import note_failure
from tokenmill.run_folder.evidence.records import AttemptFailure
from tokenmill.run_folder.jobs.job import Task, cpu_seconds
from tokenmill.run_folder.ledger import JobFolder
from tokenmill.run_folder.quota.full import full_disk_error
from tokenmill.run_folder.task.document_watch import SearchStep


def record_end(
    folder: JobFolder, record: Mapping[str, Any], task: Task, outcome: str, error: BaseException | None
) -> None:
    """Rewrite the attempt's record with its outcome, its error, and the time and memory that it used."""
    used_seconds = cpu_seconds() - task.cpu_start + task.helper_cpu_seconds
    usage = {"cpu_seconds": used_seconds, "max_rss_bytes": peak_rss_bytes() + task.helper_rss_bytes}
    if isinstance(error, SearchStep):
        record_search_step(folder, {**record, **usage}, task.document_watch.search, error, has_died=False)
        return
    error_fields = {"error": "", "class": ""}
    if error is not None:
        failure = AttemptFailure.from_error(error, folder.redactor.text)
        error_fields = {**failure.to_json(), "class": error_class(error)}
    folder.write_attempt(
        {
            **record,
            **task.findings,
            "outcome": outcome,
            **error_fields,
            "ended": time.time(),
            "seconds": time.time() - record["started"],
            **usage,
        }
    )
    # A ``GangError`` is about the gang as a whole, so it is not noted as the failure of this rank.
    if error is not None and task.job.layout == "gang" and not isinstance(error, GangError):
        note_failure(folder.url, task.attempt, f"on rank {task.rank} ({task.host}): {failure.error_summary}")


@dataclass
class ErrorRecorder:
    """Records a rank's error at once, before the entry function runs its cleanup code.

    The record is overwritten when the attempt ends. In an array job, the error is only logged.
    """

    folder: JobFolder
    record: Mapping[str, Any]
    task: Task
    deadline: ExitStack = field(default_factory=ExitStack)
    """Holds the timer that ends the process if the cleanup after an error takes too long."""
    is_recorded: bool = False
    logged: list[str] = field(default_factory=list)
    """The message lines of the last logged error, kept to avoid logging that error twice."""

    def __call__(self, error: BaseException) -> None:
        """Log the error, and record it at once if the task is a rank of a gang."""
        self.log(error)
        if self.task.job.layout != "gang":
            return
        with suppress(OSError, TokenmillError):  # a failed write is retried when the attempt ends
            record_end(self.folder, self.record, self.task, "error", error)
            self.is_recorded = True
        if self.task.world_size > 1 and holds_nccl():
            self.deadline.enter_context(exit_after(MAX_CLEANUP_SECONDS, 1, "the cleanup after the error"))

    def log(self, error: BaseException) -> None:
        """Log an error with its traceback, unless it is in the log already."""
        message = traceback.format_exception_only(error)
        if message != self.logged:
            self.logged = message
            self.task.log.error("%s", "".join(traceback.format_exception(error)))

    def exit_on_hang(self, error: GangError, *, has_scheduler: bool) -> None:
        """Record a hang and exit the process: the entry's thread may be stuck in native code."""
        try:
            if not self.is_recorded:  # if an error is recorded, the hang is only its consequence
                record_end(self.folder, self.record, self.task, "error", error)
            # On a cluster a node may be at fault, which the supervisor or the driver decides.
            if not has_scheduler:
                self.folder.quarantine_if_due(self.task.shard.index)
        finally:
            os._exit(1)


def explain_error(folder: JobFolder, task: Task, error: Exception) -> Exception:
    """Return an entry's error as users should see it, with a fix for a full disk or a missing package."""
    explained = full_disk_error(error, folder.run_url) or error
    if isinstance(explained, ModuleNotFoundError) and explained.name:
        explained = values.missing_package(explained.name, task.job.entry)
    if isinstance(explained, TokenmillError):
        explained.scope_fix(FixScope(job=task.job.name))
    return explained


def find_winner(folder: JobFolder, task: Task) -> str:
    """Return the name of the attempt that committed the task's shard.

    Returns an empty string if the shard is not committed, or if its record cannot be read.
    """
    try:
        return str(folder.committed(task.shard.index)["attempt"])
    except (TokenmillError, OSError):
        return ""


def discard_outputs(folder: JobFolder, task: Task, error: BaseException | None) -> None:
    """Delete the output files of an attempt that will not be committed.

    The files are kept if a commit record may still refer to them: on object stores without exclusive
    creation, and after a store failed to confirm that it wrote the record. ``tokenmill gc`` removes such
    files later.
    """
    if isinstance(error, StorageError) and not storage.is_local(folder.url):
        return
    with suppress(StorageError):  # do not mask the attempt's own error
        if not storage.is_exclusive(folder.url):
            return
        for output in task.outputs:
            # An output without the attempt's name was adopted from the job's saved progress, and must stay.
            if task.attempt in output["path"]:
                storage.remove(folder.at(output["path"]))
