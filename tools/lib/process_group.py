"""Runs a command so that it leaves no process behind. Standard library only."""

import contextlib
import os
import signal
import subprocess
from collections.abc import Sequence
from typing import Any

CLEANUP_SECONDS = 60


def call_in_group(command: Sequence[str], *, timeout: float | None = None, **options: Any) -> int:
    """Do as ``subprocess.call``, but in a new process group, which ends with the call.

    After the timeout or an interrupt, the group first gets Ctrl-C and time to stop its clusters and servers.
    A second interrupt, which a worker of xdist gets after five seconds, leaves the group to finish that.
    """
    process = subprocess.Popen(command, start_new_session=True, **options)
    try:
        return process.wait(timeout)
    finally:
        if process.poll() is None:
            _signal_group(process.pid, signal.SIGINT)
            with contextlib.suppress(subprocess.TimeoutExpired):
                process.wait(CLEANUP_SECONDS)
        _signal_group(process.pid, signal.SIGKILL)
        process.wait()


def _signal_group(group: int, number: signal.Signals) -> None:
    with contextlib.suppress(ProcessLookupError):
        os.killpg(group, number)
