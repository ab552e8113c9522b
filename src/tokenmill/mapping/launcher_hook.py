"""Makes torchrun and ``accelerate launch`` wait for their workers when the task is stopped.

By default, these launchers die of SIGUSR1, send a second SIGTERM to workers that already got one, and a few
seconds later kill any worker that is still saving. Their options fix only part of this, and only in recent
versions.

``process_tree`` copies this file as ``sitecustomize.py`` into a folder on the command's ``PYTHONPATH``. That
way it also runs in a launcher that a shell script starts. It does nothing in other programs. It installs
signal handlers, because workers would inherit an ignored or blocked signal, but do not inherit a handler. The
same folder holds these files:

    notice        the number of the signal that the script wants before its time limit, or 0
    launcher-PID  written by each launcher, whose workers then get their signals from tokenmill
    stopping      written when the task is stopped

The user's Python may be older than tokenmill's and may not have tokenmill installed, so this file imports
nothing from tokenmill.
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

TORCHRUN_NAMES = ("torchrun", "torch.distributed.run", "torch.distributed.launch")
ACCELERATE_NAMES = ("accelerate-launch", "accelerate.commands.launch")
NOTICE_FILE = "notice"
LAUNCHER_PREFIX = "launcher-"
STOPPING_FILE = "stopping"
_STOP_SECONDS = 5.0
"""Time that the task needs to notice a signal that SLURM sent to both the task and the launcher."""
_POLL_SECONDS = 0.05


def _is_launcher(words: Sequence[str]) -> bool:
    """Return whether a Python command line starts a launcher, as a script or with ``-m``."""
    for index, word in enumerate(words[1:], 1):
        # Skip the interpreter's options, and the values of -W and -X.
        if word.startswith("-") or words[index - 1] in ("-W", "-X"):
            continue
        name = os.path.basename(word)
        if name in ("accelerate", "accelerate.commands.accelerate_cli"):
            return "launch" in words[index + 1 : index + 2]
        return name in (*TORCHRUN_NAMES, *ACCELERATE_NAMES)
    return False


class _SignalHold:
    """A launcher's handlers for SIGTERM and for the notice, the signal before the time limit."""

    def __init__(self, folder: str) -> None:
        self._folder = folder
        self._pid = os.getpid()
        self._set_handler = signal.signal
        with open(os.path.join(folder, NOTICE_FILE), encoding="ascii") as file:
            self._notice = int(file.read())

    def install(self) -> None:
        """Register this launcher, and handle the signal that comes before the time limit.

        Also patch ``signal.signal``, to wrap the handlers that the launcher sets before it starts its
        workers.
        """
        with open(os.path.join(self._folder, f"{LAUNCHER_PREFIX}{self._pid}"), "wb"):
            pass
        if self._notice:
            self._set_handler(self._notice, self._wait_for_workers)
        signal.signal = self._set_wrapped_handler  # type: ignore[assignment]

    def _set_wrapped_handler(self, number: int, handler: Any) -> Any:
        """Set a signal handler as ``signal.signal`` does, but wrap the handler of a stop signal."""
        if callable(handler) and number in (signal.SIGTERM, self._notice) and os.getpid() == self._pid:
            handler = functools.partial(self._handle, handler)
        return self._set_handler(number, handler)

    def _handle(self, own_handler: Callable[..., object], number: int, frame: FrameType | None) -> None:
        """Wait for the workers if the task is stopping, and otherwise call the launcher's own handler.

        So a signal that is meant only for the launcher, as from ``timeout`` or ``kill``, has its usual
        effect.
        """
        if os.getpid() == self._pid and self._is_task_stopping():
            self._wait_for_workers(number, frame)
        else:
            own_handler(number, frame)

    def _is_task_stopping(self) -> bool:
        """Return whether the task is stopping, waiting a few seconds for its ``stopping`` file."""
        deadline = time.monotonic() + _STOP_SECONDS
        while not os.path.exists(os.path.join(self._folder, STOPPING_FILE)):
            if time.monotonic() > deadline:
                return False
            time.sleep(_POLL_SECONDS)
        return True

    def _wait_for_workers(self, number: int, frame: FrameType | None) -> None:
        """Block torchrun's agent until all workers have exited, and then exit.

        The agent would otherwise kill or restart all workers as soon as the first one ends. Its other threads
        keep running, including that of the workers' store. If no agent is on the call stack, this returns at
        once: accelerate then has only one worker, and must keep copying that worker's output.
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
    """Install the handlers if this process is a launcher, then run the real ``sitecustomize``."""
    folder = os.path.dirname(__file__)
    sys.path[:] = [path for path in sys.path if path != folder]
    if _is_launcher(getattr(sys, "orig_argv", ["python", *sys.argv])):
        _SignalHold(folder).install()
    # Find the module that this file shadows: the frozen code's, Python's or the user's.
    shadowed = PathFinder.find_spec(__name__)
    if shadowed and shadowed.loader:
        sys.modules[__name__] = module_from_spec(shadowed)
        shadowed.loader.exec_module(sys.modules[__name__])


if __name__ == "sitecustomize":
    _start()
