"""A watch over the memory of a pool's workers.

SLURM limits the memory of the whole pool. At that limit some sites end all its processes (``OOMKillStep``,
``OverMemoryKill``), and elsewhere the kernel chooses one. So the pool acts a little earlier. Until then a
worker may use what the others leave.
"""

import contextlib
import os
import signal
import time
from collections import defaultdict
from collections.abc import Callable, Collection

from tokenmill.base import system

__all__: list[str] = []

_FULL_SHARE = 0.9
"""Share of the pool's memory from which it acts; the rest is for what workers allocate between two checks."""
_CULPRIT_FACTOR = 1.25
"""Multiple of its share above which a worker is blamed for a full cgroup, which others may have filled."""
_RELEASE_SECONDS = 2.0
"""Time for which a cgroup may still count the memory of a killed process."""


class MemoryWatch:
    """Follows the processes of each worker, and kills in time those that would exhaust the pool's memory.

    Args:
        pool_bytes: memory of all workers together.
        worker_bytes: memory that each has asked for; a worker within it is never killed.
    """

    def __init__(self, pool_bytes: int, worker_bytes: int) -> None:
        self._max_bytes = _FULL_SHARE * pool_bytes
        self._worker_bytes = worker_bytes
        self._owners: dict[int, int] = {}
        """Each process of the node -> the worker that it is or descends from; 0 for none."""
        self._killed: set[int] = set()
        self._num_kernel_kills = system.count_oom_kills()
        self._cgroup = system.find_memory_cgroup()
        self._released_at = 0.0

    def check(self, workers: Collection[int]) -> list[int]:
        """Kill the largest processes of the largest workers until the rest fits; return those workers."""
        self._find_owners(workers)
        sizes = self._measure(workers, _read_resident_bytes)
        if not self._choose_victims(sizes):
            return []
        # The quick measure counts the pages of a process once more in each of its forks.
        victims = self._choose_victims(self._measure(workers, system.read_proportional_bytes))
        for pid in victims:
            _kill(pid)
            self._released_at = time.monotonic() + _RELEASE_SECONDS
        self._killed.update(victims)
        return [self._owners[pid] for pid in victims]

    def ran_out_of_memory(self, worker: int) -> bool:
        """Return whether a worker's SIGKILL came from this watch or from the kernel; ask once for each."""
        if worker in self._killed:
            self._killed.remove(worker)
            return True
        is_by_kernel = system.count_oom_kills() > self._num_kernel_kills
        self._num_kernel_kills += is_by_kernel
        return is_by_kernel

    def kill_orphans(self, worker: int) -> None:
        """Kill the processes that a dead worker has left, which hold its memory and GPUs."""
        for pid, owner in self._owners.items():
            if owner == worker != pid:
                _kill(pid)

    def _find_owners(self, workers: Collection[int]) -> None:
        known = self._owners | {pid: pid for pid in workers}

        def find_owner(pid: int) -> int:
            if pid not in known:  # only new processes are read, since a large node has thousands
                parent = system.read_parent(pid)
                known[pid] = find_owner(parent) if parent else 0
            return known[pid]

        self._owners = {pid: find_owner(pid) for pid in system.list_processes()}

    def _measure(self, workers: Collection[int], read: Callable[[int], int]) -> list[dict[int, int]]:
        """Return for each worker the bytes of its processes, without those that are dying."""
        sizes: dict[int, dict[int, int]] = defaultdict(dict)
        for pid, owner in self._owners.items():
            if owner in workers and pid not in self._killed:
                sizes[owner][pid] = read(pid)
        return list(sizes.values())

    def _measure_cgroup_excess(self) -> float:
        """Return the bytes to free in the job's cgroup, which also holds other steps and files in memory."""
        if self._cgroup is None or time.monotonic() < self._released_at:
            return 0.0
        limit, folder = self._cgroup
        return system.read_cgroup_bytes(folder) - _FULL_SHARE * limit

    def _choose_victims(self, sizes: list[dict[int, int]]) -> list[int]:
        total = sum(sum(processes.values()) for processes in sizes)
        excess = total - self._max_bytes
        if excess <= 0 < self._measure_cgroup_excess():
            # One at a time, since even the death of all workers may not free enough.
            worst = max(sizes, key=lambda processes: sum(processes.values()), default={})
            if sum(worst.values()) > _CULPRIT_FACTOR * self._worker_bytes:
                return [max(worst, key=worst.__getitem__)]
        victims = []
        for processes in sorted(sizes, key=lambda processes: -sum(processes.values())):
            if excess <= 0 or sum(processes.values()) <= self._worker_bytes:
                break
            # As the kernel would choose: a worker outlives an isolated attempt, and names its document.
            largest = max(processes, key=processes.__getitem__)
            victims.append(largest)
            excess -= processes[largest]
        return victims


def _read_resident_bytes(pid: int) -> int:
    return system.read_process_bytes(pid) + system.read_shared_bytes(pid)


def _kill(pid: int) -> None:
    with contextlib.suppress(ProcessLookupError, PermissionError):
        os.kill(pid, signal.SIGKILL)
