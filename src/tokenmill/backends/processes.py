"""The executor ``processes``, which runs tasks as processes of this machine. It is the default.

Tasks are forked from a *fork server*, a process that imports their code once. The tasks of an array job run
in a worker pool, as they do on a node of a cluster. Where forking is not safe, as on macOS, multiprocessing
spawns each task. A launch is identified by its *token*.

The processes end with the driver, so a driver that is killed leaves no worker behind. Two drivers would still
be safe, since only the first commit of a shard counts.
"""

import contextlib
import functools
import multiprocessing
import os
import signal
import sys
import time
from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager
from dataclasses import replace
from multiprocessing.process import BaseProcess

from tokenmill import storage
from tokenmill.backends.pool.fork_server import ForkedProcess, ForkServers, starting_ahead
from tokenmill.backends.pool.preload import choose_family, exit_task
from tokenmill.backends.pool.workers import WorkerPool, locate_output
from tokenmill.backends.stopping import record_killed, wait_for_stop
from tokenmill.base.environment import set_defaults, variable
from tokenmill.errors import TokenmillError
from tokenmill.executors.attempt import TaskPosition
from tokenmill.executors.entry_process import divide_cores, empty_stdin, limit_threads, show_share
from tokenmill.executors.launch import Launch, record_intent
from tokenmill.executors.machine_gpus import GpuIds, GpuPool
from tokenmill.executors.main_module import start_process
from tokenmill.executors.refusals import RunCheck, RunRequest
from tokenmill.executors.stop import Stop
from tokenmill.executors.task_process import (
    collect_less_often,
    install_secrets,
    log_to_stdout,
    redirect_to_log,
    show_gpus,
    watch_parent,
)
from tokenmill.executors.worker import EXIT_DONE, EXIT_FAILED, EXIT_STOPPED, check_version, report_error, work
from tokenmill.run_folder.files.heartbeats import HeartbeatSender
from tokenmill.run_folder.jobs.job import Job
from tokenmill.run_folder.leases import is_running
from tokenmill.run_folder.ledger import JobFolder

TaskProcess = BaseProcess | ForkedProcess
TaskWork = Callable[[JobFolder, TaskPosition, Stop], int]
"""A function that does the work of a task, and returns the exit code of its process."""
_SPIN_COUNT = 10_000
"""Number of times that an OpenMP thread spins before it sleeps. GNU OpenMP's default is 300,000."""
_GRACE_SECONDS = 10.0
_LOST_SECONDS = 1.0
"""Grace period for the peers of a failed rank. It is short because they can only wait for that rank."""
_SCRIPT_SECONDS = 30.0
"""Grace period for the peers of a failed rank in a user's script.

As under torchrun, the script may save a checkpoint on SIGTERM.
"""


