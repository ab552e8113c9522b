"""Start, watch and stop the srun steps of one launch inside an allocation.

The allocation executor creates one ``LaunchSteps`` per launch (one start of a job's tasks). It runs one
``srun`` for each set of nodes that get the same number of tasks.

Steps run with ``--overlap``, and tokenmill (``sharing.room``) divides the nodes between them instead of
SLURM. There are two reasons: at some sites SLURM manages neither memory nor GPUs, and a step that waits for a
dead node would withhold its resources from the next step.
"""

import contextlib
import shlex
import signal
import subprocess
import threading
import time
from collections.abc import Collection, Sequence

from tokenmill import storage
from tokenmill.backends.slurm.allocation.held import HeldAllocation
from tokenmill.backends.slurm.commands.client import run_client
from tokenmill.backends.slurm.commands.states import ran_out_of_memory
from tokenmill.backends.slurm.scripts.command import POOL_MODULE
from tokenmill.backends.slurm.scripts.container_faults import image_error
from tokenmill.backends.slurm.scripts.mounts import host_view
from tokenmill.backends.slurm.scripts.script import NAME_PREFIX, passed_variables, setup_lines
from tokenmill.backends.slurm.sharing.room import NodeShare
from tokenmill.backends.slurm.supervisor.allocation import OVERLAP, no_fabric_flags
from tokenmill.base.child_python import python_command
from tokenmill.base.environment import variables
from tokenmill.errors import SubmissionError
from tokenmill.executors.frozen.loader import active_snapshot
from tokenmill.executors.frozen.snapshot import code_lines
from tokenmill.executors.launch import Launch
from tokenmill.executors.sites import container
from tokenmill.executors.sites.fabric_settings import may_use_nccl
from tokenmill.executors.sites.site import Site
from tokenmill.executors.task_process import VISIBLE_GPUS
from tokenmill.executors.worker import EXIT_DONE, EXIT_STOPPED
from tokenmill.run_folder.jobs.job import Job
from tokenmill.run_folder.ledger import JobFolder
from tokenmill.run_folder.task.clock import AwakeClock

_KEPT_VARIABLE_PREFIXES = ("SLURM_CONF", "SLURM_JOB_", "SLURM_JWT", "SLURM_MPI_TYPE", "SLURM_NETWORK")
"""Prefixes of the SLURM variables that are passed on to srun.

The other SLURM variables would give every step the task layout of the whole job.
"""
_KILL_SECONDS = 2.0
"""Time between the SIGTERM and the SIGKILL for an srun process."""
_MAX_GPUS = 16
"""The number of GPUs that a node is assumed to have at most, if no variable lists the visible ones."""
_START_SECONDS = 1800.0
"""Time within which the first task must start. It is long enough to pull a large container image."""
_TIMER_SECONDS = 0.5


