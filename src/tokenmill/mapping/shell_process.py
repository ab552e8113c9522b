"""A script of bash whose processes end with the worker, even if that is killed."""

import contextlib
import functools
import os
import selectors
import signal
import subprocess
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from types import FrameType
from typing import Any

from tokenmill import system

__all__: list[str] = []

_GUARD = (
    "trap '' TERM USR1 INT HUP; read id || exit; read finished || "
    '{ kill -KILL -"$id"; pkill -KILL -s "$id"; } 2>/dev/null'
)
"""Its input ends when the worker dies. pkill reaches programs such as timeout, which leave their group."""
_REGISTER = "echo $$ >&0; exec </dev/null; "
"""The script reports to the guard itself, so that it does not run unguarded for a moment."""
_MAX_SAVE_SECONDS = 600.0
"""Longer than any KillWait, after which SLURM ends the worker too."""
_IDLE_SECONDS = 1.0
_READ_BYTES = 1 << 16

Sink = Callable[[bytes], object]


def run_script(
    script: str,
    folder: str,
    variables: Mapping[str, str],
    sinks: Sequence[Sink],
    on_idle: Callable[[], object] = lambda: None,
) -> int:
    """Pass a script's stdout and stderr to the two sinks, and return its exit code, negative for a signal.

    ``on_idle`` is called whenever the script has printed nothing for a second.
    """
    pipe = subprocess.PIPE
    start = functools.partial(subprocess.Popen, bufsize=0, start_new_session=True)
    command = ["bash", "-c", _REGISTER + script]
    with (
        start(["/bin/sh", "-c", _GUARD], stdin=pipe) as guard,
        start(command, stdin=guard.stdin, stdout=pipe, stderr=pipe, cwd=folder, env=variables) as process,
        _forwarding_signals(process.pid) as received,
    ):
        assert guard.stdin
        try:
            _drain(dict(zip((process.stdout, process.stderr), sinks, strict=True)), on_idle)
            process.wait()
            if received:  # bash ends at once, while a program whose output is redirected may still save
                _wait_for_group(process.pid)
        finally:
            system.kill_group(process.pid)
        with contextlib.suppress(BrokenPipeError):
            os.write(guard.stdin.fileno(), b"\n")
    # A program that catches a signal may exit with 0 after half of its work.
    return -received[0] if received else process.returncode


def _wait_for_group(group: int) -> None:
    deadline = time.monotonic() + _MAX_SAVE_SECONDS
    with contextlib.suppress(ProcessLookupError, PermissionError):
        while time.monotonic() < deadline:
            os.killpg(group, 0)
            time.sleep(0.05)


@contextlib.contextmanager
def _forwarding_signals(group: int) -> Iterator[list[int]]:
    """Pass Ctrl-C and SIGTERM on to a group, which has left the task's; yield the signals that have come."""
    received: list[int] = []

    def forward(number: int, frame: FrameType | None) -> None:
        if number not in received:  # for many programs, a second one means that they must not save
            with contextlib.suppress(ProcessLookupError, PermissionError):
                os.killpg(group, number)
        received.append(number)

    previous = {number: signal.signal(number, forward) for number in (signal.SIGINT, signal.SIGTERM)}
    try:
        yield received
    finally:
        for number, handler in previous.items():
            signal.signal(number, handler)


def _drain(sinks: Mapping[Any, Sink], on_idle: Callable[[], object]) -> None:
    """Read pipes to their end, since children such as that of ``tee >(gzip)`` may outlast the script."""
    with selectors.PollSelector() as selector:
        for pipe in sinks:
            selector.register(pipe, selectors.EVENT_READ)
        while selector.get_map():
            ready = selector.select(_IDLE_SECONDS)
            if not ready:
                on_idle()
                continue
            key, _ = ready[-1]  # stderr first, so that much output does not hold up the log
            if data := os.read(key.fd, _READ_BYTES):
                sinks[key.fileobj](data)
            else:
                selector.unregister(key.fileobj)
