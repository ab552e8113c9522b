"""Monitor the memory of a pool's workers, and kill the largest before the pool runs out.

SLURM limits the memory of the whole pool. At that limit, some sites kill all of its processes
(``OOMKillStep``, ``OverMemoryKill``), and elsewhere the kernel picks a victim. The pool therefore calls
``MemoryWatch.check`` regularly and acts a little below the limit. Until then, a worker may use the memory
that the other workers leave free.
"""

import contextlib
import os
import signal
import time
from collections import defaultdict
from collections.abc import Callable, Collection

from tokenmill.base import system

_FULL_SHARE = 0.9
"""Fraction of the memory limit above which workers are killed.

The margin covers the memory that workers allocate between two checks.
"""
_CULPRIT_FACTOR = 1.25
"""Multiple of its requested memory above which a worker is killed when the cgroup is full.

Processes outside the pool may have filled the cgroup.
"""
_RELEASE_SECONDS = 2.0
"""Time for which a cgroup may still count the memory of a killed process."""


class MemoryWatch:
    """Tracks each worker's processes, and kills the largest when the pool's memory is nearly full.

    Args:
        pool_bytes: memory limit of all workers together.
        worker_bytes: memory that each worker requested. A worker within this amount is never killed.
    """

    def __init__(self, pool_bytes: int, worker_bytes: int) -> None:
        self._max_bytes = _FULL_SHARE * pool_bytes
        self._worker_bytes = worker_bytes
        self._owners: dict[int, int] = {}
        """For each PID on the node, the PID of the worker that it is or descends from, or 0 for none."""
        self._killed: set[int] = set()
        self._num_kernel_kills = system.count_oom_kills()
        self._cgroup = system.find_memory_cgroup()
        self._released_at = 0.0

    def check(self, workers: Collection[int]) -> list[int]:
        """Kill processes if memory is nearly full, and return the PIDs of the affected workers.

        Starting with the worker that uses the most memory, this kills each worker's largest process until the
        remaining processes fit.
        """
        self._find_owners(workers)
        sizes = self._measure(workers, _read_resident_bytes)
        if not self._choose_victims(sizes):
            return []
        # Resident size is quick to read, but counts shared pages once per fork. Confirm with the proportional
        # size before killing anything.
        victims = self._choose_victims(self._measure(workers, system.read_proportional_bytes))
        for pid in victims:
            _kill(pid)
            self._released_at = time.monotonic() + _RELEASE_SECONDS
        self._killed.update(victims)
        return [self._owners[pid] for pid in victims]

    def ran_out_of_memory(self, worker: int) -> bool:
        """Return whether a worker's SIGKILL came from this monitor or from the kernel's OOM killer.

        Call this only once per dead worker, because each call consumes one recorded kill.
        """
        if worker in self._killed:
            self._killed.remove(worker)
            return True
        is_by_kernel = system.count_oom_kills() > self._num_kernel_kills
        if is_by_kernel:
            self._num_kernel_kills += 1
        return is_by_kernel

    def kill_orphans(self, worker: int) -> None:
        """Kill the descendants of a dead worker, which would otherwise keep its memory and GPUs."""
        for pid, owner in self._owners.items():
            if owner == worker and pid != worker:
                _kill(pid)

    def _find_owners(self, workers: Collection[int]) -> None:
        """Update ``_owners`` with the worker that each process of the node descends from."""
        known = self._owners | {pid: pid for pid in workers}

        def find_owner(pid: int) -> int:
            if pid not in known:  # only new processes are read, since a large node has thousands
                parent = system.read_parent(pid)
                known[pid] = find_owner(parent) if parent else 0
            return known[pid]

        self._owners = {pid: find_owner(pid) for pid in system.list_processes()}

    def _measure(self, workers: Collection[int], read: Callable[[int], int]) -> list[dict[int, int]]:
        """Return one mapping from PID to bytes for each worker, omitting processes already killed."""
        sizes: dict[int, dict[int, int]] = defaultdict(dict)
        for pid, owner in self._owners.items():
            if owner in workers and pid not in self._killed:
                sizes[owner][pid] = read(pid)
        return list(sizes.values())

    def _measure_cgroup_excess(self) -> float:
        """Return the number of bytes by which the job's cgroup exceeds the kill threshold.

        The cgroup also counts other SLURM steps and in-memory files.
        """
        if self._cgroup is None or time.monotonic() < self._released_at:
            return 0.0
        limit, folder = self._cgroup
        return system.read_cgroup_bytes(folder) - _FULL_SHARE * limit

    def _choose_victims(self, sizes: list[dict[int, int]]) -> list[int]:
        """Return the PIDs to kill, given the memory of each worker's processes."""
        total = sum(sum(processes.values()) for processes in sizes)
        excess = total - self._max_bytes
        if excess <= 0 and self._measure_cgroup_excess() > 0:
            # The workers fit, but the cgroup is full. Kill only one process per check, because even
            # killing all workers may not free enough.
            largest_worker = max(sizes, key=lambda processes: sum(processes.values()), default={})
            if sum(largest_worker.values()) > _CULPRIT_FACTOR * self._worker_bytes:
                return [max(largest_worker, key=largest_worker.__getitem__)]
        victims = []
        for processes in sorted(sizes, key=lambda processes: -sum(processes.values())):
            if excess <= 0 or sum(processes.values()) <= self._worker_bytes:
                break
            # Kill only the largest process, as the kernel would. If that is a child that runs an isolated
            # attempt, the worker survives and can report which document caused it.
            largest = max(processes, key=processes.__getitem__)
            victims.append(largest)
            excess -= processes[largest]
        return victims


def _read_resident_bytes(pid: int) -> int:
    return system.read_process_bytes(pid) + system.read_shared_bytes(pid)


def _kill(pid: int) -> None:
    with contextlib.suppress(ProcessLookupError, PermissionError):
        os.kill(pid, signal.SIGKILL)
