"""Compute the resource usage and cost of a run: core-hours, GPU-hours, memory and waste.

    attempts/, heartbeats/  ──UsageTracker──>  Usage of a job  ──total──>  Usage of a run

``status``, the report and the notifications show three kinds of hours:

    requested   the cores (or GPUs) of a task, times the time from its first heartbeat to its last
    used        the CPU time of attempts
    wasted      the hours requested by attempts that committed nothing, because they failed, were lost, or
                were late, so that another attempt committed first

The scheduler is not queried, since tasks record all this themselves. ``billing`` has what was actually
allocated. Interpreter start-up before the first heartbeat is not counted. In a gang with thousands of
records, rank 0 represents all ranks of its attempt.

>>> total([Usage(core_hours=1.5, max_rss_bytes=7), Usage(core_hours=0.5, max_rss_bytes=9)]).core_hours
2.0
"""

import copy
import time
from collections import Counter, defaultdict
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Any, TypeVar

from tokenmill import storage
from tokenmill.errors import InputError, StorageError
from tokenmill.operations.new_attempts import read_new_attempts
from tokenmill.run_folder.evidence.records import AttemptRecord
from tokenmill.run_folder.files.heartbeats import HeartbeatSender
from tokenmill.run_folder.jobs.job import Resources
from tokenmill.run_folder.ledger import JobFolder
from tokenmill.run_folder.quota.folding import folded_heartbeats
from tokenmill.run_folder.quota.journals import JournalReader
from tokenmill.run_folder.reading import skip_if_damaged

WASTED = ("error", "forgiven", "late", "lost")
"""Outcomes of attempts whose work is discarded."""
_PRICES = "prices.json"
_MAX_HEARTBEATS = 500
"""Maximum number of heartbeat files that one poll reads per launch. The first poll reads all."""
MAX_GANG_RECORDS = 4096
"""If a gang has more records (ranks times attempts) than this, only those of rank 0 are read."""
_SPENT = (
    *("launches", "tasks", "task_seconds", "attempt_seconds"),
    *("core_hours", "used_core_hours", "wasted_core_hours", "gpu_hours", "cost"),
)
"""The fields of ``Usage`` that measure what was spent, regardless of the outcome."""


@dataclass(frozen=True, kw_only=True)
class Prices:
    """Prices of a site, in any currency."""

    core_hour: float = 0.0
    gpu_hour: float = 0.0

    def cost(self, core_hours: float, gpu_hours: float) -> float:
        """Return the price of the given core-hours and GPU-hours."""
        return core_hours * self.core_hour + gpu_hours * self.gpu_hour


def record_prices(run_url: str, prices: Prices) -> None:
    """Save the prices in the run folder."""
    value = {"core_hour": prices.core_hour, "gpu_hour": prices.gpu_hour}
    storage.write_atomic(storage.join(run_url, _PRICES), storage.dump_json(value))


def prices_of(run_url: str) -> Prices:
    """Return the prices that are recorded in a run folder. They are zero if none are recorded."""
    url = storage.join(run_url, _PRICES)
    return Prices(**storage.read_json(url)) if storage.exists(url) else Prices()


@dataclass(frozen=True, kw_only=True)
class Usage:
    """Resource usage of a job or a run so far."""

    attempts: Mapping[str, int] = field(default_factory=dict)
    """The number of attempts by outcome. The ranks of a gang count as one attempt."""
    failures: Mapping[str, int] = field(default_factory=dict)
    """The number of failed and lost attempts, by class of failure."""
    launches: int = 0
    tasks: int = 0
    """The number of tasks and ranks that have started."""
    task_seconds: float = 0.0
    """Time of all tasks and ranks, in seconds."""
    attempt_seconds: float = 0.0
    """The part of ``task_seconds`` that was spent in attempts."""
    done_seconds: float = 0.0
    """The total time of the successful attempts, in seconds."""
    core_hours: float = 0.0
    """Core-hours requested."""
    used_core_hours: float = 0.0
    """Core-hours of CPU time in attempts that have ended."""
    wasted_core_hours: float = 0.0
    """Core-hours requested by attempts whose work is discarded."""
    gpu_hours: float = 0.0
    """GPU-hours requested."""
    max_rss_bytes: int = 0
    """Peak memory of a task."""
    memory_bytes: int = 0
    """Memory requested per task."""
    cost: float = 0.0
    """Price of the requested hours."""

    @property
    def mean_seconds(self) -> float:
        """The mean duration of a successful attempt in seconds, or 0 if there is none yet."""
        done = self.attempts.get("done", 0)
        return self.done_seconds / done if done else 0.0


