"""The job entry of ``tokenmill submit``, which runs a command on every rank with torchrun's variables.

The job is a *gang*: all its tasks run at the same time, each as one rank. The ranks agree on the outcome:

    every command exits with 0           the job is complete
    a stop signal reached any command    the job starts again, whatever the exit codes are
    one command fails                    the attempt fails, and the other commands get SIGTERM

A *stop* is a request to end the attempt early, as at a time limit. The *notice* is the signal that warns a
command of its time limit. The ranks exchange small records, such as "failed", through ``Task.publish``.

After a success or a stop, no rank exits before all commands have ended, because srun would then kill those
that are still saving.
"""

import contextlib
import math
import os
import shlex
import signal
import time
from collections.abc import Mapping
from dataclasses import asdict, dataclass

from tokenmill import storage
from tokenmill.base.environment import variables
from tokenmill.config.values import added, build
from tokenmill.errors import ConfigError, GangError, InputChangedError, JobError
from tokenmill.mapping.launchers import (
    add_accelerate_options,
    check_launcher,
    find_launcher,
    list_torchrun_defaults,
)
from tokenmill.mapping.lightning import finds_slurm, imports_lightning, would_find_ranks
from tokenmill.mapping.process_tree import ProcessTree, tracking_processes
from tokenmill.mapping.rank_variables import find_rank_variables, omit_torchrun_variables
from tokenmill.mapping.restarts import (
    CHECKPOINT_PLACEHOLDER,
    NOT_STARTED_KEY,
    RESTART_COUNT,
    check_restart_limit,
    check_takes_arguments,
    count_starts,
    fill_arguments,
    find_checkpoint,
)
from tokenmill.mapping.script_configs import check_named_configs
from tokenmill.mapping.script_data import record_named_data
from tokenmill.mapping.script_output import ScriptOutput
from tokenmill.mapping.shell_process import MAX_SAVE_SECONDS, ShellProcess, start_script
from tokenmill.mapping.signals import describe_exit, ignore_early_notice, starting_user_code
from tokenmill.mapping.stopping import StopRelay
from tokenmill.run_folder.changes import record_changes_in_job
from tokenmill.run_folder.jobs.job import Task, TaskStopped
from tokenmill.run_folder.jobs.ports import Ports, ports, role
from tokenmill.run_folder.ledger import JobFolder, open_job_folder

EXIT_CODE_KEY = "command_exit_code"
"""Key under which the rank that failed first records its command's exit code, as a shell reports it."""
STOPPED_EXIT_CODE_KEY = "stopped_return_code"
"""Key under which each rank records its command's return code after a stop. It is negative after a signal."""
_POLL_SECONDS = 0.1
_PEER_POLL_SECONDS = 5.0
_TREE_POLL_SECONDS = 0.5
_SIGNAL_SECONDS = 0.3
"""Time to wait for a stop signal after the command has ended.

SLURM signals the processes one after the other, so a command may end before its worker has got the signal.
"""
_TERMINATION_SECONDS = 30.0
"""Time from SIGTERM to SIGKILL after the failure of another rank, as under torchrun."""
_MAX_LAST_READS = 20
_MAX_SHOWN_LINES = 10
_NO_CHECKPOINT_FIX = (
    "this was a restart, with the arguments of --on-restart. If the script had saved nothing yet, "
    "add --checkpoint PATH, so that it gets those arguments only once PATH exists"
)


