"""The driver's memory of one job."""

from dataclasses import dataclass, field

from tokenmill.errors import SubmissionError
from tokenmill.executors.launch import Launch, Obstacle
from tokenmill.storage.retries import Backoff

__all__ = ["JobProgress"]

_MAX_BACKOFF_SECONDS = 300.0


@dataclass(kw_only=True)
class JobProgress:
    """The driver's state of a job between ticks; all of it can be rebuilt from the job's folder."""

    launches: list[Launch]
    classified: set[str] = field(default_factory=set)
    """Launches whose attempts all have an outcome."""
    gone_since: dict[str, float] = field(default_factory=dict)
    """Launch -> time at which it was first missing, by this driver's monotonic clock."""
    presumed_dead: set[str] = field(default_factory=set)
    """Launches that the scheduler still lists but whose tasks send no heartbeats."""
    outgrown: set[str] = field(default_factory=set)
    """Launches that were cancelled for being too small."""
    excused: set[str] = field(default_factory=set)
    """Launches that met an outage of the run folder."""
    idle_nodes: list[str] = field(default_factory=list)
    """Nodes on which the last launches ended without an attempt, once the job is given up."""
    released: set[str] = field(default_factory=set)
    """Launches of the complete job for which no other job waits any more."""
    complete_since: float = 0.0
    """Time from which the tasks of the complete job have had the chance to exit."""
    not_before: float = 0.0
    """No launch before this moment, by this driver's monotonic clock."""
    lost: bool = False
    """Too many launches made no attempt, or the scheduler will not run the job."""
    refusal: SubmissionError | None = None
    """The scheduler's reason for that."""
    obstacles: dict[str, tuple[Obstacle | None, int]] = field(default_factory=dict)
    """Launch -> its obstacle, and the polls in a row that have shown it."""

    @property
    def is_given_up(self) -> bool:
        """Whether this driver will not launch the job again."""
        return self.lost

    def give_up(self) -> None:
        """Keep this driver from launching the job again."""
        self.lost = True


def relaunch_pause_seconds(idle: int, poll_seconds: float) -> float:
    """Seconds before a relaunch after ``idle`` launches without an attempt: exponential, with jitter."""
    if not idle:
        return 0.0
    backoff = Backoff(first_seconds=2 * poll_seconds, max_seconds=_MAX_BACKOFF_SECONDS, jitter=(0.5, 1.5))
    return backoff.pause_seconds(idle)