def total(usages: Sequence[Usage]) -> Usage:
    """Return the combined usage of several jobs."""
    attempts: Counter[str] = Counter()
    failures: Counter[str] = Counter()
    for usage in usages:
        attempts.update(usage.attempts)
        failures.update(usage.failures)
    sums: dict[str, Any] = {
        key: sum(getattr(usage, key) for usage in usages) for key in (*_SPENT, "done_seconds")
    }
    return Usage(
        attempts=dict(attempts),
        failures=dict(failures),
        max_rss_bytes=max((usage.max_rss_bytes for usage in usages), default=0),
        memory_bytes=max((usage.memory_bytes for usage in usages), default=0),
        **sums,
    )


def is_large_gang(folder: JobFolder) -> bool:
    """Whether a job is a gang with too many records to read those of all ranks."""
    if folder.job.layout != "gang":
        return False
    return sum(record.world_size for record in folder.read_first_ranks()) > MAX_GANG_RECORDS


def weighted(record: Mapping[str, Any]) -> dict[str, Any]:
    """Return rank 0's record with a weight, so that it represents all ranks of its attempt."""
    return {**record, "weight": AttemptRecord(record).world_size}


def count_ranks(record: AttemptRecord) -> int:
    """Return the number of ranks that a record represents. See ``weighted``."""
    return record.stored.get("weight") or 1


_Key = TypeVar("_Key")
_TaskKey = tuple[str, int, int]
"""A task's launch, its number and its rank."""
_Lives = dict[tuple[_TaskKey, str, int], tuple[float, float]]
"""The start and end time of each *life* of a task, by task, scheduler id and pid.

A gang that SLURM has requeued has several lives, which differ in their pid.
"""


