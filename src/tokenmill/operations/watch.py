"""Poll the progress of a run from its folder, even if the run is on another machine.

`tokenmill status`, the driver's progress display and the Prometheus metrics use this module.

    job folders ──Watcher.poll──> JobView of every job: shards, rate, remaining time, live tasks

A poll lists the commit records and reads only the new ones. For a large job, counters and heartbeats are
extrapolated from a sample.
"""

import re
import time
from collections import deque
from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import asdict, dataclass, field, replace
from typing import Any

from tokenmill import storage
from tokenmill.backends.queues import queue_of
from tokenmill.errors import InputError, StorageError
from tokenmill.executors.run_state import JobStatus, job_status
from tokenmill.executors.waiting.submissions import QueueAnswer
from tokenmill.operations.cost import Usage, UsageTracker, count_ranks, prices_of
from tokenmill.operations.goodput import AttemptHistory, TrainingView, update_message
from tokenmill.operations.lost_documents import fail_if_lost
from tokenmill.operations.planning.planned_times import read_planned_seconds
from tokenmill.run_folder.evidence.records import AttemptRecord
from tokenmill.run_folder.files.logs import read_log
from tokenmill.run_folder.files.paths import has_manifest
from tokenmill.run_folder.leases import Observer
from tokenmill.run_folder.ledger import JobFolder
from tokenmill.run_folder.reading import driver_of, find_replaced_folders, read_run
from tokenmill.run_folder.reporting.telemetry import Counters
from tokenmill.run_folder.secrets.streams import clean_text

_WINDOW_SECONDS = 60.0
"""Length of the window over which the rate of shards is measured."""
_SAMPLE_SECONDS = 0.1
"""Time that one poll spends on reading new commit records of a job."""
_MAX_SAMPLES = 1000
_MAX_SAMPLES_PER_POLL = 64
_MAX_HEARTBEATS = 500
"""Maximum number of heartbeat files read per launch. Above it, an evenly spaced sample is extrapolated."""
_MIN_PAUSE_SECONDS = 1.0
"""Minimum pause between two polls of a driver."""
_MAIN_COUNTERS = ("tokens", "documents_out", "documents", "lines", "words", "requests")
"""Name suffixes of the counters to show, by priority."""
_MAX_MAIN_COUNTERS = 2
_LOG_TAIL_BYTES = 2000
_MAX_LINE_CHARS = 160
_LOG_PREFIX = re.compile(r"^\d{4}-\d\d-\d\d (\d\d:\d\d:\d\d),\d{3} [A-Z]+ ")
"""Matches the date, time and level at the start of a log line, and captures the time."""


@dataclass(frozen=True, kw_only=True)
class JobView:
    """A snapshot of one job's state, speed, remaining time and resource usage."""

    status: JobStatus
    usage: Usage
    rate: float = 0.0
    """Current number of shards completed per second, or 0 if unknown."""
    left_seconds: float | None = None
    """Estimated seconds until the job's last shard is done. None if unknown."""
    alive: int = 0
    """Number of tasks with a recent heartbeat."""
    silent: int = 0
    """Number of unfinished tasks that have sent no heartbeat for longer than ``lease_seconds``."""
    counters: Mapping[str, float] = field(default_factory=dict)
    """The job's main counters, such as tokens. While the job runs they are estimated from a sample."""
    rates: Mapping[str, float] = field(default_factory=dict)
    """Growth of each main counter per second."""
    words: str = ""
    """The job's progress message, or the last line of its newest log."""
    training: TrainingView | None = None
    """Step, last checkpoint and goodput. None unless this is a training job that has started its steps."""
    parents: tuple[str, ...] = ()
    """Names of the jobs that this job depends on."""
    planned_seconds: float | None = None
    """The job's share of the run's time budget, or else the plan's estimate of its duration.

    None if there is no estimate, and once the job or its stage of the budget has started.
    """


