"""A run that is open in the UI, with everything that its views have read cached for later requests.

The catalog keeps one ``OpenRun`` for each recently viewed run. Views get the run's current state from
``now``, and cache expensive results with ``remember``. A cached result is computed again when its version
changes, which usually includes the job's ``stage``.
"""

import threading
from collections.abc import Callable, Hashable, Mapping
from dataclasses import dataclass
from typing import Any, TypeVar

from tokenmill import storage
from tokenmill.api.placement import redactor_of
from tokenmill.cli.dashboard.caching import Polled, RecentResults, poll_seconds
from tokenmill.operations.cost import is_large_gang
from tokenmill.operations.report import close_dead_attempts, collect
from tokenmill.operations.runs.listing import RunSummary, RunWatch
from tokenmill.operations.watch import JobView
from tokenmill.run_folder.evidence.records import AttemptRecord
from tokenmill.run_folder.files.events import Event, read_events
from tokenmill.run_folder.ledger import JobFolder
from tokenmill.run_folder.masking import Mask, find_masks
from tokenmill.run_folder.reading import driver_of, read_run
from tokenmill.run_folder.removals import list_removal_files
from tokenmill.storage.confinement import check_url

Value = TypeVar("Value")
_NUM_STAGES = 20
"""Results that need all records of a job are recomputed after each 1/20 of the job's shards."""
_MAX_RESULTS = 128
_RESULTS_PER_JOB = 8
"""Additional cache entries for each job, so that a view of all jobs does not evict its own results."""


@dataclass(frozen=True, kw_only=True)
class RunSnapshot:
    """The state of a run at its last poll."""

    record: Mapping[str, Any]
    """The content of ``run.json``."""
    summary: RunSummary
    jobs: Mapping[str, JobView]

    def folder(self, job: str) -> JobFolder:
        """Return the folder of a job."""
        return JobFolder(self.jobs[job].status.folder)

    def origin(self, job: str) -> str:
        """Return the name that a job has in the recipe, before a sweep copied it."""
        copies = (self.record.get("sweep") or {}).get("jobs", {})
        return str(copies[job]["origin"]) if job in copies else job

    def lineage(self, job: str) -> list[str]:
        """Return a job and all jobs that it depends on, nearest first."""
        parents = {row["name"]: row["parents"] for row in self.record["jobs"]}
        names = [job]
        for name in names:
            names += [parent for parent in parents[name] if parent not in names]
        return names

    def stage(self, job: str) -> tuple[object, ...]:
        """Return a value that changes whenever a job has made notable progress."""
        view = self.jobs[job]
        status = view.status
        progress_step = _NUM_STAGES * status.done // max(1, status.num_shards or 0)
        checkpoint = view.training.checkpoint_step if view.training else 0
        return (status.folder, status.state, status.activity, status.failed, progress_step, checkpoint)


