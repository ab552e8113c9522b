"""Detect problems that no task can report: a nearly full disk, or a stalled training job.

The alert relay runs these checks periodically. Every process that checks derives the same key for an event,
so the event is recorded only once. For the disk, the key holds the number of the *episode*, a period of low
disk space:

    <run>/alerts/low_disk/<n>.began, <n>.ended   mark the start and end of episode n

A training job has stalled if none of its files has changed for too long. That time is measured with file
times, which all come from one clock, or else with the observer's monotonic clock. The clocks of two hosts are
never compared.
"""

import contextlib
import os
import shlex
import time
from collections.abc import Callable, Sequence

from tokenmill import storage
from tokenmill.errors import TokenmillError
from tokenmill.executors.waiting.episodes import WaitEpisode
from tokenmill.operations.goodput import Attempt, AttemptHistory
from tokenmill.run_folder.files.events import Event
from tokenmill.run_folder.files.paths import has_manifest
from tokenmill.run_folder.files.training_status import training_status_url
from tokenmill.run_folder.ledger import JobFolder
from tokenmill.run_folder.reading import folders_of
from tokenmill.run_folder.reporting.units import duration, size

MIN_FREE_BYTES = 500_000_000
MIN_FREE_FILES = 1000
_NUM_CHECKPOINTS = 2
"""Checkpoints per unfinished training job that must fit. An old one is deleted only after a new save."""
_RECOVERY_FACTOR = 2
"""A low-disk episode ends when free space reaches this multiple of the needed space.

The margin is needed because free space swings by the size of a checkpoint at every save.
"""
_STALL_STEPS = 30
"""Minimum duration of a stall of a running attempt, in multiples of the mean step time.

This is more than the hang watchdog allows, so the watchdog acts first if it can.
"""
_STALL_LEASES = 10
"""Minimum duration of a stall between steps, in multiples of ``lease_seconds``."""
_WAIT_LEASES = 30
"""Minimum duration of a stall in the queue or at start-up, in multiples of ``lease_seconds``."""
_STALL_STARTS = 3
"""Minimum duration of a stall at start-up, in multiples of the longest earlier start-up."""


