"""Group the members of a sweep that differ only in their seeds, and test whether one group is the best.

``operations.sweep`` calls this module when a seed is swept. Groups are ranked by their mean result, and those
with a diverged seed come last. The first group is declared the best only if Welch's t-test separates it from
every other group in which no seed has diverged.
"""

import math
import re
import statistics
from collections.abc import Mapping, Sequence
from typing import Any

from tokenmill.operations.seeds.significance import standard_error, welch_p_value

MAX_P_VALUE = 0.05
"""Significance level at which the best group must differ from every other group.

All tests must pass, so no correction for multiple comparisons is needed.
"""
_SEED = re.compile(r"[._]seed$")

_Row = Mapping[str, Any]


def is_seed(key: str) -> bool:
    """Return whether a swept key is a seed.

    >>> is_seed("jobs.train.config.seed"), is_seed("jobs.a.config.data_seed"), is_seed("inputs.seed")
    (True, True, False)
    """
    return key.startswith("jobs.") and bool(_SEED.search(key))


def group_seeds(rows: Sequence[_Row], mode: str) -> list[dict[str, Any]]:
    """Group the result rows of one swept job by everything except the seeds, the best mean first.

    Each group is a dictionary with these keys. Unknown values are None.

        origin, values, settings, overrides   as in the group's rows, but without the seeds
        jobs                                  the names of its jobs, the best first
        num_seeds, num_diverged               how many jobs have a result, and how many have diverged
        mean, stderr, num_parameters          its mean result, the standard error and the model's size
        p_value                               from the comparison with the first group
        is_best                               whether it is significantly better than all other groups

    Args:
        rows: as in ``summarise_sweep``, the best first.
        mode: ``min`` if lower values are better, or ``max``.
    """
    rows_by_configuration: dict[tuple[str, ...], list[_Row]] = {}
    for row in rows:
        key = (*_without_seeds(row["values"]).values(), *_list_overrides(row))
        rows_by_configuration.setdefault(key, []).append(row)
    sign = 1 if mode == "min" else -1

    def rank(group: Sequence[_Row]) -> tuple[bool, float]:
        results = _list_results(group)
        # Rank groups with a diverged seed last. The mean of their other seeds would flatter them.
        return _count_diverged(group) > 0, sign * statistics.mean(results) if results else math.inf

    ranked = sorted(rows_by_configuration.values(), key=rank)
    groups = [_summarise(group, ranked[0]) for group in ranked]
    groups[0]["is_best"] = len(groups) > 1 and _is_complete(groups[0]) and all(map(_is_beaten, groups[1:]))
    return groups


def describe_verdict(groups: Sequence[_Row]) -> str:
    """Explain in a sentence why the first of two or more groups is the best, or why none is."""
    test = f"Welch's t-test, p < {MAX_P_VALUE:g}"
    if groups[0]["is_best"]:
        return f"The best group differs from every other group in which no seed has diverged ({test})."
    if groups[0]["num_diverged"]:
        return "No group is the best: in every group a seed has diverged."
    undiverged = [group for group in groups if not group["num_diverged"]]
    if not all(map(_is_complete, undiverged)):
        return "No group is the best yet: each group needs results from all its seeds, and at least two."
    if undiverged[0]["stderr"] == 0 and any(group["stderr"] == 0 for group in undiverged[1:]):
        return (
            "No group is the best: the seeds changed nothing, so the noise is unknown. "
            "Sweep a seed that the result depends on, such as the training seed."
        )
    num_close = sum(not _is_beaten(group) for group in undiverged)
    return (
        f"No group is the best: {num_close} groups differ by no more than the noise between seeds ({test}). "
        "If you repeat the command with more seeds, only the new seeds are run."
    )


def _summarise(group: Sequence[_Row], leader: Sequence[_Row]) -> dict[str, Any]:
    """Build the dictionary of one group of rows. ``leader`` is the group with the best rank."""
    results = _list_results(group)
    sizes = {row["num_parameters"] for row in group} - {None}
    return {
        "origin": group[0]["origin"],
        "values": _without_seeds(group[0]["values"]),
        "settings": _without_seeds(group[0]["settings"]),
        "overrides": _list_overrides(group[0]),
        "jobs": [row["job"] for row in group],
        "num_seeds": len(results),
        "num_diverged": _count_diverged(group),
        "mean": float(statistics.mean(results)) if results else None,
        "stderr": _estimate_stderr(group),
        "num_parameters": sizes.pop() if len(sizes) == 1 else None,
        "p_value": None if group is leader else _compute_p_value(leader, group),
        "is_best": False,
    }


def _estimate_stderr(group: Sequence[_Row]) -> float | None:
    """Return the standard error of a group's mean, taking the largest over the swept seed keys.

    Returns None unless each seed key has at least two values with results.
    """
    errors = [standard_error(_average_by_seed(group, key)) for key in _list_seed_keys(group)]
    known = [error for error in errors if error is not None]
    return max(known) if known and len(known) == len(errors) else None


def _compute_p_value(leader: Sequence[_Row], group: Sequence[_Row]) -> float | None:
    """Return the p-value of a group against the leading group, taking the largest over the seed keys.

    Keys whose seeds have no effect are ignored. Returns None unless each key has two results in both groups.
    """
    keys = _list_seed_keys([*leader, *group])
    pairs = [(_average_by_seed(leader, key), _average_by_seed(group, key)) for key in keys]
    if any(len(means) < 2 for pair in pairs for means in pair):
        return None
    p_values = [welch_p_value(*pair) for pair in pairs]
    return max((p_value for p_value in p_values if p_value is not None), default=None)


def _list_seed_keys(rows: Sequence[_Row]) -> list[str]:
    """Return the seed keys that have several values in these rows."""
    keys = filter(is_seed, rows[0]["values"])
    return [key for key in keys if len({row["values"].get(key) for row in rows}) > 1]


def _average_by_seed(group: Sequence[_Row], key: str) -> list[float]:
    """Return the mean result for each value of one seed key.

    Rows that share a seed are not independent samples. For example, three evaluations of one trained model
    share the luck of its training seed.
    """
    results: dict[str, list[float]] = {}
    for row in group:
        if row["value"] is not None:
            results.setdefault(row["values"].get(key), []).append(row["value"])
    return [statistics.mean(values) for values in results.values()]


def _is_complete(group: _Row) -> bool:
    """Return whether a group has at least two jobs, and all of them have a result."""
    num_jobs = len(group["jobs"])
    return bool(num_jobs > 1 and group["num_seeds"] == num_jobs)


def _is_beaten(group: _Row) -> bool:
    """Return whether a group has a diverged seed, or is complete and differs significantly from the first."""
    if group["num_diverged"]:
        return True
    return _is_complete(group) and group["p_value"] is not None and group["p_value"] < MAX_P_VALUE


def _list_results(group: Sequence[_Row]) -> list[float]:
    return [row["value"] for row in group if row["value"] is not None]


def _count_diverged(group: Sequence[_Row]) -> int:
    return sum(row["state"] == "diverged" for row in group)


def _without_seeds(values: Mapping[str, Any]) -> dict[str, Any]:
    return {key: value for key, value in values.items() if not is_seed(key)}


def _list_overrides(row: _Row) -> list[str]:
    """Return the overrides of a member that may change the experiment: its config, inputs or entry."""
    return [text for text in row["overrides"] if text.startswith(("config", "inputs", "entry"))]
