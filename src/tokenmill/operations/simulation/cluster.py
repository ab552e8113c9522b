"""A simulated SLURM cluster: job arrays wait in a queue, and their tasks start, run and die.

The cluster has *slots*, each of which runs one task or one rank of a gang. A *launch* is one start of a job's
tasks, and is called ``crew`` in the code. Its tasks run in *allocations*, which are SLURM jobs. A *packed*
allocation has many workers. The faults of the scenario kill tasks and nodes at random times.

``simulation.executor`` submits the launches, and the behaviour of a running task is in ``tasks``.
"""

import functools
import math
import random
from collections import deque
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from typing import Any

from tokenmill.executors.leasing import MIN_PAUSE_SECONDS
from tokenmill.executors.sites.billing import BilledHours, Quote
from tokenmill.operations.simulation.events import Events
from tokenmill.operations.simulation.scenario import Faults, Machines

CLASSES = {
    "killed": "killed",
    "preempted": "preempted",
    "node lost": "node",
    "timeout": "timeout",
    "cancelled": "cancelled",
}
"""The failure class for each cause of a task's death (see ``run_folder.evidence.failures``)."""


@dataclass(frozen=True, kw_only=True)
class AllocationShape:
    """The size of each SLURM job of a launch."""

    num_slots: int = 1
    num_tasks: int = 1
    """The number of workers in a packed SLURM job, and otherwise 1."""
    max_replacements: int = 0
    """The number of times that a killed worker is replaced within the SLURM job."""
    quote: Quote = field(default_factory=Quote)


@dataclass(slots=True, eq=False, repr=False)
class SimulatedAllocation:
    """One SLURM job, which holds its slots until its last task has ended."""

    crew: "SimulatedLaunch"
    slots: list[int]
    started_at: float
    tasks: set["SimulatedTask"] = field(default_factory=set)


@dataclass(slots=True, eq=False, repr=False)
class SimulatedTask:
    """One task of a job array, or all ranks of a gang together."""

    crew: "SimulatedLaunch"
    index: int
    width: int
    """The number of slots that the task occupies."""
    allocation: SimulatedAllocation = field(init=False)
    """Set when the task starts."""
    slots: list[int] = field(default_factory=list)
    alive: bool = True
    turn: int = 0
    """A counter of the task's changes of activity, used to recognize stale events."""
    since: float = 0.0
    """The time at which the task's current activity started."""
    shard: int = -1
    """The shard that the task is working on, or -1."""
    generation: int = 0
    """The generation of the task's lease on its shard."""
    began_at: float = 0.0
    """The time from which the task was ready to take shards."""
    ended_at: float = 0.0
    ended_well: bool = False
    last_shard: int = -1
    """The shard that the task was working on when it died."""
    inherited_shard: int = field(default=-1, init=False)
    """The shard of the dead worker that this task replaces, or -1."""
    attempt_began: float = 0.0
    record: dict[str, Any] = field(default_factory=dict)
    """The record of the task's current attempt."""
    repeats: list[int] = field(default_factory=list)
    """Failed shards to retry."""
    position: int = 0
    """The shard index at which the task's search for a free shard continues."""
    scanned: int = 0
    """The number of shards that the search has passed."""
    free_share: float = 1.0
    """The share of the shards that were free when the task listed them."""
    is_helping: bool = False
    """Whether the task found no free shard, and stands by to take over those of other tasks."""
    watches_since: float = 0.0
    """The time from which the task has stood by for takeovers."""
    pause: float = MIN_PAUSE_SECONDS
    """The seconds until a task that stands by polls again."""
    straggler_seconds: float = math.inf
    """The duration from which another task's attempt counts as too slow. Infinite until it is computed."""
    factor: float = 1.0
    """Slowdown relative to other tasks."""
    deadline: float = math.inf
    """The time at which the task's SLURM job reaches its time limit."""
    mean_seconds: float = 0.0
    """The mean duration of the task's attempts."""
    num_attempts: int = 0