@dataclass(frozen=True, kw_only=True)
class ScriptConfig:
    """Run your own command as a job. Give the job ``layout: gang``, and one task for each rank."""

    command: tuple[str, ...]
    """The program and its arguments, such as [python, train.py]. They are not interpreted by a shell."""
    working_dir: str = "."
    """The folder in which the command runs. A relative path starts from where the run was started."""
    repetition: int = 0
    """Change this number to run a command again that has already finished."""
    on_restart: tuple[str, ...] = added((), compare=False)
    """Arguments that are appended to the command at every start but the first, such as [--resume].

    Without them, the command gets no second try after its own error, unless ``max_attempts`` is set.
    """
    checkpoint: str = added("", compare=False)
    """A path or a glob for the script's checkpoint.

    A restart gets the arguments of ``on_restart`` only if something matches it. In those arguments,
    {checkpoint} is replaced by the newest match.
    """
    torchrun_variables: bool | None = added(None, compare=False)
    """Whether the command gets RANK and torchrun's other variables.

    By default it does. But on SLURM, a script that imports Lightning does not get TORCHELASTIC_RUN_ID, so
    that Lightning detects SLURM.
    """

    def __post_init__(self) -> None:
        if not self.command:
            raise ConfigError("the command is empty", where="command", fix="command: [python, train.py]")
        if self.checkpoint and not self.on_restart:
            raise ConfigError(
                "--checkpoint has no effect without --on-restart: it only decides whether a restart "
                "gets those arguments",
                where="checkpoint",
                fix="add the arguments with which your script resumes, as in --on-restart=--resume",
            )
        self._check_placeholder()
        if "://" in self.checkpoint:
            fix = "name a file that your script writes on the shared file system when it saves"
            raise ConfigError(
                "the checkpoint is a URL, not a path", where="checkpoint", got=self.checkpoint, fix=fix
            )
        object.__setattr__(self, "working_dir", os.path.abspath(self.working_dir))

    def _check_placeholder(self) -> None:
        """Check the use of {checkpoint} now, since a mistake would otherwise show only at a restart."""
        arguments = " ".join(self.on_restart)
        if CHECKPOINT_PLACEHOLDER in arguments and not self.checkpoint:
            raise ConfigError(
                f"the arguments of a restart use {CHECKPOINT_PLACEHOLDER}, but no checkpoint path is set",
                where="on_restart",
                fix="add a path or a glob, as in --checkpoint 'out/step_*'",
            )
        if "*" in self.checkpoint and self.checkpoint in arguments:
            raise ConfigError(
                "the arguments of a restart contain a glob, which no shell expands",
                where="on_restart",
                got=self.checkpoint,
                fix=f"write {CHECKPOINT_PLACEHOLDER} in its place, which is replaced by the newest match",
            )


@role("script")
@ports(lambda config: Ports(writes_outside=True))
def run(config: ScriptConfig, task: Task) -> None:
    """Run a command on every rank, as torchrun would, and start it again after an interruption.

    Raises:
        JobError: the command has failed.
    """
    if task.job.layout != "gang":
        raise ConfigError(
            "a script job must have the layout gang",
            where="layout",
            fix=f"--set jobs.{task.job.name}.layout=gang",
        )
    if not os.path.isdir(config.working_dir):
        fix = "submit the command from a folder that the nodes share"
        raise JobError(f"the working folder {config.working_dir} does not exist on {task.host}", fix=fix)
    check_launcher(config.command, config.working_dir, task.world_size, task.job.resources.tasks_per_node)
    if config.on_restart:
        check_takes_arguments(config.command, config.working_dir)
    # Rank 0 publishes how to start before `find_rank_variables` publishes its address. The other ranks wait
    # for that address, so they can then read the record without waiting again.
    if task.rank == 0:
        task.publish("start", asdict(_decide_start(config, task)))
    ranks = find_rank_variables(task)
    start = _Start(**(task.published("start") or {}))
    with contextlib.ExitStack() as stack:
        if task.rank == 0:
            folder = open_job_folder(task)
            stack.enter_context(record_changes_in_job(folder, config.working_dir))
            stack.enter_context(record_named_data(folder, config.command, config.working_dir))
        _run_command(config, task, ranks, start)


@dataclass(frozen=True, kw_only=True)
class _Start:
    """Facts that rank 0 determines for all ranks, so that they all start the command the same way."""

    num_restarts: int
    arguments: list[str]
    """The arguments to append: those of ``on_restart`` if this start resumes, and otherwise none."""
    uses_lightning: bool


def _decide_start(config: ScriptConfig, task: Task) -> _Start:
    """Count the command's earlier starts, and choose the arguments of this one. Only rank 0 calls this."""
    check_restart_limit(task)

    def is_same_command(other: JobFolder) -> bool:
        return (
            other.job.entry == task.job.entry and build(ScriptConfig, other.job.config, other.url) == config
        )

    num_restarts = count_starts(open_job_folder(task), is_same_command, task.attempt)
    if not num_restarts:
        try:
            check_named_configs(open_job_folder(task), config.command, config.working_dir)
        except InputChangedError:
            task.findings[NOT_STARTED_KEY] = True
            raise
    arguments = _choose_restart_arguments(config, task) if num_restarts else []
    return _Start(num_restarts=num_restarts, arguments=arguments, uses_lightning=imports_lightning(task.job))


def _choose_restart_arguments(config: ScriptConfig, task: Task) -> list[str]:
    """Return the ``on_restart`` arguments, or none if the checkpoint that they need does not exist."""
    if not config.checkpoint:
        return list(config.on_restart)
    path = find_checkpoint(config.checkpoint, config.working_dir)
    if not path:
        task.warn(
            f"nothing matches --checkpoint {config.checkpoint}, so the --on-restart arguments are omitted"
        )
        return []
    return fill_arguments(config.on_restart, path)


