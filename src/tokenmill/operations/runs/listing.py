"""Find the runs below some folders, and poll a summary of each.

`tokenmill status` and the web UI build their lists of runs with this module.

    folders ──find_runs──> URLs ──RunWatch, poll_all──> RunSummary of each run

Most runs in a list are complete. Their summary comes from the ``report.json`` that their driver has left,
which is one file instead of one for every attempt. They are read again only when they have changed.
"""

import contextlib
import logging
import os
import time
from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from typing import Any, TypeVar

from tokenmill import storage
from tokenmill.backends.queues import queue_access, queue_of
from tokenmill.errors import MissingExtraError, TokenmillError
from tokenmill.executors.waiting.submissions import QueueAnswer
from tokenmill.operations.cost import prices_of, total
from tokenmill.operations.job_labels import shards_done, state_label, state_of_run
from tokenmill.operations.runs.remaining import RunEta, done_share, estimate_run
from tokenmill.operations.watch import JobView, Watcher
from tokenmill.run_folder.files.paths import locate_run_file
from tokenmill.run_folder.reading import driver_of, read_run
from tokenmill.storage.confinement import is_inside
from tokenmill.storage.names import MANIFEST_JSON, RUN_JSON

MAX_DEPTH = 4
"""Maximum depth below a given folder at which runs are found."""
_NUM_REMOTE_THREADS = 16
_REMOTE_SECONDS = 300.0
"""Time after which a complete run in an object store is read again, even if no new driver has started."""
_MAX_REPORT_BYTES = 4_000_000
"""Maximum size of a report that is used. A larger one is slower to parse than the records of most runs."""
_DATA_SUFFIXES = (".gz", ".zst", ".json", ".jsonl", ".parquet", ".safetensors", ".bin", ".npy", ".txt")
"""Names with these suffixes in an object store are assumed to be files, which saves a request for each."""
_READ_ERRORS = (TokenmillError, OSError, LookupError, TypeError, ValueError, AttributeError)
"""Errors of files that are missing, damaged, or written by another program."""
_MESSAGE_STATES = ("running", "failed", "cancelled", "stopped", "planned")
"""Job states by priority. A run's message comes from its first job in the highest state that occurs."""
_Item = TypeVar("_Item")
_Result = TypeVar("_Result")
_log = logging.getLogger("tokenmill.runs")


@dataclass(frozen=True, kw_only=True)
class RunSummary:
    """The state, progress and cost of a run, as shown in one row of a list of runs."""

    url: str
    recipe: str = ""
    state: str = "unreadable"
    """complete, running, failed, cancelled, unfinished, waiting or unreadable."""
    created: float = 0.0
    """Seconds since the epoch."""
    jobs_complete: int = 0
    num_jobs: int = 0
    progress: float = 0.0
    """Progress from 0 to 1. It is the mean over the jobs, each measured by its steps or shards."""
    message: str = ""
    """One line about the job that is running, or that holds up the run."""
    left_seconds: float | None = None
    """Estimated seconds until the run ends. None unless the run is running and a job has an estimate."""
    is_lower_bound: bool = False
    """Whether ``left_seconds`` leaves out jobs that have no estimate."""
    loss: float | None = None
    """The latest loss of the last training job that has started."""
    reward: float | None = None
    """The latest mean reward of the last training job, if it is reinforcement learning."""
    core_hours: float = 0.0
    gpu_hours: float = 0.0
    cost: float = 0.0
    problem: str = ""
    """The reason why the run cannot be read. Empty if it can."""
    is_active: bool = False
    """Whether a driver, a task or a queued job will still change the run."""

    @property
    def loss_label(self) -> str:
        """The loss as text, or the reward in reinforcement learning. Empty before the first step."""
        if self.reward is not None:
            return f"reward {self.reward:.4g}"
        return "" if self.loss is None else f"{self.loss:.4g}"


def find_runs(folders: Sequence[str], on_error: Callable[[str], None] = _log.warning) -> list[str]:
    """Return the sorted absolute URLs of the runs at or below folders, down to ``MAX_DEPTH`` levels.

    Hidden folders and those inside a run are not searched. Links are followed, and a run with several paths
    is listed once. ``on_error`` gets a sentence for each folder that cannot be listed.
    """

    def list_folder(url: str) -> list[str]:
        try:
            return storage.list_names(url)
        except MissingExtraError:
            raise
        except (TokenmillError, OSError) as error:
            on_error(f"{url} is not searched for runs: {_describe(error)}")
            return []

    # Search breadth first, one level of folders at a time.
    runs = []
    seen: set[str] = set()
    level = [storage.absolute(folder) for folder in folders]
    for _ in range(MAX_DEPTH + 1):
        urls = _new_folders(level, seen)
        level = []
        for url, names in zip(urls, _map_with_remote_threads(list_folder, urls, urls), strict=True):
            if RUN_JSON in names:
                runs.append(url)
            else:
                level += filter(_may_be_folder, (storage.join(url, name) for name in names))
    return sorted(runs)


