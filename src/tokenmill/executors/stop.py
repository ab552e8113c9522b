"""Stop requests and the time limit of a task."""

import signal
import threading
import time
from types import FrameType

__all__ = ["Stop"]


class Stop:
    """Tracks whether a stop was requested or the time limit is near.

    Args:
        seconds: time limit of the submission in seconds; 0 for none.
        margin: notice that the scheduler gives, in seconds.
    """

    def __init__(self, seconds: float = 0.0, margin: float = 0.0) -> None:
        self._requested = threading.Event()
        self._deadline = time.monotonic() + seconds - margin if seconds else float("inf")

    def install_handlers(self) -> None:
        """Treat SIGTERM and SIGUSR1 as stop requests; main thread only."""
        signal.signal(signal.SIGTERM, self.request)
        signal.signal(signal.SIGUSR1, self.request)

    def request(self, signum: int = 0, frame: FrameType | None = None) -> None:
        """Request a stop; usable as a signal handler."""
        self._requested.set()

    def requested(self) -> bool:
        """Whether a stop was requested."""
        return self._requested.is_set()

    def leaves(self, seconds: float) -> bool:
        """Whether there is time left for work of this duration."""
        return not self.requested() and time.monotonic() + seconds < self._deadline
