"""The main program of an MPI rank: connect, check the MPI world, and work on the job.

The MPI executor starts this module once per rank. In an array job, rank 0 distributes the shards::

    rank 0   works, and hands out shards from a thread
    rank r   asks rank 0, works, asks again

A gang job, such as training, has only one shard, so nothing is handed out. Its ranks use MPI for collectives.
"""

import argparse
import contextlib
import faulthandler
import functools
import os
import signal
import sys
import threading
import time
import traceback
from collections.abc import Callable, Iterator, Sequence
from dataclasses import replace
from typing import Any, NoReturn

import numpy as np

from tokenmill import storage
from tokenmill.backends.mpi.start import REFUSED, START_SECONDS, STARTED
from tokenmill.backends.mpi.world import MpiWorld, check_world
from tokenmill.base.environment import variable
from tokenmill.errors import GangError, MissingExtraError, TokenmillError
from tokenmill.executors.attempt import TaskPosition
from tokenmill.executors.entry_process import empty_stdin
from tokenmill.executors.gangs.roll_call import stop_check
from tokenmill.executors.launch import Launch
from tokenmill.executors.machine_gpus import share, visible_gpus
from tokenmill.executors.stop import Stop, ignore_signal
from tokenmill.executors.task_process import (
    collect_less_often,
    install_secrets,
    log_to_stdout,
    redirect_to_log,
    show_gpus,
)
from tokenmill.executors.worker import EXIT_DONE, EXIT_FAILED, work
from tokenmill.run_folder.files.logs import uploading_logs
from tokenmill.run_folder.jobs.job import Shard
from tokenmill.run_folder.jobs.plan import remaining
from tokenmill.run_folder.ledger import JobFolder

_ANSWER_SECONDS = 600.0
_PEER_SECONDS = 600.0
_POLL_SECONDS = 0.002
_ABORT_SECONDS = 10.0
# MPI tags of a request for a shard, and of rank 0's reply.
_ASK = 1
_ANSWER = 2
_LOCAL_RANKS = ("MPI_LOCALRANKID", "OMPI_COMM_WORLD_LOCAL_RANK", "SLURM_LOCALID")
"""Environment variables that hold the local rank under MPICH, Open MPI and srun, in that order."""


def _die() -> NoReturn:
    """Exit with an error, so that the launcher kills the other ranks.

    This skips MPI_Finalize, which would wait for the other ranks.
    """
    sys.stdout.flush()
    sys.stderr.flush()
    os._exit(EXIT_FAILED)


def main(arguments: Sequence[str] | None = None) -> int:
    """Run one rank, as started by ``mpiexec -n N python -m tokenmill.backends.mpi.rank``."""
    parser = argparse.ArgumentParser(prog="tokenmill.backends.mpi.rank", description="Work as one rank.")
    parser.add_argument("--job-folder", required=True)
    parser.add_argument("--launch", required=True)
    parser.add_argument("--ranks", type=int, required=True)
    parser.add_argument("--end-with-stdin", action="store_true", help="abort when rank 0's stdin is closed")
    options = parser.parse_args(arguments)
    folder = JobFolder(options.job_folder)
    with uploading_logs(folder.run_url):  # the driver may be on another node, and would miss these errors
        try:
            launch = Launch(token=options.launch, folder=folder, num_tasks=options.ranks)
            return run_rank(launch, end_with_stdin=options.end_with_stdin)
        except TokenmillError as error:
            print(f"{type(error).__name__}: {error}", file=sys.stderr, flush=True)
        except BaseException:
            traceback.print_exc()
    _die()


