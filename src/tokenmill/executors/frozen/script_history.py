"""The history of a run's script jobs: which files they ran with, and during which periods.

``script_code`` uses this history to distinguish a script's outputs from its code. A file that was written
while the script ran is probably an output.
"""

import os
from collections.abc import Mapping
from dataclasses import dataclass, field

from tokenmill import storage
from tokenmill.run_folder.changes import find_time_of_modules, read_changed_in_job, read_last_modules
from tokenmill.run_folder.files.paths import is_job, list_folder_names, locate_job_folder
from tokenmill.run_folder.jobs.job import Job
from tokenmill.run_folder.ledger import JobFolder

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
    """The file digests with which the job last ran, by path relative to its working directory."""
    recorded_at: float = 0.0
    """Unix time at which the job's first digests were recorded."""
    command: tuple[str, ...] = ()
    """The command that ran with the ``recorded`` files."""
    last_periods: tuple[Period, ...] = ()
    """The periods of the attempts that ran with the ``recorded`` files."""
    periods: tuple[Period, ...] = ()
    """The periods of all script attempts in the run, since one script may write the config of the next."""
    changed_in_job: frozenset[str] = frozenset()
    """The recorded files that changed during ``last_periods``, even if their timestamps no longer show it."""
    site_file: str = ""
    """The path of the run's site file, which may lie in the project but is no config of the script."""
    is_finished: bool = False
    """Whether the job has finished with its present config, so that it does not run again."""


class RunHistory:
    """The attempts of a run's script jobs, read from all job folders, including those of earlier code."""

    def __init__(self, run_url: str) -> None:
        self._folders: list[tuple[JobFolder, list[Period]]] = []
        if not run_url:
            return
        for folder_name in list_folder_names(run_url):
            folder = JobFolder(locate_job_folder(run_url, folder_name))
            if is_job(folder.url) and folder.job.kind.role == "script":
                self._folders.append((folder, read_periods(folder)))

    def describe_job(self, job: Job) -> ScriptHistory:
        """Return the history of one script job."""
        started = [(folder, periods) for folder, periods in self._folders if periods]
        job_versions = [(folder, periods) for folder, periods in started if folder.job.name == job.name]
        if not job_versions:
            return ScriptHistory()
        # A job has a folder for each version of its command and code. Use the one that started last.
        last, last_periods = max(job_versions, key=lambda pair: max(period.start for period in pair[1]))
        return ScriptHistory(
            recorded=read_last_modules(last),
            recorded_at=find_time_of_modules(last),
            command=tuple(last.job.config["command"]),
            last_periods=tuple(last_periods),
            periods=tuple(period for _, periods in started for period in periods),
            changed_in_job=read_changed_in_job(last),
            site_file=_read_site_file(last.run_url),
            is_finished=_is_same_execution(last.job, job) and last.manifest() is not None,
        )


def _read_site_file(run_url: str) -> str:
    url = storage.join(run_url, "placement.json")
    site = storage.read_json(url).get("site") if storage.exists(url) else ""
    return os.path.realpath(site) if site else ""


def _is_same_execution(first: Job, second: Job) -> bool:
    has_same_command = list(first.config["command"]) == list(second.config["command"])
    return has_same_command and first.config.get("repetition", 0) == second.config.get("repetition", 0)


def is_written_by_run(run_url: str, path: str) -> bool:
    """Return whether a file was last written while any job of a run was running."""
    status = os.stat(path)
    urls = (locate_job_folder(run_url, name) for name in list_folder_names(run_url))
    periods = (period for url in urls if is_job(url) for period in read_periods(JobFolder(url)))
    return any(period.has_written(status) for period in periods)


def read_periods(folder: JobFolder) -> list[Period]:
    """Return the periods in which a job's attempts ran.

    Only the records of rank 0 are read, since rank 0 ends after the commands of all ranks.
    """
    offset = _measure_clock_offset(folder)
    periods = []
    for record in folder.read_first_ranks():
        end = record.ended
        if end is None:
            heartbeat_at = folder.heartbeat_at(record.launch, record.task or 0)
            end = max(record.started, heartbeat_at or 0.0) + _SILENT_SECONDS
        # Widen the period by the clock offset, since file times may come from either clock.
        periods.append(Period(record.started + min(offset, 0.0), end + max(offset, 0.0)))
    return periods


def _measure_clock_offset(folder: JobFolder) -> float:
    """Return the seconds by which the file server's clock is ahead of the node's; 0 if that is unknown."""
    written_at = storage.written_at(folder.done_url(0))
    if written_at is None:
        return 0.0
    offset = written_at - float(folder.committed(0).get("ended", written_at))
    return offset if abs(offset) <= _MAX_CLOCK_OFFSET_SECONDS else 0.0
