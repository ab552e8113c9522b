"""The record of how a run's time budget is split among its stages; ``recipes.budget`` makes the split."""

from dataclasses import dataclass

__all__ = ["BudgetSplit", "BudgetStage"]


@dataclass(frozen=True, kw_only=True)
class BudgetStage:
    """A group of jobs that share one part of the time budget."""

    name: str
    jobs: tuple[str, ...]
    seconds: float
    """Planned wall time, including the time that the jobs take to start."""
    work: str
    """Work that fits into this time, in words."""


@dataclass(frozen=True, kw_only=True)
class BudgetSplit:
    """A run's time budget and its stages. It is not part of any job's identity."""

    seconds: float
    """Wall time of the whole run, without waits in a queue."""
    machine: str
    """Cores and GPUs, in words."""
    hardware: str = ""
    """Description of the GPUs; empty without GPUs."""
    stages: tuple[BudgetStage, ...] = ()
    warnings: tuple[str, ...] = ()
