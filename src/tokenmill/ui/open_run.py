"""All that the views of one run have read, kept for their next requests."""

import threading
from collections.abc import Callable, Hashable, Mapping
from dataclasses import dataclass
from typing import Any, TypeVar

from tokenmill import storage
from tokenmill.api.placement import redactor_of
from tokenmill.operations.cost import is_large_gang
from tokenmill.operations.report import close_dead_attempts, collect
from tokenmill.operations.runs.listing import RunSummary, RunWatch
from tokenmill.operations.watch import JobView
from tokenmill.run_folder.evidence.records import AttemptRecord
from tokenmill.run_folder.files.events import Event, read_events
from tokenmill.run_folder.ledger import JobFolder
from tokenmill.run_folder.reading import driver_of, read_run
from tokenmill.storage.confinement import check_url
from tokenmill.ui.caching import Polled, RecentResults, poll_seconds

__all__: list[str] = []

Value = TypeVar("Value")
_NUM_STAGES = 20
"""Results that need all records of a job are computed this often while its shards get done."""
_MAX_RESULTS = 128
_RESULTS_PER_JOB = 8
"""A view may use several results of every job, and must not push out its own."""


@dataclass(frozen=True, kw_only=True)
class RunSnapshot:
    """A run at its last poll."""

    record: Mapping[str, Any]
    """The content of ``run.json``."""
    summary: RunSummary
    jobs: Mapping[str, JobView]

    def folder(self, job: str) -> JobFolder:
        """Return the folder of a job."""
        return JobFolder(self.jobs[job].status.folder)

    def origin(self, job: str) -> str:
        """Return the recipe's name of a job, which a sweep may have copied."""
        copies = (self.record.get("sweep") or {}).get("jobs", {})
        return str(copies[job]["origin"]) if job in copies else job

    def lineage(self, job: str) -> list[str]:
        """Return a job and all that it depends on, the nearest first."""
        parents = {row["name"]: row["parents"] for row in self.record["jobs"]}
        found = [job]
        for name in found:
            found += [parent for parent in parents[name] if parent not in found]
        return found

    def stage(self, job: str) -> tuple[object, ...]:
        """Return a value that changes whenever a job has made notable progress."""
        view = self.jobs[job]
        status = view.status
        share = _NUM_STAGES * status.done // max(1, status.num_shards or 0)
        checkpoint = view.training.checkpoint_step if view.training else 0
        return (status.folder, status.state, status.activity, status.failed, share, checkpoint)


class OpenRun:
    """A run that a page shows. It is safe for threads."""

    def __init__(self, name: str, url: str) -> None:
        self.name = name
        self.url = url
        self.redactor = redactor_of(url)
        self._snapshot = Polled(self._poll, poll_seconds(url))
        self._lock = threading.Lock()
        self._start_anew(created=0.0)

    def _start_anew(self, created: float) -> None:
        self._created = created
        self._watch = RunWatch(self.url)
        self._results = RecentResults(_MAX_RESULTS)
        self._events: dict[str, Event] = {}

    @property
    def now(self) -> RunSnapshot:
        """The run as it was at most a few seconds ago."""
        return self._snapshot.get()

    def remember(self, key: Hashable, version: object, compute: Callable[[], Value]) -> Value:
        """Return a result about this run; it is computed again if ``version`` has changed."""
        return self._results.get(key, version, compute)

    def report(self) -> dict[str, Any]:
        """Return the values of ``report.json``, as of the last notable progress."""
        now = self.now
        version = (now.summary.state, len(self.events()), [now.stage(job) for job in now.jobs])
        return self.remember("report", version, lambda: collect(self.url, self.redactor, with_curves=False))

    def events(self) -> list[Event]:
        """Return the events, oldest first; the report names those that cannot be read."""
        with self._lock:
            self._events |= read_events(self.url, known=self._events, on_error=lambda _: None)
            return sorted(self._events.values(), key=lambda event: event.time)

    def attempts(self, job: str) -> list[dict[str, Any]]:
        """As ``read_attempts``, but as they are stored."""
        return [dict(each.stored) for each in self.read_attempts(job)]

    def read_attempts(self, job: str) -> list[AttemptRecord]:
        """Return the records of a job's attempts, by shard, the newest first."""
        now = self.now
        index = self.remember(("attempts", job), now.folder(job).url, lambda: _Attempts(now.folder(job)))
        if now.jobs[job].status.state == "complete":
            return self.remember(("last attempts", job), now.stage(job), index.read)
        return index.polled.get()

    def _poll(self) -> RunSnapshot:
        record = read_run(self.url)
        for row in record["jobs"]:
            check_url(storage.join(self.url, row["folder"]))
        if record["created"] != self._created:  # the folder was deleted, and holds another run now
            self._start_anew(record["created"])
        self._results.max_count = _MAX_RESULTS + _RESULTS_PER_JOB * len(record["jobs"])
        summary = self._watch.poll()
        jobs = {view.status.name: view for view in self._watch.views}
        return RunSnapshot(record=record, summary=summary, jobs=jobs)


class _Attempts:
    """The attempts of a job, each read until it has ended.

    Of a large gang it has rank 0's records, and all records of the last attempt.
    """

    _KEYS = ("shard", "attempt", "rank", "launch", "host", "outcome", "started", "seconds", "error")

    def __init__(self, folder: JobFolder) -> None:
        self._folder = folder
        self._lock = threading.Lock()
        self._is_large = False
        self._ended: set[str] = set()
        self._records: dict[tuple[int, str, int], AttemptRecord] = {}
        self._last_attempt: object = None
        self.polled = Polled(self.read, poll_seconds(folder.url))

    def read(self) -> list[AttemptRecord]:
        with self._lock:
            self._is_large = self._is_large or is_large_gang(self._folder)
            for record in self._folder.attempt_files.read_new(self._ended, only_rank0=self._is_large):
                self._keep(AttemptRecord(record))
            if self._is_large:
                self._read_last_ranks()
            records = list(self._records.values())
        running = [each for each in records if each.outcome == "running"]
        if running:
            running = close_dead_attempts(
                self._folder, running, driven=driver_of(self._folder.run_url) is not None
            )
        records = [*running, *(each for each in records if each.outcome != "running")]
        starts = {each.attempt: each.started for each in records}  # one time for all ranks
        return sorted(records, key=lambda each: (each.shard, -starts[each.attempt], each.rank))

    def _keep(self, record: AttemptRecord) -> None:
        key = (record.shard, record.attempt, record.rank)
        self._records[key] = AttemptRecord({name: record.stored.get(name) for name in self._KEYS})

    def _read_last_ranks(self) -> None:
        first_ranks = {key: each for key, each in self._records.items() if not each.rank}
        last = max(first_ranks.values(), key=lambda each: each.started)
        has_stepped = storage.exists(self._folder.at("status", f"{last.attempt}.json"))
        if (state := (last.attempt, last.outcome, has_stepped)) != self._last_attempt:
            self._records = first_ranks
            for record in self._folder.read_attempts(f"{last.attempt}."):
                self._keep(record)
            self._last_attempt = state