@dataclass(kw_only=True)
class SimulatedLaunch:
    """The tasks of one launch."""

    token: str
    job: str
    num_tasks: int
    width: int = 1
    """The slots per task: the number of ranks for a gang, and otherwise 1."""
    time_seconds: float = math.inf
    """Time limit."""
    after: tuple["SimulatedLaunch", ...] = ()
    """Launches that must succeed first."""
    begin: Callable[[SimulatedTask], None] = lambda task: None
    """Called when a task has started and can take shards."""
    interrupt: Callable[[SimulatedTask, str], None] = lambda task, cause: None
    """Called with a dying task and the cause, before the task is removed."""
    waiting: list[tuple[int, int]] = field(default_factory=list)
    """The ranges of task indices whose queue wait is over, but which still wait for parent launches."""
    left: int = 0
    """The number of tasks that are queued or running."""
    failed: bool = False
    """Whether a task has failed."""
    is_released: bool = False
    """Whether the launch's job is complete, so that child launches no longer wait for its tasks."""
    tasks: set[SimulatedTask] = field(default_factory=set)
    """The running tasks."""
    num_hands: int = 0
    """The number of tasks that have stood by to take over the shards of dead or slow tasks."""
    ends: dict[int, str] = field(default_factory=dict)
    """The failure class of each dead task by index, as the scheduler would report it."""
    exclude: frozenset[str] = frozenset()
    """Nodes to avoid."""
    shape: AllocationShape = field(default_factory=AllocationShape)

    @property
    def live(self) -> bool:
        """Whether any task of the launch is running or queued."""
        return self.left > 0


