"""A script of bash whose processes end with the worker, even if that is killed."""

import contextlib
import functools
import os
import selectors
import signal
import subprocess
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from types import FrameType
from typing import Any

from tokenmill.base import system
from tokenmill.mapping.signals import handling_signals

__all__: list[str] = []

_GUARD = (
    "trap '' TERM USR1 INT HUP; read id || exit; read finished || "
    '{ kill -KILL -"$id"; pkill -KILL -s "$id"; } 2>/dev/null'
)
"""Its input ends when the worker dies. pkill reaches programs such as timeout, which leave their group."""
_REGISTER = "echo $$ >&0; exec </dev/null; "
"""The script reports to the guard itself, so that it does not run unguarded for a moment."""
MAX_SAVE_SECONDS = 600.0
"""It is longer than any KillWait, after which SLURM ends the worker too."""
_SAVE_POLL_SECONDS = 0.05
_MAX_SAVE_POLLS = round(MAX_SAVE_SECONDS / _SAVE_POLL_SECONDS)
_IDLE_SECONDS = 1.0
_READ_BYTES = 1 << 16

Sink = Callable[[bytes], object]


class ShellProcess:
    """A running script, whose stdout and stderr go to two sinks."""

    def __init__(self, process: "subprocess.Popen[Any]", sinks: Sequence[Sink], guard_pid: int) -> None:
        self.process = process
        self.guard_pid = guard_pid
        self._selector = selectors.PollSelector()
        for pipe, sink in zip((process.stdout, process.stderr), sinks, strict=True):
            assert pipe
            self._selector.register(pipe, selectors.EVENT_READ, sink)

    @property
    def has_open_output(self) -> bool:
        """Whether any of its processes can still print."""
        return bool(self._selector.get_map())

    def copy_output(self, timeout_seconds: float) -> bool:
        """Wait for some output and pass it on; return False if nothing has come in time."""
        ready = self._selector.select(timeout_seconds)
        if ready:
            key, _ = ready[-1]  # stderr first, so that much output does not hold up the log
            if data := os.read(key.fd, _READ_BYTES):
                key.data(data)
            else:
                self._selector.unregister(key.fileobj)
        return bool(ready)

    def send_signal(self, number: int) -> bool:
        """Signal all processes of its group, and return whether there are any."""
        try:
            os.killpg(self.process.pid, number)
        except (ProcessLookupError, PermissionError):
            return False
        return True

    def wait_for_saving(self) -> None:
        """Wait for the whole group, since a signal ends bash at once while its program may still save."""
        num_polls = 0
        while num_polls < _MAX_SAVE_POLLS and self.send_signal(0):
            if not self.copy_output(_SAVE_POLL_SECONDS):
                num_polls += 1


@contextlib.contextmanager
def start_script(
    script: str, folder: str, variables: Mapping[str, str], sinks: Sequence[Sink]
) -> Iterator[ShellProcess]:
    """Start a script in a session of its own, and kill what is left of it at the end of the block."""
    pipe = subprocess.PIPE
    start = functools.partial(subprocess.Popen, bufsize=0, start_new_session=True)
    command = ["bash", "-c", _REGISTER + script]
    with (
        start(["/bin/sh", "-c", _GUARD], stdin=pipe) as guard,
        start(command, stdin=guard.stdin, stdout=pipe, stderr=pipe, cwd=folder, env=variables) as process,
    ):
        assert guard.stdin
        try:
            yield ShellProcess(process, sinks, guard.pid)
        finally:
            system.kill_group(process.pid)
        with contextlib.suppress(BrokenPipeError):
            os.write(guard.stdin.fileno(), b"\n")


def run_script(
    script: str,
    folder: str,
    variables: Mapping[str, str],
    sinks: Sequence[Sink],
    on_idle: Callable[[], object] = lambda: None,
    forwarded: Collection[int] = (signal.SIGINT, signal.SIGTERM),
) -> int:
    """Pass a script's stdout and stderr to the two sinks, and return its exit code, negative for a signal.

    ``on_idle`` is called whenever the script has printed nothing for a second. The ``forwarded`` signals are
    passed on to the script, which has left the process group of the task.
    """
    received: list[int] = []

    def forward(number: int, frame: FrameType | None) -> None:
        if number not in received:  # for many programs, a second one means that they must not save
            shell.send_signal(number)
        received.append(number)

    with start_script(script, folder, variables, sinks) as shell, handling_signals(forwarded, forward):
        while shell.has_open_output:  # children such as that of `tee >(gzip)` may outlast the script
            if not shell.copy_output(_IDLE_SECONDS):
                on_idle()
        shell.process.wait()
        if received:
            shell.wait_for_saving()
    # A program that catches a signal may exit with 0 after half of its work.
    return -received[0] if received else shell.process.returncode
