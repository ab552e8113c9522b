"""Tracks all processes that one rank's command has started, and delivers stop signals to them.

``mapping.script`` uses this so that a user's training script gets each signal exactly once and can save a
checkpoint. For example:

    bash train.sh                     gets the signal, as does every process of its group
    └─ torchrun                       gets it, and only waits for its workers (``launcher_hook``)
       └─ python train.py             has its own session, and gets it because its parent is a launcher
          └─ a worker of DataLoader   does not get it: its death would end training before the save

A fork, a helper of ``multiprocessing``, or a process in another group is left for its parent to stop. If the
parent ends first, the process gets the signal then. A process that starts after the signal, such as the
upload of a checkpoint, does not get it. Neither does ``tee``, without which the script's next ``print`` would
fail.
"""

import contextlib
import os
import shutil
import signal
import tempfile
import time
from collections.abc import Iterator, Mapping
from pathlib import Path

from tokenmill.base import system
from tokenmill.base.environment import variable
from tokenmill.base.system import ProcessFacts
from tokenmill.executors.exclusive.children import find_attempt_tag
from tokenmill.mapping import launcher_hook
from tokenmill.mapping.launcher_hook import LAUNCHER_PREFIX, NOTICE_FILE, STOPPING_FILE
from tokenmill.mapping.shell_process import ShellProcess
from tokenmill.mapping.witness import find_witness

_IDLE_SECONDS = 2.0
"""Time that a launcher gets after its workers have ended, to print their last output and exit."""
_LOADER_NAME = "pt_data_worker"
"""The name that torch gives to the workers of a DataLoader, whether they are forked or spawned."""
_HELPER_MODULES = ("multiprocessing.forkserver", "multiprocessing.resource_tracker")


class ProcessTree:
    """The descendants of a command, including those that have left its session or lost their parent."""

    def __init__(self, hook_folder: Path | None) -> None:
        self._tag = find_attempt_tag()
        self._root = -1  # the pid of the command, once it has started
        self._own_sessions = {os.getsid(0)}
        """The sessions of the worker and its helpers, whose processes also carry the attempt's tag."""
        self._hook_folder = hook_folder
        self._launchers: set[int] = set()
        self._known: dict[int, ProcessFacts] = {}  # the command's processes at the last search, by pid
        self._undelivered: list[tuple[int, set[int]]] = []
        """Each signal sent so far, with the processes that were running then and have not yet got it."""
        self._idle_since: dict[int, float] = {}  # by pid: since when a launcher has had no workers

    def add_hook(self, environment: Mapping[str, str]) -> dict[str, str]:
        """Return an environment whose ``PYTHONPATH`` makes torchrun and accelerate load ``launcher_hook``.

        The environment is unchanged if the command has no such launcher.
        """
        if self._hook_folder is None:
            return dict(environment)
        folders = [str(self._hook_folder), environment.get("PYTHONPATH", "")]
        return {**environment, "PYTHONPATH": os.pathsep.join(filter(None, folders))}

    def set_root(self, shell: ShellProcess) -> None:
        """Register the command, which has just started, as the root of the tree."""
        self._root = shell.process.pid
        self._own_sessions.add(shell.guard_pid)
        if witness := find_witness():
            self._own_sessions.add(witness.pid)

    def announce_stop(self) -> None:
        """Tell the launchers that the task is stopping, so their workers get signals directly."""
        if self._hook_folder is not None:
            with contextlib.suppress(OSError):  # a cleaner of temporary files may have removed the folder
                self._hook_folder.mkdir(mode=0o700, exist_ok=True)
                (self._hook_folder / STOPPING_FILE).touch()

    def send_signal(self, number: int) -> None:
        """Send a signal once to each process, except those that are left for their parent to stop."""
        self.announce_stop()
        processes = self._find_processes()
        self._undelivered.append((number, set(processes)))
        self._deliver(processes)

    def continue_stop(self) -> bool:
        """Signal the processes that have lost their parent, and return whether any process still runs."""
        processes = self._find_processes()
        self._deliver(processes)
        self._end_idle_launchers(processes)
        return bool(processes)

    def kill(self) -> None:
        """Kill all processes."""
        for pid in self._find_processes():
            _send(pid, signal.SIGKILL)

    def poll(self) -> None:
        """Record new launchers, and reap orphans that have ended.

        Launchers are recorded early, because nodes remove temporary files after some days.
        """
        self._list_launchers()
        self._reap_orphans()

    def _reap_orphans(self) -> None:
        """Remove the zombies of the processes that this one has adopted."""
        if not _adopts_orphans():
            return
        with contextlib.suppress(ChildProcessError, ProcessLookupError):
            while pid := system.find_ended_child():
                if pid == self._root or os.getsid(pid) in self._own_sessions:
                    return  # not an orphan: the code that started it will wait for it
                os.waitpid(pid, 0)

    def _find_processes(self) -> dict[int, ProcessFacts]:
        """Return the command's current processes, by pid.

        A process belongs to the command if its environment has the attempt's tag, a variable that children
        inherit. Because macOS has no tags, it also belongs by its parent, or by sharing a session with the
        command or with a process that was found before.
        """
        all_processes = system.describe_processes()
        sessions = {self._root, *(facts.session for facts in self._known.values())}
        by_session = {pid for pid, facts in all_processes.items() if facts.session in sessions}
        by_tag = {
            pid
            for pid, facts in all_processes.items()
            if facts.session not in self._own_sessions and system.read_process_tag(pid) == self._tag
        }
        pids = by_session | by_tag
        # Add their descendants, one generation at a time.
        while children := {pid for pid, facts in all_processes.items() if facts.parent in pids} - pids:
            pids |= children
        self._known = {pid: all_processes[pid] for pid in pids}
        return self._known

    def _list_launchers(self) -> set[int]:
        files = self._hook_folder.glob(f"{LAUNCHER_PREFIX}*") if self._hook_folder else []
        self._launchers |= {int(file.name.removeprefix(LAUNCHER_PREFIX)) for file in files}
        return self._launchers

    def _deliver(self, processes: Mapping[int, ProcessFacts]) -> None:
        """Send each pending signal to the processes that should get it now and have not had it."""
        receivers = self._choose_receivers(processes)
        for number, waiting in self._undelivered:
            # Signal in order of pid, which usually puts parents first. A shell that is signalled only after
            # its program has ended would already have started its next line.
            for pid in sorted(waiting & receivers):
                if system.read_process_name(pid) != "tee":  # tee exits when its input ends
                    _send(pid, number)
            # Keep the processes that still run and have not had their turn.
            waiting.intersection_update(processes.keys() - receivers)

    def _choose_receivers(self, processes: Mapping[int, ProcessFacts]) -> set[int]:
        """Return the pids that get signals directly, instead of being left for their parent to stop."""
        launchers = self._list_launchers()
        # The command itself and the orphans have no parent among the processes.
        roots = {pid for pid, facts in processes.items() if facts.parent not in processes}
        launcher_workers = {pid for pid, facts in processes.items() if facts.parent in launchers}
        groups = {processes[pid].group for pid in roots | launcher_workers}
        group_members = {
            pid
            for pid, facts in processes.items()
            if facts.group in groups and not system.is_fork(pid) and not _is_helper(pid)
        }
        return roots | launcher_workers | group_members

    def _end_idle_launchers(self, processes: Mapping[int, ProcessFacts]) -> None:
        """Kill the launchers that have had no workers for a while.

        A launcher that is still waiting for the other nodes cannot run a signal handler, and has nothing to
        save.
        """
        parents = {facts.parent for facts in processes.values()}
        idle = (self._list_launchers() & processes.keys()) - parents
        now = time.monotonic()
        self._idle_since = {pid: self._idle_since.get(pid, now) for pid in idle}
        for pid, since in self._idle_since.items():
            if now > since + _IDLE_SECONDS:
                _send(pid, signal.SIGKILL)