class OpenRun:
    """A run that a page shows, with its caches. It is thread-safe."""

    def __init__(self, name: str, url: str) -> None:
        self.name = name
        self.url = url
        self.redactor = redactor_of(url)
        self._snapshot = Polled(self._poll, poll_seconds(url))
        self._lock = threading.Lock()
        self._reset(version=None)

    def _reset(self, version: object) -> None:
        self._version = version
        self._watch = RunWatch(self.url)
        self._results = RecentResults(_MAX_RESULTS)
        self._events: dict[str, Event] = {}

    @property
    def now(self) -> RunSnapshot:
        """The state of the run as of its last poll, usually a few seconds ago at most."""
        return self._snapshot.get()

    def remember(self, key: Hashable, version: object, compute: Callable[[], Value]) -> Value:
        """Return a cached result about this run, and compute it again if ``version`` has changed."""
        return self._results.get(key, version, compute)

    def report(self) -> dict[str, Any]:
        """Return the values of ``report.json``, as of the last notable progress."""
        now = self.now
        version = (now.summary.state, len(self.events()), [now.stage(job) for job in now.jobs])
        return self.remember("report", version, lambda: collect(self.url, self.redactor, with_curves=False))

    def find_mask(self, job: str) -> Mask | None:
        """Return the mask for a job's errors and logs, if it sees documents from before their PII removal."""
        now = self.now
        version = [now.folder(name).url for name in now.jobs]
        masks = self.remember("masks", version, lambda: find_masks(now.folder(name).job for name in now.jobs))
        return masks.get(job)

    def events(self) -> list[Event]:
        """Return the run's events, oldest first. Unreadable ones are skipped, since the report names them."""
        with self._lock:
            self._events |= read_events(self.url, known=self._events, on_error=lambda _: None)
            return sorted(self._events.values(), key=lambda event: event.time)

    def attempts(self, job: str) -> list[dict[str, Any]]:
        """Return the result of ``read_attempts`` as stored dicts."""
        return [dict(record.stored) for record in self.read_attempts(job)]

    def read_attempts(self, job: str) -> list[AttemptRecord]:
        """Return the records of a job's attempts, sorted by shard and then newest first."""
        now = self.now
        attempt_cache = self.remember(
            ("attempts", job), now.folder(job).url, lambda: _Attempts(now.folder(job))
        )
        if now.jobs[job].status.state == "complete":
            return self.remember(("last attempts", job), now.stage(job), attempt_cache.read)
        return attempt_cache.polled.get()

    def _poll(self) -> RunSnapshot:
        record = read_run(self.url)
        for row in record["jobs"]:
            check_url(storage.join(self.url, row["folder"]))
        # The folder may hold another run now, or a removal may have erased documents that results quote.
        version = (record["created"], list_removal_files(self.url))
        if version != self._version:
            self._reset(version)
        self._results.max_count = _MAX_RESULTS + _RESULTS_PER_JOB * len(record["jobs"])
        summary = self._watch.poll()
        jobs = {view.status.name: view for view in self._watch.views}
        return RunSnapshot(record=record, summary=summary, jobs=jobs)


class _Attempts:
    """The attempt records of a job. A record is read again on each poll until its attempt has ended.

    For a large gang, only rank 0's records are kept, and the records of all ranks for the last attempt.
    """

    _KEYS = ("shard", "attempt", "rank", "launch", "host", "outcome", "started", "seconds", "error")

    def __init__(self, folder: JobFolder) -> None:
        self._folder = folder
        self._lock = threading.Lock()
        self._is_large_gang = False
        self._ended_records: set[str] = set()
        self._records: dict[tuple[int, str, int], AttemptRecord] = {}
        self._last_attempt_state: object = None
        self.polled = Polled(self.read, poll_seconds(folder.url))

    def read(self) -> list[AttemptRecord]:
        with self._lock:
            self._is_large_gang = self._is_large_gang or is_large_gang(self._folder)
            for record in self._folder.attempt_files.read_new(
                self._ended_records, only_rank0=self._is_large_gang
            ):
                self._keep(AttemptRecord(record))
            if self._is_large_gang:
                self._read_last_ranks()
            records = list(self._records.values())
        running = [record for record in records if record.outcome == "running"]
        if running:
            running = close_dead_attempts(
                self._folder, running, driven=driver_of(self._folder.run_url) is not None
            )
        records = [*running, *(record for record in records if record.outcome != "running")]
        # Sort all ranks of an attempt by the same start time, so that they stay together.
        start_by_attempt = {record.attempt: record.started for record in records}
        return sorted(
            records, key=lambda record: (record.shard, -start_by_attempt[record.attempt], record.rank)
        )

    def _keep(self, record: AttemptRecord) -> None:
        key = (record.shard, record.attempt, record.rank)
        self._records[key] = AttemptRecord({name: record.stored.get(name) for name in self._KEYS})

    def _read_last_ranks(self) -> None:
        """Read all ranks' records of a large gang's last attempt, whenever that attempt's state changes."""
        rank0_records = {key: record for key, record in self._records.items() if not record.rank}
        last_attempt = max(rank0_records.values(), key=lambda record: record.started)
        has_status_file = storage.exists(self._folder.at("status", f"{last_attempt.attempt}.json"))
        state = (last_attempt.attempt, last_attempt.outcome, has_status_file)
        if state != self._last_attempt_state:
            self._records = rank0_records
            for record in self._folder.read_attempts(f"{last_attempt.attempt}."):
                self._keep(record)
            self._last_attempt_state = state
