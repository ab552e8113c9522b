"""Divide an array job's workers among nodes and SLURM jobs, without querying the cluster.

By default, each worker is its own SLURM job. *Packing* instead runs many workers per SLURM job, which pays
off if nodes are allocated whole or if the user may have only few jobs. ``packing.choice`` fills in
``PackingRules`` from the cluster's limits, and the rules then compute a ``Packing``.
"""

import math
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any

from tokenmill.executors.sites.site import DEFAULT_MAX_TASKS
from tokenmill.run_folder.jobs.job import Resources

MAX_DEFAULT_WORKERS = 20_000
"""Maximum workers of a job that sets no number of tasks. They all write leases to one file system."""
_MIN_FILL_SHARE = 0.85
"""Fraction of its whole nodes that a launch must fill. Below that, the partly filled node is dropped."""
_MAX_SURPLUS_SHARE = 0.05
"""Fraction of extra nodes that a launch may take, because all jobs of an array have the same size."""
_CONTROLLER_JOBS = 2
"""Number of SLURM job slots set aside for a gate, or for a controller and its standby."""
_RUNNING_SHARE = 0.8
"""Fraction of the user's limit on running jobs that one launch may use, leaving room for other jobs."""
_QUEUED_SHARE = 0.25
"""Fraction of the user's limit on queued jobs that one launch may use.

It is smaller than ``_RUNNING_SHARE``, because dependent jobs wait in the queue while the job runs.
"""


@dataclass(frozen=True)
class NodeSize:
    """The resources that jobs can use on one node. 0 means unknown."""

    cores: int = 0
    memory_bytes: int = 0
    gpus: int = 0
    is_whole: bool = False
    """Whether a job is allocated, and billed for, the whole node regardless of its request."""

    def count_workers(self, resources: Resources) -> int:
        """Return the number of workers with these resources that fit on the node.

        The result is at most 1 if the node's cores, or the GPUs that the workers need, are unknown.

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
    """The layout of a packed launch: workers per node, nodes per SLURM job, and number of jobs.

    Workers are numbered node by node, so the last nodes may have fewer.
    """

    workers_per_node: int
    nodes_per_job: int
    num_jobs: int

    @property
    def workers_per_job(self) -> int:
        """Number of workers in a full SLURM job."""
        return self.workers_per_node * self.nodes_per_job

    @property
    def num_nodes(self) -> int:
        """Total number of nodes of all SLURM jobs."""
        return self.nodes_per_job * self.num_jobs

    @property
    def num_workers(self) -> int:
        """Total number of workers that the SLURM jobs can hold."""
        return self.workers_per_job * self.num_jobs

    def tasks_of_job(self, job: int, num_tasks: int) -> range:
        """Return the task numbers that SLURM job number ``job`` runs, in a launch of ``num_tasks``."""
        return range(job * self.workers_per_job, min(num_tasks, (job + 1) * self.workers_per_job))


def read_packing(intent: Mapping[str, Any]) -> Packing | None:
    """Return the packing in a launch's record, or None if each task is its own SLURM job."""
    return Packing(**intent["packing"]) if "packing" in intent else None


