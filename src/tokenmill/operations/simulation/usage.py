"""Accounting of slot time and file system calls in a simulation.

A *slot* is a place for one task on the simulated cluster.
"""

from collections import Counter, defaultdict
from dataclasses import dataclass, field

USEFUL = "useful"
CAUSES = (
    USEFUL,
    "overhead",
    "start",
    "idle",
    "error",
    "killed",
    "preempted",
    "node lost",
    "timeout",
    "late",
    "cancelled",
)
"""The categories of slot time: work that was committed (``USEFUL``), and each cause of wasted time.

``late`` is an attempt at a shard that another attempt committed first.
"""
BIN_SECONDS = 10.0


@dataclass(kw_only=True)
class SlotUsage:
    """The time and file system calls of a simulated run, summed over all tasks."""

    seconds: dict[str, float] = field(default_factory=lambda: defaultdict(float))
    """Slot-seconds by cause."""
    core_seconds: dict[str, float] = field(default_factory=lambda: defaultdict(float))
    """Core-seconds by cause."""
    outcomes: Counter[str] = field(default_factory=Counter)
    """Attempts by outcome."""
    operations: Counter[str] = field(default_factory=Counter)
    """Calls on the file system by kind."""
    bins: Counter[int] = field(default_factory=Counter)
    """The number of file system calls in each interval of ``BIN_SECONDS``."""

    def spend(self, cause: str, seconds: float, width: int, cpus: int) -> None:
        """Charge ``seconds`` of a task with ``width`` slots of ``cpus`` cores each to a cause."""
        self.seconds[cause] += seconds * width
        self.core_seconds[cause] += seconds * width * cpus

    def touch(self, now: float, kind: str, count: int = 1) -> None:
        """Record ``count`` file system calls of one kind at the simulated time ``now``."""
        self.operations[kind] += count
        self.bins[int(now // BIN_SECONDS)] += count

    @property
    def peak_per_second(self) -> float:
        """The highest rate of file system calls per second in any interval."""
        return max(self.bins.values(), default=0) / BIN_SECONDS

    def over_time(self) -> list[tuple[float, float]]:
        """Return the start time and the file system calls per second of each interval."""
        last = max(self.bins, default=-1)
        return [(number * BIN_SECONDS, self.bins[number] / BIN_SECONDS) for number in range(last + 1)]