def run_rank(launch: Launch, *, end_with_stdin: bool) -> int:
    """Connect to the other ranks, check the MPI world, work on the job, and return an exit code.

    Args:
        launch: the job and the number of ranks to expect.
        end_with_stdin: abort when rank 0's standard input closes, which means that the driver is gone.

    Raises:
        GangError: the MPI world failed its check. The error is also saved in the launch's folder.
    """
    stop = Stop()
    # Ctrl-C may reach the whole process group, but only the driver should act on it. Use a handler that does
    # nothing, because child processes would inherit SIG_IGN.
    signal.signal(signal.SIGINT, ignore_signal)
    faulthandler.dump_traceback_later(START_SECONDS, exit=True)  # connecting has no deadline of its own
    has_gpus = _take_gpus(launch)
    connection = Connection(stop.requested)
    stop.install_handlers()  # after connecting, since MPI may install its own
    redirect_to_log(launch.folder.url, storage.join(launch.url, f"task-{connection.rank}.out"))
    install_secrets(launch.folder)
    log_to_stdout()
    collect_less_often()
    where = f"job {launch.folder.job.name}, launch {launch.token}"
    try:
        connection.check(launch.num_tasks, where)
    except GangError as error:
        # The driver reads this file and raises the same error.
        fields = {key: getattr(error, key) for key in ("what", "where", "expected", "got", "fix")}
        storage.write_atomic(storage.join(launch.url, REFUSED), storage.dump_json(fields))
        raise
    faulthandler.cancel_dump_traceback_later()
    # Watch stdin only after the check: in a broken world every process is rank 0, and most have no input.
    if end_with_stdin and connection.rank == 0:
        threading.Thread(
            target=_end_with_stdin, args=(connection, os.dup(0)), name="end-with-stdin", daemon=True
        ).start()
    empty_stdin()
    if connection.rank == 0:
        started = {"world_size": connection.world_size, "library": connection.library}
        storage.write_atomic(storage.join(launch.url, STARTED), storage.dump_json(started))
    if not has_gpus:
        print(f"rank {connection.rank} gets no shards: lower ranks already use all GPUs of its node")
        connection.wait_for_all()
        return EXIT_DONE
    return work_as_rank(launch.folder, _position(launch, connection), stop, connection)


def _take_gpus(launch: Launch) -> bool:
    """Make this rank's share of the node's GPUs visible, and return False if none is left for it.

    Only ranks of array jobs are restricted. This must precede MPI_Init, in which a CUDA-aware MPI library
    initialises CUDA.
    """
    # With SLURM_GPUS_PER_TASK, srun has already bound the GPUs to the ranks.
    if launch.folder.job.layout == "gang" or variable("SLURM_GPUS_PER_TASK"):
        return True
    local_rank = int(next(filter(None, map(variable, _LOCAL_RANKS)), "0"))
    node_gpus = visible_gpus()
    rank_gpus = share(node_gpus, gpus=launch.asked.gpus, index=local_rank)
    show_gpus(rank_gpus)
    # A node without GPUs excludes no rank, and the first rank of a node always works.
    return bool(rank_gpus or not node_gpus or not local_rank)


class Connection:
    """This process's connection to the MPI world. Creating the object initialises MPI.

    Raises:
        MissingExtraError: mpi4py is not installed.
    """

    def __init__(self, stop_requested: Callable[[], bool] = lambda: False) -> None:
        try:
            from mpi4py import MPI
        except ModuleNotFoundError as error:
            raise MissingExtraError.of("mpi4py", "mpi", "--executor mpi") from error
        self._mpi = MPI
        self._comm: Any = MPI.COMM_WORLD.Dup()  # entries may use COMM_WORLD for messages of their own
        self.rank: int = self._comm.rank
        self.world_size: int = self._comm.size
        self.local_rank: int = self._comm.Split_type(MPI.COMM_TYPE_SHARED).rank
        self.library = MPI.Get_library_version().strip().partition("\n")[0]
        self.world = MpiWorld(
            rank=self.rank,
            world_size=self.world_size,
            comm=self._comm.Dup(),
            check=stop_check(stop_requested),
        )

    def check(self, wanted: int, where: str) -> None:
        """Check that the MPI world has the ``wanted`` number of ranks and supports threads.

        Raises:
            GangError: ranks are missing, or the MPI library cannot be called from several threads.
        """
        supports_threads = self._mpi.Query_thread() >= self._mpi.THREAD_MULTIPLE
        ranks = [int(rank) for rank in self.world.all_gather(str(self.rank).encode())]
        total = int(self.world.all_reduce(np.ones(1, np.int64))[0])
        check_world(wanted, ranks, total, threads=supports_threads, library=self.library, where=where)

    def ask(self) -> int | None:
        """Ask rank 0 for the index of the next shard. Returns None if no shard is left.

        Raises:
            GangError: rank 0 does not answer.
        """
        self._send(None, rank=0, tag=_ASK)
        deadline = time.monotonic() + _ANSWER_SECONDS
        while not self._comm.iprobe(source=0, tag=_ANSWER):
            if time.monotonic() > deadline:
                raise GangError(
                    "rank 0 did not answer a request for a shard",
                    where=f"rank {self.rank} of {self.world_size}",
                    expected=f"an answer within {_ANSWER_SECONDS:.0f} s",
                    fix="read rank 0's log, task-0.out, in the same folder as this log",
                )
            time.sleep(_POLL_SECONDS)
        return self._receive(rank=0, tag=_ANSWER)

    def _send(self, shard: int | None, *, rank: int, tag: int) -> None:
        """Send a shard's index in a buffer, since the lowercase methods of mpi4py use pickles."""
        self._comm.Send(np.array([-1 if shard is None else shard], np.int64), dest=rank, tag=tag)

    def _receive(self, *, rank: int, tag: int) -> int | None:
        buffer = np.empty(1, np.int64)
        self._comm.Recv(buffer, source=rank, tag=tag)
        return None if buffer[0] < 0 else int(buffer[0])

    @contextlib.contextmanager
    def handing_out(self, deal: Callable[[], int | None]) -> Iterator[None]:
        """Answer the other ranks' requests for shards from a background thread.

        ``deal`` returns the index of the next shard, or None when no shard is left.
        """
        is_done = threading.Event()

        def serve() -> None:
            status = self._mpi.Status()
            while not is_done.wait(_POLL_SECONDS):
                while self._comm.iprobe(source=self._mpi.ANY_SOURCE, tag=_ASK, status=status):
                    self._receive(rank=status.source, tag=_ASK)
                    self._send(deal(), rank=status.source, tag=_ANSWER)

        thread = threading.Thread(target=_or_die, args=(serve,), name="hand-out", daemon=True)
        thread.start()
        yield
        is_done.set()
        thread.join()

    def wait_for_all(self, seconds: float = float("inf")) -> None:
        """Wait at a barrier for all ranks, without spinning on a core as MPI_Finalize would.

        Args:
            seconds: timeout. There is none by default, because the ranks of an array job work for as long
                as their shards take, and the launcher kills all ranks if one dies.

        Raises:
            GangError: timeout.
        """
        replace(self.world, timeout_seconds=seconds, check=lambda: None).barrier()

    def abort(self) -> None:
        """Abort all ranks, including this one."""
        self._mpi.COMM_WORLD.Abort(EXIT_FAILED)


