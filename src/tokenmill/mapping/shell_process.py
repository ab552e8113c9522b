"""Runs a bash script so that its processes end with the worker, even if the worker is killed.

Mapped commands and submitted scripts are started this way. Each script runs in its own session, next to a
small *guard* shell that reads from a pipe. If the worker dies, the pipe closes and the guard kills the
script's process group and session.
"""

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

_GUARD = (
    "trap '' TERM USR1 INT HUP; read id || exit; read finished || "
    '{ kill -KILL -"$id"; pkill -KILL -s "$id"; } 2>/dev/null'
)
"""The guard's script, which reads the script's pid and then waits for a line that says it finished.

``pkill`` also reaches programs such as ``timeout``, which leave their process group.
"""
_REGISTER = "echo $$ >&0; exec </dev/null; "
"""Prefix by which a script sends its own pid to the guard, so that it never runs unguarded."""
MAX_SAVE_SECONDS = 600.0
"""Maximum time to wait for a program to save. SLURM kills the worker sooner, after its KillWait."""
_SAVE_POLL_SECONDS = 0.05
_MAX_SAVE_POLLS = round(MAX_SAVE_SECONDS / _SAVE_POLL_SECONDS)
_IDLE_SECONDS = 1.0
_READ_BYTES = 1 << 16

Sink = Callable[[bytes], object]


class ShellProcess:
    """A running script, whose stdout and stderr are passed to two callbacks ("sinks")."""

    def __init__(self, process: "subprocess.Popen[Any]", sinks: Sequence[Sink], guard_pid: int) -> None:
        self.process = process
        self.guard_pid = guard_pid
        self._selector = selectors.PollSelector()
        for pipe, sink in zip((process.stdout, process.stderr), sinks, strict=True):
            assert pipe
            self._selector.register(pipe, selectors.EVENT_READ, sink)

    @property
    def has_open_output(self) -> bool:
        """Whether stdout or stderr is still open in any of the script's processes."""
        return bool(self._selector.get_map())

    def copy_output(self, timeout_seconds: float) -> bool:
        """Wait for output and pass one read of it to its sink. Return False if the wait timed out."""
        ready = self._selector.select(timeout_seconds)
        if ready:
            key, _ = ready[-1]  # prefer stderr, so that a large stdout does not hold up the log
            if data := os.read(key.fd, _READ_BYTES):
                key.data(data)
            else:
                self._selector.unregister(key.fileobj)
        return bool(ready)

    def send_signal(self, number: int) -> bool:
        """Send a signal to the script's process group, and return whether the group still exists."""
        try:
            os.killpg(self.process.pid, number)
        except (ProcessLookupError, PermissionError):
            return False
        return True

    def wait_for_saving(self) -> None:
        """Wait for the script's whole process group to end, or to be silent for ``MAX_SAVE_SECONDS`` in all.

        A signal ends bash at once, while the program that it started may still be saving.
        """
        num_polls = 0
        while num_polls < _MAX_SAVE_POLLS and self.send_signal(0):
            if not self.copy_output(_SAVE_POLL_SECONDS):
                num_polls += 1


@contextlib.contextmanager
def start_script(
    script: str, folder: str, variables: Mapping[str, str], sinks: Sequence[Sink]
) -> Iterator[ShellProcess]:
    """Start a script in its own session, and kill its process group when the ``with`` block ends."""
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
        # After a normal end, tell the guard that the script has finished, so that it exits without killing
        # anything.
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
    """Run a script to its end, passing its stdout and stderr to the two sinks.

    Returns the exit code, which is negative after a signal. ``on_idle`` is called whenever the script has
    printed nothing for a second. The ``forwarded`` signals are passed on to the script, because it is not in
    the task's process group.
    """
    received: list[int] = []

    def forward(number: int, frame: FrameType | None) -> None:
        if number not in received:  # many programs take a second signal as an order to exit without saving
            shell.send_signal(number)
        received.append(number)

    with start_script(script, folder, variables, sinks) as shell, handling_signals(forwarded, forward):
        while shell.has_open_output:  # children such as that of `tee >(gzip)` may outlast the script
            if not shell.copy_output(_IDLE_SECONDS):
                on_idle()
        shell.process.wait()
        if received:
            shell.wait_for_saving()
    # Report the signal even after exit code 0, because a program that catches it may have done only half of
    # its work.
    return -received[0] if received else shell.process.returncode