class RunChecks:
    """Checks one run for low disk space and stalled training jobs. ``clock`` must be monotonic."""

    def __init__(self, run_url: str, clock: Callable[[], float] = time.monotonic) -> None:
        self._run_url = run_url
        self._clock = clock
        self._histories: dict[str, AttemptHistory] = {}
        self._last_change: dict[str, tuple[object, float]] = {}
        self._is_low = False

    def find_events(self) -> list[Event]:
        """Return an event for each current problem.

        While a problem lasts, later calls return its event again, with the same key.

        Raises:
            TokenmillError, OSError: the run folder cannot be read.
        """
        folders = [
            folder
            for folder in folders_of(self._run_url).values()
            if not has_manifest(folder.url) and not folder.is_cancelled()
        ]
        events = []
        checkpoint_bytes = 0
        for folder in folders:
            attempts = self._histories.setdefault(folder.url, AttemptHistory(folder)).poll()
            if attempts and not folder.quarantined():
                checkpoint_bytes += max(
                    attempt.status.checkpoint_bytes for attempt in attempts if attempt.status
                )
                events.append(self._check_steps(folder, attempts))
        if folders and storage.is_local(self._run_url):
            events.append(self._check_disk(checkpoint_bytes))
        return [event for event in events if event is not None]

    def _check_disk(self, checkpoint_bytes: int) -> Event | None:
        """Return a ``low_disk`` event if the run's disk is short of bytes or of inodes."""
        disk = os.statvfs(storage.local_path(self._run_url))
        free_bytes = disk.f_bavail * disk.f_frsize
        needed_bytes = max(MIN_FREE_BYTES, _NUM_CHECKPOINTS * checkpoint_bytes)
        # Each ratio is the free amount divided by the needed amount. A file system that does not count blocks
        # or files reports a total of 0. Treat that as enough space.
        byte_ratio = free_bytes / needed_bytes if disk.f_blocks else _RECOVERY_FACTOR
        file_ratio = disk.f_favail / MIN_FREE_FILES if disk.f_files else _RECOVERY_FACTOR
        free_ratio = min(byte_ratio, file_ratio)
        episode = self._track_episode(is_low=free_ratio < 1, has_recovered=free_ratio >= _RECOVERY_FACTOR)
        if free_ratio >= 1:
            return None
        if byte_ratio >= 1:
            lack = f"room for {disk.f_favail:,} more files"
        elif needed_bytes > MIN_FREE_BYTES:
            lack = f"{size(free_bytes)} free, and the next checkpoints need {size(needed_bytes)}"
        else:
            lack = f"{size(free_bytes)} free"
        fix = f"tokenmill gc {shlex.quote(self._run_url)} --release"
        return Event(
            kind="low_disk",
            text=f"The disk of the run folder has only {lack}. Free space, for example with `{fix}`.",
            key=f"free-space-{episode}",
            details={"free_bytes": free_bytes, "needed_bytes": needed_bytes, "free_files": disk.f_favail},
        )

    def _track_episode(self, *, is_low: bool, has_recovered: bool) -> int:
        """Return the number of the current or next low-disk episode, and record its start or end."""
        folder = storage.join(self._run_url, "alerts", "low_disk")
        names = storage.list_names(folder)
        episode = sum(name.endswith(".ended") for name in names)
        self._is_low = self._is_low or is_low  # kept in memory too, since a full disk may refuse the mark
        with contextlib.suppress(TokenmillError, OSError):
            if is_low:
                storage.publish_once(storage.join(folder, f"{episode}.began"), b"", durable=False)
            elif has_recovered and (self._is_low or f"{episode}.began" in names):
                storage.publish_once(storage.join(folder, f"{episode}.ended"), b"", durable=False)
                self._is_low = False
        return episode

    def _check_steps(self, folder: JobFolder, attempts: Sequence[Attempt]) -> Event | None:
        """Return a ``stall`` event if a training job has made no progress for too long."""
        last_attempt = attempts[-1]
        status = next(attempt.status for attempt in reversed(attempts) if attempt.status)
        newest_launch = (folder.launch_order() or [last_attempt.launch])[-1]
        is_running = last_attempt.outcome == "running" and last_attempt.launch == newest_launch
        if last_attempt.outcome in ("done", "late", "stopped"):  # a wait after a planned stop is no fault
            return None
        # A write to any of these files counts as progress.
        progress_urls = [
            training_status_url(folder.url, status.attempt),
            folder.at("now.json"),  # long evaluations report their progress here
            folder.at("submissions", newest_launch, "intent.json"),
            folder.attempt_files.record_url(0, last_attempt.name, 0),
        ]
        job_state = (last_attempt.name, last_attempt.outcome, newest_launch, status.updated)
        seconds = self._silent_seconds(folder.url, progress_urls, job_state)
        if seconds < _stall_seconds(folder, attempts, is_running=is_running):
            return None
        if WaitEpisode(self._run_url, folder.job.name).is_suspended():  # a suspension has its own alert
            return None
        state = (
            f"attempt {last_attempt.name} has not reported an end"
            if is_running
            else f"attempt {last_attempt.name} failed, and the next one has not started"
        )
        name = folder.job.name
        fix = f"tokenmill explain {shlex.quote(self._run_url)} {shlex.quote(name)}"
        return Event(
            kind="stall",
            job=name,
            text=f"No progress for {duration(seconds)} after step {status.step:,}: {state}. See `{fix}`.",
            key=f"{'silent' if is_running else 'waiting'}-{last_attempt.name}-{status.step}",
            details={"attempt": last_attempt.name, "step": status.step, "seconds": round(seconds)},
        )

    def _silent_seconds(self, job_url: str, urls: Sequence[str], state: object) -> float:
        """Return the seconds since any of the files was last written, or ``state`` last changed."""
        write_times = [written for url in urls if (written := storage.written_at(url)) is not None]
        observation = (state, write_times)
        previous_observation, _ = self._last_change.get(job_url, (None, 0.0))
        if previous_observation != observation:
            self._last_change[job_url] = observation, self._clock()
        _, changed_at = self._last_change[job_url]
        observed_seconds = self._clock() - changed_at
        ages = [age for url in urls if (age := storage.age_seconds(url, self._run_url)) is not None]
        # Both values are lower bounds. File ages are too small while the server's clock cannot be read, as on
        # a full disk.
        return max(observed_seconds, min(ages, default=0.0))


def _stall_seconds(folder: JobFolder, attempts: Sequence[Attempt], *, is_running: bool) -> float:
    """Return the seconds without progress after which a training job counts as stalled."""
    resources = folder.job.resources
    wait_seconds = _WAIT_LEASES * resources.lease_seconds
    if not is_running:
        return wait_seconds
    last = attempts[-1]
    if last.status and last.step_seconds and last.status.step < last.status.num_steps:
        # The attempt is between two steps.
        min_seconds = max(_STALL_LEASES * resources.lease_seconds, resources.hang_seconds)
        return max(min_seconds, _STALL_STEPS * last.step_seconds)
    # The attempt is starting up, or has made its last step.
    longest_start = max(attempt.status.began - attempt.started for attempt in attempts if attempt.status)
    longest_step = max(attempt.step_seconds for attempt in attempts)
    return max(
        wait_seconds, resources.hang_seconds, _STALL_STARTS * longest_start, _STALL_STEPS * longest_step
    )
