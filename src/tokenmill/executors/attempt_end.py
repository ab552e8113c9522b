"""Records how an attempt has ended. A gang records an error at once, since its cleanup may hang."""

import time
import traceback
from collections.abc import Mapping
from contextlib import ExitStack, suppress
from dataclasses import dataclass, field
from typing import Any

from tokenmill.base.system import peak_rss_bytes
from tokenmill.errors import GangError, TokenmillError
from tokenmill.executors.documents.attempts import record_search_step
from tokenmill.executors.gangs.ending import MAX_CLEANUP_SECONDS, exit_after, holds_nccl
from tokenmill.run_folder.evidence.failures import error_class
from tokenmill.run_folder.evidence.last_failure import note_failure
from tokenmill.run_folder.evidence.records import AttemptFailure
from tokenmill.run_folder.jobs.job import Task, cpu_seconds
from tokenmill.run_folder.ledger import JobFolder
from tokenmill.run_folder.task.document_watch import SearchStep

__all__: list[str] = []


def record_end(
    folder: JobFolder, record: Mapping[str, Any], task: Task, outcome: str, error: BaseException | None
) -> None:
    """Rewrite the attempt's record with its outcome, its error, and the time and memory that it used."""
    used_seconds = cpu_seconds() - task.cpu_start + task.helper_cpu_seconds
    usage = {"cpu_seconds": used_seconds, "max_rss_bytes": peak_rss_bytes() + task.helper_rss_bytes}
    if isinstance(error, SearchStep):
        record_search_step(folder, {**record, **usage}, task.document_watch.search, error, has_died=False)
        return
    ending = {"error": "", "class": ""}
    if error is not None:
        failure = AttemptFailure.from_error(error, folder.redactor.text)
        ending = {**failure.to_json(), "class": error_class(error)}
    folder.write_attempt(
        {
            **record,
            **task.findings,
            "outcome": outcome,
            **ending,
            "ended": time.time(),
            "seconds": time.time() - record["started"],
            **usage,
        }
    )
    if error is not None and task.job.layout == "gang" and not isinstance(error, GangError):
        note_failure(folder.url, task.attempt, f"on rank {task.rank} ({task.host}): {failure.error_summary}")


@dataclass
class ErrorRecorder:
    """Stores an error while the entry still cleans up; the attempt's end replaces the record."""

    folder: JobFolder
    record: Mapping[str, Any]
    task: Task
    deadline: ExitStack = field(default_factory=ExitStack)
    is_recorded: bool = False
    logged: list[str] = field(default_factory=list)

    def __call__(self, error: BaseException) -> None:
        self.log(error)
        if self.task.job.layout != "gang":
            return
        with suppress(OSError, TokenmillError):  # the attempt's end tries again, and reports that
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
