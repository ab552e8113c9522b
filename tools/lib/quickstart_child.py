"""A program that the quickstart starts: signals are passed on to it once, and it is waited for.

Ctrl-C and TERM both ask it to end in order, so that a training saves a checkpoint; killed, it could not.
Standard library alone, and any Python 3: the launcher needs it before there is an environment.
"""

from __future__ import annotations

import queue
import signal
import subprocess
import threading
from collections.abc import Callable, Mapping, Sequence
from typing import IO

SIGNALS = (signal.SIGHUP, signal.SIGINT, signal.SIGTERM)
"""Signals that ask the quickstart to end."""
SILENCE_SECONDS = 7.0
"""Seconds without output of a command after which a line is printed in its place."""


def run(
    command: Sequence[str],
    env: Mapping[str, str] | None = None,
    stdout: IO[str] | None = None,
    on_line: Callable[[str], None] | None = None,
    on_silence: Callable[[], None] = lambda: None,
) -> int:
    """Exit code of a command.

    Args:
        command: program and arguments.
        env: its environment; None for ours.
        stdout: where its output goes, as for ``subprocess``.
        on_line: called with each line that it writes to stderr, in place of showing it.
        on_silence: called whenever it has written none for a while.
    """
    # a session of its own: a terminal would send it the signals that it gets from here a second time
    child = subprocess.Popen(
        command, env=env, stdout=stdout, stderr=subprocess.PIPE if on_line else None, start_new_session=True
    )
    # a signal that is ignored, as under nohup, stays so
    handled = [number for number in SIGNALS if signal.getsignal(number) is not signal.SIG_IGN]
    before = {number: signal.signal(number, lambda *_: child.terminate()) for number in handled}
    try:
        if on_line and child.stderr:
            _relay(child.stderr, on_line, on_silence)
        return child.wait()
    finally:
        for number, handler in before.items():
            signal.signal(number, handler)


def _relay(stream: IO[bytes], on_line: Callable[[str], None], on_silence: Callable[[], None]) -> None:
    lines: queue.Queue[str | None] = queue.Queue()

    def read() -> None:
        with stream:
            for line in stream:
                lines.put(line.decode(errors="replace").rstrip("\n"))
        lines.put(None)

    threading.Thread(target=read, daemon=True).start()
    while True:
        try:
            line = lines.get(timeout=SILENCE_SECONDS)
        except queue.Empty:
            on_silence()
            continue
        if line is None:
            return
        on_line(line)
