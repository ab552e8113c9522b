"""Leases and heartbeats: which task works on which shard, and when another task may take it over.

    leases/<launch>/00007.json      task 3 took shard 7
    leases/<launch>/00007.1.json    task 3 seems dead, or its shard is a straggler: task 9 works on it too
    heartbeats/<launch>/3.json      rewritten while task 3 lives: a counter, its shard, its memory

A *launch* is one start of a job's tasks. Each takeover of a shard creates a lease of the next *generation*.
Tasks send heartbeats with ``Heartbeat``, idle tasks watch the other tasks with ``Observer``, and the driver
watches whole launches with ``LaunchMonitor``. A worker pool takes the leases and sends the heartbeats of its
workers (see ``files.heartbeats``).

Leases are advisory: two tasks may work on one shard, and the first commit wins, so a wrong lease only costs
time. The clocks of different tasks are never compared. A task is *silent* once its heartbeat counter has not
changed for ``lease_seconds`` on the observer's own monotonic clock, or once its process is gone from the
observer's machine.
"""

import contextlib
import os
import signal
import threading
import time
from collections.abc import Callable, Iterator, Mapping, Sequence, Set
from dataclasses import dataclass, field, replace
from typing import Any

from tokenmill.base.system import machine_id, peak_rss_bytes, start_time
from tokenmill.errors import InputError, TokenmillError
from tokenmill.run_folder.ledger import JobFolder

HEARTBEATS_PER_LEASE = 6
"""The number of heartbeats that a task sends within ``lease_seconds``."""
_MAX_SAMPLED = 64
"""The approximate number of heartbeats that the driver reads per poll.

If all of these are silent, it may read the heartbeats of all tasks.
"""
STRAGGLER_FACTOR = 3.0
"""A shard is tried a second time once it takes this multiple of the 95th percentile of durations."""
_MIN_DURATIONS = 3
"""The minimum number of finished shards needed to compute the percentile."""
_MIN_STRAGGLER_SECONDS = 0.5
MAX_TAKEOVERS = 2
"""The maximum takeovers of a shard in one launch.

After that, the shard is suspected of killing its tasks and is left to the driver.
"""


class Overtaken(BaseException):
    """Raised in an attempt whose shard was committed by another attempt, or was cancelled.

    It is not an ``Exception``, so that job code which catches the errors of bad documents does not catch it.
    """


def is_running(pid: int, started: str | None = None) -> bool | None:
    """Return whether a process on this machine is running, with the start time ``started`` if given.

    Returns None if the pid belongs to another user's hidden process (``hidepid``). Its start time cannot be
    read, so the pid may have been reused.
    """
    if actual_start := start_time(pid):
        return started in (None, actual_start)
    try:
        os.kill(pid, 0)
    except PermissionError:
        return None
    except ProcessLookupError:
        pass
    return False


