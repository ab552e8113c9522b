"""The program that SLURM starts on each node of a packed launch, to run a pool of workers.

It works out which task numbers belong to this node, divides the node's GPUs, preloads the job's code, and
then runs a ``WorkerPool``. It needs none of SLURM's commands.
"""

import argparse
import logging
import os
import signal
import sys
import time
from collections.abc import Mapping, Sequence

from tokenmill.backends.pool.memory import MemoryWatch
from tokenmill.backends.pool.one_task import show_one_task
from tokenmill.backends.pool.preload import find_fork_hazard, preload, preload_inputs, preload_libraries
from tokenmill.backends.pool.workers import WorkerPool
from tokenmill.backends.slurm.scripts.arithmetic import read_packing
from tokenmill.base.child_python import python_command
from tokenmill.base.environment import read_allocated_bytes, set_defaults, variable, variables
from tokenmill.base.jit.folders import use_node_caches
from tokenmill.errors import TokenmillError
from tokenmill.executors import task_process, worker
from tokenmill.executors.attempt import TaskPosition
from tokenmill.executors.entry_process import limit_threads, show_share
from tokenmill.executors.machine_gpus import GpuIds, share, visible_gpus
from tokenmill.executors.stop import Stop
from tokenmill.run_folder.ledger import JobFolder

_STOP_SIGNALS = (signal.SIGTERM, signal.SIGUSR1, signal.SIGWINCH)
_NO_PRELOAD = "--no-preload"
_log = logging.getLogger("tokenmill.worker")


def main(arguments: Sequence[str] | None = None) -> int:
    """Run this node's worker pool, and return a task exit code."""
    parser = worker.build_parser("tokenmill.backends.slurm.packing.pool")
    parser.add_argument("--workers", type=int, required=True, help="number of workers on a full node")
    parser.add_argument("--nodes-per-job", type=int, default=1)
    parser.add_argument("--array", action="store_true", help="the SLURM job is one of an array of pools")
    parser.add_argument(
        "--memory-bytes", type=int, default=0, help="the pool's memory limit; default: the allocated memory"
    )
    parser.add_argument(_NO_PRELOAD, action="store_true", help="each worker imports the entry itself")
    options = parser.parse_args(arguments)
    try:
        folder, stop = worker.prepare_process(options)
        started_at = time.monotonic()
        # The signals are blocked if this process was re-executed by _preload_or_restart.
        signal.pthread_sigmask(signal.SIG_UNBLOCK, _STOP_SIGNALS)
        worker.check_version(folder)
        first_position = _find_first_position(options)
        num_workers = max(0, min(options.workers, options.num_tasks - first_position.index))
        _log.info(
            "%d workers on %s, from task %d; see pool-N.out",
            num_workers,
            first_position.host,
            first_position.index,
        )
        if not num_workers:
            return worker.EXIT_DONE
        num_cores = max(1, folder.job.resources.cpus)
        set_defaults(limit_threads(num_cores) | {"NUMBA_NUM_THREADS": str(num_cores)})
        gpus_by_worker = _divide_gpus(folder.job.resources.gpus, num_workers)
        step_variables = variables()
        show_one_task()  # before the preload, since some libraries read their rank when they are imported
        if len(gpus_by_worker) > 1 and not options.no_preload:
            _preload_or_restart(folder, stop, step_variables, has_gpus=any(gpus_by_worker))
        intent = folder.intent(first_position.launch)
        packing = read_packing(intent)
        memory = MemoryWatch(options.memory_bytes or read_allocated_bytes(), intent["memory_bytes"])
        show_share(num_cores, intent["memory_bytes"])
        # If the launch is a single SLURM job, its nodes are billed until the last shard is done, so idle
        # nodes can stand by at no extra cost.
        leaves_when_idle = packing is not None and packing.num_jobs > 1
        pool = WorkerPool(
            folder, first_position, stop, gpus_by_worker, memory, leaves_when_idle=leaves_when_idle
        )
        return pool.run(started_at)
    except TokenmillError as error:
        return worker.report_error(error)


def _divide_gpus(num_gpus: int, num_workers: int) -> list[GpuIds]:
    """Return the GPUs of each worker to start.

    If too few GPUs are visible, the list is shorter than ``num_workers``, but it has at least one entry.
    """
    ids = visible_gpus() if num_gpus or variable(task_process.VISIBLE_GPUS) else ()
    shares = [share(ids, gpus=num_gpus, index=number) for number in range(num_workers)]
    if not num_gpus or all(shares):
        return shares
    _log.warning("%d workers need %d GPUs each, but %d are visible", num_workers, num_gpus, len(ids))
    return [gpus for gpus in shares if gpus] or [ids]


def _preload_or_restart(
    folder: JobFolder, stop: Stop, step_variables: Mapping[str, str], *, has_gpus: bool
) -> None:
    """Preload the job's code, or re-execute without preloading if that made forking unsafe.

    The new program gets ``step_variables``, from which it finds the pool's position again.
    """
    use_node_caches()
    preload(folder.job, has_gpus=has_gpus, with_tables=True)
    preload_inputs(folder)
    if not has_gpus and not find_fork_hazard():
        preload_libraries(folder.job)
    hazard = find_fork_hazard()
    if stop.requested():
        sys.exit(worker.EXIT_STOPPED)
    if hazard:
        _log.warning(
            "each worker imports the entry itself, since an import has started %s. The workers start more "
            "slowly, but no action is needed",
            hazard,
        )
        signal.pthread_sigmask(signal.SIG_BLOCK, _STOP_SIGNALS)  # until the new program has its handlers
        command = python_command(*sys.orig_argv[1:], _NO_PRELOAD)
        os.execve(sys.executable, command, {**variables(), **step_variables})  # noqa: S606


def _find_first_position(options: argparse.Namespace) -> TaskPosition:
    """Return the position of this node's first worker among all tasks of the launch."""
    node_index = int(variable("SLURM_PROCID")) if options.nodes_per_job > 1 else 0
    scheduler_id = variable("SLURM_JOB_ID")
    if options.array:
        array_index = int(variable("SLURM_ARRAY_TASK_ID"))
        node_index += array_index * options.nodes_per_job
        scheduler_id = f"{variable('SLURM_ARRAY_JOB_ID')}_{array_index}"
    return TaskPosition(
        launch=options.launch,
        index=options.first_task + node_index * options.workers,
        num_tasks=options.num_tasks,
        host=variable("SLURMD_NODENAME") or os.uname().nodename,
        scheduler_id=scheduler_id,
        on_slurm=True,
    )


if __name__ == "__main__":
    sys.exit(main())