class ProcessesExecutor:
    """Runs tasks as processes of this machine.

    Args:
        workers: maximum number of concurrent processes. A gang may have more, since its ranks start together.

    Attributes:
        keeps_servers: whether the fork servers stay alive for later drivers, and end only with this object.
        task_work: the function that a task outside a worker pool runs. A smoke test replaces it.
    """

    name = "processes"
    queues = False
    poll_seconds = 0.1
    settle_seconds = 0.0

    def __init__(self, workers: int) -> None:
        self.workers = workers
        self.keeps_servers = False
        self.task_work: TaskWork = work
        self._started: dict[str, list[TaskProcess]] = {}
        self._gangs: dict[str, Launch] = {}
        self._pools: dict[str, Launch] = {}
        """The launches whose only direct process is a worker pool, by token."""
        self._servers = ForkServers()
        self._gpus = GpuPool()
        self._ends: dict[str, dict[str, str]] = {}

    def num_tasks(self, wanted: int) -> int:
        """Return ``wanted``, limited to the number of workers."""
        return min(wanted, self.workers)

    def free_slots(self) -> int:
        """Return the number of workers that are not running a task."""
        return self.workers - sum(len(self._list_running(token)) for token in self._started)

    def check_run(self, request: RunRequest) -> RunCheck:
        """Return a refusal for each job that this machine's GPUs can never run."""
        return self._gpus.check_run(request)

    def room(self, job: Job, num_tasks: int) -> int:
        """Return how many of a job's tasks the free GPUs have room for."""
        return self._gpus.room(job, num_tasks)

    def launch(self, launch: Launch) -> None:
        """Start the processes of a launch, and reserve their GPUs."""
        record_intent(launch, self.name)
        if launch.folder.job.layout == "gang":
            self._gangs[launch.token] = launch
        job = launch.folder.job
        gpus = self._gpus.of_tasks(launch)
        defaults = _choose_defaults(job) | limit_threads(divide_cores(job, launch.num_tasks))
        server = self._servers.prepare(launch.folder, defaults, has_gpus=any(gpus))
        if server is None:
            self._started[launch.token] = list(start_tasks(launch, self._gpus, self.task_work))
            return
        started: list[TaskProcess] = []
        self._started[launch.token] = started
        if job.layout == "array" and launch.num_tasks > 1 and storage.is_local(launch.url):
            self._pools[launch.token] = launch
            started.append(server.start(_pool_main, launch.folder.url, _place_task(launch, 0), gpus))
        else:
            for index, gpu_ids in enumerate(gpus):
                arguments = _list_arguments(launch, index, server.pid, gpu_ids)
                started.append(server.start(process_main, *arguments, self.task_work))
        for index, gpu_ids in enumerate(gpus):
            self._gpus.reserve(gpu_ids, launch, functools.partial(self._is_running, launch.token, index))
        if not any(gpus):
            server.preload_later_jobs()

    def _list_running(self, token: str) -> set[int]:
        """Return the indices of a launch's tasks that still hold their cores and GPUs.

        A task that replaces another one in a pool counts under the original's index.
        """
        alive = {index for index, process in enumerate(self._started.get(token, [])) if process.is_alive()}
        launch = self._pools.get(token)
        if launch is None or not alive:
            return alive
        # The tasks of a pool are not children of this process, so their state comes from the pool's
        # heartbeat.
        heartbeats = launch.folder.heartbeat_files.read(token, [HeartbeatSender(0, is_pool=True)])
        if not heartbeats:
            return set(range(launch.num_tasks))
        return {
            task % launch.num_tasks
            for task, heartbeat in heartbeats.items()
            if heartbeat["state"] != "ended" or is_running(heartbeat["pid"], heartbeat["process_started"])
        }

    def _is_running(self, token: str, task: int) -> bool:
        return task in self._list_running(token)

    def end_helpers(self) -> None:
        """Close the fork servers, unless a launch is still running or the servers are to be kept."""
        if not (self._started or self.keeps_servers):
            self._servers.close()

    def live(self, launches: Sequence[Launch]) -> set[str]:
        """Return the tokens of the launches that have a running process.

        A gang that has lost a rank is ended first.
        """
        alive: set[str] = set()
        for token, processes in list(self._started.items()):
            if token in self._gangs and has_failed(processes):
                end_failed_gang(self._gangs[token], processes)
            if any(process.is_alive() for process in processes):
                alive.add(token)
            else:
                ended = self._started.pop(token)
                self._pools.pop(token, None)
                for process in ended:
                    process.join()
                killed = [process for process in ended if (process.exitcode or 0) < 0]
                self._ends[token] = {str(process.pid): "killed" for process in killed}
        return alive & {launch.token for launch in launches}

    def tasks_left(self, launch: Launch) -> set[int] | None:
        """Return the indices of a launch's running tasks, or None for a gang."""
        if launch.token in self._gangs:
            return None
        return self._list_running(launch.token)

    def ends(self, launch: Launch) -> dict[str, str]:
        """Return "killed" for each process of a launch that a signal ended, by process id."""
        return self._ends.get(launch.token, {})

    def nudge(self, launches: Sequence[Launch]) -> None:
        """Interrupt the attempts whose shards other tasks have finished.

        This does not apply to gangs.
        """
        for launch in launches:
            if launch.token not in self._gangs:
                _interrupt(self._started.get(launch.token, []))

    def cancel(self, launches: Sequence[Launch]) -> None:
        """End the processes of launches that this driver started."""
        self.nudge(launches)
        stop_tasks(
            [
                (launch, self._started.pop(launch.token))
                for launch in launches
                if launch.token in self._started
            ]
        )

    def preview(self, launch: Launch) -> list[str]:
        """Return no batch scripts, since this executor needs none."""
        return []


