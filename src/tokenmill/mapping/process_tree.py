"""All processes that the command of one rank has started, and the delivery of a signal to them.

    bash train.sh                     gets the signal, as does every process of its group
    └─ torchrun                       gets it, and only waits for its workers (``launcher_hook``)
       └─ python train.py             has a session of its own, and gets it as the worker of a launcher
          └─ a worker of DataLoader   is a fork, and would end the training before that has saved

A fork, a helper of ``multiprocessing``, or a process in another group is left to its parent. If the parent
ends first, it gets the signal then. A process that starts after the signal, such as the upload of a
checkpoint, does not get it. Nor does ``tee``, without which the script's next ``print`` would fail.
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

__all__: list[str] = []

_IDLE_SECONDS = 2.0
"""Time that a launcher without workers has to print their last output, and to end by itself."""
_LOADER_NAME = "pt_data_worker"
"""The name that torch gives to the workers of a DataLoader, whether they are forked or spawned."""
_HELPER_MODULES = ("multiprocessing.forkserver", "multiprocessing.resource_tracker")


class ProcessTree:
    """The descendants of a command, also those that have left its session or lost their parent."""

    def __init__(self, hook_folder: Path | None) -> None:
        self._tag = find_attempt_tag()
        self._root = -1
        self._own_sessions = {os.getsid(0)}
        """Those of the worker and its helpers, whose processes have the attempt's tag too."""
        self._hook_folder = hook_folder
        self._launchers: set[int] = set()
        self._known: dict[int, ProcessFacts] = {}
        self._undelivered: list[tuple[int, set[int]]] = []
        """Each signal so far, with the processes that ran when it was sent and have not had it."""
        self._idle_since: dict[int, float] = {}

    def add_hook(self, environment: Mapping[str, str]) -> dict[str, str]:
        """Return the command's environment, in which a launcher runs ``launcher_hook``."""
        if self._hook_folder is None:
            return dict(environment)
        folders = [str(self._hook_folder), environment.get("PYTHONPATH", "")]
        return {**environment, "PYTHONPATH": os.pathsep.join(filter(None, folders))}

    def set_root(self, shell: ShellProcess) -> None:
        """Take note of the command, which has just started."""
        self._root = shell.process.pid
        self._own_sessions.add(shell.guard_pid)
        if witness := find_witness():
            self._own_sessions.add(witness.pid)

    def announce_stop(self) -> None:
        """Let the launchers know that the signals from now on also reach their workers."""
        if self._hook_folder is not None:
            with contextlib.suppress(OSError):  # a cleaner of temporary files may have taken the folder
                self._hook_folder.mkdir(mode=0o700, exist_ok=True)
                (self._hook_folder / STOPPING_FILE).touch()

    def send_signal(self, number: int) -> None:
        """Send a signal once to each process that is not left to its parent."""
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
        """Note new launchers, since nodes remove temporary files after some days, and reap orphans."""
        self._list_launchers()
        self._reap_orphans()

    def _reap_orphans(self) -> None:
        """Remove the zombies of the processes that this one has adopted."""
        if not _adopts_orphans():
            return
        with contextlib.suppress(ChildProcessError, ProcessLookupError):
            while pid := system.find_ended_child():
                if pid == self._root or os.getsid(pid) in self._own_sessions:
                    return  # the code that has started it waits for it
                os.waitpid(pid, 0)

    def _find_processes(self) -> dict[int, ProcessFacts]:
        """A process also counts by its session, its parent or an earlier search, since macOS has no tags."""
        everything = system.describe_processes()
        sessions = {self._root, *(facts.session for facts in self._known.values())}
        found = {pid for pid, facts in everything.items() if facts.session in sessions}
        found |= {
            pid
            for pid, facts in everything.items()
            if facts.session not in self._own_sessions and system.read_process_tag(pid) == self._tag
        }
        while children := {pid for pid, facts in everything.items() if facts.parent in found} - found:
            found |= children
        self._known = {pid: everything[pid] for pid in found}
        return self._known

    def _list_launchers(self) -> set[int]:
        files = self._hook_folder.glob(f"{LAUNCHER_PREFIX}*") if self._hook_folder else []
        self._launchers |= {int(file.name.removeprefix(LAUNCHER_PREFIX)) for file in files}
        return self._launchers

    def _deliver(self, processes: Mapping[int, ProcessFacts]) -> None:
        launchers = self._list_launchers()
        # The command itself and the orphans have no parent among the processes.
        direct = {pid for pid, facts in processes.items() if facts.parent not in processes}
        direct |= {pid for pid, facts in processes.items() if facts.parent in launchers}
        groups = {processes[pid].group for pid in direct}
        receivers = direct | {
            pid
            for pid, facts in processes.items()
            if facts.group in groups and not facts.is_fork and not _is_helper(pid)
        }
        for number, waiting in self._undelivered:
            # Parents usually have the lower ids. A shell that is signalled after its program has ended
            # would have begun its next line.
            for pid in sorted(waiting & receivers):
                if system.read_process_name(pid) != "tee":  # it ends with its input
                    _send(pid, number)
            waiting.intersection_update(processes.keys() - receivers)

    def _end_idle_launchers(self, processes: Mapping[int, ProcessFacts]) -> None:
        """A launcher that still waits for the other nodes cannot run a handler, and has nothing to save."""
        parents = {facts.parent for facts in processes.values()}
        idle = (self._list_launchers() & processes.keys()) - parents
        now = time.monotonic()
        self._idle_since = {pid: self._idle_since.get(pid, now) for pid in idle}
        for pid, since in self._idle_since.items():
            if now > since + _IDLE_SECONDS:
                _send(pid, signal.SIGKILL)


@contextlib.contextmanager
def tracking_processes(notice: int, *, has_launcher: bool) -> Iterator[ProcessTree]:
    """Prepare the tree of a command that the block starts; ``notice`` is the signal that it asks for."""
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
    """``proctrack/linuxproc`` would neither signal nor kill a program whose shell has died of the notice."""
    return bool(variable("SLURM_STEP_ID")) and not system.IS_MACOS


def _is_helper(pid: int) -> bool:
    """Return whether a process has nothing to save, and its death would keep the script from saving."""
    if system.read_process_name(pid) == _LOADER_NAME:
        return True
    command_line = system.read_command_line(pid)
    return any(f"from {module} import main" in command_line for module in _HELPER_MODULES)


def _send(pid: int, number: int) -> None:
    with contextlib.suppress(ProcessLookupError, PermissionError):
        os.kill(pid, number)
