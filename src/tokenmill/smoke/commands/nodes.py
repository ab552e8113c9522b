"""A simulated SLURM job, whose tasks are processes of this machine with SLURM's variables and signals.

The tasks are the workers that a batch script would start. So the code that gives a script its ranks, its
signals and the arguments of a restart is the same as on a cluster. As under ``proctrack/cgroup``, only the
workers get SLURM's signals, and they pass them on.

SLURM's own programs are replaced by stand-ins, because a test on a login node must not reach real jobs.
Lightning, for example, calls ``scontrol requeue``.
"""

import contextlib
import os
import secrets
import shlex
import signal
import subprocess
import time
from collections.abc import Callable, Collection, Iterator
from dataclasses import replace
from pathlib import Path

from tokenmill import storage
from tokenmill.base import system
from tokenmill.base.child_python import python_command
from tokenmill.base.environment import LOOPBACK_SOCKETS, variables
from tokenmill.executors.control.preparation import prepare_run
from tokenmill.executors.launch import Launch, new_token, record_intent
from tokenmill.executors.sites.expansion import predict_variables
from tokenmill.executors.sites.site import Site
from tokenmill.executors.worker import EXIT_DONE, EXIT_STOPPED
from tokenmill.run_folder.graph import lay_out
from tokenmill.run_folder.jobs.job import Recipe
from tokenmill.run_folder.secrets import merged as merge_secrets
from tokenmill.smoke.commands.slurm_variables import SimulatedRequest, list_slurm_variables
from tokenmill.smoke.report import SmokeReport

KILL_WAIT_SECONDS = 30.0
"""Time from SIGTERM to SIGKILL. This is the default of SLURM's KillWait."""
MAX_NOTICE_SECONDS = 30.0
"""Longest time from the signal of ``--signal`` to SIGTERM."""
POLL_SECONDS = 0.2
_JOB_IDS = range(70_000_000, 99_000_000)
"""Ids above those that a cluster gives out, since scripts name their output folders after the job."""
_TASK_MODULE = "tokenmill.smoke.commands.task"
_SLURM_PROGRAMS = ("scontrol", "scancel", "sbatch", "salloc", "srun", "squeue", "sinfo", "sacct")
_STAND_IN = """#!/bin/sh
case "${{0##*/}} $1 $2" in
    "scontrol requeue "*) touch {requeue_file} ;;
    "scontrol show hostname"*) printf '%s\\n' {node_names} ;;
    *) echo "${{0##*/}}: SLURM is not available in a smoke test" >&2; exit 1 ;;
esac
"""
_TEST_VARIABLES = {
    **LOOPBACK_SOCKETS,
    "CUDA_VISIBLE_DEVICES": "",  # several ranks cannot share a GPU under NCCL
    "ACCELERATE_USE_CPU": "true",  # without it, accelerate's processes on CPUs do not connect
    "WANDB_MODE": "offline",
    "SUBMITIT_EXECUTOR": "slurm",  # as in the batch script
}


def report_limits(report: SmokeReport, site: Site) -> None:
    """Add the things to a report that no simulated node can show."""
    if site.container:
        report.not_shown.append("the site's container: the command had this shell's software and variables")
    elif site.setup:
        report.not_shown.append(
            "the site's setup, which did not run: the command had this shell's software and variables"
        )
    if unreadable := [
        name for name, path in site.secrets.items() if not os.access(storage.absolute(path), os.R_OK)
    ]:
        report.not_shown.append(
            f"the site's secrets {', '.join(unreadable)}, whose files are not readable here"
        )
    report.not_shown.append(
        "that SLURM accepts the job, that its time and memory suffice, and that nodes see its files"
    )