@contextlib.contextmanager
def tracking_processes(notice: int, *, has_launcher: bool) -> Iterator[ProcessTree]:
    """Yield a ``ProcessTree`` for a command that the ``with`` block starts.

    ``notice`` is the signal that the command wants before its time limit, or 0.
    """
    with contextlib.ExitStack() as stack:
        hook_folder = None
        if has_launcher:
            temporary = tempfile.TemporaryDirectory(prefix="tokenmill-launcher-", ignore_cleanup_errors=True)
            hook_folder = Path(stack.enter_context(temporary))
            shutil.copyfile(launcher_hook.__file__, hook_folder / "sitecustomize.py")
            (hook_folder / NOTICE_FILE).write_text(str(notice))
        if _adopts_orphans():
            system.adopt_orphans(is_on=True)
            stack.callback(system.adopt_orphans, is_on=False)
        yield ProcessTree(hook_folder)


def _adopts_orphans() -> bool:
    """Return whether this process should adopt the command's orphans, which it does in a SLURM step.

    Otherwise SLURM's ``proctrack/linuxproc`` would neither signal nor kill a program whose shell has died of
    the signal that comes before the time limit.
    """
    return bool(variable("SLURM_STEP_ID")) and not system.IS_MACOS


def _is_helper(pid: int) -> bool:
    """Return whether a process is a helper, such as a DataLoader worker, that must not be signalled.

    It has nothing to save, and its death would keep the script from saving.
    """
    if system.read_process_name(pid) == _LOADER_NAME:
        return True
    command_line = system.read_command_line(pid)
    return any(f"from {module} import main" in command_line for module in _HELPER_MODULES)


def _send(pid: int, number: int) -> None:
    with contextlib.suppress(ProcessLookupError, PermissionError):
        os.kill(pid, number)