class Heartbeat:
    """Writes a task's heartbeats, and interrupts an attempt whose shard another task has committed.

    Use it as a context manager in the main thread of the task's process.
    """

    def __init__(self, folder: JobFolder, launch: str, task: int, host: str) -> None:
        self._folder = folder
        self._launch = launch
        self._seconds = folder.job.resources.lease_seconds / HEARTBEATS_PER_LEASE
        self._started = time.monotonic()
        self._number = 0
        self._shard = -1  # -1 while the task works on no shard
        self._shard_started = 0.0
        self._state = "working"
        self._may_interrupt = False
        self._interruption: BaseException | None = None
        self._lock = threading.Lock()
        self._stopped = threading.Event()
        self._old_handler: Any = None
        self.on_send: Callable[[Mapping[str, Any]], None] = lambda _: None
        self._identity = {
            "task": task,
            "host": host,
            "pid": os.getpid(),
            "process_started": start_time(os.getpid()),
            "machine": machine_id(),
        }

    def __enter__(self) -> "Heartbeat":
        if threading.current_thread() is threading.main_thread():
            self._old_handler = signal.signal(signal.SIGUSR2, self._interrupt)
        self.beat()
        threading.Thread(target=self._run, name="heartbeat", daemon=True).start()
        return self

    def __exit__(self, *_: object) -> None:
        self._stopped.set()
        self._state = "ended"
        self._try_heartbeat()
        if self._old_handler is not None:
            signal.signal(signal.SIGUSR2, self._old_handler)

    def beat(self) -> None:
        """Write one heartbeat."""
        with self._lock:
            self._number += 1
            now = time.monotonic()
            self._send(
                {
                    **self._identity,
                    "number": self._number,
                    "state": self._state,
                    "shard": self._shard,
                    "seconds": now - self._shard_started if self._shard >= 0 else 0.0,
                    "uptime_seconds": now - self._started,
                    "rss_bytes": peak_rss_bytes(),
                },
            )

    def _send(self, heartbeat: Mapping[str, Any]) -> None:
        self.on_send(heartbeat)
        self._folder.write_heartbeat(self._launch, heartbeat)

    def idle(self) -> None:
        """Send a heartbeat which reports that this task is idle."""
        self._state = "idle"
        self._try_heartbeat()

    def busy(self) -> None:
        """Send a heartbeat which reports that this task works again. Call it before taking a lease."""
        self._state = "working"
        self._try_heartbeat()

    def _try_heartbeat(self) -> None:
        # A full disk or a storage outage is ignored, since the next heartbeat may succeed.
        with contextlib.suppress(TokenmillError, OSError):
            self.beat()

    @contextlib.contextmanager
    def working_on(self, shard: int) -> Iterator[None]:
        """Name the shard in heartbeats written during the block."""
        now = time.monotonic()
        self._shard = shard
        self._shard_started = now
        self._state = "working"
        try:
            yield
        finally:
            self._shard = -1

    @contextlib.contextmanager
    def interruptible(self) -> Iterator[None]:
        """Allow ``Overtaken`` to be raised anywhere in the main thread during the block."""
        self._interruption = None
        self._may_interrupt = self._old_handler is not None
        try:
            yield
        finally:
            self._may_interrupt = False

    def interrupt(self, error: BaseException) -> None:
        """Raise ``error`` in the main thread, if that thread is inside an ``interruptible`` block."""
        if self._may_interrupt:
            self._interruption = error
            signal.pthread_kill(threading.main_thread().ident or 0, signal.SIGUSR2)

    def _run(self) -> None:
        while not self._stopped.wait(self._seconds):
            self._try_heartbeat()
            if self._is_overtaken():
                signal.pthread_kill(threading.main_thread().ident or 0, signal.SIGUSR2)

    def _is_overtaken(self) -> bool:
        shard = self._shard
        try:
            return shard >= 0 and self._may_interrupt and self._folder.is_settled(shard)
        except (TokenmillError, OSError):  # an outage is no reason to give up work
            return False

    def _interrupt(self, signum: int, frame: object) -> None:
        """Handle SIGUSR2 by raising the requested error, or ``Overtaken``, in the main thread."""
        # Python runs this handler between two instructions of the main thread, so `_may_interrupt` cannot
        # change meanwhile. A commit is therefore never interrupted.
        error = self._interruption
        if error is not None and self._may_interrupt:
            self._interruption = None
            raise error
        if self._is_overtaken():
            self._may_interrupt = False
            raise Overtaken


@dataclass(frozen=True, kw_only=True)
class HeldShard:
    """An unfinished shard that another task holds, as an idle task sees it."""

    shard: int
    generation: int
    """The generation of the shard's newest lease: 0 at first, plus 1 per takeover. -1 without a lease."""
    is_silent: bool
    """Whether the holder has exited, has stopped sending heartbeats, or has given the shard up."""
    seconds: float
    """A lower bound on the seconds that the holder has spent on the shard."""


def choose_takeover(held: Sequence[HeldShard], straggler_seconds: float) -> HeldShard | None:
    """Choose the shard that an idle task should take over, or return None if it should wait.

    Shards whose holder has exited or stopped sending heartbeats come first, unless they were taken over
    ``MAX_TAKEOVERS`` times. Then come stragglers, the longest-running first. A straggler is taken over at
    most once, since more attempts gain nothing if the shard itself is slow.

    Args:
        held: the unfinished shards that other tasks hold.
        straggler_seconds: duration above which a shard is a straggler; infinite if not known yet.
    """
    silent = [shard for shard in held if shard.is_silent and not is_suspect(shard)]
    if silent:
        return min(silent, key=lambda shard: (shard.generation, shard.shard))
    stragglers = [shard for shard in held if shard.seconds > straggler_seconds and not shard.generation]
    return max(stragglers, key=lambda shard: shard.seconds, default=None)


def is_suspect(held: HeldShard) -> bool:
    """Whether so many tasks died on a shard that no other task of this launch should attempt it."""
    return held.is_silent and held.generation >= MAX_TAKEOVERS