class SimulatedNodes:
    """Starts the only job of a recipe on simulated nodes, in a new run folder.

    The tasks get the site's secrets whose files are readable here, and the variables of this process except
    those in ``withheld``.

    Attributes:
        folder: the job's folder.
    """

    def __init__(
        self, recipe: Recipe, run_url: str, site: Site, num_nodes: int, withheld: Collection[str] = ()
    ) -> None:
        secret_files = merge_secrets(recipe.secrets, site.secrets)
        readable_files = {name: path for name, path in secret_files.items() if os.access(path, os.R_OK)}
        recipe = replace(recipe, secrets=readable_files)
        graph = lay_out(recipe, run_url)
        prepare_run(recipe, run_url, graph, retry_failed=False, is_successor=False)
        self.folder = graph[recipe.jobs[0].name].folder
        self.folder.ensure_plan()
        self._site = site.for_job(self.folder.job.resources)
        self._num_nodes = num_nodes
        self._withheld = withheld
        self._programs = Path(run_url, "slurm")
        self._last_job: SimulatedTasks | None = None

    @contextlib.contextmanager
    def start_job(self) -> Iterator["SimulatedTasks"]:
        """Start the job's tasks, and kill all their processes at the end of the ``with`` block."""
        request = self._build_request()
        job = SimulatedTasks(request, self._programs / "requeued")
        self._last_job = job
        self._write_stand_ins(job)
        try:
            for task in range(request.launch.num_tasks):
                job.start_task(task, self._build_environment(request, task))
            yield job
        finally:
            job.kill()

    def _build_request(self) -> SimulatedRequest:
        """Return the last job again if it has requeued itself, and otherwise record a new launch."""
        if self._last_job and self._last_job.has_asked_for_requeue:
            return replace(self._last_job.request, num_requeues=self._last_job.request.num_requeues + 1)
        job = self.folder.job
        launch = Launch(token=new_token(), folder=self.folder, num_tasks=max(1, job.resources.tasks))
        # A queued task of a map would wait a minute for SLURM's SIGKILL after an interrupted item.
        record_intent(launch, "smoke-test", details={"queues": job.layout == "gang"})
        job_id = secrets.choice(_JOB_IDS)
        return SimulatedRequest(
            launch=launch, job_id=job_id, num_nodes=self._num_nodes, partition=self._site.partition
        )

    def _write_stand_ins(self, job: "SimulatedTasks") -> None:
        self._programs.mkdir(exist_ok=True)
        job.requeue_file.unlink(missing_ok=True)
        text = _STAND_IN.format(
            requeue_file=shlex.quote(str(job.requeue_file)), node_names=" ".join(job.request.node_names)
        )
        for name in _SLURM_PROGRAMS:
            (self._programs / name).write_text(text)
            (self._programs / name).chmod(0o700)
        (self._programs / "slurm.conf").touch()

    def _build_environment(self, request: SimulatedRequest, task: int) -> dict[str, str]:
        # The test may itself run in a SLURM job. A site's variable may refer to one that only nodes have.
        inherited = {
            name: value
            for name, value in variables().items()
            if not name.startswith("SLURM") and name not in self._withheld
        }
        site_variables = predict_variables(self._site.variables)
        known = {name: value for name, value in site_variables.items() if "${" not in value}
        environment = inherited | known | _TEST_VARIABLES | list_slurm_variables(request, task)
        environment["PATH"] = f"{self._programs}{os.pathsep}{environment.get('PATH', os.defpath)}"
        # With an empty configuration, a program of SLURM that is called by its path finds no cluster either.
        environment["SLURM_CONF"] = str(self._programs / "slurm.conf")
        return environment


class SimulatedTasks:
    """The running tasks of one simulated SLURM job.

    Attributes:
        was_killed: whether a task was still running ``KILL_WAIT_SECONDS`` after SIGTERM.
    """

    def __init__(self, request: SimulatedRequest, requeue_file: Path) -> None:
        self.request = request
        self.requeue_file = requeue_file
        self.was_killed = False
        self._workers: list[subprocess.Popen[bytes]] = []
        self._log = Path(request.launch.url, "workers.out")

    def start_task(self, task: int, environment: dict[str, str]) -> None:
        """Start the worker of one task."""
        launch = self.request.launch
        words = python_command("-u", "-m", _TASK_MODULE, str(os.getpid()))
        words += ["--job-folder", launch.folder.url, "--launch", launch.token]
        words += ["--num-tasks", str(launch.num_tasks)]
        with self._log.open("ab") as log:
            worker = subprocess.Popen(
                words,
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                env=environment,
                start_new_session=True,
            )
        self._workers.append(worker)

    @property
    def is_running(self) -> bool:
        """Whether any task is still running."""
        return any(worker.poll() is None for worker in self._workers)

    @property
    def has_failed(self) -> bool:
        """Whether a task has ended with an error."""
        return any(worker.poll() not in (None, EXIT_DONE, EXIT_STOPPED) for worker in self._workers)

    @property
    def has_asked_for_requeue(self) -> bool:
        """Whether the user's code has called ``scontrol requeue``."""
        return self.requeue_file.exists()

    def read_worker_log(self) -> str:
        """Return what the workers themselves have printed."""
        return self._log.read_text(errors="replace")

    def reach_time_limit(self) -> None:
        """Send the early notice if the job asks for one, and then end the job as at its time limit."""
        notice = self.request.launch.asked.notice
        if notice.number:
            self._send(signal.SIGUSR1)  # a worker turns it into the signal that the job asks for
            seconds = min(notice.seconds or MAX_NOTICE_SECONDS, MAX_NOTICE_SECONDS)
            self._wait(seconds, unless=lambda: self.has_asked_for_requeue)
        self.terminate()

    def terminate(self) -> None:
        """Send SIGTERM, and kill the tasks that outlast ``KILL_WAIT_SECONDS``."""
        self._send(signal.SIGTERM)
        self._wait(KILL_WAIT_SECONDS)
        self.was_killed = self.is_running
        self.kill()

    def kill(self) -> None:
        """Kill the workers and all their descendants."""
        descendants = self.list_descendants()
        self._send(signal.SIGKILL)
        for pid in descendants:
            with contextlib.suppress(ProcessLookupError, PermissionError):
                os.kill(pid, signal.SIGKILL)
        for worker in self._workers:
            worker.wait()

    def list_descendants(self) -> set[int]:
        """Return the ids of the processes that the running workers have started, directly or not."""
        processes = system.describe_processes()
        descendants: set[int] = set()
        generation = {worker.pid for worker in self._workers if worker.poll() is None}
        while generation:
            generation = {pid for pid, facts in processes.items() if facts.parent in generation}
            descendants |= generation
        return descendants

    def _send(self, number: int) -> None:
        for worker in self._workers:
            worker.send_signal(number)

    def _wait(self, seconds: float, unless: Callable[[], bool] = lambda: False) -> None:
        deadline = time.monotonic() + seconds
        while self.is_running and time.monotonic() < deadline and not unless():
            time.sleep(POLL_SECONDS)
