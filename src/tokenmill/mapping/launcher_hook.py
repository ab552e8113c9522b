"""Makes torchrun and ``accelerate launch`` wait for their workers when the task is stopped.

By themselves, these launchers die of SIGUSR1, send SIGTERM to workers that have it already, and kill a worker
that still saves some seconds later. Their options cover only a part of this, and only in new versions.

``process_tree`` copies this file as ``sitecustomize.py`` into a folder on the command's ``PYTHONPATH``. So it
also runs in a launcher that a shell script starts, and it changes no other program. Unlike a signal that is
ignored or blocked, a handler is not inherited by the workers. The folder has these files too:

    notice        the number of the signal that the script has asked for, or 0
    launcher-PID  written by each launcher, whose workers then get their signals from tokenmill
    stopping      written when the task is stopped

The user's Python may be older than ours and may lack tokenmill, so this file imports nothing of it.
"""

from __future__ import annotations

import contextlib
import functools
import os
import signal
import sys
import time
from collections.abc import Callable, Sequence
from importlib.machinery import PathFinder
from importlib.util import module_from_spec
from types import FrameType
from typing import Any

__all__: list[str] = []

TORCHRUN_NAMES = ("torchrun", "torch.distributed.run", "torch.distributed.launch")
ACCELERATE_NAMES = ("accelerate-launch", "accelerate.commands.launch")
NOTICE_FILE = "notice"
LAUNCHER_PREFIX = "launcher-"
STOPPING_FILE = "stopping"
_STOP_SECONDS = 5.0
"""Time in which the task notices a signal that SLURM has sent to it and to the launcher at once."""
_POLL_SECONDS = 0.05


def _is_launcher(words: Sequence[str]) -> bool:
    """Return whether the arguments of Python start a launcher, as a script or with ``-m``."""
    for at, word in enumerate(words[1:], 1):
        if word.startswith("-") or words[at - 1] in ("-W", "-X"):
            continue
        name = os.path.basename(word)
        if name in ("accelerate", "accelerate.commands.accelerate_cli"):
            return "launch" in words[at + 1 : at + 2]
        return name in (*TORCHRUN_NAMES, *ACCELERATE_NAMES)
    return False


class _SignalHold:
    """The handlers of a launcher for SIGTERM and for the notice."""

    def __init__(self, folder: str) -> None:
        self._folder = folder
        self._pid = os.getpid()
        self._set_handler = signal.signal
        with open(os.path.join(folder, NOTICE_FILE), encoding="ascii") as file:
            self._notice = int(file.read())

    def install(self) -> None:
        """Handle the notice, and wrap the handlers that the launcher sets before it starts its workers."""
        with open(os.path.join(self._folder, f"{LAUNCHER_PREFIX}{self._pid}"), "wb"):
            pass
        if self._notice:
            self._set_handler(self._notice, self._wait_for_workers)
        signal.signal = self._set_wrapped_handler  # type: ignore[assignment]

    def _set_wrapped_handler(self, number: int, handler: Any) -> Any:
        if callable(handler) and number in (signal.SIGTERM, self._notice) and os.getpid() == self._pid:
            handler = functools.partial(self._handle, handler)
        return self._set_handler(number, handler)

    def _handle(self, own_handler: Callable[..., object], number: int, frame: FrameType | None) -> None:
        """A signal for the launcher alone, as from ``timeout`` or ``kill``, keeps its usual effect."""
        if os.getpid() == self._pid and self._is_task_stopping():
            self._wait_for_workers(number, frame)
        else:
            own_handler(number, frame)

    def _is_task_stopping(self) -> bool:
        deadline = time.monotonic() + _STOP_SECONDS
        while not os.path.exists(os.path.join(self._folder, STOPPING_FILE)):
            if time.monotonic() > deadline:
                return False
            time.sleep(_POLL_SECONDS)
        return True

    def _wait_for_workers(self, number: int, frame: FrameType | None) -> None:
        """Pause torchrun's agent, which would kill or restart all workers once the first has ended.

        The agent's other threads continue, among them that of the workers' store. Without an agent,
        accelerate has only one worker, and must continue to copy that worker's output.
        """
        while frame and not frame.f_globals.get("__name__", "").startswith("torch.distributed.elastic."):
            frame = frame.f_back
        if frame is None:
            return
        with contextlib.suppress(ChildProcessError):
            while True:
                os.wait()
        raise SystemExit(128 + number)


def _start() -> None:
    folder = os.path.dirname(__file__)
    sys.path[:] = [path for path in sys.path if path != folder]
    if _is_launcher(getattr(sys, "orig_argv", ["python", *sys.argv])):
        _SignalHold(folder).install()
    hidden = PathFinder.find_spec(__name__)
    if hidden and hidden.loader:  # that of the frozen code, the installation or the user
        sys.modules[__name__] = module_from_spec(hidden)
        hidden.loader.exec_module(sys.modules[__name__])


if __name__ == "sitecustomize":
    _start()
