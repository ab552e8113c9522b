"""One task of an array, which shares the job's shards with the others through leases.

1. Lease free shards, one at a time, and attempt them.
2. Retry those that failed here, until they are quarantined.
3. Stand by: take over the shards of dead tasks, and stragglers.

The worker of a pool does the same, but the pool holds its leases and watches the other tasks.

A lease is a file that says which task took a shard. It only avoids duplicate work, since the first commit
decides whose outputs count. A straggler is a shard that takes far longer than the finished shards did.
"""

import contextlib
import faulthandler
import functools
import logging
import os
import random
import time
from collections.abc import Callable, Iterator, Sequence
from typing import Protocol

from tokenmill.executors.attempt import TaskPosition, new_record, run_watched
from tokenmill.executors.documents.attempts import list_search_notes, needs_isolation
from tokenmill.executors.isolation import can_isolate, run_isolated
from tokenmill.executors.leasing import (
    MANY_TASKS,
    MAX_LEASE_CONFLICTS,
    MAX_PAUSE_SECONDS,
    MAX_STANDBY_TASKS,
    MIN_PAUSE_SECONDS,
    SAMPLE,
    ShardLeases,
    await_plan,
    list_unfinished,
    measure_straggler_seconds,
)
from tokenmill.executors.nodes.blame import blame_own_node
from tokenmill.executors.stop import Stop
from tokenmill.run_folder.evidence.failures import memory_cap
from tokenmill.run_folder.evidence.records import AttemptRecord
from tokenmill.run_folder.files.layout import PER_GROUP
from tokenmill.run_folder.jobs.job import Shard
from tokenmill.run_folder.leases import (
    Heartbeat,
    HeldShard,
    Observer,
    choose_takeover,
    is_suspect,
)
from tokenmill.run_folder.ledger import JobFolder
from tokenmill.run_folder.task.document_faults import resume_search
from tokenmill.run_folder.task.document_watch import DocumentWatch

__all__ = [
    "MANY_TASKS",
    "MAX_LEASE_CONFLICTS",
    "MAX_PAUSE_SECONDS",
    "MAX_STANDBY_TASKS",
    "MIN_PAUSE_SECONDS",
    "NUM_CHECKED",
    "SAMPLE",
]

_MAX_FAILURES = 5
"""Failures without a success after which a task suspects its node and leaves the rest to others."""
_NODE_CLASSES = ("error", "disk", "network", "storage")
"""Classes of failures that another node might not see."""
_RETRY_ELSEWHERE = ("oom", "disk")
"""Classes of failures that this task would only repeat."""
NUM_CHECKED = 32
"""Unfinished shards that a task of a large launch checks before it exits."""
_log = logging.getLogger("tokenmill.worker")


class PoolLink(Protocol):
    """The connection of a task to the pool of workers on its node."""

    def work(self, folder: JobFolder, place: TaskPosition, stop: Stop) -> None:
        """Attempt the shards that the pool hands out."""


def work_array(
    folder: JobFolder,
    place: TaskPosition,
    stop: Stop,
    take: Callable[[], Shard | None] | None,
    link: PoolLink | None = None,
) -> None:
    """Work on shards until none is left for this task; arguments as in ``worker.work``."""
    if not place.in_driver and not faulthandler.is_enabled():
        faulthandler.enable(2)  # a crash in native code leaves its stack in the task's output
    if link is not None:
        link.work(folder, place, stop)
        return
    heartbeat = Heartbeat(folder, place.launch, place.index, place.host)
    with contextlib.ExitStack() as stack:
        if folder.job.kind.is_exclusive:
            from tokenmill.executors.exclusive.guard import guarding

            guard = guarding(folder.url, place.launch, [place.index], folder.job.resources.lease_seconds)
            heartbeat.on_send = stack.enter_context(guard)
        stack.enter_context(heartbeat)
        _ArrayTask(folder, place, stop, heartbeat).run(take)


