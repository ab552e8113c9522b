"""Lease the shards of an array job, so that its tasks do not duplicate work.

``executors.array`` uses this module for a single task, and ``backends.pool`` for all workers on a node.

The plan is the job's list of shards. A lease is a file that only one task can create. Taking over a lease
creates a new file with a higher generation number. Shards are stored in groups of ``PER_GROUP``, which are
listed one at a time. Lease files also serve as locks for other purposes: ``<launch>.plan`` elects the task
that makes the plan, ``<launch>.full`` marks groups without a free shard, and ``<launch>.hands`` holds the
slots of the standby tasks, which stay to take over the shards of dead or slow tasks.
"""

import logging
import os
import time
from collections.abc import Callable, Mapping

from tokenmill.executors.attempt import TaskPosition
from tokenmill.executors.stop import Stop
from tokenmill.executors.waiting.losses import report_silent_holder
from tokenmill.run_folder.files.layout import PER_GROUP
from tokenmill.run_folder.files.paths import has_manifest
from tokenmill.run_folder.leases import HeldShard, Observer, straggler_seconds
from tokenmill.run_folder.ledger import JobFolder
from tokenmill.run_folder.quota.folding import folds_early

MAX_LEASE_CONFLICTS = 8
"""Consecutive lease conflicts after which a task lists the leases again."""
MAX_PLANNERS = 8
"""Number of tasks up to which every task that finds no plan lists the shards itself."""
MAX_STANDBY_TASKS = 16
"""Maximum number of idle tasks that stay to take over shards."""
MANY_TASKS = 64
"""Launch size above which standby tasks lease numbered slots instead of counting each other."""
SAMPLE = 64
"""Number of commit records that are sampled to estimate the usual duration of a shard."""
MIN_PAUSE_SECONDS, MAX_PAUSE_SECONDS = 0.05, 5.0  # bounds of the growing pause between polls
_log = logging.getLogger("tokenmill.worker")


def await_plan(folder: JobFolder, place: TaskPosition, stop: Stop) -> None:
    """In a large launch, elect one task to plan the shards, and make the other tasks wait for it.

    Otherwise every task would list the whole input. The wait ends early if the planner's heartbeat stops.
    """
    planner_lock = f"{place.launch}.plan"
    if place.num_tasks <= MAX_PLANNERS or folder.has_plan():
        return
    # The task that wins the lock returns at once, and plans the shards.
    if folder.lease(planner_lock, 0, {"task": place.index, "pid": os.getpid()}):
        return
    planner = int(folder.holder(planner_lock, 0, 0)["task"])
    observer = Observer(folder, place.launch, folder.job.resources.lease_seconds)
    pause = MIN_PAUSE_SECONDS
    while not folder.has_plan() and planner != place.index and stop.has_time_for(0.0):
        if observer.is_silent(planner, folder.heartbeat(place.launch, planner)):
            return
        time.sleep(pause)
        pause = min(1.5 * pause, MAX_PAUSE_SECONDS)


def list_unfinished(folder: JobFolder) -> set[int]:
    """Return the shards that are neither done nor quarantined."""
    return set(range(folder.num_shards() or 0)) - folder.done() - set(folder.quarantined())


