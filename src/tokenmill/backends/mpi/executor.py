"""The executor that runs tasks as MPI ranks, on this machine or in the driver's SLURM allocation.

::

    driver ──> mpiexec -n N, or srun --mpi=... ──> rank 0  works, and hands out shards from a thread
                                                   rank r  asks rank 0, works, asks again

Each launch (one start of a job's tasks) is one MPI world. Rank 0 assigns the shards by MPI messages, so that
ranks do not compete for leases. Attempts and commits are recorded as with every other executor.

Rank 0 also processes shards, because with one rank per core a pure coordinator would waste a core. It answers
from a thread, so that the other ranks need not wait for it to finish a shard. Blocking MPI calls spin on a
core, so all waits poll and sleep instead.

If a rank dies, mpiexec or srun kills the other ranks, and the driver launches the unfinished shards again.
"""

import contextlib
import signal
import subprocess
import threading
import time
from collections.abc import Sequence
from functools import cached_property, partial

from tokenmill import storage
from tokenmill.backends.mpi.start import (
    REFUSED,
    START_SECONDS,
    STARTED,
    MpiLauncher,
    find_launcher,
    rank_command,
    start_command,
    start_fix,
)
from tokenmill.backends.stopping import record_killed, wait_for_stop
from tokenmill.base import system
from tokenmill.base.environment import variables
from tokenmill.errors import GangError, SubmissionError
from tokenmill.executors.entry_process import divide_cores, limit_threads
from tokenmill.executors.launch import Launch, record_intent
from tokenmill.executors.machine_gpus import GpuPool
from tokenmill.executors.planning.groups import find_trainer
from tokenmill.executors.refusals import RunCheck, RunRequest
from tokenmill.executors.task_process import VISIBLE_GPUS, allocated_tasks
from tokenmill.run_folder.files.logs import RunLog
from tokenmill.run_folder.jobs.job import Job
from tokenmill.run_folder.reporting.units import counted
from tokenmill.storage.beneath import open_unless_link

_GRACE_SECONDS = 10.0
_KILL_SECONDS = 5.0


