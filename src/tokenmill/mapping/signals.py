"""The signals that a user's code can receive, and a watch on those that have reached a mapped function.

A function may catch a signal and return after half of its work, or lose a subprocess to one. Python writes
every signal that has a handler into its wakeup descriptor, so a function's own handlers hide nothing.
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

__all__: list[str] = []

_STOPPING = frozenset({signal.SIGTERM, signal.SIGINT, signal.SIGUSR1})
_MAX_BYTES = 1 << 16
Started = TypeVar("Started")


def describe_exit(code: int) -> str:
    """Return the words for the return code of a process, which is negative after a signal."""
    return f"signal {-code} ({signal.strsignal(-code)})" if code < 0 else f"exit code {code}"


@contextlib.contextmanager
def handling_signals(numbers: Iterable[int], handler: Callable[..., object]) -> Iterator[None]:
    """Give some signals another handler during the block."""
    previous = {number: signal.signal(number, handler) for number in set(numbers)}
    try:
        yield
    finally:
        for number, old in previous.items():
            signal.signal(number, old)


def _hides_early_notice(notice: int) -> bool:
    """SLURM sends its early notice, SIGUSR1, to every process of a step, also to code that has not asked."""
    is_in_step = bool(variable("SLURM_STEP_ID")) or signal.getsignal(signal.SIGUSR1) == signal.SIG_IGN
    return is_in_step and notice != signal.SIGUSR1


@contextlib.contextmanager
def starting_user_code(start: contextlib.AbstractContextManager[Started], notice: int) -> Iterator[Started]:
    """Enter a context that starts a program, so that this program has the signals of a job of sbatch."""
    # A program inherits that a signal is ignored, but gets the default in the place of a handler.
    usual = {signal.SIGINT, signal.SIGUSR2, notice or signal.SIGINT} if is_main_thread() else set()
    ignored = [number for number in usual if signal.getsignal(number) == signal.SIG_IGN]
    with contextlib.ExitStack() as stack:
        mask = signal.pthread_sigmask(
            signal.SIG_BLOCK, [signal.SIGUSR1] if _hides_early_notice(notice) else []
        )
        try:
            with handling_signals(ignored, lambda *_: None):
                started = stack.enter_context(start)
        finally:
            signal.pthread_sigmask(signal.SIG_SETMASK, mask)
        yield started


def ignore_early_notice(script: str, notice: int) -> str:
    """Return a script whose programs also survive that notice if they unblock it, as dash does."""
    return f"trap '' USR1; {script}" if _hides_early_notice(notice) else script


class SignalWatch:
    """Watches from its creation on.

    Args:
        stop_descriptor: a pipe through which the worker asks to stop.
        notice: the signal that the function has asked for; 0 for none.
    """

    def __init__(self, stop_descriptor: int, notice: int) -> None:
        hides_notice = _hides_early_notice(notice)
        self._stopping = _STOPPING | {notice}
        # These reach all processes of a task. SIGTERM keeps its default, on which a function's pool relies.
        for number in (signal.SIGINT, signal.SIGUSR1, signal.SIGUSR2):
            signal.signal(number, lambda *_: None)
        if hides_notice:
            # Subprocesses inherit both settings, so the running item neither dies of it nor returns early.
            signal.signal(signal.SIGUSR1, signal.SIG_IGN)
            signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGUSR1])
        self._stop = stop_descriptor
        self._signals, self._wakeup = os.pipe()
        os.set_blocking(self._wakeup, False)
        signal.set_wakeup_fd(self._wakeup, warn_on_full_buffer=False)
        # The signals of a fork, such as those by which a pool ends its workers, are not the item's.
        os.register_at_fork(after_in_child=lambda: signal.set_wakeup_fd(-1))
        self._poll = select.poll()
        for descriptor in (self._stop, self._signals):
            self._poll.register(descriptor, select.POLLIN)

    def take(self) -> tuple[set[int], bool]:
        """Return the stopping signals since the last call, and whether the batch should end."""
        # An event loop of asyncio takes the wakeup descriptor, and leaves none when it is closed.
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
