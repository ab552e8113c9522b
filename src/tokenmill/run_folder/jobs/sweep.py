"""The record of a sweep: which jobs of a run are copies of one job, and with which option values.

A *member* of a sweep is one combination of the swept values. ``recipes.sweep`` makes the copies, and
``operations.sweep`` compares their results.
"""

from collections.abc import Collection, Mapping
from dataclasses import dataclass
from typing import Any


@dataclass(frozen=True, kw_only=True)
class SweptJob:
    """A copy of a job of the recipe, for one combination of the swept keys that affect it."""

    origin: str
    """Name of the job in the recipe."""
    values: Mapping[str, str]
    """The value as text, or its label, of each swept key that affects the job."""
    overrides: tuple[str, ...] = ()
    """The overrides that apply only to this copy, with keys relative to the job."""


@dataclass(frozen=True, kw_only=True)
class Sweep:
    """The job copies that a sweep has made, and the metric that ranks them.

    This record is not part of any job's identity.
    """

    num_members: int
    """Number of combinations of the values."""
    jobs: Mapping[str, SweptJob]
    """The copies by name, in topological order. All members share the run's other jobs."""
    metric: str = ""
    """The metric that selects the best member. If empty, the held-out loss, or else the training loss."""
    mode: str = "min"
    """Whether the best value of the metric is the ``min`` or the ``max``."""

    def describe(self, all_jobs: Collection[str]) -> str:
        """Return a line that says which jobs are copied, how often, and which ones are shared."""
        origins = [job.origin for job in self.jobs.values()]
        copied = ", ".join(f"{origins.count(name)} x {name}" for name in dict.fromkeys(origins))
        shared = ", ".join(name for name in all_jobs if name not in self.jobs)
        return f"sweep of {self.num_members} members: {copied}" + (f"; shared: {shared}" if shared else "")


def recorded_sweep(run: Mapping[str, Any]) -> Sweep | None:
    """Return the sweep in the content of a ``run.json``; None if the run has none."""
    value = run.get("sweep")
    if not value:
        return None
    jobs = {
        name: SweptJob(origin=job["origin"], values=job["values"], overrides=tuple(job["overrides"]))
        for name, job in value["jobs"].items()
    }
    return Sweep(num_members=value["num_members"], jobs=jobs, metric=value["metric"], mode=value["mode"])
