"""Notices the signals that reach the process of a mapped function, whoever handles them.

A function may catch a signal and return after half of its work, or lose a subprocess to one. Python writes
every signal that has a handler into its wakeup descriptor, so a function's own handlers hide nothing.
"""

import os
import select
import signal

from tokenmill.environment import variable

__all__: list[str] = []

_STOPPING = frozenset({signal.SIGTERM, signal.SIGINT, signal.SIGUSR1})
_MAX_BYTES = 1 << 16


class SignalWatch:
    """Watches from its creation on; ``stop_descriptor`` is a pipe through which the worker asks to stop."""

    def __init__(self, stop_descriptor: int) -> None:
        is_in_step = variable("SLURM_STEP_ID") or signal.getsignal(signal.SIGUSR1) == signal.SIG_IGN
        # These reach all processes of a task. SIGTERM keeps its default, on which a function's pool relies.
        for number in (signal.SIGINT, signal.SIGUSR1, signal.SIGUSR2):
            signal.signal(number, lambda *_: None)
        if is_in_step:
            # SLURM sends its early notice to every process of a step. Subprocesses inherit both settings, so
            # the running item neither dies of it nor returns early.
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
        ready = {descriptor: os.read(descriptor, _MAX_BYTES) for descriptor, _ in self._poll.poll(0)}
        numbers = set(ready.get(self._signals, b"")) & _STOPPING
        # An event loop of asyncio takes the wakeup descriptor, and leaves none when it is closed.
        other = signal.set_wakeup_fd(self._wakeup, warn_on_full_buffer=False)
        if other not in (self._wakeup, -1):
            signal.set_wakeup_fd(other)
        return numbers, bool(numbers) or self._stop in ready