def straggler_seconds(times: Sequence[float]) -> float:
    """Return the seconds after which a shard is a straggler, given the durations of finished shards.

    Returns infinity if too few shards have finished.
    """
    if len(times) < _MIN_DURATIONS:
        return float("inf")
    ordered = sorted(times)
    percentile = ordered[min(len(ordered) - 1, int(0.95 * len(ordered)))]
    return max(STRAGGLER_FACTOR * percentile, _MIN_STRAGGLER_SECONDS)


@dataclass
class Observer:
    """Watches the leases and heartbeats of a launch to find dead or slow tasks.

    ``clock`` must be monotonic.
    """

    folder: JobFolder
    launch: str
    lease_seconds: float
    clock: Callable[[], float] = time.monotonic
    _seen: dict[int, tuple[int, float]] = field(default_factory=dict)
    """Task -> its newest heartbeat counter, and the time at which that was first seen."""
    # For each shard and generation, the time at which this observer first saw that lease.
    _held_since: dict[tuple[int, int], float] = field(default_factory=dict)
    _holders: dict[tuple[int, int], int] = field(default_factory=dict)
    """Shard and generation -> the task of that lease, which never changes."""
    _machine: str = field(default_factory=machine_id)
    _storage_clock_offset: float | None = None
    """The storage's clock minus ``clock``, in seconds. None if the storage has no timestamps."""

    def set_clock(self, task: int) -> None:
        """Measure the offset of the storage's clock from the heartbeat that ``task`` has just written."""
        now = self.clock()
        written = self.folder.heartbeat_at(self.launch, task)
        self._storage_clock_offset = None if written is None else written - now

    def _measure_lease_age(self, shard: int, generation: int) -> float:
        """Return the age of a lease in seconds by the storage's clock, or 0 if it is unknown."""
        if self._storage_clock_offset is None:
            return 0.0
        taken = self.folder.leased_at(self.launch, shard, generation)
        return 0.0 if taken is None else self.clock() + self._storage_clock_offset - taken

    def is_silent(self, task: int, beat: Mapping[str, Any] | None) -> bool:
        """Whether a task has exited or its heartbeat has expired."""
        if beat is not None and (beat["state"] == "ended" or self._is_gone(beat)):
            return True
        counter = 0 if beat is None else int(beat["number"])
        now = self.clock()
        last_counter, last_seen = self._seen.get(task, (None, now))
        if last_counter != counter:
            # A pool passes a heartbeat on up to one period later, which must not delay the expiry.
            delay = min((beat or {}).get("delay_seconds", 0.0), self.lease_seconds / HEARTBEATS_PER_LEASE)
            self._seen[task] = counter, now - delay
            return False
        return now - last_seen > self.lease_seconds

    def find_next_expiry(self) -> float:
        """Return the seconds until the next task's heartbeat expires, unless that task sends a new one."""
        now = self.clock()
        remaining = (since + self.lease_seconds - now for _, since in self._seen.values())
        return min((seconds for seconds in remaining if seconds >= 0), default=float("inf"))

    @contextlib.contextmanager
    def pausing(self, seconds: float) -> Iterator[None]:
        """Wrap a sleep of ``seconds``, and restart all heartbeat timeouts if it takes far longer.

        This process was then probably suspended, and the other tasks may have been suspended as well.
        """
        began = self.clock()
        yield
        if self.clock() - began > seconds + self.lease_seconds / 2:
            self._seen.clear()

    def abandoned(self, shards: Set[int]) -> list[HeldShard]:
        """Return the shards among ``shards`` whose holder is silent or has an expired heartbeat.

        The heartbeat's age is taken from the storage's timestamp, so the caller need not wait for a timeout.
        """
        abandoned = []
        for held in self.held(shards):
            task = self._holders.get((held.shard, held.generation))
            written = None if task is None else self.folder.heartbeat_at(self.launch, task)
            has_expired = (
                written is not None
                and self._storage_clock_offset is not None
                and self.clock() + self._storage_clock_offset - written > self.lease_seconds
            )
            if held.is_silent or has_expired:
                abandoned.append(replace(held, is_silent=True))
        return abandoned

    def _is_gone(self, heartbeat: Mapping[str, Any]) -> bool:
        """Return whether the sender of a heartbeat ran on this machine and its process has exited."""
        is_local = heartbeat["machine"] == self._machine
        return bool(is_local) and is_running(heartbeat["pid"], heartbeat["process_started"]) is False

    def find_holder(self, shard: int, generation: int) -> int:
        """Return the index of the task that holds a lease. Raises ``InputError`` if the lease is gone."""
        if (shard, generation) not in self._holders:
            self._holders[shard, generation] = int(self.folder.holder(self.launch, shard, generation)["task"])
        return self._holders[shard, generation]

    def held(self, unfinished: Set[int]) -> list[HeldShard]:
        """Return the current lease state of each unfinished shard.

        A shard without a lease is reported with ``is_silent``, like one whose holder has died.
        """
        leases = self.folder.leased(self.launch)
        held = [
            HeldShard(shard=shard, generation=-1, is_silent=True, seconds=0.0)
            for shard in unfinished - leases.keys()
        ]
        now = self.clock()
        for shard in unfinished & leases.keys():
            generation = leases[shard]
            try:
                task = self.find_holder(shard, generation)
            except InputError:  # the shard is done, and its lease was removed
                continue
            heartbeat = self.folder.heartbeat(self.launch, task)
            first_seen = self._held_since.setdefault((shard, generation), now)
            reported_seconds = (
                float(heartbeat["seconds"]) if heartbeat is not None and heartbeat["shard"] == shard else 0.0
            )
            held.append(
                HeldShard(
                    shard=shard,
                    generation=generation,
                    is_silent=self.is_silent(task, heartbeat) or _gave_up(heartbeat),
                    seconds=max(
                        now - first_seen, reported_seconds, self._measure_lease_age(shard, generation)
                    ),
                )
            )
        return held


