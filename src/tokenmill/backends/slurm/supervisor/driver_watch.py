"""Replace a run's driver if it dies while a gang job is running.

The driver is the process that submits a run's jobs, so without it nothing would submit the job's next
segment. A driver in a terminal dies with its login node or terminal. A controller (a driver that runs as a
SLURM job) can die before it has queued a standby, for example on a full disk. In both cases, the gang job's
supervisor submits a new controller. If that replaces a terminal driver, it gives way to the next driver that
the user starts.

Several gang jobs may notice the loss. Only the one that creates the next numbered claim file, such as
``replacements/000002.json``, submits a controller.
"""

import contextlib
import logging
import os
import shlex
import subprocess
import time
from collections.abc import Callable, Mapping, Sequence
from typing import Any

from tokenmill import storage
from tokenmill.backends.slurm.commands.queue_access import SlurmQueue
from tokenmill.base.child_python import python_command
from tokenmill.base.environment import variable
from tokenmill.executors.control.driver_lock import abandoned_lock, mark_substitute, newest_claim
from tokenmill.executors.control.trust import TRUST_OPTION
from tokenmill.executors.waiting.submissions import QueuedJob, controllers_of, list_open_submissions
from tokenmill.run_folder.files.events import Event, record_event
from tokenmill.run_folder.reading import driver_of, folders_of, read_run

LOST_SECONDS = 30.0
"""Time that a driver must be missing before it is replaced.

After a storage outage, a live driver renews its heartbeat sooner than this.
"""
MAX_REPLACEMENTS = 10
"""Maximum number of replacement controllers per run and day. Beyond that, a person has to step in."""
_DAY_SECONDS = 24 * 3600.0
_CLAIM_SECONDS = 60.0
"""Time that another gang job gets to submit its controller after making a claim."""
_QUEUE_SECONDS = 300.0
"""Time between two checks that a run without a running driver still has a controller queued.

Once this job has submitted a replacement, ``LOST_SECONDS`` applies instead.
"""
_BACKOFF_WINDOW_SECONDS = 3600.0
"""Each controller that was submitted within this period doubles the delay before the next one."""
_SUBMIT_SECONDS = 30.0
_log = logging.getLogger("tokenmill.worker")


def _is_own_job_ending(listed: Mapping[str, Sequence[QueuedJob]]) -> bool:
    """Return whether SLURM is ending this supervisor's own job.

    In that case no controller may be submitted: after ``scancel --me``, the run must not come back.
    """
    own_id = variable("SLURM_JOB_ID")
    ending = (job for jobs in listed.values() for job in jobs if job.is_ending)
    return any(job.job_id.partition("+")[0] == own_id for job in ending)


def _is_unattended(driver: Mapping[str, Any]) -> bool:
    """Return whether a driver's record is that of a controller, or of a driver that submits and detaches."""
    return bool(driver.get("is_controller") or driver.get("is_brief"))


