"""Add both ends of a job's range of nodes to its estimate.

The estimate itself is for the lower end, where a rank needs the most memory and the job the most time.
"""

from collections.abc import Mapping
from dataclasses import replace
from typing import Any

from tokenmill.executors.planning.estimate import EstimateTable, JobEstimate
from tokenmill.run_folder.jobs.job import Resources
from tokenmill.run_folder.reporting import units

_KEY = "node_range"


def with_both_ends(resources: Resources, lower: JobEstimate, upper: JobEstimate) -> JobEstimate:
    """Return the estimate of the lower end, with a table and values for both ends."""
    ends = [
        _measure_end(resources.node_counts[0], resources, lower),
        _measure_end(resources.node_counts[-1], resources, upper),
    ]
    rows = tuple(
        (
            str(end["nodes"]),
            str(end["ranks"]),
            "unknown" if end["seconds"] is None else units.duration(end["seconds"]),
            "unknown" if end["seconds"] is None else units.hours(end["nodes"] * end["seconds"] / 3600),
        )
        for end in ends
    )
    table = EstimateTable(
        title="the ends of its range of nodes", columns=("nodes", "ranks", "time", "node-hours"), rows=rows
    )
    return replace(lower, tables=(*lower.tables, table), values={**lower.values, _KEY: ends})


def _measure_end(num_nodes: int, resources: Resources, estimate: JobEstimate) -> dict[str, Any]:
    seconds = estimate.duration.seconds if estimate.duration else None
    return {"nodes": num_nodes, "ranks": num_nodes * resources.tasks_per_node, "seconds": seconds}


def find_longest_range(estimates: Mapping[str, JobEstimate]) -> dict[str, Any]:
    """Return the ``job`` and the ``ends`` of the range that takes longest. Empty if no job has a range."""
    ranges = [
        {"job": name, "ends": estimate.values[_KEY]}
        for name, estimate in estimates.items()
        if _KEY in estimate.values
    ]
    return max(ranges, key=lambda found: found["ends"][0]["seconds"] or 0.0, default={})