class UsageTracker:
    """Tracks the usage of one job incrementally. Records that can no longer change are read only once.

    The time and cost include those of the ``replaced`` folders, in which the job ran with other options.
    """

    def __init__(
        self, folder: JobFolder, prices: Prices | None = None, replaced: Sequence[JobFolder] = ()
    ) -> None:
        self.folder = folder
        self.replaced: list[UsageTracker] = []
        """The trackers of the readable ``replaced`` folders. They are polled only once."""
        for replaced_folder in replaced:
            with skip_if_damaged(replaced_folder.url):
                tracker = UsageTracker(replaced_folder, prices)
                tracker.poll(alive=False)
                self.replaced.append(tracker)
        self.usage = Usage()
        """Result of the last poll."""
        self._prices = prices or Prices()
        self._counted: set[str] = set()
        self._ended_senders: set[tuple[str, HeartbeatSender]] = set()
        self._journals = JournalReader(folder.url)
        self._tally = _Tally()
        self._num_polls = 0
        self._alive = True
        self._only_rank0: bool | None = None
        self._resources = folder.job.resources
        self.running: list[dict[str, Any]] = []
        """Records of the attempts that had not ended at the last poll."""

    def poll(self, *, alive: bool = True) -> Usage:
        """Read the new records, and return the job's usage up to now.

        If ``alive`` is False, no task can be running, so attempts that never ended count as lost.
        """
        if self.folder.job.layout == "array" and storage.is_local(self.folder.url):
            return self.update(read_new_attempts(self.folder, self._journals, self._counted), alive=alive)
        if self._only_rank0 is None:  # decided once: later polls read only what is new
            self._only_rank0 = is_large_gang(self.folder)
        records = self.folder.attempt_files.read_new(self._counted, only_rank0=self._only_rank0)
        return self.update(map(weighted, records) if self._only_rank0 else records, alive=alive)

    def update(self, records: Iterable[Mapping[str, Any]], *, alive: bool) -> Usage:
        """Return the usage like ``poll``, from attempt records that the caller has already loaded."""
        return self.count(map(AttemptRecord, records), alive=alive)

    def count(self, records: Iterable[AttemptRecord], *, alive: bool) -> Usage:
        """Return the usage like ``update``, from ``AttemptRecord`` objects."""
        running = []
        for record in records:
            if record.outcome == "running":
                running.append(record)
            else:
                self._tally.add(record)
        self.running = [dict(record.stored) for record in running]
        launches = storage.list_names(self.folder.at("submissions"))
        for launch in launches:
            self._read_heartbeats(launch)
        for launch, heartbeat in folded_heartbeats(self.folder.url, self._counted):
            self._tally.add_heartbeat(launch, heartbeat)
        self._num_polls += 1
        self._tally.launches = len(launches)
        dead_attempts = []
        if not alive:
            dead_attempts = [AttemptRecord(final_record(self.folder, record.stored)) for record in running]
        self._alive = alive
        self.usage = self._tally.usage(self._resources, self._prices, running if alive else (), dead_attempts)
        if self.replaced:
            combined = total([self.usage, *(tracker.usage for tracker in self.replaced)])
            self.usage = replace(self.usage, **{key: getattr(combined, key) for key in _SPENT})
        return self.usage

    def list_spans(self) -> list[tuple[str, str, float, float]]:
        """Return the launch, scheduler id, start and end of each period in which a task or gang ran.

        The periods are those known at the last poll.
        """
        return self._tally.list_spans(list(map(AttemptRecord, self.running)), alive=self._alive)

    def measure_mean_ranks(self, launch: str) -> float:
        """Return the ranks of a gang's attempts in a launch, averaged over time, or 0 if none has run."""
        return self._tally.measure_mean_ranks(launch, list(map(AttemptRecord, self.running)))

    def _read_heartbeats(self, launch: str) -> None:
        """Count the heartbeats of a launch's tasks that have not ended.

        The first poll reads all files. Later polls read up to ``_MAX_HEARTBEATS`` files, in turns.
        """
        files = self.folder.heartbeat_files
        senders = [
            sender for sender in files.list_senders(launch) if (launch, sender) not in self._ended_senders
        ]
        start = self._num_polls * _MAX_HEARTBEATS % max(1, len(senders))
        rotated_senders = [*senders[start:], *senders[:start]]
        max_files = _MAX_HEARTBEATS if self._num_polls else len(senders)
        for sender in rotated_senders[:max_files]:
            heartbeats = files.read(launch, [sender]).values()
            for heartbeat in heartbeats:
                self._tally.add_heartbeat(launch, heartbeat)
            if heartbeats and all(heartbeat.get("state") == "ended" for heartbeat in heartbeats):
                self._ended_senders.add((launch, sender))


def final_record(folder: JobFolder, record: Mapping[str, Any]) -> dict[str, Any]:
    """Return the final record of a dead attempt that is still marked as running.

    Its outcome is ``done`` if it committed its shard, and ``lost`` otherwise.
    """
    dead = AttemptRecord(record)
    try:
        commit = folder.committed(dead.shard)
    except (InputError, StorageError):
        commit = {}
    if commit.get("attempt") == dead.attempt:
        times = {key: commit[key] for key in ("ended", "seconds", "cpu_seconds")}
        return {**record, **times, "outcome": "done"}
    return {**record, "outcome": "lost", "class": "lost"}