def _run_command(config: ScriptConfig, task: Task, ranks: Mapping[str, str], start: _Start) -> None:
    """Start this rank's command, follow it until it ends, and raise an error unless all ranks succeed."""
    command = add_accelerate_options(config.command, ranks, task.job.resources.gpus)
    if start.arguments:
        command += tuple(start.arguments)
        task.log.info("restart %d runs: %s", start.num_restarts, shlex.join(command))
    notice = task.job.resources.notice.number
    script = ignore_early_notice(f"exec {shlex.join(command)} 2>&1", notice)

    environment = _build_environment(config, task, ranks, start)
    # An installed program may use Lightning without an import that we can see. Its user then turns torchrun's
    # variables off.
    may_use_lightning = start.uses_lightning or config.torchrun_variables is False
    lightning_finds_slurm = may_use_lightning and finds_slurm(environment)
    relay = StopRelay(task, requeues_on_notice=lightning_finds_slurm and notice == signal.SIGUSR1)

    # Run the command, and track its descendants so that signals reach them too.
    output = ScriptOutput(task, is_on_first_node=ranks["GROUP_RANK"] == "0")
    has_launcher = bool(find_launcher(config.command, config.working_dir))
    with tracking_processes(notice, has_launcher=has_launcher) as tree:
        rank = _Rank(task, tree, relay)
        sinks = (output.add, output.add)
        starting = start_script(script, config.working_dir, tree.add_hook(environment), sinks)
        with starting_user_code(starting, notice) as shell, contextlib.closing(output):
            code = rank.follow(shell)

    may_lack_checkpoint = bool(start.arguments) and not config.checkpoint
    rank.finish(code, output.tail, fix=_NO_CHECKPOINT_FIX if may_lack_checkpoint else "")


def _build_environment(
    config: ScriptConfig, task: Task, ranks: Mapping[str, str], start: _Start
) -> dict[str, str]:
    """Return the environment of this rank's command."""
    # The inherited variables override the defaults, and the rank's variables override both.
    resources = task.job.resources
    rank_variables = dict(ranks)
    rank_variables[RESTART_COUNT] = str(start.num_restarts)
    rank_variables["TORCHELASTIC_RESTART_COUNT"] = str(start.num_restarts)
    rank_variables["TORCHELASTIC_MAX_RESTARTS"] = str(resources.max_lost - 1)
    rank_variables["TOKENMILL_RUN_DIR"] = task.run_url
    defaults = {"PYTHONUNBUFFERED": "1"}
    launcher = find_launcher(config.command, config.working_dir)
    if launcher:
        rank_variables |= list_torchrun_defaults(ranks, resources.gpus)
    elif ranks["LOCAL_WORLD_SIZE"] != "1":  # by default, each rank would start a thread for every core
        defaults["OMP_NUM_THREADS"] = str(max(1, resources.cpus))
    environment = defaults | variables() | rank_variables

    # Lightning takes its ranks from SLURM only if TORCHELASTIC_RUN_ID is not set.
    has_slurm_ranks = not launcher and would_find_ranks(task.rank, task.world_size)
    if config.torchrun_variables is False:
        environment = omit_torchrun_variables(environment)
    elif config.torchrun_variables is None and start.uses_lightning and has_slurm_ranks:
        # Keep RANK and the other variables, in case the script uses only some helper functions of Lightning.
        del environment["TORCHELASTIC_RUN_ID"]
    if has_slurm_ranks and "TORCHELASTIC_RUN_ID" not in environment:
        # Lightning refuses several tasks without this variable, which SLURM does not set for --ntasks.
        environment["SLURM_NTASKS_PER_NODE"] = ranks["LOCAL_WORLD_SIZE"]
    return environment