def _position(launch: Launch, connection: Connection) -> TaskPosition:
    if launch.folder.job.layout != "gang":
        return TaskPosition(launch=launch.token, index=connection.rank, num_tasks=connection.world_size)
    return TaskPosition(
        launch=launch.token,
        rank=connection.rank,
        world_size=connection.world_size,
        local_rank=connection.local_rank,
        world=connection.world,
    )


def work_as_rank(folder: JobFolder, place: TaskPosition, stop: Stop, world: Connection) -> int:
    """Work on an array job's shards or as a rank of a gang job, and return an exit code."""
    if folder.job.layout == "gang":
        code = work(folder, place, stop)
        if code == EXIT_FAILED:  # skip MPI_Finalize, so that the other ranks are killed
            _die()
        world.wait_for_all(_PEER_SECONDS)
        return code
    shards = {shard.index: shard for shard in folder.ensure_plan()}

    def take(ask: Callable[[], int | None]) -> Shard | None:
        while (index := ask()) is not None:
            # An idle rank may have found the shard without a lease, and taken it.
            if folder.lease(place.launch, index, {"task": place.index, "pid": os.getpid()}):
                return shards[index]
        return None

    if world.rank:
        code = work(folder, place, stop, functools.partial(take, world.ask))
        world.wait_for_all()
        return code
    # Rank 0 takes its own shards from the same queue that it serves to the other ranks.
    remaining_shards = remaining(
        list(shards.values()), done=folder.done(), quarantined=set(folder.quarantined())
    )
    queue = ShardQueue([shard.index for shard in remaining_shards])
    with world.handing_out(queue):
        code = work(folder, place, stop, functools.partial(take, queue))
        world.wait_for_all()
    return code


class ShardQueue:
    """Thread-safe queue that gives each shard to one rank, in order.

    >>> deal = ShardQueue([4, 7])
    >>> [deal(), deal(), deal(), deal()]
    [4, 7, None, None]
    """

    def __init__(self, shards: Sequence[int]) -> None:
        self._shards = iter(shards)
        self._lock = threading.Lock()

    def __call__(self) -> int | None:
        """Return the index of the next shard, or None if no shard is left."""
        with self._lock:
            return next(self._shards, None)


def _or_die(action: Callable[[], object]) -> None:
    """Run ``action`` in a thread, and exit the whole process if it raises."""
    try:
        action()
    except BaseException:
        traceback.print_exc()
        _die()


def _end_with_stdin(world: Connection, descriptor: int) -> None:
    """Block until standard input closes, then abort all ranks."""
    while os.read(descriptor, 1):
        pass
    sys.stdout.flush()
    sys.stderr.flush()
    faulthandler.dump_traceback_later(_ABORT_SECONDS, exit=True)
    # abort explicitly: mpiexec can miss the exit of this rank (pmodels/mpich#4862)
    world.abort()


if __name__ == "__main__":
    sys.exit(main())
