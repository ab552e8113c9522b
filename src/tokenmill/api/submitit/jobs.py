"""The job objects that the submitit executor's ``submit`` returns.

A call is not a SLURM job, so sacct does not know it. Its state is read from files in the executor's folder
instead, which also lets another program reopen the job.
"""

import contextlib
import os
import time
from collections.abc import Sequence
from pathlib import Path
from typing import TypeVar

import submitit
from submitit.core.utils import JobPaths
from submitit.slurm.slurm import SlurmInfoWatcher

from tokenmill.api.submitit.groups import JOB_IDS, MAX_QUEUEING_SECONDS
from tokenmill.errors import TokenmillError
from tokenmill.mapping.submitit.job_files import CANCEL, FINAL_STATES, PREEMPT, TIMEOUT, JobFiles

Result = TypeVar("Result")
RUN_POLL_SECONDS = 30.0
_polls: dict[str, tuple[float, str, str]] = {}
"""For each run folder: the time of its last poll, and the end states of the last two polls."""


class _FileWatcher(SlurmInfoWatcher):
    """Reads a call's state from its files, or from its run if that has ended without finishing it."""

    def __init__(self, files: JobFiles, log: Path) -> None:
        super().__init__()
        self._log = log
        self._files = files

    def update(self) -> None:
        """Do nothing, since nothing is cached and sacct does not know the call."""

    def get_info(self, job_id: str, mode: str = "standard") -> dict[str, str]:
        info = self._files.read_info()
        if info["State"] in FINAL_STATES or "Run" not in info or mode == "cache":
            return info
        is_overdue = time.time() > float(info.get("Submit", "inf")) + MAX_QUEUEING_SECONDS
        if is_overdue and not os.path.exists(info["Run"]):
            return info | {"State": "FAILED", "Reason": "its program was killed before it queued the call"}
        end = _find_end(info["Run"])
        if end == "FAILED" and not self._log.exists():
            # submitit shows this log in the error of result(). A colleague may not be allowed to write it.
            with contextlib.suppress(OSError):
                self._log.write_text(f"the job never started; see: tokenmill status {info['Run']}\n")
        return info | {"State": end or info["State"]}


def _find_end(run_dir: str) -> str:
    """Return the final state for the calls that an ended run left unfinished, or empty while it continues.

    Two polls in a row must agree, since a network file system may show a call's last files late.
    """
    polled_at, last_state, previous_state = _polls.setdefault(run_dir, (time.monotonic(), "", ""))
    if time.monotonic() - polled_at >= RUN_POLL_SECONDS and os.path.exists(f"{run_dir}/{JOB_IDS}"):
        previous_state = last_state
        last_state = _poll_run(run_dir)
        _polls[run_dir] = (time.monotonic(), last_state, previous_state)
    return last_state if last_state == previous_state else ""


def _poll_run(run_dir: str) -> str:
    """Return the state for a run's unfinished calls if the run has ended, or else an empty string."""
    from tokenmill.backends.queues import recipe_status

    [status] = recipe_status(run_dir)
    if status.state == "cancelled":
        return "CANCELLED"
    if status.state in ("complete", "failed", "stopped") and status.activity not in ("running", "queued"):
        return "FAILED"
    return ""


class PooledJob(submitit.SlurmJob[Result]):
    """A submitit job for one call in a run. ``get_info()`` has the run folder under the key ``Run``."""

    def __init__(self, folder: Path | str, job_id: str, tasks: Sequence[int] = (0,)) -> None:
        self._folder = str(Path(folder).expanduser().absolute())
        self._files = JobFiles(self._folder, job_id)
        self._is_pooled = bool(self._files.read("state.json"))  # False for a job of plain submitit
        if self._is_pooled:
            self.watcher = _FileWatcher(self._files, JobPaths(self._folder, job_id).stderr)
        super().__init__(folder, job_id, tasks)

    def cancel(self, check: bool = True) -> None:
        """Cancel this call, and also its run if all other calls have ended.

        With ``check``, an error in cancelling the run is raised.
        """
        from tokenmill.operations.cancel import cancel

        if not self._is_pooled:
            super().cancel(check)
            return
        if self._files.has_ended():
            return
        self._files.write("request", CANCEL)
        listing = Path(self._files.read_info()["Run"], JOB_IDS)
        if not listing.exists():
            return
        # Users usually cancel in order, so checking from the last call finds an unfinished one soonest.
        job_ids = reversed(listing.read_text(encoding="utf-8").split())
        if all(JobFiles(self._folder, job_id).has_ended() for job_id in job_ids):
            try:
                cancel(str(listing.parent))
            except TokenmillError:
                if check:
                    raise

    def _interrupt(self, timeout: bool = False) -> None:
        """Simulate a preemption or a timeout of this call alone, to test its checkpointing."""
        if not self._is_pooled:
            super()._interrupt(timeout)
        elif not self._files.has_ended():
            self._files.write("request", f"{TIMEOUT if timeout else PREEMPT} {time.time_ns()}")