def count_job_slots(max_running: float = math.inf, max_queued: float = math.inf) -> float:
    """Return how many SLURM jobs one launch may use under the user's limits, which may be infinite.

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
    min_nodes_per_job = max(1, math.ceil(num_nodes / max_jobs))
    # Find the smallest job size for which rounding up to whole jobs adds few enough extra nodes.
    for nodes_per_job in range(min_nodes_per_job, int(min(num_nodes, max_nodes_per_job)) + 1):
        num_jobs = math.ceil(num_nodes / nodes_per_job)
        if nodes_per_job * num_jobs <= (1 + _MAX_SURPLUS_SHARE) * num_nodes:
            workers_per_node = min(capacity, math.ceil(num_workers / (nodes_per_job * num_jobs)))
            return Packing(workers_per_node, nodes_per_job, num_jobs)
    # No job size avoids too many extra nodes, so round the number of jobs down instead.
    return Packing(capacity, min_nodes_per_job, num_nodes // min_nodes_per_job)


@dataclass(frozen=True, kw_only=True)
class PackingRules:
    """The node size and limits that decide whether and how an array job's workers are packed."""

    node: NodeSize
    is_forced: bool = False
    """Whether to pack even if nodes are shared and the number of jobs is no constraint."""
    max_launch_jobs: int = 0
    """Maximum number of SLURM jobs in one launch. 0 means as many as ``max_tasks``."""
    max_tasks: int | None = None
    """The site's limit on workers, if it states one."""
    max_running: float = math.inf
    """Maximum number of jobs that the user may run at once."""
    max_queued: float = math.inf
    """Maximum number of jobs that the user may have in the queue."""
    max_nodes: float = math.inf
    """Maximum number of nodes that the user can occupy at once."""
    max_nodes_per_job: float = math.inf

    @property
    def _max_array_tasks(self) -> int:
        """Maximum SLURM jobs per launch.

        Each could take a node, so this also caps a packed launch's nodes.
        """
        return self.max_launch_jobs or self.max_tasks or DEFAULT_MAX_TASKS

    def count_tasks(self, resources: Resources, num_shards: int) -> int:
        """Return the number of workers to launch for ``num_shards`` shards."""
        wanted = resources.tasks_for(num_shards)
        if not self._is_worth_packing(resources, wanted):
            return min(wanted, self._max_array_tasks)
        wanted = min(wanted, self.max_tasks or resources.tasks or MAX_DEFAULT_WORKERS)
        capacity = self.node.count_workers(resources)
        # On whole nodes, drop a poorly filled last node if the workers have to take several shards anyway.
        is_wasteful = capacity < wanted < _MIN_FILL_SHARE * capacity * math.ceil(wanted / capacity)
        if self.node.is_whole and is_wasteful and wanted < num_shards and not resources.max_shards:
            wanted -= wanted % capacity
        return min(wanted, self._pack_within_limits(resources, wanted).num_workers)

    def pack(self, resources: Resources, num_workers: int) -> Packing | None:
        """Return the packing of a launch, or None if each worker should be its own SLURM job."""
        fits_on_node = self.node.cores and self.node.count_workers(resources)
        if (fits_on_node and num_workers > self._max_array_tasks) or self._is_worth_packing(
            resources, num_workers
        ):
            return self._pack_within_limits(resources, num_workers)
        return None

    def _is_worth_packing(self, resources: Resources, num_workers: int) -> bool:
        capacity = self.node.count_workers(resources)
        if not (self.node.cores and capacity and num_workers):
            return False
        if self.is_forced or self.node.is_whole:
            return True
        if min(num_workers, self.max_tasks or 0) > self._max_array_tasks:
            return True  # the site allows more workers than jobs
        # Otherwise pack only if one job per worker would exceed the user's limit on jobs.
        num_jobs = min(num_workers, self._max_array_tasks)
        return num_jobs > max(1, min(self.max_running, self.max_queued) - _CONTROLLER_JOBS)

    def _pack_within_limits(self, resources: Resources, num_workers: int) -> Packing:
        """Pack workers within the limits on jobs and nodes, which may leave room for fewer workers."""
        capacity = self.node.count_workers(resources)
        slots = min(self._max_array_tasks, count_job_slots(self.max_running, self.max_queued))
        num_workers = int(min(num_workers, capacity * min(self.max_nodes, self._max_array_tasks)))
        if not (self.node.is_whole or self.is_forced):
            # On shared nodes, use as many small pools as allowed: part of a node becomes free much sooner
            # than all of it.
            capacity = min(capacity, math.ceil(num_workers / slots))
        return pack_workers(num_workers, capacity, slots, self.max_nodes_per_job)