class LaunchSteps:
    """The srun steps of one launch. Creating the object starts them on the given node shares."""

    def __init__(self, launch: Launch, shares: Sequence[NodeShare], site: Site, held: HeldAllocation) -> None:
        self.job = launch.folder.job
        self.shares = shares
        self._launch = launch
        self._site = site.for_job(launch.asked)
        self._held = held
        self._path = storage.local_path(launch.url)
        self._is_stop_requested = False
        self._notice_lock = threading.Lock()
        self._awake_seconds = 0.0
        self._is_start_checked = False
        self._view = container.HostView()
        if image := self._site.container:
            if container.missing_image(image):
                raise image_error(image, self._site)
            self._view = host_view(image, self._site, launch.folder.run_url, None, active_snapshot())
            container.write_wrapper(image, self._view)
        # One srun can cover all nodes that have the same number of tasks and, for pools, the same memory
        # limit.
        shares_by_shape: dict[tuple[int, int], list[NodeShare]] = {}
        for share in shares:
            pool_bytes = share.max_memory_bytes if self.job.layout == "array" else 0
            shares_by_shape.setdefault((share.num_tasks, pool_bytes), []).append(share)
        self._processes: list[subprocess.Popen[bytes]] = []
        first_task = 0
        for (tasks_per_node, _), group in shares_by_shape.items():
            self._start(self._build_script(group, first_task))
            first_task += tasks_per_node * len(group)
        threading.Thread(target=self._keep_time, name="notice", daemon=True).start()

    def _keep_time(self) -> None:
        """Ask the tasks to stop when the time limit is near.

        This runs in a thread, so it works even while the driver sleeps or waits for storage.
        """
        clock = AwakeClock()
        while self._is_running():
            self._awake_seconds = clock()
            if self._held.is_ending:
                self.request_stop()
            time.sleep(_TIMER_SECONDS)

    def _build_script(self, shares: Sequence[NodeShare], first_task: int) -> str:
        """Return the shell script that runs srun on the nodes of ``shares``."""
        site = self._site
        has_gpus = self.job.resources.gpus > 0
        # An array job runs one pool per node, and the other pools continue if one fails. A gang job runs one
        # process per rank, and all ranks are killed if one fails.
        processes_per_node = 1
        flags = ["--no-kill", "--kill-on-bad-exit=0", "--wait=0"]
        if self.job.layout == "gang":
            processes_per_node = shares[0].num_tasks
            flags = ["--kill-on-bad-exit=1", "--distribution=block"]
        flags += list_site_flags(self.job, site)
        # OVERLAP includes --mem=0, and srun refuses a second memory flag.
        has_memory_flag = any(flag.startswith(("--mem=", "--mem-per")) for flag in flags)
        overlap_flags = OVERLAP[:1] if has_memory_flag else OVERLAP
        words = ["srun", *overlap_flags, "--cpu-bind=none"]
        words += [f"--job-name={_name_step(self._launch.token)}", f"--nodes={len(shares)}"]
        words += [f"--nodelist={','.join(share.node for share in shares)}"]
        words += [
            f"--ntasks={processes_per_node * len(shares)}",
            f"--ntasks-per-node={processes_per_node}",
            *flags,
        ]
        words += self._held.gres_flags([share.node for share in shares], has_gpus=has_gpus)
        lines = ["#!/bin/bash", *setup_lines(site), *code_lines(active_snapshot())]
        if site.container:
            variable_names = passed_variables(site)
            lines += container.container_lines(site.container, self._view, variable_names)
            words += [
                "--export=ALL" + container.gpu_export(site.container, variable_names, has_gpus=has_gpus)
            ]
            words += container.container_words(site.container, self._view, variable_names, has_gpus=has_gpus)
        else:
            words += ["--export=ALL"]
        # The shell runs the prologue and then the command. The second "sh" is the shell's $0.
        words += ["/bin/sh", "-c", build_prologue(shares), "sh", *self._build_command(shares, first_task)]
        return "\n".join([*lines, "export SUBMITIT_EXECUTOR=slurm", f"exec {shlex.join(words)}", ""])

    def _build_command(self, shares: Sequence[NodeShare], first_task: int) -> list[str]:
        """Return the command that srun runs: a worker for a gang job, or a pool of workers for an array."""
        launch = self._launch
        python = self._site.container.python if self._site.container else self._site.python
        module = "tokenmill.executors.worker" if self.job.layout == "gang" else POOL_MODULE
        words = python_command("-u", *self._view.python_options, "-m", module, python=python)
        words += ["--job-folder", launch.folder.url, "--launch", launch.token]
        words += ["--num-tasks", str(launch.num_tasks), "--signal-seconds", f"{self._held.notice_seconds:g}"]
        if self._view.code:
            words += ["--code", self._view.code]
        if self.job.layout == "array":
            words += ["--first-task", str(first_task), "--workers", str(shares[0].num_tasks)]
            words += ["--nodes-per-job", str(len(shares))]
            words += ["--memory-bytes", str(shares[0].max_memory_bytes)]
        return words

    def _start(self, script: str) -> None:
        path = self._path / f"step{len(self._processes)}.sh"
        storage.write_atomic(str(path), script.encode())
        environment = {
            name: value
            for name, value in variables().items()
            if name.startswith(_KEPT_VARIABLE_PREFIXES) or not name.startswith(("SLURM_", "SRUN_"))
        }
        with path.with_suffix(".out").open("ab") as log:
            process = subprocess.Popen(
                ["/bin/bash", str(path)],
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                env=environment,
                start_new_session=True,  # keep Ctrl-C from srun, so that the driver can let the tasks save
            )
        self._processes.append(process)

    def poll(self) -> bool:
        """Return whether any step is still running.

        The steps are killed first if the allocation's time is up, if no task has started in time, or if a
        gang job has lost a node.
        """
        if (self.job.layout == "gang" and self._has_lost_node()) or self._held.seconds_left <= 0:
            self.end(0.0)
        elif self._awake_seconds >= _START_SECONDS and not self._is_start_checked:
            self._check_start()
            self._is_start_checked = True
        return self._is_running()

    def _check_start(self) -> None:
        """Kill the steps, and note the reason in their log, if no task of the launch has started."""
        folder = self._launch.folder
        if folder.started_tasks(self._launch.token) or folder.attempt_files.has_begun(self._launch.token):
            return
        self.end(0.0)
        with (self._path / "step0.out").open("a", encoding="utf-8") as log:
            log.write(
                f"no task began in {_START_SECONDS:.0f} s: srun, the site's setup or a container hangs\n"
            )

    def _is_running(self) -> bool:
        return any(process.poll() is None for process in self._processes)

    def has_failed(self) -> bool:
        """Return whether an ended step has failed or was killed."""
        return any(process.returncode not in (EXIT_DONE, EXIT_STOPPED) for process in self._processes)

    def _has_lost_node(self) -> bool:
        return any(share.node not in self._held.nodes for share in self.shares)

    def request_stop(self) -> None:
        """Ask the tasks to save and stop, unless they have already been asked."""
        with self._notice_lock:
            self._is_stop_requested = self._is_stop_requested or self._send_notice()

    def _send_notice(self) -> bool:
        """Signal the tasks to save and stop, and return whether the signal could be sent."""
        signal_name = container.notice_signal(self._site.container)
        if signal_name != "USR1":  # srun would not forward this signal, so send it with scancel
            return _signal_steps(self._held.job_id, [self._launch.token], signal_name)
        for process in self._processes:
            process.send_signal(signal.SIGUSR1)
        return True

    def end(self, deadline: float) -> None:
        """Wait for the steps until ``deadline`` on the monotonic clock, and then kill them."""
        for process in self._processes:
            # SIGTERM makes srun kill its tasks; SIGKILL is for an srun that waits for a dead node.
            seconds = max(0.0, deadline - time.monotonic())
            for limit, escalate in ((seconds, process.terminate), (_KILL_SECONDS, process.kill)):
                try:
                    process.wait(limit)
                except subprocess.TimeoutExpired:
                    escalate()
            process.wait()

    def classify_end(self) -> str:
        """Return why the steps ended: ``timeout``, ``node``, ``oom``, or an empty string if unknown."""
        failure_class = "timeout" if self._held.is_ending else ""
        if self._has_lost_node():
            failure_class = "node"
        # A pool survives OOM kills, so its log may show earlier ones.
        if failure_class and self.job.layout == "array":
            return failure_class
        with contextlib.suppress(OSError):  # the logs of a complete job may already be archived
            if any(map(ran_out_of_memory, self._path.glob("step*.out"))):
                return "oom"
        return failure_class