class Watcher:
    """Polls a run folder and returns a snapshot of each job.

    ``clock`` must be monotonic.

    Attributes:
        queue: SLURM's queue as of the last poll, so that callers need not run ``squeue`` again.
        trackers: the usage tracker of each job by name, so that billing need not read the records again.
    """

    def __init__(self, run_url: str, clock: Callable[[], float] = time.monotonic) -> None:
        self._clock = clock
        self._run_url = storage.absolute(run_url)
        self._prices = prices_of(self._run_url)
        self._jobs: dict[str, _JobWatch] = {}
        self.trackers: dict[str, UsageTracker] = {}
        self._waiting_folders: set[str] = set()
        self._planned_seconds: dict[str, float] = {}
        self._next_poll_time = float("-inf")
        self.queue = queue_of(self._run_url)

    def is_due(self) -> bool:
        """Return whether a driver may poll again, so that polling takes at most a tenth of its time."""
        return self._clock() >= self._next_poll_time

    def poll(
        self,
        statuses: Sequence[JobStatus] | None = None,
        *,
        queue: QueueAnswer | None = None,
        skipped: Collection[str] = (),
    ) -> list[JobView]:
        """Return a view of each job, in topological order.

        ``statuses`` and ``queue`` are used instead of reading them again, if given. Jobs named in ``skipped``
        are left out.

        Raises:
            InputError: the folder is not a run.
        """
        start_time = self._clock()
        driven = driver_of(self._run_url) is not None
        self.queue = queue or queue_of(self._run_url)
        status_by_folder = {status.folder: status for status in statuses or ()}
        views = []
        run = read_run(self._run_url)
        listed_jobs = [row for row in run["jobs"] if row["name"] not in skipped]
        self._watch_new_jobs(listed_jobs)
        for listed_job in listed_jobs:
            url = storage.join(self._run_url, listed_job["folder"])
            job_watch = self._jobs[url]
            status = status_by_folder.get(url) or job_watch.status(driven=driven, queue=self.queue)
            views.append(_show_loss(job_watch.view(status, tuple(listed_job["parents"]))))
        now = self._clock()
        # Pause nine times as long as the poll took, which limits polling to a tenth of the time.
        self._next_poll_time = now + max(_MIN_PAUSE_SECONDS, 9 * (now - start_time))
        if budget := run["recipe"].get("budget"):
            return _with_budget(views, budget)
        return self._with_plan(views)

    def _watch_new_jobs(self, rows: Sequence[Mapping[str, Any]]) -> None:
        """Create the state and the usage tracker of each job whose folder has not been polled before."""
        urls = {row["name"]: storage.join(self._run_url, row["folder"]) for row in rows}
        new_folders = {name: JobFolder(url) for name, url in urls.items() if url not in self._jobs}
        replaced = find_replaced_folders(self._run_url) if new_folders else {}
        for name, folder in new_folders.items():
            self.trackers[name] = UsageTracker(folder, self._prices, replaced.get(name, ()))
            self._jobs[urls[name]] = _JobWatch(folder, self.trackers[name], self._clock)

    def _with_plan(self, views: Sequence[JobView]) -> list[JobView]:
        """Add the plan's time estimates to the views of waiting jobs.

        The estimates are read again only when the set of waiting jobs changes.
        """
        waiting = {view.status.folder for view in views if view.status.state == "waiting"}
        if waiting != self._waiting_folders:
            stored = read_planned_seconds(self._run_url) if waiting else {}
            self._planned_seconds = {folder: stored[folder] for folder in waiting & stored.keys()}
            self._waiting_folders = waiting
        return [
            replace(view, planned_seconds=self._planned_seconds.get(view.status.folder)) for view in views
        ]


def _show_loss(view: JobView) -> JobView:
    """Show a job as failed if all its shards are done, but it has lost documents."""
    status = fail_if_lost(view.status)
    return view if status is view.status else replace(view, status=status, words=status.message)


def _with_budget(views: Sequence[JobView], budget: Mapping[str, Any]) -> list[JobView]:
    """Add the run's time budget to the views of the stages that have not started.

    A stage's whole time is assigned to its last job, which ends the stage. Its other jobs get 0.
    """
    planned_seconds: dict[str, float] = {}
    for stage in budget["stages"]:
        statuses = [view.status for view in views if view.status.name in stage["jobs"]]
        if statuses and all(status.state == "waiting" for status in statuses):
            planned_seconds |= {status.name: 0.0 for status in statuses}
            planned_seconds[statuses[-1].name] = stage["seconds"]
    return [replace(view, planned_seconds=planned_seconds.get(view.status.name)) for view in views]


def plain(view: JobView) -> dict[str, Any]:
    """Convert a job's view to a dictionary of plain values for JSON."""
    values = asdict(view)
    status = values.pop("status")
    counters = values.pop("counters")
    return {**status, "seconds": view.usage.attempt_seconds, **values, "main_counters": counters}


