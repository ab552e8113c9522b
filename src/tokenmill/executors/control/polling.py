"""The driver's loop: ticks with pauses between, which outlive a run folder that is away for a while."""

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

__all__ = ["poll_until_done"]

_MAX_PAUSE_SECONDS = 30.0
_PAUSE_FACTOR = 3.0
"""Ratio of the pause to the duration of a poll, which is a hundred requests on an object store."""
_LISTED_PER_SECOND = 3000
_REPORTED_JOBS_PER_SECOND = 25
_MAX_JOBS_PAUSE_SECONDS = 0.5
_LAUNCH_PAUSE_SECONDS = 0.02
"""Pause after a launch on this machine, where small jobs end at once. It grows by as much each second."""
_STORE_PAUSE_SECONDS = 2.0
"""Minimum pause for runs on an object store, where every poll costs money."""


@dataclass(frozen=True, kw_only=True)
class DriverScope:
    """The limits of a driver whose caller shares the run with other callers."""

    epoch: int | None = None
    """The driver after which the caller has made the recipe; None if that does not matter."""
    is_outdated: Callable[[], bool] | None = None
    """Called under the lock: whether the run has changed since the caller read it."""
    partial_jobs: Mapping[str, Set[int]] = field(default_factory=dict)
    """Queued jobs of which the caller waits only for these shards."""
    kept_jobs: Mapping[str, Job] = field(default_factory=dict)
    """Jobs of the run that the recipe leaves out. They stay in its record, and are not polled."""


@dataclass(frozen=True)
class RunObserver:
    """An ``on_change`` of ``run_recipe`` that also acts once the run folder exists, before any launch."""

    on_start: Callable[[], None]
    on_change: Callable[[Sequence[JobStatus]], None]
    scope: DriverScope = field(default_factory=DriverScope)

    def __call__(self, statuses: Sequence[JobStatus]) -> None:
        """Pass the state of all jobs on."""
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
    """Tick until nothing is left to do or ``should_detach`` returns true; arguments as in ``run_recipe``."""
    if isinstance(on_change, RunObserver):
        on_change.on_start()
    try:
        if _poll(driver, run_url, on_change, should_detach) and not driver.executor.queues:
            driver.end_leftovers()
    except BaseException:
        if not driver.executor.queues:  # a queue continues without its driver; processes do not
            driver.cancel()
        with contextlib.suppress(OSError, TokenmillError):  # it must not hide the first error
            on_change(driver.statuses())
        raise
    finally:
        ExecutorAdapter(driver.executor).end_helpers()
    on_change(driver.statuses())


def _choose_report_pause(statuses: Sequence[JobStatus]) -> float:
    """Return the least time until the next report, which checks each open job and lists the running ones."""
    num_shards = sum(each.num_shards or 0 for each in statuses if each.state == "running")
    num_open_jobs = sum(each.state != "complete" for each in statuses)
    pause_for_jobs = min(_MAX_JOBS_PAUSE_SECONDS, num_open_jobs / _REPORTED_JOBS_PER_SECOND)
    return min(_MAX_PAUSE_SECONDS, max(pause_for_jobs, num_shards // _LISTED_PER_SECOND))


def _poll(
    driver: _Driver,
    run_url: str,
    on_change: Callable[[Sequence[JobStatus]], None],
    should_detach: Callable[[], bool] | None,
) -> bool:
    """Return True when nothing is left to do, and False to detach."""
    executor = driver.executor
    min_pause = max(executor.poll_seconds, 0.0 if storage.is_local(run_url) else _STORE_PAUSE_SECONDS)
    tick = with_reports(driver.tick, lambda: on_change(driver.statuses()), executor)
    tick = with_source_checks(tick, run_url)
    outage = Outage(run_url, queues=executor.queues)
    pause = min_pause
    if executor.settle_seconds and storage.is_local(run_url):
        # The first tick of a resumed run only notes which launches have ended; the second replaces them.
        pause = min(min_pause, executor.settle_seconds)
    starts_at_once = not executor.queues and storage.is_local(run_url)
    launched_at = -math.inf
    report_at = 0.0
    while True:
        began = time.monotonic()
        driver.launch_seconds = 0.0
        try:
            if outage.is_on:
                driver.recover()
            is_busy = tick()
            outage.end()
            if not is_busy:
                return True
            if time.monotonic() >= report_at:
                statuses = driver.statuses()
                on_change(statuses)
                report_at = time.monotonic() + _choose_report_pause(statuses)
        except (OSError, TokenmillError) as error:
            if not outage.tolerates(error, waits_for_space=driver.has_gang_on_cluster()):
                raise
        if should_detach is not None and should_detach() and not outage.is_on:
            return False
        poll_seconds = time.monotonic() - began - driver.launch_seconds
        if driver.launch_seconds and starts_at_once:
            launched_at = time.monotonic()
        pause = min(pause, _LAUNCH_PAUSE_SECONDS * (1 + time.monotonic() - launched_at))
        time.sleep(max(pause, min(_MAX_PAUSE_SECONDS, _PAUSE_FACTOR * poll_seconds)))
        pause = min_pause