class DriverWatch:
    """Submits a controller job if the run has lost its driver. ``clock`` must be monotonic."""

    def __init__(self, run_url: str, clock: Callable[[], float] = time.monotonic) -> None:
        self._run_url = run_url
        self._clock = clock
        self._missing_driver: Mapping[str, Any] | None = None  # the record of the driver that is missing
        self._replace_after = 0.0  # the earliest time to replace it
        self._submitted_at: list[float] = []
        # The running command that submits a controller, and the driver that it replaces.
        self._submitter: tuple[subprocess.Popen[bytes], Mapping[str, Any]] | None = None
        self._unrecorded_event: Event | None = None  # an alert that could not be written yet
        self._own_claim = 0  # the number of this job's latest claim file, or 0

    def reset(self) -> None:
        """Forget that the driver is missing, since a storage outage stops every heartbeat."""
        self._missing_driver = None

    def poll(self) -> None:
        """Check on the driver, and start replacing it if it has been missing for long enough.

        This does not wait for the submission. It raises if the run folder is unavailable.
        """
        self._record_submission_result()
        driver = self._find_missing_driver()
        # A change, such as a newly missing driver, restarts the waiting period.
        if driver != self._missing_driver:
            self._missing_driver = driver
            self._postpone()
        elif driver is not None and self._submitter is None and self._clock() >= self._replace_after:
            self._replace(driver)

    def finish(self) -> None:
        """Replace a missing driver without further delay, because the supervisor is about to exit.

        This raises if the run folder is unavailable.
        """
        self._record_submission_result()
        driver = self._find_missing_driver()
        if driver is not None and driver == self._missing_driver and self._submitter is None:
            self._replace(driver)
        if self._submitter is not None:
            with contextlib.suppress(subprocess.TimeoutExpired):
                self._submitter[0].wait(_SUBMIT_SECONDS)
        self._record_submission_result()

    def _find_missing_driver(self) -> Mapping[str, Any] | None:
        """Return the record of the last driver if the run has no running driver.

        Returns None if a driver is running, or if the user has deliberately ended one in a terminal.
        """
        if driver_of(self._run_url) is not None:
            return None
        if heartbeat := abandoned_lock(self._run_url):
            return heartbeat
        claim = newest_claim(self._run_url)
        return claim if _is_unattended(claim) and controllers_of(self._run_url) else None

    def _postpone(self) -> None:
        """Restart the waiting period, which doubles with each recently submitted controller."""
        now = self._clock()
        num_recent = sum(now - submitted < _BACKOFF_WINDOW_SECONDS for submitted in self._submitted_at)
        self._replace_after = now + LOST_SECONDS * 2**num_recent

    def _replace(self, driver: Mapping[str, Any]) -> None:
        """Start submitting a controller, unless the run already has one or needs none."""
        self._postpone()
        if not self._needs_driver():
            return
        # Claims are read before the queue, so that a submission in between makes this gang's claim fail.
        names = storage.list_names(storage.join(self._run_url, "replacements"))
        newest_claim_number = max((int(name.removesuffix(".json")) for name in names), default=0)
        if newest_claim_number != self._own_claim and self._is_claim_recent(
            newest_claim_number, _CLAIM_SECONDS
        ):
            return
        queue = SlurmQueue().view_queue(lambda: list_open_submissions(self._run_url))
        if queue.listed is None or _is_own_job_ending(queue.listed):
            return
        if queue.has_controller():
            self._replace_after = self._clock() + (LOST_SECONDS if self._submitted_at else _QUEUE_SECONDS)
            return
        if not self._claim(newest_claim_number + 1, driver):
            return
        if not _is_unattended(driver):  # the new controller gives way to the user's next driver
            mark_substitute(self._run_url)
        self._submitted_at.append(self._clock())
        self._postpone()
        command = python_command("-m", "tokenmill.cli", "drive", self._run_url, "--quiet")
        command += ["--controller", "job", "--detach", TRUST_OPTION]  # this job runs the run's code already
        self._submitter = subprocess.Popen(command, stdin=subprocess.DEVNULL), driver

    def _claim(self, number: int, driver: Mapping[str, Any]) -> bool:
        """Try to claim replacement ``number``, and return whether this job may submit a controller.

        At the daily limit, this records an alert and returns False.
        """
        if self._is_claim_recent(number - MAX_REPLACEMENTS, _DAY_SECONDS):
            text = (
                f"The run has no driver after {MAX_REPLACEMENTS} tries to replace it, the daily limit. "
                f"Find the cause in the logs in {storage.join(self._run_url, 'controllers')}, then type "
                f"`tokenmill resume {shlex.quote(self._run_url)} --controller job`."
            )
            details = {"host": driver["host"], "has_substitute": False}
            key = f"driver {driver['epoch']} limit"
            record_event(self._run_url, Event(kind="driver_lost", text=text, key=key, details=details))
            return False
        claim = {"epoch": driver["epoch"], "token": os.urandom(4).hex()}
        if not storage.publish_once(self._claim_url(number), storage.dump_json(claim)):
            return False
        self._own_claim = number
        return True

    def _claim_url(self, number: int) -> str:
        return storage.join(self._run_url, "replacements", f"{number:06d}.json")

    def _is_claim_recent(self, number: int, seconds: float) -> bool:
        age = storage.age_seconds(self._claim_url(number), self._run_url) if number > 0 else None
        return age is not None and age < seconds

    def _needs_driver(self) -> bool:
        """Return whether the run needs a driver: a job can still run, or a failure is unreported.

        A controller exits as soon as no job can run, which may be before the last gang job has left its
        nodes. That is no reason to replace it.
        """
        has_died = abandoned_lock(self._run_url) is not None
        folders = folders_of(self._run_url)
        # Jobs that cannot run: cancelled ones, quarantined ones and their dependents. If the driver has died,
        # the last two still need a driver to report the failure.
        blocked: set[str] = set()
        for row in read_run(self._run_url)["jobs"]:
            folder = folders[row["name"]]
            if folder.manifest() is not None:
                continue
            is_blocked = folder.is_cancelled() or (
                not has_died and (folder.quarantined() or blocked & set(row["parents"]))
            )
            if not is_blocked:
                return True
            blocked.add(row["name"])
        return False

    def _record_submission_result(self) -> None:
        """Record the alert about the lost driver once the submitting command has exited."""
        if self._submitter is not None:
            process, driver = self._submitter
            code = process.poll()
            if code is not None:
                self._unrecorded_event = self._build_loss_event(driver, has_substitute=code == 0)
                self._submitter = None
                _log.warning("%s", self._unrecorded_event.text)
        if self._unrecorded_event is not None and record_event(self._run_url, self._unrecorded_event):
            self._unrecorded_event = None

    def _build_loss_event(self, driver: Mapping[str, Any], *, has_substitute: bool) -> Event:
        resume = f"tokenmill resume {shlex.quote(self._run_url)}"
        if _is_unattended(driver):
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
