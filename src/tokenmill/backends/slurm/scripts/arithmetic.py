"""The division of an array's workers among nodes and SLURM jobs; nothing here asks a cluster."""

import math
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any

from tokenmill.executors.sites.site import DEFAULT_MAX_TASKS
from tokenmill.run_folder.jobs.job import Resources

__all__: list[str] = []

MAX_DEFAULT_WORKERS = 20_000
"""Workers of a job that names no number of tasks; all of them write leases to one file system."""
_MIN_FILL_SHARE = 0.85
"""Share of its whole nodes that a launch must fill; otherwise it does without the last one."""
_MAX_SURPLUS_SHARE = 0.05
"""Nodes beyond those needed that a launch may take, since the jobs of an array are all of one size."""
_CONTROLLER_JOBS = 2
"""A gate, or a controller and its standby."""
_RUNNING_SHARE = 0.8
"""Share of a user's running jobs that one launch takes; the rest is for the jobs that run beside it."""
_QUEUED_SHARE = 0.25
"""Share of the queued jobs. It is smaller, because a job's descendants wait in the queue while it runs."""


@dataclass(frozen=True)
class NodeSize:
    """The resources of one node that jobs can have; 0 stands for unknown."""

    cores: int = 0
    memory_bytes: int = 0
    gpus: int = 0
    is_whole: bool = False
    """Whether a job is given, and billed for, the whole node whatever it asks for."""

    def count_workers(self, resources: Resources) -> int:
        """Return the workers that the node holds; one if its cores, or GPUs that they need, are unknown.

        >>> NodeSize(128, 200 * 10**9).count_workers(Resources(memory_bytes=2 * 10**9))
        100
        """
        counts = [self.cores // max(1, resources.cpus) if self.cores else 1]
        if self.memory_bytes and resources.memory_bytes:
            counts.append(self.memory_bytes // resources.memory_bytes)
        if resources.gpus:
            counts.append(self.gpus // resources.gpus if self.gpus else 1)
        return min(counts)


@dataclass(frozen=True)
class Packing:
    """The SLURM jobs of a packed launch. Workers are numbered node by node; the last nodes may have fewer."""

    workers_per_node: int
    nodes_per_job: int
    num_jobs: int

    @property
    def workers_per_job(self) -> int:
        """Workers of a full job."""
        return self.workers_per_node * self.nodes_per_job

    @property
    def num_nodes(self) -> int:
        """Nodes of all jobs."""
        return self.nodes_per_job * self.num_jobs

    @property
    def num_workers(self) -> int:
        """Workers for which the jobs have room."""
        return self.workers_per_job * self.num_jobs

    def tasks_of_job(self, job: int, num_tasks: int) -> range:
        """Return the numbers of the tasks with which a job starts, in a launch of ``num_tasks``."""
        return range(job * self.workers_per_job, min(num_tasks, (job + 1) * self.workers_per_job))


def read_packing(intent: Mapping[str, Any]) -> Packing | None:
    """Return the packing in the record of a launch; None if each of its tasks is a SLURM job."""
    return Packing(**intent["packing"]) if "packing" in intent else None


def count_job_slots(max_running: float = math.inf, max_queued: float = math.inf) -> float:
    """Return the SLURM jobs that one launch may take under a user's limits; infinite without any.

    >>> count_job_slots(200), count_job_slots(200, 210), count_job_slots(1)
    (158, 52, 1)
    """
    running = _RUNNING_SHARE * (max_running - _CONTROLLER_JOBS)
    slots = min(running, _QUEUED_SHARE * (max_queued - _CONTROLLER_JOBS))
    return slots if slots == math.inf else max(1, int(slots))


def pack_workers(
    num_workers: int, capacity: int, max_jobs: float = math.inf, max_nodes_per_job: float = math.inf
) -> Packing:
    """Spread workers evenly over the fewest nodes that hold ``capacity`` each, in the smallest jobs.

    Small jobs start sooner, and each returns its nodes as soon as its own workers are done. If the two limits
    allow too few nodes, the result has room for fewer workers than were asked for.

    >>> pack_workers(20_000, 128, max_jobs=158)
    Packing(workers_per_node=128, nodes_per_job=1, num_jobs=157)
    >>> pack_workers(20_000, 128, max_jobs=20)
    Packing(workers_per_node=125, nodes_per_job=8, num_jobs=20)
    """
    num_nodes = int(min(math.ceil(num_workers / capacity), max_jobs * max_nodes_per_job))
    smallest = max(1, math.ceil(num_nodes / max_jobs))
    for per_job in range(smallest, int(min(num_nodes, max_nodes_per_job)) + 1):
        num_jobs = math.ceil(num_nodes / per_job)
        if per_job * num_jobs <= (1 + _MAX_SURPLUS_SHARE) * num_nodes:
            per_node = min(capacity, math.ceil(num_workers / (per_job * num_jobs)))
            return Packing(per_node, per_job, num_jobs)
    return Packing(capacity, smallest, num_nodes // smallest)


@dataclass(frozen=True, kw_only=True)
class PackingRules:
    """All that decides whether and how the workers of a job are packed."""

    node: NodeSize
    is_forced: bool = False
    """Whether to pack also where nodes are shared and jobs are plenty."""
    max_launch_jobs: int = 0
    """SLURM jobs of one launch; 0: as many as ``max_tasks``."""
    max_tasks: int | None = None
    """The site's limit on workers, if it states one."""
    max_running: float = math.inf
    """Jobs that the user may run."""
    max_queued: float = math.inf
    """Jobs that the user may have in the queue."""
    max_nodes: float = math.inf
    """Nodes that the user can fill at once."""
    max_nodes_per_job: float = math.inf

    @property
    def _max_array_tasks(self) -> int:
        """Each could take a node, so a packed launch has at most so many nodes too."""
        return self.max_launch_jobs or self.max_tasks or DEFAULT_MAX_TASKS

    def count_tasks(self, resources: Resources, num_shards: int) -> int:
        """Return the number of workers to launch for some shards."""
        wanted = resources.tasks_for(num_shards)
        if not self._is_worth_packing(resources, wanted):
            return min(wanted, self._max_array_tasks)
        wanted = min(wanted, self.max_tasks or resources.tasks or MAX_DEFAULT_WORKERS)
        capacity = self.node.count_workers(resources)
        is_wasteful = capacity < wanted < _MIN_FILL_SHARE * capacity * math.ceil(wanted / capacity)
        if self.node.is_whole and is_wasteful and wanted < num_shards and not resources.max_shards:
            wanted -= wanted % capacity
        return min(wanted, self._divide(resources, wanted).num_workers)

    def pack(self, resources: Resources, num_workers: int) -> Packing | None:
        """Return the packing of a launch; None if each worker is to be a SLURM job."""
        fits = self.node.cores and self.node.count_workers(resources)
        if (fits and num_workers > self._max_array_tasks) or self._is_worth_packing(resources, num_workers):
            return self._divide(resources, num_workers)
        return None

    def _is_worth_packing(self, resources: Resources, num_workers: int) -> bool:
        capacity = self.node.count_workers(resources)
        if not (self.node.cores and capacity and num_workers):
            return False
        if self.is_forced or self.node.is_whole:
            return True
        if min(num_workers, self.max_tasks or 0) > self._max_array_tasks:
            return True  # the site allows more workers than jobs
        num_jobs = min(num_workers, self._max_array_tasks)
        return num_jobs > max(1, min(self.max_running, self.max_queued) - _CONTROLLER_JOBS)

    def _divide(self, resources: Resources, num_workers: int) -> Packing:
        capacity = self.node.count_workers(resources)
        slots = min(self._max_array_tasks, count_job_slots(self.max_running, self.max_queued))
        num_workers = int(min(num_workers, capacity * min(self.max_nodes, self._max_array_tasks)))
        if not (self.node.is_whole or self.is_forced):
            # A part of a shared node is free long before all of it is.
            capacity = min(capacity, math.ceil(num_workers / slots))
        return pack_workers(num_workers, capacity, slots, self.max_nodes_per_job)
