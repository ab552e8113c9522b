"""The division of a run's time among its stages, as the run records it; ``recipes.budget`` makes it."""

from dataclasses import dataclass

__all__ = ["BudgetSplit", "BudgetStage"]


@dataclass(frozen=True, kw_only=True)
class BudgetStage:
    """Jobs that share a part of the time."""

    name: str
    jobs: tuple[str, ...]
    seconds: float
    """Planned wall time, the start of its jobs included."""
    work: str
    """Work that fits into this time, in words."""


@dataclass(frozen=True, kw_only=True)
class BudgetSplit:
    """A budget and its stages. Not part of any identity."""

    seconds: float
    """Wall time of the whole run, without waits in a queue."""
    machine: str
    """Cores and GPUs, in words."""
    hardware: str = ""
    """Description of the GPUs; empty without GPUs."""
    stages: tuple[BudgetStage, ...] = ()
    warnings: tuple[str, ...] = ()