class Cluster:
    """The simulated scheduler, with its slots, nodes, queue and random faults."""

    def __init__(self, machines: Machines, faults: Faults, events: Events, rng: random.Random) -> None:
        self.machines = machines
        self.faults = faults
        self.events = events
        self.rng = rng
        self.crews: dict[str, SimulatedLaunch] = {}
        self.num_running = 0
        self.num_queued = 0
        self.num_deaths = 0
        self.wait_seconds = 0.0
        self.peak_jobs = 0
        self._allocations: set[SimulatedAllocation] = set()
        self._charged = BilledHours()  # for the SLURM jobs that have ended
        self._free_slots = list(range(machines.slots - 1, -1, -1))  # a stack, with slot 0 on top
        self._nodes: dict[int, set[SimulatedTask]] = {}  # the running tasks of each node
        self._down_nodes: set[int] = set()
        self._used_slots: set[int] = set()
        # The tasks that wait for free slots, as (launch, first task, end of the range, time when queued).
        self._queue: deque[tuple[SimulatedLaunch, int, int, float]] = deque()
        self._next_start = 0.0  # the start time of the SLURM job that was dispatched last
        for seconds in faults.kill_seconds:
            events.at(seconds, self._kill_one)
        self._schedule_node_loss()

    # the queue

    def submit(self, crew: SimulatedLaunch, arrays: Iterable[tuple[int, int]]) -> None:
        """Queue the job arrays of a launch, each given as its first task and its number of tasks."""
        self.crews[crew.token] = crew
        for first, count in arrays:
            crew.left += count
            self.num_queued += count
            wait = lognormal(self.rng, self.machines.queue_wait_seconds, self.machines.queue_wait_sigma)
            self.wait_seconds += wait * count
            self.events.after(wait, functools.partial(self._enqueue_if_ready, crew, first, first + count))

    def _enqueue_if_ready(self, crew: SimulatedLaunch, first: int, end: int) -> None:
        """Queue, hold or drop the tasks ``first`` to ``end`` after their wait, depending on their parents."""
        parents = [parent for parent in crew.after if not parent.is_released]
        if crew.token not in self.crews:  # cancelled meanwhile
            self.num_queued -= end - first
        elif crew.is_released:
            self._drop(crew, end - first)
        elif any(parent.live for parent in parents):
            crew.waiting.append((first, end))
        elif any(parent.failed for parent in parents):
            self._drop(crew, end - first)  # as SLURM does with --kill-on-invalid-dep
        else:
            self._queue.append((crew, first, end, self.events.now))
            self._dispatch()

    def _drop(self, crew: SimulatedLaunch, count: int) -> None:
        """Remove ``count`` queued tasks of a launch without running them, and mark the launch as failed."""
        self.num_queued -= count
        crew.failed = True
        crew.left -= count
        self._check_children(crew)

    def _dispatch(self) -> None:
        """Give free slots to queued tasks in order, skipping SLURM jobs that do not fit."""
        skipped: list[tuple[SimulatedLaunch, int, int, float]] = []
        max_jobs = self.machines.max_jobs or math.inf
        while self._queue and self._free_slots and len(self._allocations) < max_jobs:
            crew, first, end, queued_at = self._queue.popleft()
            slots = self._take_slots(crew)
            if not slots:
                skipped.append((crew, first, end, queued_at))
                continue
            # The scheduler starts only a limited number of SLURM jobs per second.
            self._next_start = max(self.events.now, self._next_start) + 1 / self.machines.starts_per_second
            allocation = SimulatedAllocation(crew, slots, self._next_start)
            self._allocations.add(allocation)
            self.peak_jobs = max(self.peak_jobs, len(self._allocations))
            # The SLURM job takes the first tasks of the range. The others stay at the head of the queue.
            indices = range(first, min(end, first + crew.shape.num_tasks))
            self.wait_seconds += (self._next_start - queued_at) * len(indices)
            self.events.at(self._next_start, functools.partial(self._start_job, allocation, indices))
            if indices.stop < end:
                self._queue.appendleft((crew, indices.stop, end, queued_at))
        self._queue.extendleft(reversed(skipped))

    def _take_slots(self, crew: SimulatedLaunch) -> list[int]:
        """Take the slots for one SLURM job of a launch, or return an empty list if too few are free.

        If the cluster allocates whole nodes, slots are taken and returned node by node, so the slots of a
        node stay together.
        """
        num_slots = crew.shape.num_slots
        if not crew.exclude:
            slots = self._free_slots[-num_slots:] if num_slots <= len(self._free_slots) else []
            del self._free_slots[len(self._free_slots) - len(slots) :]
        else:
            allowed_slots = [slot for slot in self._free_slots if self._name(slot) not in crew.exclude]
            slots = allowed_slots[-num_slots:] if num_slots <= len(allowed_slots) else []
            taken = set(slots)
            self._free_slots = [slot for slot in self._free_slots if slot not in taken]
        self._used_slots.update(slots)
        return slots

    def _name(self, slot: int) -> str:
        """Return the name of the node that has a slot."""
        return f"node{slot // self.machines.slots_per_node:05d}"

    # tasks

    def _start_job(self, allocation: SimulatedAllocation, indices: range) -> None:
        """Start the tasks of a SLURM job, and divide its slots among them."""
        crew = allocation.crew
        self.num_queued -= len(indices)
        if crew.token not in self.crews:  # cancelled meanwhile
            self._release(allocation)
            self._dispatch()
            return
        num_slots = len(allocation.slots)
        for number, index in enumerate(indices):
            first_slot = number * num_slots // crew.shape.num_tasks
            slots = allocation.slots[first_slot : first_slot + num_slots // crew.shape.num_tasks]
            self._start(SimulatedTask(crew, index, crew.width, slots), allocation)
        if crew.shape.num_tasks > 1 and self.faults.preemptions_per_task_hour:
            seconds = self.rng.expovariate(self.faults.preemptions_per_task_hour / 3600)
            self.events.after(seconds, functools.partial(self._preempt, allocation))

    def _preempt(self, allocation: SimulatedAllocation) -> None:
        for task in sorted(allocation.tasks, key=lambda task: task.index):
            self.die(task, "preempted")

    def _start(self, task: SimulatedTask, allocation: SimulatedAllocation) -> None:
        """Start a task in a SLURM job, and schedule its death and the moment when it takes shards."""
        crew = task.crew
        task.allocation = allocation
        allocation.tasks.add(task)
        self.num_running += task.width
        crew.tasks.add(task)
        for slot in task.slots:
            self._nodes.setdefault(slot // self.machines.slots_per_node, set()).add(task)
        task.since = self.events.now
        task.deadline = task.allocation.started_at + crew.time_seconds
        is_slow = self.faults.slow_task_share and self.rng.random() < self.faults.slow_task_share
        task.factor = self.faults.slow_factor if is_slow else 1.0
        self._schedule_death(task)
        begin = functools.partial(_if_alive, task, functools.partial(crew.begin, task))
        self.events.after(self.machines.start_seconds, begin)

    def _schedule_death(self, task: SimulatedTask) -> None:
        """Sample when a task would be killed, preempted or timed out, and schedule the earliest of these."""
        rates = {
            "killed": self.faults.kills_per_task_hour * task.width / 3600,
            "preempted": self.faults.preemptions_per_task_hour * task.width / 3600,
        }
        if task.crew.shape.num_tasks > 1:  # the workers of a packed job are preempted together
            del rates["preempted"]
        seconds_until = {cause: self.rng.expovariate(rate) for cause, rate in rates.items() if rate}
        seconds_until["timeout"] = task.crew.time_seconds - (self.events.now - task.allocation.started_at)
        cause = min(seconds_until, key=seconds_until.__getitem__)
        die = functools.partial(self.die, task, cause)
        self.events.after(seconds_until[cause], functools.partial(_if_alive, task, die))

    def die(self, task: SimulatedTask, cause: str) -> None:
        """Kill a task. A killed worker of a packed job is replaced, up to a limit."""
        self.num_deaths += 1
        task.last_shard = task.shard
        task.crew.ends[task.index] = CLASSES[cause]
        task.crew.interrupt(task, cause)
        crew = task.crew
        # Each replacement's index is `num_tasks` higher than that of the worker that it replaces.
        num_replaced = task.index // crew.num_tasks
        is_replaced = cause == "killed" and num_replaced < crew.shape.max_replacements
        if is_replaced:
            crew.left += 1
            successor = SimulatedTask(crew, task.index + crew.num_tasks, 1, task.slots)
            successor.inherited_shard = task.last_shard
            self._start(successor, task.allocation)
        self.end(task, failed=not is_replaced, died=True)

    def host(self, task: SimulatedTask) -> str:
        """Name of the node of a task."""
        return self._name(task.slots[0])

    def end(self, task: SimulatedTask, *, failed: bool = False, died: bool = False) -> None:
        """End a task. After a SLURM job's last task, its slots are freed, unless their node is down."""
        if not task.alive:
            return
        task.alive = False
        task.ended_at = self.events.now
        task.ended_well = not died
        task.turn += 1
        crew = task.crew
        crew.tasks.discard(task)
        crew.failed = crew.failed or failed
        crew.left -= 1
        self.num_running -= task.width
        for slot in task.slots:
            self._nodes[slot // self.machines.slots_per_node].discard(task)
        task.allocation.tasks.discard(task)
        if not task.allocation.tasks:
            self._release(task.allocation)
        self._check_children(crew)
        if self._queue:
            self._dispatch()

    def _release(self, allocation: SimulatedAllocation) -> None:
        """Bill a SLURM job that has ended, and free its slots on the nodes that are up."""
        self._allocations.remove(allocation)
        self._charged += self._charge(allocation)
        for slot in allocation.slots:
            self._used_slots.discard(slot)
            if slot // self.machines.slots_per_node not in self._down_nodes:
                self._free_slots.append(slot)

    def _charge(self, allocation: SimulatedAllocation) -> BilledHours:
        return allocation.crew.shape.quote.charge(max(0.0, self.events.now - allocation.started_at))

    def bill(self) -> BilledHours:
        """Return the billed hours of all SLURM jobs up to now, including running ones."""
        running = sorted(self._allocations, key=lambda allocation: allocation.started_at)
        return sum(map(self._charge, running), self._charged)

    def _check_children(self, crew: SimulatedLaunch) -> None:
        """Reconsider the waiting tasks of a launch's children, once it has ended or its job is complete."""
        if crew.live and not crew.is_released:
            return
        for child in list(self.crews.values()):
            if crew in child.after and child.waiting:
                ranges = child.waiting
                child.waiting = []
                for first, end in ranges:
                    self._enqueue_if_ready(child, first, end)

    def release(self, token: str) -> None:
        """Let the children of a launch start, and take its pending tasks out of the queue."""
        crew = self.crews.get(token)
        if crew is None:
            return
        crew.is_released = True
        crew.left -= self._remove_queued(crew)
        self._check_children(crew)

    def _remove_queued(self, crew: SimulatedLaunch) -> int:
        """Remove the tasks of a launch that wait for a free slot, and return their number."""
        num_tasks = sum(end - first for owner, first, end, _ in self._queue if owner is crew)
        self._queue = deque(item for item in self._queue if item[0] is not crew)
        self.num_queued -= num_tasks
        return num_tasks

    def cancel(self, tokens: Iterable[str]) -> None:
        """Kill all tasks of the launches with these tokens, and take them out of the queue."""
        for token in tokens:
            crew = self.crews.pop(token, None)
            if crew is None:
                continue
            self._remove_queued(crew)
            self.num_queued -= sum(end - first for first, end in crew.waiting)
            for task in list(crew.tasks):
                self.die(task, "cancelled")
            crew.left = 0
            crew.failed = True
            self._check_children(crew)

    # faults

    def _kill_one(self) -> None:
        """Kill one running task at random, if there is any."""
        running = sorted(
            (task for crew in self.crews.values() for task in crew.tasks),
            key=lambda task: (task.crew.token, task.index),
        )
        if running:
            self.die(self.rng.choice(running), "killed")

    def _schedule_node_loss(self) -> None:
        num_nodes = math.ceil(self.machines.slots / self.machines.slots_per_node)
        rate = self.faults.node_losses_per_node_hour * num_nodes / 3600
        if rate:
            self.events.after(self.rng.expovariate(rate), self._lose_node)

    def _lose_node(self) -> None:
        """Take a random node down until it is repaired, which kills its tasks."""
        num_nodes = math.ceil(self.machines.slots / self.machines.slots_per_node)
        node = self.rng.randrange(num_nodes)
        if node not in self._down_nodes:
            self._down_nodes.add(node)
            self._free_slots = [
                slot for slot in self._free_slots if slot // self.machines.slots_per_node != node
            ]
            for task in sorted(self._nodes.get(node, ()), key=lambda task: task.index):
                self.die(task, "node lost")
            self.events.after(self.faults.repair_seconds, functools.partial(self._repair, node))
        self._schedule_node_loss()

    def _repair(self, node: int) -> None:
        """Bring a node back up, and offer its unused slots to the queue."""
        self._down_nodes.discard(node)
        first = node * self.machines.slots_per_node
        slots = range(first, min(first + self.machines.slots_per_node, self.machines.slots))
        self._free_slots.extend(slot for slot in slots if slot not in self._used_slots)
        self._dispatch()


def _if_alive(task: SimulatedTask, action: Callable[[], object]) -> None:
    if task.alive:
        action()


def lognormal(rng: random.Random, mean: float, sigma: float) -> float:
    """Sample a log-normal value with the given mean. ``sigma`` is the deviation of its logarithm."""
    if mean <= 0:
        return 0.0
    return mean * math.exp(rng.gauss(0.0, 1.0) * sigma - sigma * sigma / 2) if sigma else mean