class _Rank:
    """Supervises one rank's command, and agrees with the other ranks on the outcome."""

    def __init__(self, task: Task, tree: ProcessTree, relay: StopRelay) -> None:
        self._task = task
        self._tree = tree
        self._relay = relay
        self._is_stopped = False
        self._polled_at = -math.inf

    def follow(self, shell: ShellProcess) -> int:
        """Relay output and signals until the command ends, and return its exit code.

        Raises:
            GangError: the command of another rank failed. This rank's command is first given time to save.
        """
        self._tree.set_root(shell)
        has_succeeded = False
        try:
            code = self._wait_for_exit(shell)
            if self._is_stopped:  # a signal ends bash at once, while its program may still save
                self._wait_for_descendants(shell, self._find_save_seconds())
            has_succeeded = code == 0 and not self._is_stopped
        except GangError:
            self._relay.schedule_sigterm()
            self._wait_for_descendants(shell, _TERMINATION_SECONDS)
            raise
        finally:
            if not has_succeeded:  # leftover processes would run alongside the next attempt
                self._tree.kill()
            # Read the remaining output only a few times. As under sbatch, a background program must not keep
            # the job alive.
            for _ in range(_MAX_LAST_READS):
                shell.copy_output(0)
        return code

    def _wait_for_exit(self, shell: ShellProcess) -> int:
        """Relay output and signals while watching the other ranks, and return the command's exit code."""
        checked_at = time.monotonic()
        while shell.process.poll() is None:
            self._relay_once(shell)
            self._note_stop()
            if self._is_stopped:
                self._poll_tree()
            if time.monotonic() > checked_at + _PEER_POLL_SECONDS:
                checked_at = time.monotonic()
                self._tree.poll()
                self._check_peers()
        code = shell.process.returncode
        if code:  # report it at once, because the other ranks' commands will soon fail as a consequence
            self._task.publish("first-exit", {"rank": self._task.rank})
        time.sleep(_SIGNAL_SECONDS)
        self._note_stop()
        return code

    def _find_save_seconds(self) -> float:
        """Return how long to wait for the script to save, including the lead time of its early notice."""
        return self._task.job.resources.notice.seconds + MAX_SAVE_SECONDS

    def _wait_for_descendants(self, shell: ShellProcess, timeout_seconds: float) -> None:
        """Relay output and signals until all of the command's processes have ended, or the timeout."""
        deadline = time.monotonic() + timeout_seconds
        while time.monotonic() < deadline and self._poll_tree():
            self._relay_once(shell)

    def _poll_tree(self) -> bool:
        """Continue stopping the process tree, and return False once no process is left.

        The search reads all processes of the node, so it is rate-limited.
        """
        if time.monotonic() < self._polled_at + _TREE_POLL_SECONDS:
            return True
        self._polled_at = time.monotonic()
        return self._tree.continue_stop()

    def finish(self, code: int, tail: str, *, fix: str) -> None:
        """Return if the commands of all ranks succeeded, and otherwise raise the reason.

        The rank that failed first raises ``JobError`` with the ``tail`` of its output. The other ranks raise
        ``GangError``. After a stop, all ranks raise ``TaskStopped``.
        """
        task = self._task
        task.log.info("the command ended with %s", describe_exit(code))
        is_first = task.published("first-exit") == {"rank": task.rank}
        if is_first and not task.published("stopped"):
            task.publish("failed", {"rank": task.rank})
            task.findings[EXIT_CODE_KEY] = code if code > 0 else 128 - code
            lines = tail.strip().splitlines()[-_MAX_SHOWN_LINES:]
            raise JobError(f"the command ended with {describe_exit(code)}", got="\n".join(lines), fix=fix)
        self._wait_for_all()
        if task.published("stopped"):
            task.findings[STOPPED_EXIT_CODE_KEY] = code
            raise TaskStopped

    def _relay_once(self, shell: ShellProcess) -> None:
        """Copy the command's pending output, and send it the signals that are due."""
        shell.copy_output(_POLL_SECONDS)
        if self._task.stop_requested():
            self._tree.announce_stop()
        for number in self._relay.take_due():
            self._task.log.info("sending %s to the command", signal.Signals(number).name)
            self._tree.send_signal(number)

    def _note_stop(self) -> None:
        """Tell the other ranks, once, that a stop may have reached this rank's command."""
        task = self._task
        if self._is_stopped or not self._relay.has_reached:
            return
        self._check_peers()  # the stop may only be the executor's reaction to another rank's failure
        self._is_stopped = True
        task.publish("stopped", {"rank": task.rank})

    def _check_peers(self) -> None:
        """Raise GangError if a rank has published that its command failed."""
        if failed := self._task.published("failed"):
            raise GangError(f"the command of rank {failed['rank']} has failed")

    def _wait_for_all(self) -> None:
        """Wait until the commands of all ranks have ended.

        There is no timeout, because one rank may evaluate or upload for hours after the others.
        """
        task = self._task
        task.publish(f"ended-{task.rank}", {})
        pause_seconds = 0.01
        while task.published("all-ended") is None:
            # Only rank 0 counts the ranks that have ended. The others wait for its record "all-ended".
            names = storage.list_names(task.exchange_url) if task.rank == 0 else []
            if sum(name.startswith("ended-") for name in names) == task.world_size:
                if task.published("stopped"):
                    # Record the stop as progress. That resets the failure count, so only consecutive failures
                    # end the job.
                    number = len(storage.list_names(task.progress_url))
                    storage.write_atomic(storage.join(task.progress_url, f"stop-{number:06d}"), b"")
                task.publish("all-ended", {})
                return
            self._check_peers()
            time.sleep(pause_seconds)
            pause_seconds = min(1.0, 1.5 * pause_seconds)
