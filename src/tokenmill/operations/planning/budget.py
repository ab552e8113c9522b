"""Show a run's time budget: the planned time of each stage, compared with the time that it took.

The plan, the printed results and the report use this module. A budget is passed as the plain values of
``run_folder.jobs.budget.BudgetSplit``.
"""

from collections.abc import Iterable, Mapping, Sequence
from typing import Any

from tokenmill.operations.tables import print_heading, print_table
from tokenmill.run_folder.reporting import units


def with_times(budget: Mapping[str, Any], timeline: Sequence[Mapping[str, Any]]) -> dict[str, Any]:
    """Return a budget with ``took`` added to it and to each stage: the seconds in which any job ran."""

    def took(names: Sequence[str]) -> float:
        return _union_length(span for row in timeline if row["name"] in names for span in row["spans"])

    stages = [{**stage, "took": took(stage["jobs"])} for stage in budget["stages"]]
    return {**budget, "stages": stages, "took": took([row["name"] for row in timeline])}


def _union_length(spans: Iterable[Sequence[float]]) -> float:
    """Return the length of the union of intervals that begin at 0 or later.

    >>> _union_length([(0, 2), (1, 3), (5, 6)])
    4.0
    """
    total = 0.0
    counted_until = 0.0
    for start, end in sorted(map(tuple, spans)):
        total += max(0.0, end - max(start, counted_until))
        counted_until = max(counted_until, end)
    return total


def title_of(budget: Mapping[str, Any]) -> str:
    """Return a heading that names the budget's time and hardware."""
    return f"Budget: {units.duration(budget['seconds'])} on {budget['machine']}"


def table_of(budget: Mapping[str, Any]) -> tuple[list[str], list[list[str]]]:
    """Return the columns and rows of a budget's table: a row for each stage, and one for the total."""
    planned_seconds = sum(stage["seconds"] for stage in budget["stages"])
    total_row = {**budget, "name": "together", "seconds": planned_seconds, "work": ""}
    measured_columns = ["took"] if "took" in budget else []
    rows = [
        [
            stage["name"],
            *(units.duration(stage[key]) for key in ("seconds", *measured_columns)),
            stage["work"],
        ]
        for stage in (*budget["stages"], total_row)
    ]
    return ["stage", "planned", *measured_columns, "planned work"], rows


def print_budget(budget: Mapping[str, Any]) -> None:
    """Print a budget's table and its warnings."""
    print_heading(title_of(budget))
    print_table(*table_of(budget))
    for warning in budget["warnings"]:
        print(f"warning: {warning}")
