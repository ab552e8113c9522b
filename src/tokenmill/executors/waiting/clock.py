"""A timeout that does not run while SLURM has suspended its process; the monotonic clock does."""

import time
from collections.abc import Callable

__all__: list[str] = []

_MAX_STEP_SECONDS = 5.0
"""A longer gap between two polls means that this process did not run, nor presumably its peers."""


class AwakeTimeout:
    """The timeout of a loop that polls at least every second."""

    def __init__(self, seconds: float, clock: Callable[[], float] = time.monotonic) -> None:
        self._left_seconds = seconds
        self._clock = clock
        self._polled_at = clock()

    def is_over(self) -> bool:
        """Count the time since the last call, and return whether all of it is used up."""
        now = self._clock()
        self._left_seconds -= min(now - self._polled_at, _MAX_STEP_SECONDS)
        self._polled_at = now
        return self._left_seconds < 0
