"""Measure the durations of a rank's activities. One that takes far longer than usual indicates a hang.

A job's entry function times them with ``task.doing("step", "step 7")``, and the watchdog in
``executors.gangs.hang`` reads them.
"""

import contextlib
import statistics
import time
from collections import defaultdict, deque
from collections.abc import Iterator
from dataclasses import dataclass, replace

_WINDOW = 64
"""The number of recent durations that are kept for each kind of activity."""
MIN_SAMPLES = 5
"""The number of samples needed before a median is trusted, since the first ones include warm-up."""


@dataclass(frozen=True, eq=False)
class TimedActivity:
    """An activity in progress."""

    kind: str
    """Groups activities of similar duration."""
    name: str
    """The activity's name in messages."""
    size: float = 1.0
    """The amount of work, in any unit with which time grows at most linearly. Infinity: never overdue."""


class Pace:
    """The recent durations of each kind of activity. The entry writes them, and the watchdog reads them.

    Attributes:
        now: the innermost activity in progress, if any.
        factor: the multiple of the median duration after which an activity is overdue. 0 means never.
        least_seconds: an activity that has taken less time is never overdue.
    """

    def __init__(self) -> None:
        self.now: TimedActivity | None = None
        self.factor = 0.0
        self.least_seconds = 0.0
        self._seconds: dict[str, deque[float]] = defaultdict(lambda: deque(maxlen=_WINDOW))
        self._sizes: dict[str, deque[float]] = defaultdict(lambda: deque(maxlen=_WINDOW))

    def expect(self, *, factor: float, least_seconds: float) -> None:
        """Set the thresholds for overdue activities."""
        self.factor = factor
        self.least_seconds = least_seconds

    @contextlib.contextmanager
    def doing(self, kind: str, name: str, size: float = 1.0) -> Iterator[None]:
        """Time the activity in the block. Its duration is not recorded if it raises."""
        outer_activity = self.now
        started = time.monotonic()
        self.now = TimedActivity(kind, name, size)
        try:
            yield
            self._sizes[kind].append(self.now.size)
            self._seconds[kind].append(time.monotonic() - started)
        finally:
            self.now = outer_activity

    def resize(self, size: float) -> None:
        """Set the true size of the current activity, which was started with an upper bound."""
        assert self.now is not None
        self.now = replace(self.now, size=size)

    def median_seconds(self, kind: str) -> float:
        """Return the median of the recent durations of a kind, or infinity while there are too few."""
        seconds = list(self._seconds[kind]) if kind in self._seconds else []
        return statistics.median(seconds) if len(seconds) >= MIN_SAMPLES else float("inf")

    def allowed_seconds(self, work: TimedActivity) -> float:
        """Return the seconds after which an activity is overdue, or infinity if disabled or not known yet."""
        if not self.factor or work.size == float("inf"):
            return float("inf")
        usual_size = statistics.median(list(self._sizes.get(work.kind, ())) or [work.size])
        # An activity that is larger than usual gets more time. A smaller one gets no less.
        size_factor = max(1.0, work.size / max(1.0, usual_size))
        return max(self.least_seconds, self.factor * size_factor * self.median_seconds(work.kind))