def start_tasks(launch: Launch, gpus: GpuPool | None = None, run: TaskWork = work) -> list[BaseProcess]:
    """Spawn one process for each task or rank of a launch, each with its share of the ``gpus``."""
    context = multiprocessing.get_context("spawn")
    started: list[BaseProcess] = []
    gpus = gpus or GpuPool()
    for index, gpu_ids in enumerate(gpus.of_tasks(launch)):
        process = context.Process(
            target=process_main,
            args=(*_list_arguments(launch, index, os.getpid(), gpu_ids), run),
            name=f"{launch.folder.job.name}-{index}",
        )
        start_process(process)
        gpus.reserve(gpu_ids, launch, process.is_alive)
        started.append(process)
    return started


def _place_task(launch: Launch, index: int) -> TaskPosition:
    if launch.folder.job.layout == "gang":
        return TaskPosition(launch=launch.token, rank=index, world_size=launch.num_tasks, local_rank=index)
    return TaskPosition(launch=launch.token, index=index, num_tasks=launch.num_tasks)


def _list_arguments(launch: Launch, index: int, parent: int, gpus: GpuIds) -> tuple[object, ...]:
    """Return the arguments of ``process_main`` for a task."""
    output = storage.join(launch.url, f"task-{index}.out")
    return launch.folder.url, _place_task(launch, index), output, parent, gpus


def process_main(
    job_url: str, place: TaskPosition, output: str, parent: int, gpus: GpuIds = (), run: TaskWork = work
) -> None:
    """Run one task. This is the main function of a worker process, whose output goes to ``output``."""
    show_gpus(gpus)
    watch_parent(parent, lambda: os._exit(EXIT_FAILED))
    _run_process(job_url, place, output, run)


def _pool_main(job_url: str, first: TaskPosition, gpus: Sequence[GpuIds]) -> None:
    """Run the worker pool of an array launch. This is the main function of the pool's process."""

    def run(folder: JobFolder, place: TaskPosition, stop: Stop) -> int:
        check_version(folder)
        return WorkerPool(folder, place, stop, gpus).run(time.monotonic())

    _run_process(job_url, first, locate_output(JobFolder(job_url), first), run)


def _run_process(job_url: str, position: TaskPosition, output: str, run: TaskWork) -> None:
    """Set up signals, output, threads and secrets in a task's process, then call ``run`` and exit."""
    # Ctrl-C reaches the whole process group, but only the driver should react to it.
    signal.signal(signal.SIGINT, signal.SIG_IGN)
    signal.signal(signal.SIGUSR2, signal.SIG_IGN)  # a nudge must not cut the exit handlers short
    if output:
        redirect_to_log(job_url, output)
    empty_stdin()
    stop = Stop()
    stop.install_handlers()
    try:
        folder = JobFolder(job_url)
        # A user's script expects Python's default start method. Other entries keep spawn, since a fork after
        # OpenMP has started would hang.
        if folder.job.kind.is_built_in and folder.job.kind.is_custom_code:
            multiprocessing.set_start_method(None, force=True)
        if folder.job.layout == "array" and folder.job.kind.is_custom_code:
            # Use a handler, since the child processes of custom code would inherit an ignored signal.
            signal.signal(signal.SIGINT, stop.request)
        num_cores = divide_cores(folder.job, position.num_tasks)
        set_defaults(_choose_defaults(folder.job) | limit_threads(num_cores))
        show_share(num_cores)
        install_secrets(folder)
        log_to_stdout()
        collect_less_often()
        exit_task(folder.job, run(folder, replace(position, scheduler_id=str(os.getpid())), stop))
    except TokenmillError as error:
        sys.exit(report_error(error))