class _JobWatch:
    """State kept for one job between polls."""

    def __init__(self, folder: JobFolder, tracker: UsageTracker, clock: Callable[[], float]) -> None:
        self._folder = folder
        self._tracker = tracker
        self._clock = clock
        self._complete_view: JobView | None = None
        self._recent_polls: deque[tuple[float, int]] = deque()
        """The time of each recent poll, and the number of shards that were done then."""
        self._sampled_shards: set[int] = set()
        self._sampled_counters = Counters()
        self._observers: dict[str, Observer] = {}
        self._history = AttemptHistory(folder)

    def status(self, *, driven: bool, queue: QueueAnswer) -> JobStatus:
        """Return the job's status, which is cached once the job is complete."""
        if self._complete_view is not None and has_manifest(self._folder.url):
            return self._complete_view.status
        return job_status(self._folder, driven=driven, queue=queue)

    def view(self, status: JobStatus, parents: tuple[str, ...]) -> JobView:
        """Return a current snapshot of the job."""
        if status.state == "complete":
            return self._view_complete_job(status, parents)
        self._complete_view = None
        training = self._history.view(status.state)
        status = update_message(status, training)
        usage = self._tracker.poll(alive=bool(status.running))
        num_alive, num_silent = self._tasks(status)
        rate = self._rate(status, usage)
        counters, rates = self._counters(status, rate)
        is_active = bool(status.running or num_alive)

        # Estimate the remaining time from the finished shards.
        num_shards_left = (status.num_shards or 0) - status.done - status.failed
        left_seconds = None
        if is_active:
            left_seconds = _estimate_from_finished_shards(
                num_shards_left, max(status.running, num_alive), usage, rate
            )
        # A running shard may also report its own remaining time.
        if status.left_seconds is not None:
            if num_shards_left == 1 or left_seconds is None:
                left_seconds = _estimate_from_running_shard(status, status.left_seconds, num_shards_left)
            else:  # the running shard may be far larger than the finished ones
                left_seconds = max(left_seconds, status.left_seconds)

        return JobView(
            status=status,
            usage=usage,
            rate=rate if is_active else 0.0,
            left_seconds=None if status.is_stalled else left_seconds,
            alive=num_alive,
            silent=num_silent,
            counters=counters,
            rates=rates if is_active else {},
            words=status.message or self._last_line(),
            training=training,
            parents=parents,
        )

    def _view_complete_job(self, status: JobStatus, parents: tuple[str, ...]) -> JobView:
        """Return the snapshot of a complete job, which is built once and then reused."""
        if self._complete_view is None:
            counters = main_counters(status.counters)
            usage = self._tracker.poll(alive=False)
            training = self._history.view(status.state)
            self._complete_view = JobView(
                status=status, usage=usage, counters=counters, training=training, parents=parents
            )
        return self._complete_view

    def _rate(self, status: JobStatus, usage: Usage) -> float:
        """Return the shards completed per second over about the last minute.

        If no shard was completed in that window, the rate is estimated from the mean duration of a shard.
        """
        now = self._clock()
        self._recent_polls.append((now, status.done))
        while len(self._recent_polls) > 2 and now - self._recent_polls[0][0] > _WINDOW_SECONDS:
            self._recent_polls.popleft()
        window_start, num_done_at_start = self._recent_polls[0]
        if status.done > num_done_at_start:
            return (status.done - num_done_at_start) / max(1e-9, now - window_start)
        return status.running / usage.mean_seconds if usage.mean_seconds else 0.0

    def _tasks(self, status: JobStatus) -> tuple[int, int]:
        """Return the numbers of live and of unresponsive tasks in the newest launch."""
        launches = self._folder.launch_order()
        is_launch_inactive = status.activity in ("queued", "ending", "ended")
        if not launches or is_launch_inactive or status.state in ("waiting", "cancelled", "stopped"):
            return 0, 0
        launch = launches[-1]
        lease_seconds = self._folder.job.resources.lease_seconds
        observer = self._observers.setdefault(
            launch, Observer(self._folder, launch, lease_seconds, self._clock)
        )
        senders = self._folder.heartbeat_files.list_senders(launch)

        # In a gang only rank 0 sends heartbeats. So for a gang, and if there are no heartbeats, count the
        # ranks of the running attempts instead.
        is_gang = self._folder.job.layout == "gang"
        if (is_gang or not senders) and status.running:
            running = [
                record for record in map(AttemptRecord, self._tracker.running) if record.launch == launch
            ]
            return sum(map(count_ranks, running)), 0

        # Read a sample of the heartbeats, and scale the counts up.
        stride = _divide_rounding_up(len(senders), _MAX_HEARTBEATS) or 1
        heartbeats = self._folder.heartbeat_files.read(launch, senders[::stride])
        unfinished = {
            task: heartbeat for task, heartbeat in heartbeats.items() if heartbeat["state"] != "ended"
        }
        is_launch_silent = status.activity == "silent"
        num_silent = sum(
            observer.is_silent(task, heartbeat) or is_launch_silent for task, heartbeat in unfinished.items()
        )
        return (len(unfinished) - num_silent) * stride, num_silent * stride

    def _counters(self, status: JobStatus, rate: float) -> tuple[dict[str, float], dict[str, float]]:
        """Estimate the main counters and their rates per second from a sample of the done shards."""
        if len(self._sampled_shards) < min(status.done, _MAX_SAMPLES):
            self._sample_commits()
        num_sampled = len(self._sampled_shards)
        if not num_sampled:
            return {}, {}
        per_shard = main_counters(
            {name: value / num_sampled for name, value in self._sampled_counters.values.items()}
        )
        totals = {name: value * status.done for name, value in per_shard.items()}
        per_second = {name: value * rate for name, value in per_shard.items()}
        return totals, per_second

    def _sample_commits(self) -> None:
        """Add an evenly spaced sample of the new commit records to the counters, within a time limit."""
        deadline = time.monotonic() + _SAMPLE_SECONDS
        new_shards = sorted(self._folder.done() - self._sampled_shards)
        stride = _divide_rounding_up(len(new_shards), _MAX_SAMPLES_PER_POLL) or 1
        for shard in new_shards[::stride]:
            try:
                self._sampled_counters.merge(self._folder.committed(shard)["counters"])
            except (InputError, StorageError):  # the record was withdrawn or archived a moment ago
                continue
            self._sampled_shards.add(shard)
            if time.monotonic() > deadline or len(self._sampled_shards) >= _MAX_SAMPLES:
                return

    def _last_line(self) -> str:
        """Return the last log line of the newest running attempt, or an empty string if there is none."""
        running = self._tracker.running
        if not running:
            return ""
        newest = max(map(AttemptRecord, running), key=lambda record: record.started)
        line = last_line(self._folder.log_url(newest.shard, newest.attempt, newest.rank))
        if not line:
            return ""
        is_first_line = newest.attempt in line  # the first line of a log names the attempt
        return f"shard {newest.shard}: {'starting' if is_first_line else line}"