def measure_straggler_seconds(folder: JobFolder) -> float:
    """Return the duration above which a shard is a straggler, estimated from finished shards."""
    if folder.job.kind.is_exclusive:  # two attempts would write the same files
        return float("inf")
    done = sorted(folder.done())
    sample = done[:: max(1, len(done) // SAMPLE)]
    return straggler_seconds([float(folder.committed(shard)["seconds"]) for shard in sample])


class ShardLeases:
    """Takes shard leases for the task at ``place``, or for the pool whose first worker is that task."""

    def __init__(self, folder: JobFolder, place: TaskPosition) -> None:
        self._folder = folder
        self._place = place
        self._num_considered = 0
        """Number of shards that ``lease_next`` has leased or passed over."""
        self._num_conflicts = 0
        """Number of consecutive shards that seemed free but could not be leased."""
        self._listed_group = -1  # -1 until the first group is listed
        self._taken: set[int] = set()
        """The shards of ``_listed_group`` that were not free when the group was listed."""
        self._full_groups: set[int] = set()
        self._attempted: dict[int, set[int]] = {}
        """The shards that have attempt records, by group."""
        self._slot: tuple[int, int] | None = None
        """Number and generation of this task's standby slot. A lease with an odd generation frees a slot."""

    def lease_next(self, holder: Mapping[str, int]) -> int | None:
        """Lease the next free shard and return its index, or None once every shard has been considered."""
        num_shards = self._folder.num_shards() or 0
        # Tasks start at different indices, so leases seldom collide and the first needs no listing.
        first_index = self._place.index * num_shards // max(1, self._place.num_tasks)
        while self._num_considered < num_shards:
            index = (first_index + self._num_considered) % num_shards
            is_leased = self._lease_if_free(index, holder)
            self._num_considered += 1  # not reached after an error, so the next call tries this shard again
            if is_leased:
                return index
        return None

    def _lease_if_free(self, index: int, holder: Mapping[str, int]) -> bool:
        """Lease a shard unless it is taken or finished, and return whether this task now holds it."""
        folder = self._folder
        if self._num_considered == 0:  # a task's first shard is tried without listing its group
            return not folder.is_settled(index) and folder.lease(self._place.launch, index, holder)

        group = index // PER_GROUP
        is_listing_stale = self._num_conflicts >= MAX_LEASE_CONFLICTS
        if group != self._listed_group or is_listing_stale:
            self._list_taken(group)
            self._listed_group = group
            self._num_conflicts = 0
        if index in self._taken:
            return False

        # Packing small records into archives ("folding") removes the leases of finished shards, so a shard
        # without a lease may be done already.
        is_done = folds_early(folder.url, folder.num_shards() or 0) and folder.seems_done(index)
        is_leased = not is_done and folder.lease(self._place.launch, index, holder)
        self._num_conflicts = 0 if is_leased else self._num_conflicts + 1
        return is_leased

    def _list_taken(self, group: int) -> None:
        """Set ``_taken`` to the shards of a group that are not free.

        A task that finds no free shard in a group marks the group as full, and later tasks do not list it.
        Without these marks, every node would list every group at the end of a job.
        """
        folder = self._folder
        full_marks = f"{self._place.launch}.full"
        num_shards = folder.num_shards() or 0
        has_several_groups = num_shards > PER_GROUP
        if has_several_groups and group not in self._full_groups:
            self._full_groups = set(folder.leased(full_marks))
        group_shards = set(range(group * PER_GROUP, min(num_shards, (group + 1) * PER_GROUP)))
        if group in self._full_groups:
            self._taken = group_shards
            return
        self._taken = folder.taken_shards(self._place.launch, group)
        if has_several_groups and self._taken >= group_shards:
            folder.lease(full_marks, group, {"task": self._place.index})

    def take_over(self, held: HeldShard, holder: Mapping[str, int]) -> bool:
        """Lease a shard that another task holds.

        Returns False if a third task took it over first, or if the shard needs no more work.
        """
        folder = self._folder
        launch = self._place.launch
        if folder.is_settled(held.shard) or not folder.lease(launch, held.shard, holder, held.generation + 1):
            return False
        reason = (
            "its task stopped sending heartbeats"
            if held.is_silent
            else f"it is a straggler ({held.seconds:.1f} s)"
        )
        _log.info("taking over shard %d: %s", held.shard, reason)
        if held.is_silent and self._place.on_slurm:
            report_silent_holder(folder, launch, held.shard, held.generation)
        return True

    def was_attempted(self, shard: int) -> bool:
        """Return whether an earlier launch has left attempt records for a shard."""
        if self._folder.intent(self._place.launch).get("number") == 0:  # the first launch needs no listing
            return False
        group = shard // PER_GROUP
        if group not in self._attempted:
            self._attempted[group] = self._folder.attempt_files.attempted_shards(group)
        return shard in self._attempted[group]

    def take_slot(self, num_slots: int, is_lost: Callable[[int], bool] | None = None) -> bool:
        """Lease one of the standby slots, and return whether that succeeded.

        A slot is available if it is free, or if ``is_lost`` returns True for the task that holds it.
        """
        slot_leases = f"{self._place.launch}.hands"
        generation_by_slot = self._folder.leased(slot_leases)
        for slot in range(num_slots):
            # An even generation holds a slot, and an odd one (or -1, never leased) leaves it free.
            last_generation = generation_by_slot.get(slot, -1)
            if last_generation % 2 == 1:
                generation = last_generation + 1
            elif is_lost and is_lost(self._folder.holder(slot_leases, slot, last_generation)["task"]):
                generation = last_generation + 2
            else:
                continue
            if self._lease_slot(slot, generation):
                self._slot = slot, generation
                return True
        return False

    def free_slot(self) -> None:
        """Release this task's standby slot, so that another node can take it."""
        if self._slot and not has_manifest(self._folder.url):
            slot, generation = self._slot
            self._lease_slot(slot, generation + 1)

    def _lease_slot(self, slot: int, generation: int) -> bool:
        holder = {"task": self._place.index, "pid": os.getpid()}
        return self._folder.lease(f"{self._place.launch}.hands", slot, holder, generation)