def _may_be_folder(url: str) -> bool:
    if storage.is_local(url):
        return os.path.isdir(url) and (not os.path.islink(url) or is_inside(url))
    return not url.endswith(_DATA_SUFFIXES)


def _new_folders(urls: Sequence[str], seen: set[str]) -> list[str]:
    """Return the folders whose real paths are not in ``seen``, and add those paths to it.

    If both a link and its target are given, the target is returned.
    """
    new = []
    for url in sorted(urls, key=os.path.islink):
        real = os.path.realpath(url) if storage.is_local(url) else url
        if real not in seen:
            seen.add(real)
            new.append(url)
    return new


def _map_with_remote_threads(
    function: Callable[[_Item], _Result], items: Sequence[_Item], urls: Sequence[str]
) -> list[_Result]:
    """Apply a function to each item, using threads for items with a remote URL to hide the latency."""
    with ThreadPoolExecutor(_NUM_REMOTE_THREADS) as pool:
        futures = [
            None if storage.is_local(url) else pool.submit(function, item)
            for item, url in zip(items, urls, strict=True)
        ]
        return [
            future.result() if future else function(item) for future, item in zip(futures, items, strict=True)
        ]


def _describe(error: Exception) -> str:
    if isinstance(error, TokenmillError):
        return ": ".join(filter(None, [error.what, error.where, error.got]))
    if isinstance(error, OSError):
        return str(error)
    return f"a file is damaged, or was not written by tokenmill ({type(error).__name__}: {error})"


class RunWatch:
    """Polls the summary of one run. It is not thread-safe."""

    def __init__(self, url: str) -> None:
        self.url = storage.absolute(url)
        self._watcher: Watcher | None = None
        self._views: list[JobView] | None = None
        self._summary = RunSummary(url=self.url)
        self._manifests: list[str] = []
        self._stamp: object = None
        """The result of ``_read_stamp`` when the run's list of jobs was last read. None before that."""

    @property
    def views(self) -> list[JobView]:
        """The views of the run's jobs at the last poll. Empty if the run is unreadable.

        For a complete run they are read on first use.
        """
        if self._views is None:
            self._poll_jobs(queue_of(self.url))
        return self._views or []

    def poll(self) -> RunSummary:
        """Return the current summary of the run. If the run cannot be read, the summary has a ``problem``."""
        return poll_all([self])[0]

    def _is_settled(self) -> bool:
        """Return whether the run is complete and its summary is current, without reading its jobs.

        The summary is refreshed from ``report.json`` if necessary.
        """
        with contextlib.suppress(*_READ_ERRORS):  # after an error, `_poll_jobs` reports any real problem
            was_polled = self._stamp is not None
            if was_polled and self._summary.state != "complete":
                return False
            if was_polled and self._stamp == self._read_stamp():
                return True
            # This is the first poll, or the complete run may have changed.
            run = read_run(self.url)
            self._manifests = [storage.join(self.url, row["folder"], MANIFEST_JSON) for row in run["jobs"]]
            self._stamp = self._read_stamp()
            self._watcher = None  # its complete jobs may have run again
            if summary := _summarize_report(self.url, run, self._manifests):
                self._summary = summary
                self._views = None
                return True
        return False

    def _read_stamp(self) -> object:
        """Return a value that changes when a complete run is extended, repaired or removed."""
        if storage.is_local(self.url):
            return [storage.written_at(url) for url in (locate_run_file(self.url), *self._manifests)]
        return storage.list_names(storage.join(self.url, "drivers")), time.monotonic() // _REMOTE_SECONDS

    def _poll_jobs(self, queue: QueueAnswer) -> None:
        try:
            run = read_run(self.url)
            if self._watcher is None or run["created"] != self._summary.created:
                self._watcher = Watcher(self.url)
            self._views = self._watcher.poll(queue=queue)
            self._summary = _summarize_views(self.url, run, self._views, queue)
        except _READ_ERRORS as error:
            self._views = []
            self._summary = RunSummary(url=self.url, problem=_describe(error))