def _gave_up(heartbeat: Mapping[str, Any] | None) -> bool:
    """Return whether a shard's holder is alive but idle.

    Such a task has given up the shard, since it does not retry a shard on which it has failed.
    """
    return heartbeat is not None and heartbeat["state"] == "idle"


class LaunchMonitor:
    """The driver's check of whether any task of a launch still sends heartbeats."""

    def __init__(self, clock: Callable[[], float] = time.monotonic) -> None:
        self.clock = clock
        self._observers: dict[str, Observer] = {}
        self._last_poll: dict[str, float] = {}

    def reset(self, launch: str) -> None:
        """Restart the heartbeat timeouts of a launch whose tasks the scheduler has suspended."""
        self._observers.pop(launch, None)

    def is_alive(
        self,
        folder: JobFolder,
        launch: str,
        num_tasks: int,
        lease_seconds: float,
        left: Callable[[], Set[int] | None] = lambda: None,
    ) -> bool:
        """Return False once no task of a launch sends heartbeats any more, and none is still pending.

        The result is True for a gang, and if all tasks have ended cleanly. Heartbeats are read at most once
        per heartbeat period, and calls in between return True.

        ``left`` returns the tasks that the scheduler still lists, or None if unknown. It distinguishes
        pending tasks from those that died before their first heartbeat.
        """
        # A gang is silent while it restarts or waits for its next submission, so silence proves nothing.
        if folder.job.layout == "gang":
            return True
        now = self.clock()
        if now - self._last_poll.get(launch, float("-inf")) < lease_seconds / HEARTBEATS_PER_LEASE:
            return True
        self._last_poll[launch] = now
        observer = self._observers.setdefault(launch, Observer(folder, launch, lease_seconds, self.clock))
        files = folder.heartbeat_files
        # Read a sample of the heartbeats first, since one live task is enough.
        senders = files.list_senders(launch)
        sample = senders[:: max(1, len(senders) // _MAX_SAMPLED)]
        if not senders or _any_alive(observer, files.read(launch, sample)):
            return True
        # The sample is silent, but tasks that have not started yet may still be pending. Indices from
        # `num_tasks` on belong to replacements for dead workers.
        started = folder.started_tasks(launch)
        if sum(task < num_tasks for task in started) < num_tasks:
            listed = left()
            if listed is None or listed - set(started):
                return True
        heartbeats = files.read(launch, senders)
        # If all tasks have exited cleanly, the scheduler will soon report it.
        have_ended = all(heartbeat["state"] == "ended" for heartbeat in heartbeats.values())
        return _any_alive(observer, heartbeats) or have_ended


def _any_alive(observer: Observer, heartbeats: Mapping[int, Mapping[str, Any]]) -> bool:
    # Do not short-circuit: `is_silent` must start the timeout of every task now.
    silent = [observer.is_silent(task, heartbeat) for task, heartbeat in heartbeats.items()]
    return not all(silent)
