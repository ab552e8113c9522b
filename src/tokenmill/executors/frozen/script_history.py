"""The facts by which a script's outputs are distinguished from its code: what it ran with, and when."""

import os
from collections.abc import Mapping
from dataclasses import dataclass, field

from tokenmill import storage
from tokenmill.run_folder.changes import read_last_modules
from tokenmill.run_folder.files.paths import is_job, list_folder_names, locate_job_folder, name_job
from tokenmill.run_folder.ledger import JobFolder

__all__: list[str] = []

_SILENT_SECONDS = 120.0
"""Time after its last heartbeat in which an attempt without a recorded end may still have written files."""
_MAX_CLOCK_OFFSET_SECONDS = 600.0
"""A larger difference between a record's time and its file's time means that the run was copied."""


@dataclass(frozen=True)
class Period:
    """The time in which an attempt ran, in Unix seconds."""

    start: float
    end: float

    def has_written(self, status: os.stat_result) -> bool:
        """Return whether a file was last written in this period. A copy may have its original's mtime."""
        return self.start <= status.st_mtime <= self.end or self.start <= status.st_ctime <= self.end


@dataclass(frozen=True, kw_only=True)
class ScriptHistory:
    """The earlier executions of a script job in its run."""

    recorded: Mapping[str, str] = field(default_factory=dict)
    """The digests with which the job last ran, by their paths from its working folder."""
    last_periods: tuple[Period, ...] = ()
    """The attempts that ran with these digests."""
    periods: tuple[Period, ...] = ()
    """The attempts of all scripts of the run, since one script may write the config of the next."""


def read_history(run_url: str, job_name: str) -> ScriptHistory:
    """Read the history of a script job from all job folders of its run, also those of earlier code."""
    periods: list[Period] = []
    own: list[tuple[JobFolder, list[Period]]] = []
    for folder_name in list_folder_names(run_url) if run_url else []:
        folder = JobFolder(locate_job_folder(run_url, folder_name))
        if not is_job(folder.url) or folder.job.kind.role != "script":
            continue
        of_folder = _read_periods(folder)
        periods += of_folder
        if of_folder and name_job(folder_name) == job_name:
            own.append((folder, of_folder))
    if not own:
        return ScriptHistory(periods=tuple(periods))
    last, last_periods = max(own, key=lambda pair: max(period.start for period in pair[1]))
    return ScriptHistory(
        recorded=read_last_modules(last), last_periods=tuple(last_periods), periods=tuple(periods)
    )


def _read_periods(folder: JobFolder) -> list[Period]:
    """Return the periods of a job's attempts. Rank 0 ends only after the commands of all ranks."""
    offset = _measure_clock_offset(folder)
    periods = []
    for record in folder.read_first_ranks():
        end = record.ended
        if end is None:
            heartbeat_at = folder.heartbeat_at(record.launch, record.task or 0)
            end = max(record.started, heartbeat_at or 0.0) + _SILENT_SECONDS
        periods.append(Period(record.started + min(offset, 0.0), end + max(offset, 0.0)))
    return periods


def _measure_clock_offset(folder: JobFolder) -> float:
    """Return the seconds by which the file server's clock is ahead of the node's; 0 if that is unknown."""
    written_at = storage.written_at(folder.done_url(0))
    if written_at is None:
        return 0.0
    offset = written_at - float(folder.committed(0).get("ended", written_at))
    return offset if abs(offset) <= _MAX_CLOCK_OFFSET_SECONDS else 0.0
