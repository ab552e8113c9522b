"""The record of how a run's time budget is split among its stages.

``recipes.budget`` computes the split, and it is stored with the recipe in ``run.json``.
"""

from dataclasses import dataclass


@dataclass(frozen=True, kw_only=True)
class BudgetStage:
    """A group of jobs that share one part of the time budget."""

    name: str
    jobs: tuple[str, ...]
    seconds: float
    """Planned wall time, including the time that the jobs take to start."""
    work: str
    """A description of the work that fits into the planned time."""


@dataclass(frozen=True, kw_only=True)
class BudgetSplit:
    """A run's time budget and its stages. It is not part of any job's identity."""

    seconds: float
    """Wall time of the whole run, without waits in a queue."""
    machine: str
    """A description of the machine's cores and GPUs."""
    hardware: str = ""
    """Description of the GPUs; empty without GPUs."""
    stages: tuple[BudgetStage, ...] = ()
    warnings: tuple[str, ...] = ()
    """Warnings about the split, to be shown to the user."""
