"""Time the phases of a training step, and estimate the remaining time of a training run.

``Learner`` times its steps with ``StepClock``. The monitors of pretraining and alignment report the estimate
of ``TimeLeft``.
"""

import time
from collections import deque
from collections.abc import Callable

_WINDOW_SECONDS = 60.0
_MIN_POINTS = 4
"""Steps needed before the remaining time is estimated."""


class StepClock:
    """Measures the seconds per phase of a step on the host, without synchronising the GPU."""

    def __init__(self) -> None:
        self.seconds: dict[str, float] = {}
        self._last = time.monotonic()

    def mark(self, part: str) -> None:
        """Add the time since the previous call to the phase ``part``."""
        now = time.monotonic()
        self.seconds[part] = self.seconds.get(part, 0.0) + now - self._last
        self._last = now


class TimeLeft:
    """Estimates the remaining time of a training run from its throughput in about the last minute.

    ``clock`` must be monotonic. The first step of an attempt is excluded, because it compiles and warms up.
    """

    def __init__(self, clock: Callable[[], float] = time.monotonic) -> None:
        self._clock = clock
        self._points: deque[tuple[float, int]] = deque()  # the time and the consumed tokens of each step

    def after_step(self, consumed_tokens: int, all_tokens: int) -> float | None:
        """Record a step, and return the estimated seconds until ``all_tokens`` are consumed.

        Returns None until enough steps have been recorded.
        """
        now = self._clock()
        if self._points and consumed_tokens <= self._points[-1][1]:  # rolled back
            self._points.clear()
        self._points.append((now, consumed_tokens))
        while len(self._points) > _MIN_POINTS and now - self._points[0][0] > _WINDOW_SECONDS:
            self._points.popleft()
        if len(self._points) < _MIN_POINTS:
            return None
        start_time, start_tokens = self._points[0]
        return (all_tokens - consumed_tokens) * (now - start_time) / (consumed_tokens - start_tokens)
