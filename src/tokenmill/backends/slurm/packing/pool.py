"""The pool: the process that runs the workers of an array on one node, and replaces those that die.

Workers are forks of the pool, so that a node imports tokenmill, and starts a container, once instead of once
for each core. They take shards by leases as all tasks do. The pool needs none of SLURM's programs.
"""

import argparse
import contextlib
import logging
import os
import signal
import sys
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace

from tokenmill import storage, system
from tokenmill.backends.slurm.packing.link import SharedLink
from tokenmill.backends.slurm.packing.memory import MemoryWatch
from tokenmill.backends.slurm.scripts.arithmetic import read_packing
from tokenmill.environment import set_defaults, variable
from tokenmill.errors import TokenmillError
from tokenmill.executors import worker
from tokenmill.executors.attempt import TaskPosition
from tokenmill.executors.control.postmortem import mark_lost
from tokenmill.executors.machine_gpus import GpuIds, share, visible_gpus
from tokenmill.executors.stop import Stop
from tokenmill.object_store.names import MANIFEST_JSON
from tokenmill.run_folder.ledger import JobFolder

__all__: list[str] = []

MAX_REPLACEMENTS = 4
"""Replacements of one worker; what ends more than these needs another node or more memory."""
_POLL_SECONDS = 0.1
_IDLE_SHARE = 0.1
"""Share of its time so far for which a pool without a shard stands by for those of other jobs."""
_THREAD_VARIABLES = ("OMP_NUM_THREADS", "NUMBA_NUM_THREADS", "RAYON_NUM_THREADS")
"""Libraries would start a thread for each core of the node. BLAS, torch and Arrow follow the first."""
_log = logging.getLogger("tokenmill.worker")


@dataclass(frozen=True)
class _PoolWorker:
    place: TaskPosition
    gpus: GpuIds
    link: SharedLink


