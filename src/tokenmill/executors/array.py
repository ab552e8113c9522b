"""One task of an array, which shares the job's shards with the others through leases.

1. Lease free shards, one at a time, and attempt them.
2. Retry those that failed here, until they are quarantined.
3. Stand by: take over the shards of dead tasks, and stragglers.
"""

import faulthandler
import functools
import logging
import os
import random
import time
from collections.abc import Callable, Iterator, Sequence

from tokenmill.executors.attempt import TaskPosition, new_record, run_watched
from tokenmill.executors.documents.attempts import list_search_notes, needs_isolation
from tokenmill.executors.isolation import can_isolate, run_isolated
from tokenmill.executors.nodes.blame import blame_own_node
from tokenmill.executors.stop import Stop
from tokenmill.executors.waiting.losses import report_silent_holder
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
    straggler_seconds,
)
from tokenmill.run_folder.ledger import JobFolder
from tokenmill.run_folder.quota.folding import folds_early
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
MAX_LEASE_CONFLICTS = 8
"""Consecutive lease conflicts after which a task lists the leases again."""
MAX_PLANNERS = 8
"""Launch size up to which every task that finds no plan makes it."""
MAX_STANDBY_TASKS = 16
"""Idle tasks that stay to take over shards."""
MANY_TASKS = 64
"""Launch size above which standby tasks lease numbered slots instead of counting each other."""
SAMPLE = 64
"""Commit records from which the usual time of a shard is taken."""
NUM_CHECKED = 32
"""Unfinished shards that a task of a large launch checks before it exits."""
MIN_PAUSE_SECONDS, MAX_PAUSE_SECONDS = 0.05, 5.0
_log = logging.getLogger("tokenmill.worker")


class PoolLink:
    """The connection of a task to the pool of workers on its node; this base is that of a task alone."""

    inherited_shard = -1
    """The shard of the dead worker that this one replaces, or -1."""

    def report_shard(self, shard: int) -> None:
        """Report the shard that the task begins, or -1 when it has ended it."""

    def stand_by(self, seconds: float) -> bool:
        """Wait without work; return False if the task is to leave, so that its node is released."""
        time.sleep(seconds)
        return True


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
    with Heartbeat(folder, place.launch, place.index, place.host) as heartbeat:
        _ArrayTask(folder, place, stop, heartbeat, link).run(take)


