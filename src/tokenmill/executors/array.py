"""The main loop of a task in an array job, whose tasks divide the shards among themselves.

``executors.worker`` calls ``work_array``, and the task then goes through three steps:

1. Lease free shards, one at a time, and attempt them.
2. Retry the shards that failed here. A shard that has used up its retries is quarantined: no task takes it.
3. Stand by: take over the shards of dead tasks, and stragglers, which take far longer than other shards did.

A lease is a file that says which task took a shard. It only avoids duplicate work, since the first commit
decides whose outputs count. A heartbeat is a file that each task rewrites to show that it is alive.

An attempt's outcome is "done", "late" (another attempt was first), "stopped", "error", or "search". "search"
means that a bad document is suspected, so the shard starts again in order to find and skip that document.

An exclusive job writes outside the run folder, so two attempts at a shard must never overlap.

``ShardWorker`` attempts and retries shards, and ``_ArrayTask`` adds the leases and step 3. A pool is a
process that runs many workers on one node. Its workers use only ``ShardWorker``, because the pool holds their
leases and watches the other tasks.
"""

import contextlib
import faulthandler
import functools
import logging
import os
import random
import time
from collections.abc import Callable, Sequence
from typing import Any, Protocol

from tokenmill.executors.attempt import TaskPosition, new_record, run_watched
from tokenmill.executors.documents.attempts import list_search_notes, needs_isolation
from tokenmill.executors.isolation import can_isolate, run_isolated
from tokenmill.executors.leasing import (
    MANY_TASKS,
    MAX_PAUSE_SECONDS,
    MAX_STANDBY_TASKS,
    MIN_PAUSE_SECONDS,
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
from tokenmill.run_folder.leases import Heartbeat, HeldShard, Observer, choose_takeover, is_suspect
from tokenmill.run_folder.ledger import JobFolder
from tokenmill.run_folder.task.document_faults import resume_search
from tokenmill.run_folder.task.document_watch import DocumentWatch

_MAX_FAILURES = 5
"""Number of failed attempts after which a task may give up. See ``_should_give_up``."""
_NODE_FAILURES = ("error", "disk", "network", "storage")
"""Classes of failures that might not happen on another node."""
_RETRY_ELSEWHERE = ("oom", "disk")
"""Failure classes that would recur if the same task retried the shard."""
NUM_CHECKED = 32
"""Number of unfinished shards that a task of a large launch checks for a dead owner before it exits."""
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
    """Process shards until none is left for this task.

    The arguments are described in ``worker.work``.
    """
    if not place.in_driver and not faulthandler.is_enabled():
        faulthandler.enable(file=2)  # a crash in native code prints its stack to standard error
    if link is not None:
        link.work(folder, place, stop)
        return
    heartbeat = Heartbeat(folder, place.launch, place.index, place.host)
    with contextlib.ExitStack() as stack:
        if folder.job.kind.is_exclusive:
            from tokenmill.executors.exclusive.guard import guarding

            # The guard is a process that kills this task's child processes if the task dies.
            guard = guarding(folder.url, place.launch, [place.index], folder.job.resources.lease_seconds)
            heartbeat.on_send = stack.enter_context(guard)
        stack.enter_context(heartbeat)
        _ArrayTask(folder, place, stop, heartbeat).run(take)


class ShardWorker:
    """Attempts and retries the shards of one task. A subclass decides which shards the task gets."""

    def __init__(self, folder: JobFolder, place: TaskPosition, stop: Stop, heartbeat: Heartbeat) -> None:
        self._folder = folder
        self._place = place
        self._stop = stop
        self._heartbeat = heartbeat
        self._num_processed = 0
        self._total_seconds = 0.0
        self._num_done = 0
        self._num_node_failures = 0
        self._num_disk_full_in_a_row = 0
        self._is_node_faulty = False
        self._attempted: set[int] = set()
        """Shards that some task is known to have attempted. Only their earlier records are looked up."""

    def _work_through(self, take: Callable[[], Shard | None]) -> None:
        """Process the free shards, then retry the shards that failed (steps 1 and 2).

        ``take`` returns the next free shard, or None if there is none.
        """
        failed = self._process_free_shards(take)
        to_retry = self._handle_failures(failed)
        while to_retry and not self._stop.requested() and not self._should_give_up():
            failed = []
            for shard in to_retry:
                outcome = self._process(shard)
                if outcome == "error":
                    failed.append(shard)
            to_retry = self._handle_failures(failed)
        self._log_reason_for_giving_up()

    def _log_reason_for_giving_up(self) -> None:
        """Log a warning with the reason if this task gives up on its node."""
        if self._is_node_faulty:
            _log.warning("node %s is faulty: leaving the remaining shards to other tasks", self._place.host)
        elif self._num_disk_full_in_a_row >= _MAX_FAILURES:
            _log.warning(
                "%d attempts in a row found the disk full, so this task exits", self._num_disk_full_in_a_row
            )
        elif self._should_give_up():
            _log.warning(
                "%d attempts failed, none succeeded: leaving the remaining shards to other tasks",
                self._num_node_failures,
            )

    def _process_free_shards(self, take: Callable[[], Shard | None]) -> list[Shard]:
        """Take and process shards one by one, and return the shards that failed."""
        failed = []
        while self._may_begin():
            shard = take()
            if shard is None:
                break
            outcome = self._process(shard)
            if outcome == "error":
                failed.append(shard)
                if self._should_give_up():
                    break
        return failed

    def _handle_failures(self, failed: Sequence[Shard]) -> list[Shard]:
        """Quarantine the failed shards that have no retries left, and return the shards to retry here."""
        to_retry = []
        for shard in failed:
            is_quarantined = self._folder.quarantine_if_due(shard.index)
            if not is_quarantined and self._folder.last_failure_class(shard.index) not in _RETRY_ELSEWHERE:
                to_retry.append(shard)
        return to_retry

    def _process_takeover(self, shard: Shard, num_alive: int) -> None:
        """Process a shard that was taken over from another task. Only another takeover retries it."""
        self._attempted.add(shard.index)
        outcome = self._process(shard, num_alive=num_alive)
        if outcome == "error":
            self._handle_failures([shard])

    def _process(self, shard: Shard, *, num_alive: int = 0) -> str:
        """Attempt a shard, repeating while a bad document is being located, and return the last outcome.

        ``num_alive`` is the number of other tasks that still work on the shard: 1 for a straggler.
        """
        started = time.monotonic()
        with self._heartbeat.working_on(shard.index):
            outcome = self._attempt(shard, num_alive)
            while outcome == "search" and not self._stop.requested():
                if self._folder.is_settled(shard.index):  # done, quarantined or cancelled meanwhile
                    outcome = "late"
                    break
                outcome = self._attempt(shard, num_alive)
        seconds = time.monotonic() - started
        self._num_processed += 1
        self._total_seconds += seconds
        _log.info("shard %d: %s in %.2f s", shard.index, outcome, seconds)
        self._update_node_health(shard, outcome)
        if outcome == "done":
            self._num_done += 1
            self._folder.folding.after_shard(shard.index)  # packs small records into archives
        return outcome

    def _attempt(self, shard: Shard, num_alive: int) -> str:
        """Make one attempt at a shard, and return its outcome."""
        folder = self._folder
        earlier_attempts = folder.read_shard_attempts(shard.index) if shard.index in self._attempted else []
        self._attempted.add(shard.index)
        self._kill_children(shard, earlier_attempts)
        record = new_record(folder, shard, self._place, len(earlier_attempts))

        # A retry after running out of memory gets more, up to a cap. Only then is a document suspected.
        is_at_cap = AttemptRecord(record).memory_bytes >= memory_cap(folder.job.resources)
        watch = self._build_watch(earlier_attempts, is_at_memory_cap=is_at_cap)
        has_crashed = needs_isolation(earlier_attempts, num_alive=num_alive, is_at_memory_cap=is_at_cap)
        if has_crashed and can_isolate(folder.job, self._place):
            return self._run_in_child(shard, record, watch)
        return self._run_here(shard, record, watch)

    def _run_here(self, shard: Shard, record: dict[str, Any], watch: DocumentWatch) -> str:
        """Run an attempt in this process, which is the usual case."""
        folder = self._folder
        stop = self._stop.requested
        outcome = run_watched(folder, shard, self._place, stop, self._heartbeat, record=record, watch=watch)
        if outcome == "error" and self._stop.is_terminated() and folder.job.kind.is_custom_code:
            # SIGTERM also kills the subprocesses of the user's code, so the error says nothing about the
            # shard. Restore the record without an outcome, and the driver will find the real cause.
            folder.write_attempt(record)
            return "stopped"
        return outcome

    def _run_in_child(self, shard: Shard, record: dict[str, Any], watch: DocumentWatch) -> str:
        """Run an attempt in a child process, so that this task survives a crash on a bad document."""
        outcome = run_isolated(self._folder, shard, self._place, self._stop, record=record, watch=watch)
        if outcome != "done":
            # No guard process cleans up after the child process, and the retry may run on another node.
            self._kill_children(shard, [AttemptRecord(record)])
        return outcome

    def _build_watch(self, earlier: Sequence[AttemptRecord], *, is_at_memory_cap: bool) -> DocumentWatch:
        """Return a tracker of the current document, which skips the bad documents of earlier attempts."""
        notes = list_search_notes(earlier)
        search = resume_search(notes, self._folder.plan_inputs, self._folder.job.resources.max_lost)
        return DocumentWatch(search=search, is_at_memory_cap=is_at_memory_cap)

    def _kill_children(self, shard: Shard, attempts: Sequence[AttemptRecord]) -> None:
        """In an exclusive job, kill the processes that these attempts have left running on this node."""
        if attempts and self._folder.job.kind.is_exclusive:
            from tokenmill.executors.exclusive.children import kill_children, make_key

            keys = {make_key(self._folder.url, attempt.launch, attempt.task or 0) for attempt in attempts}
            kill_children(keys, shard.index)

    def _update_node_health(self, shard: Shard, outcome: str) -> None:
        """Count the failures that may be this node's fault. After a hardware fault, exclude the node."""
        failure = self._folder.last_failure_class(shard.index) if outcome == "error" else ""
        if failure == "hardware" and self._place.has_scheduler:
            self._is_node_faulty = blame_own_node(self._folder, shard.index, self._place.host)
        if failure in _NODE_FAILURES:
            self._num_node_failures += 1
        if failure == "disk":
            self._num_disk_full_in_a_row += 1
        else:
            self._num_disk_full_in_a_row = 0

    def _should_give_up(self) -> bool:
        """Return whether more attempts on this node would be wasted, so that the task should end."""
        if self._is_node_faulty or self._num_disk_full_in_a_row >= _MAX_FAILURES:
            return True
        has_only_failed = self._num_node_failures >= _MAX_FAILURES and self._num_done == 0
        return has_only_failed and self._place.num_tasks > 1

    def _may_begin(self) -> bool:
        """Return whether the task may start another shard, and has time for one of average duration."""
        if self._is_node_faulty or not self._is_below_max_shards():
            return False
        return self._stop.has_time_for(self._mean_seconds())

    def _may_stand_by(self) -> bool:
        """Return whether this task may stay to take over shards from the other tasks (step 3)."""
        return not self._should_give_up() and self._place.num_tasks > 1 and self._is_below_max_shards()

    def _is_below_max_shards(self) -> bool:
        limit = self._folder.job.resources.max_shards
        return not limit or self._num_processed < limit

    def _mean_seconds(self) -> float:
        return self._total_seconds / max(1, self._num_processed)


class _ArrayTask(ShardWorker):
    """An array task that leases its shards itself, because it does not belong to a worker pool."""

    def __init__(self, folder: JobFolder, place: TaskPosition, stop: Stop, heartbeat: Heartbeat) -> None:
        super().__init__(folder, place, stop, heartbeat)
        self._shard_leases = ShardLeases(folder, place)
        self._holder = {"task": place.index, "pid": os.getpid()}  # identifies this task in its leases
        self._own_shards: set[int] = set()  # the shards that this task has worked on
        self._straggler_seconds = float("inf")

    def run(self, take: Callable[[], Shard | None] | None) -> None:
        """Process the free shards, retry the failed shards, and then stand by for takeovers."""
        await_plan(self._folder, self._place, self._stop)  # in a large launch, one task lists the shards
        self._work_through(take or self._lease_next)
        # Pack the small records of this task's shards, which are stored in groups, into archives.
        groups = {shard // PER_GROUP for shard in self._own_shards}
        self._folder.folding.after_task(groups, self._folder.num_shards() or 0)
        if self._may_stand_by():
            self._stand_by()

    @functools.cached_property
    def _plan(self) -> Sequence[Shard]:
        """The job's shards, which are listed first if no task has done so yet."""
        return self._folder.ensure_plan()

    def _lease_next(self) -> Shard | None:
        plan = self._plan  # it must exist before the first lease
        index = self._shard_leases.lease_next(self._holder)
        return None if index is None else plan[index]

    def _may_begin(self) -> bool:
        return super()._may_begin() and not self._folder.is_cancelled()

    def _process(self, shard: Shard, *, num_alive: int = 0) -> str:
        self._own_shards.add(shard.index)
        if self._shard_leases.was_attempted(shard.index):
            self._attempted.add(shard.index)
        return super()._process(shard, num_alive=num_alive)

    def _stand_by(self) -> None:
        """Wait to take over the shards of dead or slow tasks (step 3).

        Only a few tasks stand by. The other tasks exit to free their allocations.

        An idle heartbeat tells the other tasks "I stay, so you may exit". A task therefore reports as busy
        while it decides, or two tasks could each see the other as idle, and both exit.
        """
        observer = Observer(self._folder, self._place.launch, self._folder.job.resources.lease_seconds)
        self._heartbeat.busy()
        observer.set_clock(self._place.index)  # reads the file system's time from that heartbeat
        while self._may_begin():
            unfinished = list_unfinished(self._folder)
            if not unfinished:
                return
            should_stay = self._claim_standby(len(unfinished))
            if should_stay:
                self._heartbeat.idle()
                self._watch_other_tasks(observer, unfinished)
                return
            # The few standby tasks cannot replace hundreds of dead ones, so a task helps before it exits.
            abandoned = self._find_abandoned(observer, unfinished)
            if abandoned is None:
                return
            self._take_over(abandoned)

    def _claim_standby(self, num_unfinished: int) -> bool:
        """Try to become one of the standby tasks. Return False if there are enough of them already."""
        num_wanted = min(num_unfinished, MAX_STANDBY_TASKS)
        if self._place.num_tasks > MANY_TASKS:  # too many heartbeats to read, so tasks lease numbered slots
            return self._shard_leases.take_slot(num_wanted)
        heartbeats = self._folder.heartbeats(self._place.launch)
        states = [heartbeat["state"] for task, heartbeat in heartbeats.items() if task != self._place.index]
        return states.count("idle") < num_wanted

    def _watch_other_tasks(self, observer: Observer, unfinished: set[int]) -> None:
        """Poll the unfinished shards, and take over stragglers and the shards of dead tasks."""
        pause = MIN_PAUSE_SECONDS
        while unfinished:
            held_shards = observer.held(unfinished)
            # A shard is suspect if several tasks have died on it. Such shards are left to the driver.
            if all(is_suspect(held) for held in held_shards):
                return
            if self._straggler_seconds == float("inf"):  # unknown until enough shards are done
                self._straggler_seconds = measure_straggler_seconds(self._folder)
            choice = choose_takeover(held_shards, self._straggler_seconds)
            if choice is not None:
                self._take_over(choice)
                pause = MIN_PAUSE_SECONDS
            else:
                with observer.pausing(pause):
                    time.sleep(pause)
                # Back off, but poll about twice in the time that a shard takes on average.
                half_a_shard = max(MIN_PAUSE_SECONDS, self._mean_seconds() / 2)
                pause = min(1.5 * pause, half_a_shard, MAX_PAUSE_SECONDS)
            if not self._may_begin():
                return
            unfinished = list_unfinished(self._folder)

    def _find_abandoned(self, observer: Observer, unfinished: set[int]) -> HeldShard | None:
        """In a large launch, search a sample of the unfinished shards for one whose task is dead."""
        if self._place.num_tasks <= MANY_TASKS:
            return None
        sample = random.sample(list(unfinished), min(NUM_CHECKED, len(unfinished)))
        return choose_takeover(observer.abandoned(set(sample)), straggler_seconds=float("inf"))

    def _take_over(self, held: HeldShard) -> None:
        """Process a dead or slow task's shard, if this task wins the lease on it."""
        self._heartbeat.busy()
        has_lease = self._shard_leases.take_over(held, self._holder)
        if has_lease:
            num_alive = 0 if held.is_silent else 1  # silent: the holder's heartbeats have stopped
            self._process_takeover(self._plan[held.shard], num_alive)
        self._heartbeat.idle()
