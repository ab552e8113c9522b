"""Compute the critical path of a job graph: the duration of its longest chain of jobs.

Plans, pilot predictions and the estimate of a run's remaining time all use it.
"""

from collections.abc import Iterable


def longest_chain_seconds(jobs: Iterable[tuple[str, Iterable[str], float]]) -> float:
    """Return the time until the last job ends, if each starts when its parents have ended.

    Args:
        jobs: name, parents and seconds, in topological order. A parent that is not listed is complete.

    >>> longest_chain_seconds([("a", ["done"], 1), ("b", ["a"], 5), ("c", ["a"], 2), ("d", ["b", "c"], 1)])
    7.0
    """
    ends: dict[str, float] = {}
    for name, parents, seconds in jobs:
        ends[name] = seconds + max((ends.get(parent, 0.0) for parent in parents), default=0.0)
    return max(ends.values(), default=0.0)
