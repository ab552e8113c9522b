"""The driver's main loop, which calls ``tick`` repeatedly and pauses in between.

``run_recipe`` calls ``poll_until_done``. A tick polls the executor and the job folders once. The pause adapts
to how long a tick takes, and the loop waits out temporary outages of the run folder.
"""

import contextlib
import math
import time
from collections.abc import Callable, Mapping, Sequence, Set
from dataclasses import dataclass, field
from typing import Protocol

from tokenmill import storage
from tokenmill.errors import TokenmillError
from tokenmill.executors.adapter import ExecutorAdapter
from tokenmill.executors.control.background_reports import with_reports
from tokenmill.executors.control.code_updates import with_source_checks
from tokenmill.executors.control.outage import Outage
from tokenmill.executors.launch import Executor
from tokenmill.executors.run_state import JobStatus
from tokenmill.run_folder.jobs.job import Job

_MAX_PAUSE_SECONDS = 30.0
_PAUSE_FACTOR = 3.0
"""Length of the pause between two polls, as a multiple of the time that the last poll took.

Slow storage is thus polled less often. On an object store, one poll makes about a hundred requests.
"""
_LISTED_PER_SECOND = 3000
"""Number of shards in running jobs that add one second to the pause between progress reports."""
_REPORTED_JOBS_PER_SECOND = 25
"""Number of incomplete jobs that add one second to the pause between progress reports."""
_MAX_JOBS_PAUSE_SECONDS = 0.5
"""The longest pause between progress reports that the number of incomplete jobs alone can cause."""
_LAUNCH_PAUSE_SECONDS = 0.02
"""Pause before the next poll after a launch on this machine, where small jobs end quickly.

The pause grows by this amount for each second since the launch.
"""
_STORE_PAUSE_SECONDS = 2.0
"""Minimum pause for runs on an object store, where every poll costs money."""


@dataclass(frozen=True, kw_only=True)
class DriverScope:
    """The part of a run that a driver is responsible for, when several callers share the run."""

    epoch: int | None = None
    """Sequence number of the run's last driver when the caller built the recipe.

    The driver refuses to start if another driver has worked on the run since. None skips that check.
    """
    is_outdated: Callable[[], bool] | None = None
    """Returns whether the run has changed since the caller read it. Called while holding the lock."""
    partial_jobs: Mapping[str, Set[int]] = field(default_factory=dict)
    """For each job that the caller waits for only in part, the shards that it waits for."""
    kept_jobs: Mapping[str, Job] = field(default_factory=dict)
    """Jobs of the run that the recipe leaves out. They stay in its record, and are not polled."""
    protects_inputs: bool = True
    """Whether to record in other runs that this run reads them, so that they keep those results."""
    may_restart: bool = False
    """Whether the user has agreed that jobs start again if their stored work does not fit new work."""
    keeps_cancellations: bool = False
    """Whether cancelled jobs stay cancelled, because SLURM and not a user is repeating the command."""
    is_unusable: Callable[[JobStatus], bool] = lambda status: False
    """Returns whether the result of a complete job is so wrong that no other job may read it."""
    awaits_checkpoint: Callable[[], bool] = lambda: False
    """In a run that follows a training, returns whether the driver should stay for the next checkpoint."""


@dataclass(frozen=True)
class RunObserver:
    """An ``on_change`` callback for ``run_recipe`` that also carries a start hook and a scope.

    ``on_start`` is called once the run folder exists, before any launch.
    """

    on_start: Callable[[], None]
    on_change: Callable[[Sequence[JobStatus]], None]
    scope: DriverScope = field(default_factory=DriverScope)

    def __call__(self, statuses: Sequence[JobStatus]) -> None:
        """Forward the status of all jobs to ``on_change``."""
        self.on_change(statuses)


class _Driver(Protocol):
    """The part of ``driver.Driver`` that the loop uses."""

    executor: Executor
    launch_seconds: float

    def tick(self) -> bool: ...
    def statuses(self) -> list[JobStatus]: ...
    def recover(self) -> None: ...
    def has_gang_on_cluster(self) -> bool: ...
    def end_leftovers(self) -> None: ...
    def cancel(self) -> None: ...


