"""Controls which signals reach a user's code, and detects those that reached a mapped function.

The *notice* is the signal that a job gets shortly before its time limit. SLURM sends SIGUSR1 for this to
every process of a step, so it must be hidden from code that has not asked for it.

A mapped function may catch a signal and return after half of its work, or lose a subprocess to a signal.
``SignalWatch`` detects that through Python's wakeup descriptor. Python writes every signal that has a handler
to that descriptor, so the function's own handlers cannot hide one.
"""

import contextlib
import os
import select
import signal
import sys
from collections.abc import Callable, Iterable, Iterator
from typing import TypeVar

from tokenmill.base.environment import variable
from tokenmill.base.system import is_main_thread

_STOPPING = frozenset({signal.SIGTERM, signal.SIGINT, signal.SIGUSR1})
_MAX_BYTES = 1 << 16
Started = TypeVar("Started")


def describe_exit(code: int) -> str:
    """Describe a process's return code, which is negative after a signal, as in "exit code 3"."""
    return f"signal {-code} ({signal.strsignal(-code)})" if code < 0 else f"exit code {code}"


@contextlib.contextmanager
def handling_signals(numbers: Iterable[int], handler: Callable[..., object]) -> Iterator[None]:
    """Install a handler for some signals for the duration of a ``with`` block."""
    previous = {number: signal.signal(number, handler) for number in set(numbers)}
    try:
        yield
    finally:
        for number, old in previous.items():
            signal.signal(number, old)


def _hides_early_notice(notice: int) -> bool:
    """Return whether SIGUSR1 must be hidden from code that has asked for the signal ``notice``.

    SLURM sends its early notice, SIGUSR1, to every process of a step, including code that has not asked for
    it.
    """
    is_in_step = bool(variable("SLURM_STEP_ID")) or signal.getsignal(signal.SIGUSR1) == signal.SIG_IGN
    return is_in_step and notice != signal.SIGUSR1


@contextlib.contextmanager
def starting_user_code(start: contextlib.AbstractContextManager[Started], notice: int) -> Iterator[Started]:
    """Enter the context ``start``, which starts a program, with the signal settings of an sbatch job."""
    # A new program inherits an ignored signal, but a handler is reset to the default. So give the ignored
    # signals a handler while the program starts.
    needed = {signal.SIGINT, signal.SIGUSR2, notice or signal.SIGINT} if is_main_thread() else set()
    ignored = [number for number in needed if signal.getsignal(number) == signal.SIG_IGN]
    with contextlib.ExitStack() as stack:
        # The program also inherits the signal mask, so block SIGUSR1 while it starts if that must be hidden.
        blocked = [signal.SIGUSR1] if _hides_early_notice(notice) else []
        old_mask = signal.pthread_sigmask(signal.SIG_BLOCK, blocked)
        try:
            with handling_signals(ignored, lambda *_: None):
                started = stack.enter_context(start)
        finally:
            signal.pthread_sigmask(signal.SIG_SETMASK, old_mask)
        yield started


def ignore_early_notice(script: str, notice: int) -> str:
    """Make a script ignore SIGUSR1 if that must be hidden from it.

    Blocking the signal is not enough, because some programs, such as dash, unblock it.
    """
    return f"trap '' USR1; {script}" if _hides_early_notice(notice) else script


class SignalWatch:
    """Records the stop signals that this process receives, from the moment of its creation.

    Args:
        stop_descriptor: a pipe through which the worker asks to stop.
        notice: the signal that the function has asked for before its time limit, or 0 for none.
    """

    def __init__(self, stop_descriptor: int, notice: int) -> None:
        hides_notice = _hides_early_notice(notice)
        self._stopping = _STOPPING | {notice}
        # These signals are sent to all processes of a task, and must not kill this one. SIGTERM keeps its
        # default action, on which a function's process pool relies.
        for number in (signal.SIGINT, signal.SIGUSR1, signal.SIGUSR2):
            signal.signal(number, lambda *_: None)
        if hides_notice:
            # Subprocesses inherit both settings, so SIGUSR1 neither kills the running item nor makes it
            # return early.
            signal.signal(signal.SIGUSR1, signal.SIG_IGN)
            signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGUSR1])
        self._stop = stop_descriptor
        self._signals, self._wakeup = os.pipe()
        os.set_blocking(self._wakeup, False)
        signal.set_wakeup_fd(self._wakeup, warn_on_full_buffer=False)
        # Signals to a forked child, such as those with which a pool ends its workers, must not count for the
        # item.
        os.register_at_fork(after_in_child=lambda: signal.set_wakeup_fd(-1))
        self._poll = select.poll()
        for descriptor in (self._stop, self._signals):
            self._poll.register(descriptor, select.POLLIN)

    def take(self) -> tuple[set[int], bool]:
        """Return the stop signals received since the last call, and whether the batch of items should end.

        The batch should end after such a signal, or if the worker has asked to stop through its pipe.
        """
        # An asyncio event loop takes over the wakeup descriptor, and unsets it when it is closed. Restore it
        # then.
        if "asyncio" in sys.modules:
            other = signal.set_wakeup_fd(self._wakeup, warn_on_full_buffer=False)
            if other not in (self._wakeup, -1):
                signal.set_wakeup_fd(other)
        events = self._poll.poll(0)
        if not events:
            return set(), False
        ready = {descriptor: os.read(descriptor, _MAX_BYTES) for descriptor, _ in events}
        numbers = set(ready.get(self._signals, b"")) & self._stopping
        return numbers, bool(numbers) or self._stop in ready