class WorkerPool:
    """The workers of one node.

    Args:
        folder: the job's folder.
        first: position of the first worker; the others have the following task numbers.
        stop: stop request and time limit, which the workers inherit.
        memory_bytes: memory of all workers together.
    """

    def __init__(self, folder: JobFolder, first: TaskPosition, stop: Stop, memory_bytes: int) -> None:
        self._folder = folder
        self._first = first
        self._stop = stop
        intent = folder.intent(first.launch)
        packing = read_packing(intent)
        # The nodes of a launch's only job are billed until its last shard is done, so they stand by for free.
        self._leaves_when_idle = packing is not None and packing.num_jobs > 1
        self._memory = MemoryWatch(memory_bytes, intent["memory_bytes"])
        self._workers: dict[int, _PoolWorker] = {}
        """By process id."""
        self._exit_codes: set[int] = set()
        self._lost_shards: set[int] = set()
        self._started = self._last_busy = time.monotonic()
        self._is_complete = False
        self._probe = 0
        """Id of the process that looks for the manifest, or 0."""
        self._probe_at = self._started + folder.job.resources.lease_seconds
        self._kill_at = float("inf")

    def run(self, num_workers: int) -> int:
        """Run workers until all have ended; return an exit code as a worker does."""
        set_defaults(dict.fromkeys(_THREAD_VARIABLES, str(max(1, self._folder.job.resources.cpus))))
        signal.signal(signal.SIGUSR2, signal.SIG_IGN)  # a worker has a handler only while it takes shards
        for number, gpus in enumerate(self._divide_gpus(num_workers)):
            self._start(
                _PoolWorker(replace(self._first, index=self._first.index + number), gpus, SharedLink())
            )
        is_stopping = False
        while self._workers:
            time.sleep(_POLL_SECONDS)
            if self._stop.requested() and not is_stopping:
                is_stopping = True
                self._send(signal.SIGUSR1)
            for pid in self._memory.check(self._workers):
                _log.warning("memory is nearly full: task %d has the most", self._workers[pid].place.index)
            self._collect_ended()
            self._check_completion()
            self._dismiss_standby()
        return self._choose_exit_code()

    def _divide_gpus(self, num_workers: int) -> list[GpuIds]:
        """Return the GPUs of each worker to start."""
        num_gpus = self._folder.job.resources.gpus
        ids = visible_gpus() if num_gpus or variable(worker.VISIBLE_GPUS) else ()
        shares = [share(ids, gpus=num_gpus, index=number) for number in range(num_workers)]
        if not num_gpus or all(shares):
            return shares
        _log.warning("%d workers need %d GPUs each, but %d are visible", num_workers, num_gpus, len(ids))
        return [gpus for gpus in shares if gpus] or [ids]

    def _start(self, member: _PoolWorker, prepare: Callable[[], None] = lambda: None) -> None:
        parent = os.getpid()
        sys.stdout.flush()
        if pid := os.fork():
            self._workers[pid] = member
            return
        system.end_with_parent(parent)
        prepare()
        worker.show_gpus(member.gpus)
        url = self._folder.at("submissions", member.place.launch, f"task-{member.place.index}.out")
        worker.redirect_output(str(storage.local_path(url)))
        try:
            code = worker.work(self._folder, member.place, self._stop, link=member.link)
        except TokenmillError as error:
            code = worker.report_error(error)
        member.link.has_returned.value = True
        # The notice may come from SLURM and again from the pool, when the exiting Python has no handler.
        signal.signal(signal.SIGUSR1, signal.SIG_IGN)
        sys.exit(code)  # not os._exit, which would skip the exit handlers of the entry's libraries

    def _send(self, number: int) -> None:
        for pid in self._workers:
            os.kill(pid, number)

    def _collect_ended(self) -> None:
        for pid in list(self._workers):
            has_ended, status = os.waitpid(pid, os.WNOHANG)
            if not has_ended:
                continue
            member = self._workers.pop(pid)
            code = os.waitstatus_to_exitcode(status)
            if member.link.has_returned.value:
                self._exit_codes.add(code)
                self._probe_at = 0.0
            elif self._is_complete:
                self._memory.kill_orphans(pid)
            else:
                self._memory.kill_orphans(pid)
                is_oom = code == -signal.SIGKILL and self._memory.ran_out_of_memory(pid)
                self._handle_death(member, code, is_oom=is_oom)

    def _check_completion(self) -> None:
        """Interrupt the second attempts at stragglers once the job is complete; a lease later kill them."""
        now = time.monotonic()
        lease_seconds = self._folder.job.resources.lease_seconds
        if self._probe:
            has_ended, status = os.waitpid(self._probe, os.WNOHANG)
            if has_ended:
                self._probe = 0
                self._is_complete = status == 0
            if self._is_complete:
                self._send(signal.SIGUSR2)
                self._kill_at = now + lease_seconds
        elif now >= self._kill_at:  # native code and exit handlers do not see the interruption
            _log.warning("the job is complete, so its last %d workers here are killed", len(self._workers))
            self._send(signal.SIGKILL)
            self._kill_at = float("inf")
        elif now >= self._probe_at and self._workers and not self._is_complete:
            self._probe_at = now + lease_seconds
            with contextlib.suppress(OSError):  # a failed fork must not end the workers
                self._probe = _start_probe(self._folder.at(MANIFEST_JSON))

    def _handle_death(self, member: _PoolWorker, code: int, *, is_oom: bool) -> None:
        task = member.place.index
        shard = member.link.shard.value
        cause = f"signal {-code}" if code < 0 else f"exit code {code}"
        _log.warning("task %d ended with %s%s", task, cause, ", out of memory" if is_oom else "")
        if shard >= 0:
            self._lost_shards.add(shard)
        if self._stop.requested() and not is_oom:  # only SLURM knows why the allocation ends
            self._exit_codes.add(worker.EXIT_STOPPED)
            return

        def record() -> None:  # left to the replacement, since the storage may stall
            try:
                self._record_death(task, shard, "oom" if is_oom else "killed")
            except (TokenmillError, OSError) as error:  # the driver does it when the launch ends
                _log.warning("the end of task %d cannot be recorded: %s", task, error)

        num_tasks = member.place.num_tasks
        if task // num_tasks >= MAX_REPLACEMENTS or not self._stop.leaves(0.0):
            _log.warning("task %d is not replaced", task)
            record()
            self._exit_codes.add(worker.EXIT_FAILED)
            return
        # Under the old number, its heartbeats would keep the leases of the dead worker alive.
        place = replace(member.place, index=task + num_tasks)
        _log.info("task %d replaces task %d", place.index, task)
        # A shard that needs more memory is left to the end, when the other workers have returned theirs.
        link = SharedLink(inherited_shard=-1 if is_oom else shard)
        self._start(_PoolWorker(place, member.gpus, link), record)

    def _record_death(self, task: int, shard: int, kind: str) -> None:
        """Classify the attempt of a dead worker, and let its leases expire at once."""
        folder = self._folder
        launch = self._first.launch
        if shard >= 0:
            winner = folder.committed(shard)["attempt"] if folder.is_done(shard) else ""
            for record in folder.read_attempts(f"{shard:05d}."):
                is_own = record.launch == launch and record.task == task
                if is_own and record.outcome == "running" and record.attempt != winner:
                    mark_lost(folder, record, kind)
        if heartbeat := folder.heartbeat(launch, task):
            folder.write_heartbeat(launch, {**heartbeat, "state": "ended"})

    def _dismiss_standby(self) -> None:
        """Let the workers that stand by leave once they alone hold the node."""
        now = time.monotonic()
        if any(member.link.shard.value >= 0 for member in self._workers.values()):
            self._last_busy = now
        is_idle = now - self._last_busy > _IDLE_SHARE * (self._last_busy - self._started)
        for member in self._workers.values():
            member.link.is_dismissed.value = self._is_complete or (is_idle and self._leaves_when_idle)

    def _choose_exit_code(self) -> int:
        """Return 0, on which SLURM starts the job's children, only if this node has left no work undone."""
        if self._folder.finish(self._first.launch):
            return worker.EXIT_DONE
        has_failures = self._exit_codes - {worker.EXIT_DONE, worker.EXIT_STOPPED}
        if has_failures or self._lost_shards - self._folder.done():
            return worker.EXIT_FAILED
        return max(self._exit_codes, default=worker.EXIT_DONE)