def poll_until_done(
    driver: _Driver,
    run_url: str,
    on_change: Callable[[Sequence[JobStatus]], None],
    should_detach: Callable[[], bool] | None,
) -> None:
    """Tick until no work is left or ``should_detach`` returns True.

    The other arguments are described in ``run_recipe``.
    """
    if isinstance(on_change, RunObserver):
        on_change.on_start()
    try:
        is_finished = _poll(driver, run_url, on_change, should_detach)
        if is_finished and not driver.executor.queues:
            driver.end_leftovers()
    except BaseException:
        if not driver.executor.queues:  # a queue continues without its driver; processes do not
            driver.cancel()
        with contextlib.suppress(OSError, TokenmillError):  # a failed report must not hide the first error
            on_change(driver.statuses())
        raise
    finally:
        ExecutorAdapter(driver.executor).end_helpers()
    on_change(driver.statuses())


def _choose_report_pause(statuses: Sequence[JobStatus]) -> float:
    """Return the minimum seconds until the next progress report.

    A report checks each incomplete job and lists the shards of running jobs, so larger runs report less
    often.
    """
    num_shards = sum(status.num_shards or 0 for status in statuses if status.state == "running")
    num_open_jobs = sum(status.state != "complete" for status in statuses)
    pause_for_jobs = min(_MAX_JOBS_PAUSE_SECONDS, num_open_jobs / _REPORTED_JOBS_PER_SECOND)
    return min(_MAX_PAUSE_SECONDS, max(pause_for_jobs, num_shards // _LISTED_PER_SECOND))


def _poll(
    driver: _Driver,
    run_url: str,
    on_change: Callable[[Sequence[JobStatus]], None],
    should_detach: Callable[[], bool] | None,
) -> bool:
    """Run the polling loop. Return True when no work is left, or False to detach."""
    executor = driver.executor
    min_pause = max(executor.poll_seconds, 0.0 if storage.is_local(run_url) else _STORE_PAUSE_SECONDS)
    tick = with_reports(driver.tick, lambda: on_change(driver.statuses()), executor)
    tick = with_source_checks(tick, run_url)
    outage = Outage(run_url, queues=executor.queues)
    max_first_pause = math.inf
    if executor.settle_seconds and storage.is_local(run_url):
        # The first tick of a resumed run only notes which launches have ended; the second replaces them.
        max_first_pause = executor.settle_seconds
    pause = min(min_pause, max_first_pause)
    launches_locally = not executor.queues and storage.is_local(run_url)
    last_local_launch_at = -math.inf
    next_report_at = 0.0
    while True:
        tick_started_at = time.monotonic()
        driver.launch_seconds = 0.0

        # 1. Tick, and report progress if a report is due. An outage of the run folder is waited out.
        try:
            if outage.is_on:
                driver.recover()
            is_busy = tick()
            outage.end()
            if not is_busy:
                return True
            if time.monotonic() >= next_report_at:
                statuses = driver.statuses()
                on_change(statuses)
                next_report_at = time.monotonic() + _choose_report_pause(statuses)
        except (OSError, TokenmillError) as error:
            if not outage.tolerates(error, waits_for_space=driver.has_gang_on_cluster()):
                raise
        if should_detach is not None and should_detach() and not outage.is_on:
            return False

        # 2. Pause: briefly just after a local launch, and longer after a slow poll, to spare the storage.
        poll_seconds = time.monotonic() - tick_started_at - driver.launch_seconds
        if driver.launch_seconds and launches_locally:
            last_local_launch_at = time.monotonic()
        pause_after_launch = _LAUNCH_PAUSE_SECONDS * (1 + time.monotonic() - last_local_launch_at)
        pause_after_slow_poll = min(_MAX_PAUSE_SECONDS, _PAUSE_FACTOR * poll_seconds)
        time.sleep(max(min(pause, pause_after_launch), pause_after_slow_poll))
        pause = min_pause