def main_counters(counters: Mapping[str, float]) -> dict[str, float]:
    """Select the few counters that progress displays show.

    >>> main_counters({"a/dropped/x": 3, "a/documents_out": 5, "tokens": 70, "lines": 2})
    {'tokens': 70, 'a/documents_out': 5}
    """
    chosen: dict[str, float] = {}
    for suffix in _MAIN_COUNTERS:
        matching_names = [name for name in counters if name == suffix or name.endswith(f"/{suffix}")]
        if matching_names and len(chosen) < _MAX_MAIN_COUNTERS:
            # If several blocks have this counter, take the last one.
            chosen[matching_names[-1]] = counters[matching_names[-1]]
    return chosen


def last_line(url: str) -> str:
    """Return the last non-empty line of a log, shortened. Returns an empty string if there is none."""
    lines = read_log(url, -_LOG_TAIL_BYTES, _LOG_TAIL_BYTES).decode(errors="replace").split("\n")
    nonempty = [line.strip() for line in lines if line.strip()]
    return _LOG_PREFIX.sub(r"\1 ", clean_text(nonempty[-1]))[:_MAX_LINE_CHARS] if nonempty else ""


def _estimate_from_running_shard(
    status: JobStatus, shard_left_seconds: float, num_shards_left: int
) -> float | None:
    """Estimate the seconds for the remaining shards from the progress that one running shard reports.

    All shards are assumed to take as long as that shard. Returns None if its full duration is needed but
    unknown.
    """
    # In one round, each running task does one shard.
    num_later_rounds = _divide_rounding_up(num_shards_left, max(1, status.running)) - 1
    if num_later_rounds <= 0:
        return shard_left_seconds
    if status.shard_share is None or status.shard_share >= 1:
        return None
    # A whole shard takes shard_left_seconds / (1 - shard_share).
    return shard_left_seconds * (1 + num_later_rounds / (1 - status.shard_share))


def _estimate_from_finished_shards(
    num_shards_left: int, num_tasks: int, usage: Usage, rate: float
) -> float | None:
    """Estimate the seconds for the remaining shards from the mean shard time and the active tasks."""
    if num_shards_left <= 0 or not (usage.mean_seconds or rate):
        return None
    if not usage.mean_seconds:
        return num_shards_left / rate
    num_rounds = _divide_rounding_up(num_shards_left, max(1, num_tasks))
    return max(num_rounds * usage.mean_seconds, num_shards_left / rate if rate else 0.0)


def _divide_rounding_up(dividend: int, divisor: int) -> int:
    return -(-dividend // divisor)