class _ArrayTask:
    def __init__(
        self,
        folder: JobFolder,
        place: TaskPosition,
        stop: Stop,
        heartbeat: Heartbeat,
        link: PoolLink | None = None,
    ) -> None:
        self._link = link or PoolLink()
        self._folder, self._place, self._stop, self._heartbeat = folder, place, stop, heartbeat
        self._straggler_seconds = float("inf")
        self._num_tried, self._seconds_tried = 0, 0.0
        self._num_done = self._num_failures = self._num_full = 0
        self._is_faulty = False
        self._slot: tuple[int, int] | None = None
        """Number and generation of its standby slot. A lease of an odd generation frees a slot."""
        self._groups: set[int] = set()
        """Thousands in which this task has done a shard."""
        self._attempted: dict[int, set[int]] = {}
        """Thousand -> its shards that are known to have records; no other shard's are searched for."""

    def run(self, take: Callable[[], Shard | None] | None) -> None:
        self._await_plan()
        self._take_inherited()
        failed = self._take(take or functools.partial(next, self._leases(), None))
        while failed and not self._stop.requested() and not self._suspects_node():
            failed = self._retryable([shard for shard in failed if self._try(shard) == "error"])
        self._folder.folding.after_task(self._groups, self._folder.num_shards() or 0)
        if self._is_faulty:
            _log.warning("node %s is faulty: the rest is for others", self._place.host)
        elif self._num_full >= _MAX_FAILURES:
            _log.warning("%d attempts in a row found the disk full: this task ends", self._num_full)
        elif self._suspects_node():
            _log.warning("%d attempts failed, none succeeded: the rest is for others", self._num_failures)
        elif self._place.num_tasks > 1 and self._has_quota():
            self._stand_by()

    def _await_plan(self) -> None:
        """Leave the plan to one task of a large launch while that lives: each would list all input."""
        folder, claim = self._folder, f"{self._place.launch}.plan"
        if self._place.num_tasks <= MAX_PLANNERS or folder.num_shards() is not None:
            return
        if folder.lease(claim, 0, self._holder()):
            return
        planner = int(folder.holder(claim, 0, 0)["task"])
        observer = Observer(folder, self._place.launch, folder.job.resources.lease_seconds)
        pause = MIN_PAUSE_SECONDS
        while folder.num_shards() is None and planner != self._place.index and self._stop.leaves(0.0):
            if observer.is_silent(planner, folder.heartbeat(self._place.launch, planner)):
                return
            time.sleep(pause)
            pause = min(1.5 * pause, MAX_PAUSE_SECONDS)

    def _take_inherited(self) -> None:
        """Take over the shard of the worker that this one replaces, unless another task has done so."""
        shard = self._link.inherited_shard
        if shard < 0 or self._folder.is_settled(shard):
            return
        observer = Observer(self._folder, self._place.launch, self._folder.job.resources.lease_seconds)
        if choice := choose_takeover(observer.held({shard}), float("inf")):
            self._take_over(self._folder.ensure_plan()[shard], choice)
            self._heartbeat.busy()

    def _suspects_node(self) -> bool:
        if (
            self._is_faulty or self._num_full >= _MAX_FAILURES
        ):  # more shards would be computed only to be thrown away
            return True
        return self._num_failures >= _MAX_FAILURES and not self._num_done and self._place.num_tasks > 1

    def _leases(self) -> Iterator[Shard]:
        """Lease shards lazily, one per iteration."""
        folder, place = self._folder, self._place
        plan = folder.ensure_plan()
        # tasks start at different indices, so leases seldom collide and the first needs no listing
        first = plan[place.index * len(plan) // max(1, place.num_tasks) % len(plan)]
        if not folder.is_settled(first.index) and folder.lease(place.launch, first.index, self._holder()):
            yield first
        taken: set[int] = set()
        group, conflicts, may_be_folded = -1, 0, folds_early(folder.url, len(plan))
        for offset in range(1, len(plan)):
            index = (first.index + offset) % len(plan)
            if index // PER_GROUP != group or conflicts >= MAX_LEASE_CONFLICTS:  # the listing is stale
                group, conflicts = index // PER_GROUP, 0
                taken = folder.taken_shards(place.launch, group)
            if index in taken:
                continue
            # folding removes the leases of shards that are done
            if (may_be_folded and folder.is_done(index)) or not folder.lease(
                place.launch, index, self._holder()
            ):
                conflicts += 1
            else:
                conflicts = 0
                yield plan[index]

    def _holder(self) -> dict[str, int]:
        return {"task": self._place.index, "pid": os.getpid()}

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
        is_able = not self._is_faulty and self._has_quota() and self._stop.leaves(self._mean_seconds())
        return is_able and not self._folder.is_cancelled()

    def _mean_seconds(self) -> float:
        return self._seconds_tried / max(1, self._num_tried)

    def _try(self, shard: Shard, *, num_alive: int = 0) -> str:
        started = time.monotonic()
        self._link.report_shard(shard.index)
        with self._heartbeat.working_on(shard.index):
            outcome = self._attempt(shard, num_alive)
            while outcome == "search" and not self._stop.requested():
                outcome = "late" if self._folder.is_settled(shard.index) else self._attempt(shard, num_alive)
        self._link.report_shard(-1)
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
            self._groups.add(shard.index // PER_GROUP)
            self._folder.folding.after_shard(shard.index)
        return outcome

    def _attempt(self, shard: Shard, num_alive: int) -> str:
        """Attempt a shard without the documents that have ended earlier attempts; ``num_alive`` still run."""
        folder = self._folder
        resources = folder.job.resources
        attempted = self._attempted_near(shard)
        earlier = folder.read_attempts(f"{shard.index:05d}.") if shard.index in attempted else []
        attempted.add(shard.index)
        record = new_record(folder, shard, self._place, len(earlier))
        is_at_cap = AttemptRecord(record).memory_bytes >= memory_cap(resources)
        search = resume_search(list_search_notes(earlier), folder.plan_inputs, resources.max_lost)
        watch = DocumentWatch(search=search, is_at_memory_cap=is_at_cap)
        has_died = needs_isolation(earlier, num_alive=num_alive, is_at_memory_cap=is_at_cap)
        if has_died and can_isolate(folder.job, self._place):
            return run_isolated(folder, shard, self._place, self._stop, record=record, watch=watch)
        stop = self._stop.requested
        return run_watched(folder, shard, self._place, stop, self._heartbeat, record=record, watch=watch)

    def _attempted_near(self, shard: Shard) -> set[int]:
        """Return the attempted shards of a shard's thousand; a job's first launch needs no listing."""
        group = shard.index // PER_GROUP
        if group not in self._attempted:
            is_first_launch = self._folder.intent(self._place.launch).get("number") == 0
            files = self._folder.attempt_files
            self._attempted[group] = set() if is_first_launch else files.attempted_shards(group)
        return self._attempted[group]

    def _retryable(self, failed: Sequence[Shard]) -> list[Shard]:
        """Failed shards that this task should retry; quarantines those without attempts left."""
        left: list[Shard] = []
        for shard in failed:
            if self._folder.quarantine_if_due(shard.index):
                continue
            if self._folder.last_class(shard.index) not in _RETRY_ELSEWHERE:
                left.append(shard)
        return left

    def _stand_by(self) -> None:
        """Watch the unfinished shards, and take over abandoned ones and stragglers."""
        observer = Observer(self._folder, self._place.launch, self._folder.job.resources.lease_seconds)
        plan = self._folder.ensure_plan()
        # It reports itself as idle only once it stays, or two tasks would each leave the work to the other.
        self._heartbeat.busy()
        observer.set_clock(self._place.index)
        pause = MIN_PAUSE_SECONDS
        is_first = True
        while self._may_begin():
            unfinished = self._unfinished(len(plan))
            if not unfinished or (is_first and self._has_enough_standby(len(unfinished))):
                if self._rescue(observer, unfinished):
                    continue
                return
            if is_first:
                self._heartbeat.idle()
            is_first = False
            held = observer.held(unfinished)
            if all(is_suspect(one) for one in held):
                return
            choice = choose_takeover(held, self._straggler_threshold())
            if choice is not None:
                self._take_over(plan[choice.shard], choice)
                pause = MIN_PAUSE_SECONDS
            elif not self._pause(observer, pause):
                self._free_slot()
                return
            else:
                pause = min(1.5 * pause, MAX_PAUSE_SECONDS, max(MIN_PAUSE_SECONDS, self._mean_seconds() / 2))

    def _pause(self, observer: Observer, seconds: float) -> bool:
        with observer.pausing(seconds):
            return self._link.stand_by(seconds)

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
            self._take_over(self._folder.ensure_plan()[choice.shard], choice)
        return choice is not None

    def _unfinished(self, num_shards: int) -> set[int]:
        return set(range(num_shards)) - self._folder.done() - set(self._folder.quarantined())

    def _has_enough_standby(self, num_held: int) -> bool:
        """Whether so many tasks stand by already that one more would only waste its allocation."""
        folder, launch, wanted = self._folder, self._place.launch, min(num_held, MAX_STANDBY_TASKS)
        if self._place.num_tasks > MANY_TASKS:  # too many heartbeats to read
            return not self._take_slot(wanted)
        heartbeats = folder.heartbeats(launch)
        idle = sum(
            heartbeat["state"] == "idle"
            for task, heartbeat in heartbeats.items()
            if task != self._place.index
        )
        return bool(idle >= wanted)

    def _take_slot(self, num_slots: int) -> bool:
        slots = f"{self._place.launch}.hands"
        newest = self._folder.leased(slots)
        for slot in range(num_slots):
            generation = newest.get(slot, -1) + 1
            if generation % 2 == 0 and self._folder.lease(slots, slot, self._holder(), generation):
                self._slot = slot, generation
                return True
        return False

    def _free_slot(self) -> None:
        """Let a worker of another node stand by in place of this one, which its pool has dismissed."""
        if self._slot and not self._folder.manifest():
            slot, generation = self._slot
            self._folder.lease(f"{self._place.launch}.hands", slot, self._holder(), generation + 1)

    def _straggler_threshold(self) -> float:
        if self._straggler_seconds == float("inf"):
            done = sorted(self._folder.done())
            sample = done[:: max(1, len(done) // SAMPLE)]
            times = [float(self._folder.committed(shard)["seconds"]) for shard in sample]
            self._straggler_seconds = straggler_seconds(times)
        return self._straggler_seconds

    def _take_over(self, shard: Shard, held: HeldShard) -> None:
        if self._folder.is_done(shard.index):  # just now, and its lease may be gone
            return
        self._heartbeat.busy()
        holder = self._holder()
        if self._folder.lease(self._place.launch, shard.index, holder, held.generation + 1):
            why = "its task fell silent" if held.is_silent else f"a straggler, {held.seconds:.1f} s"
            _log.info("shard %d is taken over: %s", shard.index, why)
            if held.is_silent and self._place.on_slurm:
                report_silent_holder(self._folder, self._place.launch, shard.index, held.generation)
            self._attempted_near(shard).add(shard.index)
            if self._try(shard, num_alive=0 if held.is_silent else 1) == "error":
                self._retryable([shard])
        self._heartbeat.idle()
