"""A clock for timeouts that does not advance while SLURM has suspended this process.

The monotonic clock keeps running during a suspension, so every timeout would expire as soon as the job
resumes. Polling loops, such as those that wait for other ranks, use ``AwakeClock`` instead.
"""

import time
from collections.abc import Callable

_MAX_STEP_SECONDS = 5.0
"""The most seconds counted between two readings.

A longer gap means that this process was suspended, and presumably the ranks that it waits for were too.
"""


class AwakeClock:
    """A clock that starts at 0 and leaves out suspensions. It must be read every few seconds."""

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
