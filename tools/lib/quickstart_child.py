"""A program that the quickstart starts: signals are passed on to it once, and it is waited for.

Ctrl-C and TERM both ask it to end in order, so that a training saves a checkpoint; killed, it could not.
Standard library alone, and any Python 3: the launcher needs it before there is an environment.
"""

from __future__ import annotations

import signal
import subprocess
from collections.abc import Mapping, Sequence
from typing import IO

SIGNALS = (signal.SIGHUP, signal.SIGINT, signal.SIGTERM)
"""Signals that ask the quickstart to end."""


def run(command: Sequence[str], env: Mapping[str, str] | None = None, stdout: IO[str] | None = None) -> int:
    """Exit code of a command.

    Args:
        command: program and arguments.
        env: its environment; None for ours.
        stdout: where its output goes, as for ``subprocess``.
    """
    # a session of its own: a terminal would send it the signals that it gets from here a second time
    child = subprocess.Popen(command, env=env, stdout=stdout, start_new_session=True)
    # a signal that is ignored, as under nohup, stays so
    handled = [number for number in SIGNALS if signal.getsignal(number) is not signal.SIG_IGN]
    before = {number: signal.signal(number, lambda *_: child.terminate()) for number in handled}
    try:
        return child.wait()
    finally:
        for number, handler in before.items():
            signal.signal(number, handler)
