"""The supervisor's watch over the run's driver, which dies with a login host or with the user's terminal.

Nothing would then submit the next segment or report the run's end. So the supervisor submits a controller job
as a substitute, which gives way to the next driver that a user starts.
"""

import logging
import shlex
import subprocess
import sys
import time
from collections.abc import Callable, Mapping
from typing import Any

from tokenmill.executors.control.driver_lock import abandoned_lock, mark_substitute
from tokenmill.executors.events import Event, record_event

__all__ = ["DriverWatch"]

LOST_SECONDS = 30.0
"""Time for which a heartbeat must stay expired; after a storage outage a living driver renews it sooner."""
_log = logging.getLogger("tokenmill.worker")


class DriverWatch:
    """Replaces a driver that has died, once for each driver; ``clock`` must be monotonic."""

    def __init__(self, run_url: str, clock: Callable[[], float] = time.monotonic) -> None:
        self._run_url = run_url
        self._clock = clock
        self._heartbeat: Mapping[str, Any] | None = None
        self._since = 0.0
        self._replaced_epoch = 0
        self._submitter: tuple[subprocess.Popen[bytes], Mapping[str, Any]] | None = None
        self._unrecorded: Event | None = None

    def reset(self) -> None:
        """Begin the observation anew, since an outage of the storage has stopped every heartbeat."""
        self._heartbeat = None

    def poll(self) -> None:
        """Check the driver without waiting for SLURM; raises if the run folder is away."""
        if self._submitter is not None:
            process, driver = self._submitter
            if process.poll() is None:
                return
            self._submitter = None
            self._unrecorded = self._event(driver, has_substitute=process.returncode == 0)
            _log.warning("%s", self._unrecorded.text)
        if self._unrecorded is not None and record_event(self._run_url, self._unrecorded):
            self._unrecorded = None
        if driver_to_replace := self._find_lost_driver():
            is_first = mark_substitute(self._run_url)
            self._replaced_epoch = driver_to_replace["epoch"]
            if not is_first:
                return
            command = [sys.executable, "-m", "tokenmill.cli", "drive", self._run_url]
            command += ["--controller", "job", "--detach"]
            self._submitter = subprocess.Popen(command, stdin=subprocess.DEVNULL), driver_to_replace

    def _find_lost_driver(self) -> Mapping[str, Any] | None:
        driver = abandoned_lock(self._run_url)
        if driver != self._heartbeat:
            self._heartbeat = driver
            self._since = self._clock()
        # A controller has a standby of its own.
        if driver is None or driver.get("is_controller", True) or driver["epoch"] == self._replaced_epoch:
            return None
        return driver if self._clock() - self._since >= LOST_SECONDS else None

    def _event(self, driver: Mapping[str, Any], *, has_substitute: bool) -> Event:
        resume = f"tokenmill resume {shlex.quote(self._run_url)}"
        outlook = (
            f"A controller job takes over; `{resume}` brings the driver back to a terminal."
            if has_substitute
            else "No controller job could be submitted from the gang's node, so the run ends with the jobs "
            f"that are queued now. Type `{resume} --controller job`."
        )
        return Event(
            kind="driver_lost",
            text=f"The run's driver, process {driver['pid']} on {driver['host']}, has died. {outlook}",
            key=f"driver {driver['epoch']} {has_substitute}",
            details={"host": driver["host"], "has_substitute": has_substitute},
        )
