"""Estimate the progress and the remaining time of a whole run from the views of its jobs.

`tokenmill status`, the progress displays and the lists of runs show this estimate.
"""

from collections.abc import Sequence
from dataclasses import dataclass

from tokenmill.operations.planning.critical_path import longest_chain_seconds
from tokenmill.operations.watch import JobView
from tokenmill.run_folder.reporting.units import counted, rough_duration

_MAX_NAMES = 2


@dataclass(frozen=True)
class RunEta:
    """The remaining time of a run, without waits in a queue."""

    left_seconds: float | None = None
    """Seconds until the longest chain of remaining jobs ends. None if no job has an estimate."""
    unknown: tuple[str, ...] = ()
    """Names of the jobs that have no estimate, and so count as taking no time."""

    @property
    def is_lower_bound(self) -> bool:
        """True if the time leaves out some jobs."""
        return self.left_seconds is not None and bool(self.unknown)

    @property
    def label(self) -> str:
        """The remaining time as text, naming the jobs that it leaves out. Empty if no job remains."""
        if self.left_seconds is None:
            return "time left unknown" if self.unknown else ""
        if not self.unknown:
            return f"about {rough_duration(self.left_seconds)} left"
        names = ", ".join(self.unknown[:_MAX_NAMES])
        if unnamed_jobs := self.unknown[_MAX_NAMES:]:
            names += f" and {counted(len(unnamed_jobs), 'more job')}"
        return f"at least {rough_duration(self.left_seconds)} left; no estimate yet for {names}"


def estimate_run(views: Sequence[JobView]) -> RunEta:
    """Estimate the time until a run's last job ends, from job views in topological order.

    A running job contributes its own estimate. A later job contributes its share of the run's time budget, or
    else the plan's estimate. Jobs that have failed or were cancelled or stopped are left out once none of
    their shards is running, and so are the jobs that wait for them.
    """
    jobs = []
    halted: set[str] = set()
    unknown = []
    for view in views:
        status = view.status
        if status.state == "complete":
            continue
        has_halted = status.state in ("failed", "cancelled", "stopped") and not status.running
        if has_halted or halted.intersection(view.parents):
            halted.add(status.name)
            continue
        seconds = view.planned_seconds if view.left_seconds is None else view.left_seconds
        if seconds is None:
            unknown.append(status.name)
        jobs.append((status.name, view.parents, seconds or 0.0))
    return RunEta(longest_chain_seconds(jobs) or None, tuple(unknown))


def done_share(view: JobView) -> float:
    """Return the fraction of a job that is done: of its steps for a training job, else of its shards."""
    status = view.status
    if status.state == "complete":
        return 1.0
    if view.training and view.training.num_steps:
        return min(1.0, view.training.step / view.training.num_steps)
    return (status.done + (status.shard_share or 0.0)) / status.num_shards if status.num_shards else 0.0