def list_site_flags(job: Job, site: Site) -> list[str]:
    """Return the cluster-specific srun flags of a job.

    For a gang job, the site's ``srun_args`` are added last, so that they override the other flags.
    """
    may_use_fabric = may_use_nccl(job) or job.kind.is_custom_code  # custom code may use MPI
    flags = [] if may_use_fabric else no_fabric_flags()
    return [*flags, *site.srun_args] if job.layout == "gang" else flags


def build_prologue(shares: Sequence[NodeShare]) -> str:
    """Return shell code that sets a task's thread count and visible GPUs, then runs its arguments."""
    nodes_by_gpus: dict[tuple[int, ...], list[str]] = {}
    for share in shares:
        nodes_by_gpus.setdefault(share.gpus, []).append(share.node)
    export_threads = f"export OMP_NUM_THREADS=${{OMP_NUM_THREADS:-{max(1, shares[0].resources.cpus)}}}"
    if not shares[0].gpus:
        return f'{export_threads} {VISIBLE_GPUS}=; exec "$@"'
    # For each node, `own` lists the launch's GPUs as 1-based positions among the visible GPUs, for cut.
    cases = [
        f"{'|'.join(nodes)}) own={','.join(str(gpu + 1) for gpu in gpus)};;"
        for gpus, nodes in nodes_by_gpus.items()
    ]
    visible_gpus = f"${{{VISIBLE_GPUS}:-{','.join(map(str, range(_MAX_GPUS)))}}}"
    export_gpus = f'export {VISIBLE_GPUS}=$(echo "{visible_gpus}" | cut -d, -f$own)'
    return f'{export_threads}; case $SLURMD_NODENAME in {" ".join(cases)} esac; {export_gpus}; exec "$@"'


def cancel_orphans(folder: JobFolder, job_id: str) -> None:
    """Kill any steps of a job that a killed driver has left running in this allocation."""
    tokens = [token for token in folder.launch_order() if folder.intent(token)["executor"] == "allocation"]
    if tokens:
        _signal_steps(job_id, tokens, "KILL")


def _name_step(token: str) -> str:
    return f"{NAME_PREFIX}-{token}"


def _signal_steps(job_id: str, tokens: Collection[str], name: str) -> bool:
    """Send the signal ``name`` to the steps of the given launches, and return whether SLURM answered.

    Steps are matched by name, so the user's own steps are not affected.
    """
    names = set(map(_name_step, tokens))
    try:
        answer = run_client(
            ["squeue", "--all", "--noheader", "--steps", f"--jobs={job_id}", "--format=%i|%j"]
        )
        rows = [line.strip().partition("|") for line in answer.splitlines()]
        if ids := [step_id for step_id, _, step_name in rows if step_name in names]:
            run_client(["scancel", f"--signal={name}", *ids])
    except SubmissionError:
        return False
    return True
