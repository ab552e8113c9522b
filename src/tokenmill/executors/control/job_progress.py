"""The state that the driver keeps for each job between ticks (polls).

The driver and its helpers in this package share one ``JobProgress`` per job. A launch is a set of tasks for
the job, and the sets and mappings here identify launches by their tokens.
"""

from dataclasses import dataclass, field

from tokenmill.errors import SubmissionError
from tokenmill.executors.launch import Launch, Obstacle
from tokenmill.storage.retries import Backoff

_MAX_BACKOFF_SECONDS = 300.0


@dataclass(kw_only=True)
class JobProgress:
    """The driver's state of one job between ticks. A new driver rebuilds it from the job's folder."""

    launches: list[Launch]
    classified: set[str] = field(default_factory=set)
    """Launches whose attempts all have an outcome."""
    gone_since: dict[str, float] = field(default_factory=dict)
    """For each ended launch, when it was first missing from the queue, by the driver's monotonic clock."""
    presumed_dead: set[str] = field(default_factory=set)
    """Launches that the scheduler still lists but whose tasks send no heartbeats."""
    outgrown: set[str] = field(default_factory=set)
    """Launches that were cancelled for being too small."""
    excused: set[str] = field(default_factory=set)
    """Launches that may have failed because of an outage, so that no node is blamed for them."""
    idle_nodes: list[str] = field(default_factory=list)
    """Nodes on which the last launches ended without an attempt, once the job is given up."""
    released: set[str] = field(default_factory=set)
    """Launches of the completed job that the jobs depending on it no longer wait for."""
    complete_since: float = 0.0
    """The time at which the remaining tasks of the completed job were first asked to exit, or 0."""
    not_before: float = 0.0
    """Earliest time of the next launch, by the driver's monotonic clock."""
    lost: bool = False
    """Whether the job is given up, after too many launches without an attempt or a scheduler's refusal."""
    refusal: SubmissionError | None = None
    """The scheduler's reason for refusing the job, if it did."""
    obstacles: dict[str, tuple[Obstacle | None, int]] = field(default_factory=dict)
    """For each launch, what keeps it from starting, and how many polls in a row have shown that."""

    @property
    def is_given_up(self) -> bool:
        """Whether this driver will not launch the job again."""
        return self.lost

    def give_up(self) -> None:
        """Keep this driver from launching the job again."""
        self.lost = True


def relaunch_pause_seconds(idle: int, poll_seconds: float) -> float:
    """Return the seconds to wait before a relaunch, after ``idle`` launches that made no attempt.

    The pause grows exponentially, with jitter.
    """
    if not idle:
        return 0.0
    backoff = Backoff(first_seconds=2 * poll_seconds, max_seconds=_MAX_BACKOFF_SECONDS, jitter=(0.5, 1.5))
    return backoff.pause_seconds(idle)