def _start_probe(url: str) -> int:
    """Start a process that exits with 0 if a file exists, and return its id.

    A stalled file system must not stop the pool's loop, and a thread would make its forks unsafe.
    """
    parent = os.getpid()
    if pid := os.fork():
        return pid
    exists = False
    try:
        system.end_with_parent(parent)
        exists = storage.exists(url)
    finally:
        os._exit(0 if exists else 1)


def main(arguments: Sequence[str] | None = None) -> int:
    """Entry of a batch script or of a step with one task on each node."""
    parser = worker.build_parser("tokenmill.backends.slurm.packing.pool")
    parser.add_argument("--workers", type=int, required=True, help="workers of a full node")
    parser.add_argument("--nodes-per-job", type=int, default=1)
    parser.add_argument("--array", action="store_true", help="the SLURM job is one of an array of pools")
    parser.add_argument("--memory-bytes", type=int, default=0, help="of the pool; default: the allocation's")
    options = parser.parse_args(arguments)
    try:
        folder, stop = worker.prepare_process(options)
        worker.check_version(folder)
        first = _find_first_position(options)
        num_workers = max(0, min(options.workers, options.num_tasks - first.index))
        _log.info("%d workers on %s, from task %d; see task-N.out", num_workers, first.host, first.index)
        return WorkerPool(folder, first, stop, options.memory_bytes or _read_memory_bytes()).run(num_workers)
    except TokenmillError as error:
        return worker.report_error(error)


def _find_first_position(options: argparse.Namespace) -> TaskPosition:
    node = int(variable("SLURM_PROCID")) if options.nodes_per_job > 1 else 0
    scheduler_id = variable("SLURM_JOB_ID")
    if options.array:
        number = int(variable("SLURM_ARRAY_TASK_ID"))
        node += number * options.nodes_per_job
        scheduler_id = f"{variable('SLURM_ARRAY_JOB_ID')}_{number}"
    return TaskPosition(
        launch=options.launch,
        index=options.first_task + node * options.workers,
        num_tasks=options.num_tasks,
        host=variable("SLURMD_NODENAME") or os.uname().nodename,
        scheduler_id=scheduler_id,
        on_slurm=True,
    )


def _read_memory_bytes() -> int:
    """Return the memory that SLURM has allocated on this node, or else all that the node has."""
    megabytes = int(variable("SLURM_MEM_PER_NODE") or 0)
    if not megabytes:
        megabytes = int(variable("SLURM_MEM_PER_CPU") or 0) * int(variable("SLURM_CPUS_ON_NODE") or 0)
    return megabytes * 2**20 or os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE")


if __name__ == "__main__":
    sys.exit(main())