def _choose_defaults(job: Job) -> dict[str, str]:
    """Return the environment variables that make a job's waiting OpenMP threads sleep sooner.

    OpenMP reads them when it is imported. As soon as any other program is busy, a spinning thread takes the
    core from the thread that it waits for. Jobs that run models get the variables even with one thread, so
    that a single fork server can import torch for all of them.
    """
    has_threads = job.resources.threads or job.config.get("num_threads", 1) != 1
    runs_models = choose_family(job, has_gpus=bool(job.resources.gpus)) == "models"
    return _limit_spinning() if has_threads or runs_models else {}


def _limit_spinning() -> dict[str, str]:
    return {} if variable("OMP_WAIT_POLICY") else {"GOMP_SPINCOUNT": str(_SPIN_COUNT)}


def importing_torch_ahead() -> AbstractContextManager[None]:
    """Return a context that imports torch for a run's tasks in the background, while the run is planned."""
    return starting_ahead(_limit_spinning())


def _interrupt(processes: Sequence[TaskProcess]) -> None:
    for process in processes:
        if process.is_alive() and process.pid:
            with contextlib.suppress(ProcessLookupError):
                os.kill(process.pid, signal.SIGUSR2)  # see leases.Heartbeat


def has_failed(processes: Sequence[TaskProcess]) -> bool:
    """Return whether any process ended with an error. Stopping on request is not an error."""
    return any(process.exitcode not in (None, EXIT_DONE, EXIT_STOPPED) for process in processes)


def end_failed_gang(launch: Launch, processes: Sequence[TaskProcess]) -> None:
    """End the peers of a gang's failed ranks, and record the exit of failed ranks that could not record it.

    Under NCCL the peers record nothing either, so the records would otherwise not show which rank failed
    first.
    """
    exit_codes = {process.pid: process.exitcode for process in processes if has_failed([process])}
    is_script = launch.folder.job.kind.role == "script"
    end_processes(processes, grace_seconds=_SCRIPT_SECONDS if is_script else _LOST_SECONDS)
    for record in launch.folder.read_attempts(launch.token):
        code = exit_codes.get(record.pid)
        if code and record.outcome == "running":
            description = signal.strsignal(-code) if code < 0 else f"exit code {code}"
            launch.folder.write_attempt({**record.stored, "exit": description})


def stop_tasks(started: Sequence[tuple[Launch, Sequence[TaskProcess]]]) -> None:
    """Ask the processes of launches to stop, and kill those that do not stop in time.

    A second Ctrl-C kills them at once.
    """
    all_processes = [process for _, processes in started for process in processes]
    deadline = time.monotonic() + _GRACE_SECONDS
    try:
        for process in all_processes:
            process.terminate()
        for launch, processes in started:
            wait_for_stop(launch, functools.partial(_is_working, launch, processes), deadline)
    finally:
        for process in all_processes:
            process.kill()
        for process in all_processes:
            process.join()
        for launch, processes in started:
            if has_failed(processes):
                record_killed(launch)


def _is_working(launch: Launch, processes: Sequence[TaskProcess]) -> bool:
    if launch.folder.job.layout == "gang" and has_failed(processes):  # the other ranks cannot save
        end_processes(processes, grace_seconds=_LOST_SECONDS)
    return any(process.is_alive() for process in processes)


def end_processes(processes: Sequence[TaskProcess], grace_seconds: float = _GRACE_SECONDS) -> None:
    """Terminate processes, and kill them after a grace period."""
    deadline = time.monotonic() + grace_seconds
    for process in processes:
        if process.is_alive():
            process.terminate()
    for process in processes:
        process.join(max(0.1, deadline - time.monotonic()))
        if process.is_alive():
            with contextlib.suppress(ProcessLookupError):
                process.kill()
        process.join()
