"""Add ``--time-min`` to a driver's jobs, so that they can still start before a maintenance.

``maintenance`` explains how the minimum is chosen. This module applies it both to new batch scripts and to
jobs that are already queued. ``RunPolicy`` keeps one ``JobShortener`` per cluster.
"""

import math
import time
from collections.abc import Sequence

from tokenmill import storage
from tokenmill.backends.slurm.cluster.limits import ClusterFacts
from tokenmill.backends.slurm.cluster.user_limits import seconds_of
from tokenmill.backends.slurm.commands.headers import read_headers
from tokenmill.backends.slurm.policy.maintenance import (
    Reservations,
    choose_minutes,
    find_min_seconds,
    record_min_seconds,
)
from tokenmill.backends.slurm.scripts.script import LaunchChunk, header_line
from tokenmill.executors.launch import Launch
from tokenmill.executors.sites.site import Site
from tokenmill.executors.stop import TIME_MIN_JSON
from tokenmill.executors.waiting.submissions import QueueAnswer, QueuedJob

_CHECK_POLLS = 6
"""Number of driver polls between two checks of the reservations."""
_MIN_CHECK_SECONDS = 5.0


class JobShortener:
    """Shortens one driver's jobs to fit before the maintenance reservations of one cluster."""

    def __init__(self, site: Site, cluster: ClusterFacts) -> None:
        self._site = site
        self._cluster = cluster
        self._period_seconds = max(_MIN_CHECK_SECONDS, _CHECK_POLLS * site.poll_seconds)
        self._reservations: Reservations | None = None
        self._read_at = -math.inf
        self._updated_at = -math.inf

    def _read_reservations(self) -> Reservations:
        if self._reservations is None or time.monotonic() > self._read_at + self._period_seconds:
            self._reservations = Reservations(self._cluster)
            self._read_at = time.monotonic()
        return self._reservations

    def with_minimum(self, script: str, min_seconds: float) -> str:
        """Add ``--time-min`` to a script if a reservation begins within its time limit.

        The script is unchanged if ``min_seconds`` is 0 or does not fit before the reservation, if the site
        disables shortening, or if the script already has a minimum or uses a reservation itself.
        """
        flags = read_headers(script)[0]
        may_shorten = "time" in flags and "time-min" not in flags and not flags["reservation"]
        if not (min_seconds and self._site.shorten_jobs and may_shorten and self._cluster.partitions):
            return script
        free_seconds = self._read_reservations().count_free_seconds(flags["partition"])
        minutes = choose_minutes(seconds_of(flags["time"]), min_seconds, free_seconds)
        if not minutes:
            return script
        time_line = header_line("time", flags["time"]) + "\n"
        return script.replace(time_line, f"{time_line}{header_line('time-min', minutes)}\n", 1)

    def shorten(self, script: str, launch: Launch, chunk: LaunchChunk) -> str:
        """Add ``--time-min`` to the script of one ``sbatch`` call if a reservation is in its way.

        Later segments of a gang job are unchanged, and get their minimum when their turn comes.
        """
        return script if chunk.segment else self.with_minimum(script, find_min_seconds(launch, self._site))

    def record(self, script: str, launch: Launch) -> None:
        """Record a launch's minimum time before submission, if it may get a shorter time limit."""
        if "time-min" in read_headers(script)[0] or launch.asked.segments > 1:
            record_min_seconds(launch.url, find_min_seconds(launch, self._site))

    def update(self, launches: Sequence[Launch], queue: QueueAnswer) -> None:
        """Adapt the minimum times of pending jobs to the current reservations, once every few polls."""
        if time.monotonic() < self._updated_at + self._period_seconds:
            return
        min_seconds_by_name: dict[str, float] = {}
        for launch in launches:
            jobs = queue.jobs(launch.token) or ()
            pending = [job for job in jobs if job.state == "PENDING" and job.reason != "Dependency"]
            if not pending:
                continue
            self._updated_at = time.monotonic()
            min_seconds = find_min_seconds(launch, self._site)
            if min_seconds and self._is_affected(launch, pending[0]):
                record_min_seconds(launch.url, min_seconds)
                min_seconds_by_name |= {job.name: min_seconds for job in pending}
        if min_seconds_by_name:
            self._read_reservations().update_pending(min_seconds_by_name)

    def _is_affected(self, launch: Launch, job: QueuedJob) -> bool:
        """Return whether a pending job's minimum time may need to be set, changed or removed."""
        if "maintenance" in job.reason:
            return True
        if not self._cluster.partitions:
            return False
        if storage.exists(storage.join(launch.url, TIME_MIN_JSON)):  # the reservation may be gone
            return True
        seconds = float(launch.folder.intent(launch.token).get("time_seconds", 0))
        return self._read_reservations().count_free_seconds(job.partition) < seconds