class ShardWorker:
    """Attempts and retries the shards of one task. A subclass decides which shards the task gets."""

    def __init__(self, folder: JobFolder, place: TaskPosition, stop: Stop, heartbeat: Heartbeat) -> None:
        self._folder, self._place, self._stop, self._heartbeat = folder, place, stop, heartbeat
        self._num_tried, self._seconds_tried = 0, 0.0
        self._num_done = self._num_failures = self._num_full = 0
        self._is_faulty = False
        self._attempted: set[int] = set()
        """Shards that are known to have records; no other shard's are searched for."""

    def _work_through(self, take: Callable[[], Shard | None]) -> bool:
        """Attempt the free shards, and again those that fail; return whether the task should stand by."""
        failed = self._take(take)
        while failed and not self._stop.requested() and not self._suspects_node():
            failed = self._retryable([shard for shard in failed if self._try(shard) == "error"])
        if self._is_faulty:
            _log.warning("node %s is faulty: the rest is for others", self._place.host)
        elif self._num_full >= _MAX_FAILURES:
            _log.warning("%d attempts in a row found the disk full: this task ends", self._num_full)
        elif self._suspects_node():
            _log.warning("%d attempts failed, none succeeded: the rest is for others", self._num_failures)
        return not self._suspects_node() and self._place.num_tasks > 1 and self._has_quota()

    def _suspects_node(self) -> bool:
        """Return whether to give up: the node is faulty, the disk is full, or attempts only fail here."""
        if (
            self._is_faulty or self._num_full >= _MAX_FAILURES
        ):  # more shards would be computed only to be thrown away
            return True
        return self._num_failures >= _MAX_FAILURES and not self._num_done and self._place.num_tasks > 1

    def _take(self, take: Callable[[], Shard | None]) -> list[Shard]:
        """Take and attempt shards one by one; returns those to retry."""
        failed: list[Shard] = []
        while self._may_begin() and (shard := take()) is not None:
            if self._try(shard) == "error":
                failed.append(shard)
                if self._suspects_node():
                    break
        return self._retryable(failed)

    def _has_quota(self) -> bool:
        """True while the task may take another shard."""
        limit = self._folder.job.resources.max_shards
        return not limit or self._num_tried < limit

    def _may_begin(self) -> bool:
        """Return whether the task may start another shard, and has time for one of average duration."""
        return not self._is_faulty and self._has_quota() and self._stop.leaves(self._mean_seconds())

    def _mean_seconds(self) -> float:
        return self._seconds_tried / max(1, self._num_tried)

    def _try(self, shard: Shard, *, num_alive: int = 0) -> str:
        """Attempt a shard and return the outcome. ``num_alive`` other attempts at it are still running."""
        started = time.monotonic()
        with self._heartbeat.working_on(shard.index):
            outcome = self._attempt(shard, num_alive)
            # "search" means that a document is suspected of a failure, and the shard has to start again.
            while outcome == "search" and not self._stop.requested():
                outcome = "late" if self._folder.is_settled(shard.index) else self._attempt(shard, num_alive)
        seconds = time.monotonic() - started
        self._num_tried, self._seconds_tried = self._num_tried + 1, self._seconds_tried + seconds
        _log.info("shard %d: %s in %.2f s", shard.index, outcome, seconds)
        self._num_done += outcome == "done"
        kind = self._folder.last_class(shard.index) if outcome == "error" else ""
        if kind == "hardware" and self._place.on_slurm:
            self._is_faulty = blame_own_node(self._folder, shard.index, self._place.host)
        self._num_failures += kind in _NODE_CLASSES
        self._num_full = self._num_full + 1 if kind == "disk" else 0
        if outcome == "done":
            self._folder.folding.after_shard(shard.index)
        return outcome

    def _attempt(self, shard: Shard, num_alive: int) -> str:
        """Make one attempt at a shard, and skip the documents that have ended earlier attempts."""
        folder = self._folder
        resources = folder.job.resources
        earlier = folder.read_attempts(f"{shard.index:05d}.") if shard.index in self._attempted else []
        self._attempted.add(shard.index)
        self._kill_children(shard, earlier)  # a dead task's guard may be slower, or dead too
        record = new_record(folder, shard, self._place, len(earlier))
        is_at_cap = AttemptRecord(record).memory_bytes >= memory_cap(resources)
        search = resume_search(list_search_notes(earlier), folder.plan_inputs, resources.max_lost)
        watch = DocumentWatch(search=search, is_at_memory_cap=is_at_cap)
        has_died = needs_isolation(earlier, num_alive=num_alive, is_at_memory_cap=is_at_cap)
        # After a crash, use a child process, so that this task survives and learns the document at fault.
        if has_died and can_isolate(folder.job, self._place):
            outcome = run_isolated(folder, shard, self._place, self._stop, record=record, watch=watch)
            if outcome != "done":  # that process has no guard, and the retry may be on another node
                self._kill_children(shard, [AttemptRecord(record)])
            return outcome
        stop = self._stop.requested
        outcome = run_watched(folder, shard, self._place, stop, self._heartbeat, record=record, watch=watch)
        if outcome == "error" and self._stop.is_terminated() and folder.job.kind.is_custom_code:
            # The signal has ended its children too. The driver finds the cause of an attempt without an end.
            folder.write_attempt(record)
            return "stopped"
        return outcome

    def _kill_children(self, shard: Shard, attempts: Sequence[AttemptRecord]) -> None:
        """Kill what some attempts have left on this machine, if the job asks for one attempt at a time."""
        if attempts and self._folder.job.kind.is_exclusive:
            from tokenmill.executors.exclusive.children import kill_children, make_key

            keys = {make_key(self._folder.url, each.launch, each.task or 0) for each in attempts}
            kill_children(keys, shard.index)

    def _try_once(self, shard: Shard, num_alive: int) -> None:
        """Attempt a shard that was taken over; after a failure it is left to another takeover."""
        self._attempted.add(shard.index)
        if self._try(shard, num_alive=num_alive) == "error":
            self._retryable([shard])

    def _retryable(self, failed: Sequence[Shard]) -> list[Shard]:
        """Failed shards that this task should retry; quarantines those without attempts left."""
        left: list[Shard] = []
        for shard in failed:
            if self._folder.quarantine_if_due(shard.index):
                continue
            if self._folder.last_class(shard.index) not in _RETRY_ELSEWHERE:
                left.append(shard)
        return left