class _Tally:
    """Running totals over a job's ended attempts and its tasks."""

    def __init__(self) -> None:
        self.launches = 0
        self._outcomes: Counter[str] = Counter()
        self._failures: Counter[str] = Counter()
        self._seconds: dict[str, float] = defaultdict(float)  # the time of the attempts, by outcome
        self._cpu_seconds = 0.0
        self._max_rss_bytes = 0
        # For each task, the start of its first attempt and the end of its last attempt.
        self._spans: dict[_TaskKey, tuple[float, float]] = {}
        self._uptimes: dict[_TaskKey, float] = {}
        self._last: dict[_TaskKey, tuple[int, float]] = {}  # the shard and its seconds at the last heartbeat
        self._weights: dict[_TaskKey, int] = {}  # the number of ranks that a task's record represents
        self._lives: _Lives = {}
        self._gang_seconds: dict[tuple[str, int], float] = defaultdict(float)  # by launch and world size

    def add(self, record: AttemptRecord) -> None:
        """Count an attempt that has ended."""
        outcome = record.outcome
        seconds = max(0.0, record.seconds or 0.0)  # a clock may have been set back
        if not record.rank:
            self._outcomes[outcome] += 1
            self._gang_seconds[record.launch, record.world_size] += seconds
            if outcome in ("error", "forgiven", "lost"):
                self._failures[record.kind or "error"] += 1
        key = _key(record)
        weight = self._weights[key] = count_ranks(record)
        self._seconds[outcome] += weight * seconds
        self._cpu_seconds += weight * record.cpu_seconds
        self._max_rss_bytes = max(self._max_rss_bytes, record.max_rss_bytes)
        _widen(self._spans, key, record.started, seconds)
        _widen_life(self._lives, key, record, seconds)

    def list_spans(
        self, running: Sequence[AttemptRecord], *, alive: bool
    ) -> list[tuple[str, str, float, float]]:
        """Return the launch, scheduler id, start and end of each period in which a task or gang ran."""
        lives = dict(self._lives)
        for record in running:
            seconds = self._elapsed(record, time.time()) if alive else self.last_seconds(record)
            _widen_life(lives, _key(record), record, seconds)
        num_lives = Counter(key for key, _, _ in lives)
        spans = []
        for (key, scheduler_id, _), (start, end) in lives.items():
            # The uptime also includes the time in which the task stood by without an attempt.
            uptime = self._uptimes.get(key, 0.0) if num_lives[key] == 1 else 0.0
            spans.append((key[0], scheduler_id, start, max(end, start + uptime)))
        return spans

    def measure_mean_ranks(self, launch: str, running: Sequence[AttemptRecord]) -> float:
        """Return the ranks of a launch's attempts, averaged over time, or 0 if none has run."""
        periods = [
            (size, seconds) for (token, size), seconds in self._gang_seconds.items() if token == launch
        ]
        periods += [
            (record.world_size, self._elapsed(record, time.time()))
            for record in running
            if record.launch == launch and not record.rank
        ]
        total_seconds = sum(seconds for _, seconds in periods)
        return sum(size * seconds for size, seconds in periods) / total_seconds if total_seconds else 0.0

    def add_heartbeat(self, launch: str, heartbeat: Mapping[str, Any]) -> None:
        """Count a task's heartbeat."""
        key = (launch, int(heartbeat["task"]), 0)
        self._last[key] = (int(heartbeat.get("shard", -1)), float(heartbeat.get("seconds", 0.0)))
        self._uptimes[key] = max(self._uptimes.get(key, 0.0), float(heartbeat.get("uptime_seconds", 0.0)))
        self._max_rss_bytes = max(self._max_rss_bytes, int(heartbeat.get("rss_bytes", 0)))

    def usage(
        self,
        resources: Resources,
        prices: Prices,
        running: Sequence[AttemptRecord],
        dead: Sequence[AttemptRecord] = (),
    ) -> Usage:
        """Return the totals, including running attempts up to now and attempts that died unnoticed."""
        if dead:
            # Add the dead attempts to a copy, so that this tally keeps only records that are final.
            with_dead = copy.deepcopy(self)
            for record in dead:
                # The driver records the time of a rank that it kills.
                seconds = with_dead.last_seconds(record) or record.killed_after_seconds or 0.0
                is_lost = record.outcome == "lost"
                with_dead.add(AttemptRecord({**record.stored, "seconds": seconds}) if is_lost else record)
            return with_dead.usage(resources, prices, running)

        # Add the running attempts to copies of the totals.
        outcomes = self._outcomes.copy()
        spans = dict(self._spans)
        running_seconds = 0.0
        weights = self._weights | {_key(record): count_ranks(record) for record in running}
        now = time.time()
        for record in running:
            outcomes["running"] += 0 if record.rank else 1  # the ranks of a gang count as one attempt
            seconds = self._elapsed(record, now)
            running_seconds += weights[_key(record)] * seconds
            _widen(spans, _key(record), record.started, seconds)
        # A task's wall time is the span of its attempts, or its reported uptime if that is longer.
        wall_seconds = {key: end - start for key, (start, end) in spans.items()}
        wall_seconds |= {
            key: max(seconds, wall_seconds.get(key, 0.0)) for key, seconds in self._uptimes.items()
        }
        task_seconds = sum(weights.get(key, 1) * seconds for key, seconds in wall_seconds.items())
        core_hours = task_seconds * resources.mean_cpus / 3600
        gpu_hours = task_seconds * resources.mean_gpus / 3600
        wasted_seconds = sum(self._seconds[outcome] for outcome in WASTED)
        return Usage(
            attempts=dict(outcomes),
            failures=dict(self._failures),
            launches=self.launches,
            tasks=sum(weights.get(key, 1) for key in wall_seconds),
            task_seconds=task_seconds,
            attempt_seconds=sum(self._seconds.values()) + running_seconds,
            done_seconds=self._seconds["done"],
            core_hours=core_hours,
            used_core_hours=self._cpu_seconds / 3600,
            wasted_core_hours=wasted_seconds * resources.mean_cpus / 3600,
            gpu_hours=gpu_hours,
            max_rss_bytes=self._max_rss_bytes,
            memory_bytes=resources.memory_bytes,
            cost=prices.cost(core_hours, gpu_hours),
        )

    def last_seconds(self, record: AttemptRecord) -> float:
        """Return an attempt's duration at its task's last heartbeat, or 0 if that is unknown."""
        shard, seconds = self._last.get(_key(record), (-1, 0.0))
        return seconds if shard == record.shard else 0.0

    def _elapsed(self, record: AttemptRecord, now: float) -> float:
        """Return the duration of a running attempt so far, but at most up to its task's last heartbeat."""
        first_rank = AttemptRecord({**record.stored, "rank": 0})
        # Prefer the task's own count, since this host's clock may differ from the task's.
        if reported_seconds := self.last_seconds(first_rank):
            return reported_seconds
        seconds = max(0.0, now - record.started)
        return min(seconds, self._uptimes.get(_key(record), seconds))


def _key(record: AttemptRecord) -> _TaskKey:
    """Return an attempt's launch, task and rank. The pid replaces a missing task number."""
    task = record.task
    return (record.launch, record.pid if task is None else task, record.rank)


def _widen_life(lives: _Lives, key: _TaskKey, record: AttemptRecord, seconds: float) -> None:
    """Extend the period in which a task's process ran, unless it is not rank 0 or has no scheduler id."""
    scheduler_id = record.scheduler_id
    if scheduler_id and not record.rank:
        _widen(lives, (key, scheduler_id, record.pid), record.started, seconds)


def _widen(spans: dict[_Key, tuple[float, float]], key: _Key, started: float, seconds: float) -> None:
    """Extend the span under ``key`` so that it covers ``seconds`` from the time ``started``."""
    # This runs twice for each attempt, and comparisons cost much less than min and max.
    start, end = spans.get(key) or (started, started)
    if started < start:  # noqa: PLR1730
        start = started
    if started + seconds > end:  # noqa: PLR1730
        end = started + seconds
    spans[key] = (start, end)