def poll_all(watches: Sequence[RunWatch]) -> list[RunSummary]:
    """Return the summary of each run, with at most one ``squeue`` for all of them."""
    are_current = _map_with_remote_threads(RunWatch._is_settled, watches, [watch.url for watch in watches])
    to_poll = [watch for watch, is_current in zip(watches, are_current, strict=True) if not is_current]
    queues = {watch: queue_of(watch.url) for watch in to_poll}
    local_queues = [queue for watch, queue in queues.items() if storage.is_local(watch.url)]
    queue_access().share_query(local_queues, _READ_ERRORS)
    _map_with_remote_threads(
        lambda watch: watch._poll_jobs(queues[watch]), to_poll, [watch.url for watch in to_poll]
    )
    return [watch._summary for watch in watches]


def _summarize_report(url: str, run: Mapping[str, Any], manifests: Sequence[str]) -> RunSummary | None:
    """Return the summary of a complete run from its ``report.json``.

    Returns None if the run is incomplete, or if the report is out of date or too large.
    """
    report_url = storage.join(url, "report.json")
    # Check the last job first, since it is the most likely to be incomplete.
    if not all(map(storage.exists, reversed(manifests))):
        return None
    report_time = storage.written_at(report_url) or 0.0
    is_outdated = any((storage.written_at(manifest) or 0.0) > report_time for manifest in manifests)
    if is_outdated or storage.read_range(report_url, 0, 1).num_bytes > _MAX_REPORT_BYTES:
        return None
    report = storage.read_json(report_url)
    jobs = report["jobs"]
    # The report must show exactly the run's current jobs, and all as complete.
    complete_identities = [job["identity"] for job in jobs if job["state"] == "complete"]
    if len(complete_identities) < len(jobs) or complete_identities != [
        row["identity"] for row in run["jobs"]
    ]:
        return None
    totals = report["totals"]
    training: Mapping[str, Any] = next((job["training"] for job in reversed(jobs) if job["training"]), {})
    return RunSummary(
        url=url,
        recipe=str(run["name"]),
        state="complete",
        created=float(run["created"]),
        jobs_complete=len(jobs),
        num_jobs=len(jobs),
        progress=1.0,
        loss=training.get("loss"),
        reward=training.get("reward"),
        core_hours=totals["core_hours"],
        gpu_hours=totals["gpu_hours"],
        cost=prices_of(url).cost(totals["core_hours"], totals["gpu_hours"]),
    )


def _summarize_views(
    url: str, run: Mapping[str, Any], views: Sequence[JobView], queue: QueueAnswer
) -> RunSummary:
    states = {view.status.name: view.status.state for view in views}
    state = state_of_run(url, states, driven=driver_of(url) is not None)
    eta = estimate_run(views) if state == "running" else RunEta()
    usage = total([view.usage for view in views])
    training = next((view.training for view in reversed(views) if view.training), None)
    is_complete = state == "complete"
    is_queued = any(view.status.activity in ("running", "queued", "ending") for view in views)
    return RunSummary(
        url=url,
        recipe=str(run["name"]),
        state=state,
        created=float(run["created"]),
        jobs_complete=list(states.values()).count("complete"),
        num_jobs=len(views),
        progress=1.0 if is_complete else sum(map(done_share, views)) / len(views),
        message="" if is_complete else _choose_message(views),
        left_seconds=eta.left_seconds,
        is_lower_bound=eta.is_lower_bound,
        loss=training.loss if training else None,
        reward=training.reward if training else None,
        core_hours=usage.core_hours,
        gpu_hours=usage.gpu_hours,
        cost=usage.cost,
        is_active=not is_complete and (state == "running" or is_queued or queue.has_controller()),
    )


def _choose_message(views: Sequence[JobView]) -> str:
    """Return one line about the job that says the most about the run's state."""
    statuses = [view.status for view in views]
    by_priority = [status for state in _MESSAGE_STATES for status in statuses if status.state == state]
    candidates = by_priority or [status for status in statuses if status.message]
    if not candidates:
        return ""
    status = candidates[0]

    # Show the job's step, or else its shards, or else its own message.
    training = views[statuses.index(status)].training
    if training and status.state in ("running", "stopped", "cancelled"):
        return f"{status.name}: {state_label(status)}, step {training.step:,} of {training.num_steps:,}"
    first_line = status.message.partition("\n")[0]
    is_running_shards = status.state == "running" and status.num_shards != 1
    if not first_line or status.state == "stopped" or is_running_shards:
        return f"{status.name}: {state_label(status)}, {shards_done(status)} shards"
    return f"{status.name}: {first_line}"
