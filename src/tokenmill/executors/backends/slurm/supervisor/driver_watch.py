"""The supervisor's watch over the run's driver, without which nothing submits the next segment.

A driver dies with a login host or with the user's terminal. A controller can die before it has a standby, as
when it starts on a full disk. In both cases the supervisor submits a controller job. One that stands in for a
driver in a terminal gives way to the next driver that a user starts.
"""

import contextlib
import logging
import shlex
import subprocess
import sys
import time
from collections.abc import Callable, Mapping, Sequence
from typing import Any

from tokenmill.environment import variable
from tokenmill.executors.backends.slurm.queue_view import QueuedJob, controllers_of
from tokenmill.executors.control.driver_lock import abandoned_lock, mark_substitute, newest_claim
from tokenmill.executors.events import Event, record_event
from tokenmill.executors.run_state import driver_of, folders_of, queue_of, read_run

__all__ = ["DriverWatch"]

LOST_SECONDS = 30.0
"""Time for which a driver must stay away; after a storage outage a living one renews its heartbeat sooner."""
_QUEUE_SECONDS = 300.0
"""Time between two queries for the controller of a run that has no driver, such as a detached one."""
_MEMORY_SECONDS = 3600.0
"""Each controller that was submitted within this time doubles the wait for the next."""
_SUBMIT_SECONDS = 30.0
_log = logging.getLogger("tokenmill.worker")


def _is_own_job_ending(listed: Mapping[str, Sequence[QueuedJob]]) -> bool:
    """Whether SLURM is ending this supervisor's job. After ``scancel --me`` the run must not come back."""
    own_id = variable("SLURM_JOB_ID")
    ending = (job for jobs in listed.values() for job in jobs if job.is_ending)
    return any(job.job_id.partition("+")[0] == own_id for job in ending)


class DriverWatch:
    """Submits a controller if the run has lost its driver; ``clock`` must be monotonic."""

    def __init__(self, run_url: str, clock: Callable[[], float] = time.monotonic) -> None:
        self._run_url = run_url
        self._clock = clock
        self._missing: Mapping[str, Any] | None = None
        self._due = 0.0
        self._submitted_at: list[float] = []
        self._submitter: tuple[subprocess.Popen[bytes], Mapping[str, Any]] | None = None
        self._unrecorded: Event | None = None
        self._yielded_epoch = 0

    def reset(self) -> None:
        """Begin the observation anew, since an outage of the storage has stopped every heartbeat."""
        self._missing = None

    def poll(self) -> None:
        """Check the driver without waiting for a submission; raises if the run folder is away."""
        self._collect()
        driver = self._find_missing_driver()
        if driver != self._missing:
            self._missing = driver
            self._postpone()
        elif driver is not None and self._submitter is None and self._clock() >= self._due:
            self._replace(driver)

    def finish(self) -> None:
        """Replace a missing driver at once, since nothing watches afterwards; raises as ``poll``."""
        self._collect()
        driver = self._find_missing_driver()
        if driver is not None and driver == self._missing and self._submitter is None:
            self._replace(driver)
        if self._submitter is not None:
            with contextlib.suppress(subprocess.TimeoutExpired):
                self._submitter[0].wait(_SUBMIT_SECONDS)
        self._collect()

    def _find_missing_driver(self) -> Mapping[str, Any] | None:
        """Return the last driver if none works now, unless a user has ended it in a terminal."""
        if driver_of(self._run_url) is not None:
            return None
        if heartbeat := abandoned_lock(self._run_url):
            return heartbeat
        claim = newest_claim(self._run_url)
        is_unattended = claim.get("is_controller") or claim.get("is_brief")
        return claim if is_unattended and controllers_of(self._run_url) else None

    def _postpone(self) -> None:
        now = self._clock()
        num_recent = sum(now - submitted < _MEMORY_SECONDS for submitted in self._submitted_at)
        self._due = now + LOST_SECONDS * 2**num_recent

    def _replace(self, driver: Mapping[str, Any]) -> None:
        """Start the submission of a controller, unless the run has one or needs none."""
        self._postpone()
        if not self._needs_driver():
            return
        queue = queue_of(self._run_url)
        if queue.listed is None or _is_own_job_ending(queue.listed):
            return
        if queue.has_controller():
            self._due = self._clock() + (LOST_SECONDS if self._submitted_at else _QUEUE_SECONDS)
            return
        is_in_terminal = not (driver.get("is_controller") or driver.get("is_brief"))
        if is_in_terminal and driver["epoch"] != self._yielded_epoch:
            self._yielded_epoch = driver["epoch"]
            if not mark_substitute(self._run_url):  # another gang has the first try
                return
        self._submitted_at.append(self._clock())
        self._postpone()
        command = [sys.executable, "-m", "tokenmill.cli", "drive", self._run_url]
        command += ["--controller", "job", "--detach"]
        self._submitter = subprocess.Popen(command, stdin=subprocess.DEVNULL), driver

    def _needs_driver(self) -> bool:
        """Return whether a job can still run, or a driver has died before it could report a failure.

        A controller ends as soon as no job can run, which may be before the last gang has left its nodes.
        """
        has_died = abandoned_lock(self._run_url) is not None
        folders = folders_of(self._run_url)
        blocked: set[str] = set()
        for row in read_run(self._run_url)["jobs"]:
            folder = folders[row["name"]]
            if folder.manifest() is not None:
                continue
            if folder.is_cancelled() or (
                not has_died and (folder.quarantined() or blocked & set(row["parents"]))
            ):
                blocked.add(row["name"])
            else:
                return True
        return False

    def _collect(self) -> None:
        """Record the alert once the submission has ended."""
        if self._submitter is not None and (code := self._submitter[0].poll()) is not None:
            self._unrecorded = self._event(self._submitter[1], has_substitute=code == 0)
            self._submitter = None
            _log.warning("%s", self._unrecorded.text)
        if self._unrecorded is not None and record_event(self._run_url, self._unrecorded):
            self._unrecorded = None

    def _event(self, driver: Mapping[str, Any], *, has_substitute: bool) -> Event:
        resume = f"tokenmill resume {shlex.quote(self._run_url)}"
        if driver.get("is_controller") or driver.get("is_brief"):
            loss = "The run's controller has left the queue without a successor."
            outlook = "A new controller job takes over."
        else:
            loss = f"The run's driver, process {driver['pid']} on {driver['host']}, has died."
            outlook = f"A controller job takes over; `{resume}` brings the driver back to a terminal."
        if not has_substitute:
            outlook = (
                "No controller job could be submitted from the gang's node, so the run ends with the jobs "
                f"that are queued now. Type `{resume} --controller job`."
            )
        return Event(
            kind="driver_lost",
            text=f"{loss} {outlook}",
            key=f"driver {driver['epoch']} {has_substitute}",
            details={"host": driver["host"], "has_substitute": has_substitute},
        )