class _ArrayTask(ShardWorker):
    """A task without a pool, which takes its own leases."""

    def __init__(self, folder: JobFolder, place: TaskPosition, stop: Stop, heartbeat: Heartbeat) -> None:
        super().__init__(folder, place, stop, heartbeat)
        self._shard_leases = ShardLeases(folder, place)
        self._holder = {"task": place.index, "pid": os.getpid()}
        self._straggler_seconds = float("inf")

    def run(self, take: Callable[[], Shard | None] | None) -> None:
        await_plan(self._folder, self._place, self._stop)
        should_stand_by = self._work_through(take or functools.partial(next, self._leases(), None))
        groups = {shard // PER_GROUP for shard in self._attempted}
        self._folder.folding.after_task(groups, self._folder.num_shards() or 0)
        if should_stand_by:
            self._stand_by()

    @functools.cached_property
    def _plan(self) -> Sequence[Shard]:
        return self._folder.ensure_plan()

    def _leases(self) -> Iterator[Shard]:
        """Lease shards lazily, one per iteration."""
        plan = self._plan
        while (index := self._shard_leases.lease_next(self._holder)) is not None:
            yield plan[index]

    def _may_begin(self) -> bool:
        return super()._may_begin() and not self._folder.is_cancelled()

    def _try(self, shard: Shard, *, num_alive: int = 0) -> str:
        if self._shard_leases.was_attempted(shard.index):
            self._attempted.add(shard.index)
        return super()._try(shard, num_alive=num_alive)

    def _stand_by(self) -> None:
        """Watch the unfinished shards, and take over abandoned ones and stragglers."""
        observer = Observer(self._folder, self._place.launch, self._folder.job.resources.lease_seconds)
        # Report as idle only after deciding to stay, or two tasks would each leave the work to the other.
        self._heartbeat.busy()
        observer.set_clock(self._place.index)
        pause = MIN_PAUSE_SECONDS
        is_first = True
        while self._may_begin():
            unfinished = list_unfinished(self._folder)
            if not unfinished or (is_first and self._has_enough_standby(len(unfinished))):
                if self._rescue(observer, unfinished):
                    continue
                return
            if is_first:
                self._heartbeat.idle()
            is_first = False
            held = observer.held(unfinished)
            # Shards on which several tasks have died are left to the driver.
            if all(is_suspect(one) for one in held):
                return
            choice = choose_takeover(held, self._straggler_threshold())
            if choice is not None:
                self._take_over(choice)
                pause = MIN_PAUSE_SECONDS
            else:
                with observer.pausing(pause):
                    time.sleep(pause)
                pause = min(1.5 * pause, MAX_PAUSE_SECONDS, max(MIN_PAUSE_SECONDS, self._mean_seconds() / 2))

    def _rescue(self, observer: Observer, unfinished: set[int]) -> bool:
        """Take over the shard of a dead task, if a sample holds one; False if not.

        The few standby tasks cannot replace hundreds of dead ones, but the thousands that exit can.
        """
        if self._place.num_tasks <= MANY_TASKS or not unfinished:
            return False
        abandoned = observer.abandoned(
            set(random.sample(list(unfinished), min(NUM_CHECKED, len(unfinished))))
        )
        choice = choose_takeover(abandoned, float("inf"))
        if choice is not None:
            self._take_over(choice)
        return choice is not None

    def _has_enough_standby(self, num_held: int) -> bool:
        """Whether so many tasks stand by already that one more would only waste its allocation."""
        folder, launch, wanted = self._folder, self._place.launch, min(num_held, MAX_STANDBY_TASKS)
        if self._place.num_tasks > MANY_TASKS:  # too many heartbeats to read
            return not self._shard_leases.take_slot(wanted)
        heartbeats = folder.heartbeats(launch)
        idle = sum(
            heartbeat["state"] == "idle"
            for task, heartbeat in heartbeats.items()
            if task != self._place.index
        )
        return bool(idle >= wanted)

    def _straggler_threshold(self) -> float:
        if self._straggler_seconds == float("inf"):
            self._straggler_seconds = measure_straggler_seconds(self._folder)
        return self._straggler_seconds

    def _take_over(self, held: HeldShard) -> None:
        self._heartbeat.busy()
        if self._shard_leases.take_over(held, self._holder):
            self._try_once(self._plan[held.shard], num_alive=0 if held.is_silent else 1)
        self._heartbeat.idle()