class MpiExecutor:
    """Executor that starts one MPI world for each launch, with one rank per task.

    Args:
        workers: maximum number of concurrent ranks, which does not apply to gang jobs. 0 means the
            number of tasks in the SLURM allocation, or else the number of cores.
    """

    name = "mpi"
    queues = False
    poll_seconds = 0.1
    settle_seconds = 0.0
    start_seconds = START_SECONDS

    def __init__(self, workers: int = 0) -> None:
        self.workers = workers or allocated_tasks() or system.count_cores()
        # By launch token: the launch, its mpiexec or srun process, and its monotonic start time.
        self._running: dict[str, tuple[Launch, subprocess.Popen[bytes], float]] = {}
        self._gpus = GpuPool()

    @cached_property
    def starter(self) -> MpiLauncher:
        """The MPI launcher of this machine or allocation."""
        return find_launcher(allocated=allocated_tasks() > 0)

    def check(self) -> None:
        """Check that MPI is usable, and raise the errors of ``find_launcher`` if it is not."""
        _ = self.starter

    def num_tasks(self, wanted: int) -> int:
        """Return the wanted number of tasks, capped at the number of workers."""
        return min(wanted, self.workers)

    def free_slots(self) -> int:
        """Return the number of workers that are not in use."""
        return self.workers - sum(launch.num_tasks for launch, _, _ in self._running.values())

    def check_run(self, request: RunRequest) -> RunCheck:
        """Return a refusal for each job that cannot get its GPUs."""
        if not self.starter.pmi:
            return self._gpus.check_run(request)
        check = RunCheck()
        for job in request.jobs:
            with check.collecting(job.name):
                _refuse_gpu_sampler(job)
        return check

    def room(self, job: Job, num_tasks: int) -> int:
        """Return how many of the job's tasks have free GPUs now.

        In a SLURM allocation srun places the ranks, so only one job with GPUs runs at a time.
        """
        if not self.starter.pmi:
            return self._gpus.room(job, num_tasks)
        _refuse_gpu_sampler(job)
        are_gpus_taken = any(launch.asked.mean_gpus for launch, _, _ in self._running.values())
        return 0 if are_gpus_taken and job.resources.mean_gpus else num_tasks

    def launch(self, launch: Launch) -> None:
        """Start the ranks of a launch with mpiexec or srun."""
        command = self._command(launch)
        # Under srun, SLURM binds GPUs and cores. Under mpiexec, this executor divides them.
        gpus = () if self.starter.pmi else self._gpus.choose(launch)
        num_cores = 0 if self.starter.pmi else divide_cores(launch.folder.job, launch.num_tasks)
        environment = limit_threads(num_cores) | variables()
        if gpus:
            environment |= {VISIBLE_GPUS: ",".join(gpus)}
        record_intent(launch, self.name)
        log = RunLog(launch.folder.run_url, storage.join(launch.url, "mpiexec.out"))
        with open(log.path, "ab", opener=open_unless_link) as output:
            process = subprocess.Popen(
                command,
                # Except with Open MPI, rank 0 watches this pipe: end of input means that the driver is gone.
                stdin=subprocess.DEVNULL if self.starter.library == "Open MPI" else subprocess.PIPE,
                stdout=output,
                stderr=subprocess.STDOUT,
                env=environment,
                start_new_session=True,  # Ctrl-C must reach only the driver, which stops the ranks
            )
        self._gpus.reserve(gpus, launch, lambda: process.poll() is None)
        self._running[launch.token] = (launch, process, time.monotonic())
        # the driver stops polling once all shards are done, but the world may exit later
        threading.Thread(target=_reap, args=(process, log), name="reap", daemon=True).start()

    def live(self, launches: Sequence[Launch]) -> set[str]:
        """Return the tokens of the launches whose ranks are still running.

        Raises:
            GangError: the ranks of a launch failed their startup check, or did not start in time.
        """
        for token, (launch, process, started) in list(self._running.items()):
            is_late = time.monotonic() > started + self.start_seconds
            if process.poll() is None and is_late and not storage.exists(storage.join(launch.url, STARTED)):
                self._end_all()
                raise _never_started(launch, self.starter, self.start_seconds)
            if process.poll() is None:
                continue
            del self._running[token]
            if storage.exists(url := storage.join(launch.url, REFUSED)):
                self._end_all()
                raise GangError(**storage.read_json(url))
        return set(self._running) & {launch.token for launch in launches}

    def tasks_left(self, launch: Launch) -> None:
        """Return None, for unknown: the ranks of an MPI world all end together."""

    def ends(self, launch: Launch) -> dict[str, str]:
        """Return no exit reasons, since it is unknown which rank ended an MPI world."""
        return {}

    def nudge(self, launches: Sequence[Launch]) -> None:
        """Do nothing: ranks poll by themselves."""

    def cancel(self, launches: Sequence[Launch]) -> None:
        """Stop the ranks of the given launches, if this driver started them."""
        worlds = [self._running.pop(launch.token)[:2] for launch in launches if launch.token in self._running]
        deadline = time.monotonic() + _GRACE_SECONDS
        try:
            # mpiexec and srun hand USR1 to every rank; TERM would end ranks in the middle of a shard
            for _, process in worlds:
                process.send_signal(signal.SIGUSR1)
            for launch, process in worlds:
                wait_for_stop(launch, partial(_is_running, process), deadline)
        finally:  # also after a second Ctrl-C
            for launch, process in worlds:
                _end(process)
                record_killed(launch)

    def _end_all(self) -> None:
        self.cancel([launch for launch, _, _ in list(self._running.values())])

    def preview(self, launch: Launch) -> list[str]:
        """Return the command line that would start the ranks."""
        return [subprocess.list2cmdline(self._command(launch))]

    def _command(self, launch: Launch) -> list[str]:
        command_of_rank = rank_command(launch, self.starter)
        return start_command(self.starter, launch.folder.job, launch.num_tasks, command_of_rank)


def _is_running(process: subprocess.Popen[bytes]) -> bool:
    return process.poll() is None


def _end(process: subprocess.Popen[bytes]) -> None:
    """Terminate mpiexec or srun if it is still running, and kill it if that fails."""
    for signum in (signal.SIGTERM, signal.SIGKILL):
        if process.poll() is None:
            process.send_signal(signum)
            with contextlib.suppress(subprocess.TimeoutExpired):
                process.wait(_KILL_SECONDS)


def _reap(process: subprocess.Popen[bytes], log: RunLog) -> None:
    process.wait()
    if process.stdin is not None:
        process.stdin.close()
    log.close()


def _never_started(launch: Launch, starter: MpiLauncher, seconds: float) -> GangError:
    return GangError(
        "the MPI ranks did not connect to each other",
        where=f"job {launch.folder.job.name}, {launch.url}",
        expected=f"{counted(launch.num_tasks, 'rank')} running within {seconds:.0f} s",
        got="none",
        fix=start_fix(starter.library),
    )


def _refuse_gpu_sampler(job: Job) -> None:
    if job.resources.gpus and find_trainer(job):
        raise SubmissionError(
            "a sampler must run at the same time as its trainer, but under srun the MPI executor "
            "cannot divide the GPUs between them",
            where=f"job {job.name}",
            fix="--executor allocation",
        )
