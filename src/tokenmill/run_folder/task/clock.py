"""Time that does not run while SLURM has suspended this process; the monotonic clock does."""

import time
from collections.abc import Callable

__all__: list[str] = []

_MAX_STEP_SECONDS = 5.0
"""A longer gap between two polls means that this process did not run, nor presumably its peers."""


class AwakeClock:
    """The clock of a loop that reads it every few seconds; it begins at 0."""

    def __init__(self, clock: Callable[[], float] = time.monotonic) -> None:
        self._clock = clock
        self._read_at = clock()
        self._seconds = 0.0

    def __call__(self) -> float:
        """Return the seconds for which this process has run."""
        now = self._clock()
        self._seconds += min(now - self._read_at, _MAX_STEP_SECONDS)
        self._read_at = now
        return self._seconds
