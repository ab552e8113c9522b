"""Groups of a sweep's members that differ only in their seeds, and the test of whether one is the best."""

import math
import re
import statistics
from collections.abc import Mapping, Sequence
from typing import Any

from tokenmill.operations.seeds.significance import standard_error, welch_p_value

__all__: list[str] = []

MAX_P_VALUE = 0.05
"""The best must differ from every other group at this level. All tests must pass, so none is corrected."""
_SEED = re.compile(r"[._]seed$")

_Row = Mapping[str, Any]


def is_seed(key: str) -> bool:
    """Return whether a swept key is a seed.

    >>> is_seed("jobs.train.config.seed"), is_seed("jobs.a.config.data_seed"), is_seed("inputs.seed")
    (True, True, False)
    """
    return key.startswith("jobs.") and bool(_SEED.search(key))


def group_seeds(rows: Sequence[_Row], mode: str) -> list[dict[str, Any]]:
    """Return the groups of the rows of one swept job, the best mean first.

    A group has ``origin``, ``values``, ``settings`` and ``overrides`` as its rows have them, but without the
    seeds; ``jobs``, the best first; ``num_seeds`` with a result and ``num_diverged``; ``mean``, ``stderr``
    and ``num_parameters``; ``p_value`` against the first group; and ``is_best``. What is unknown is None.

    Args:
        rows: as in ``summarise_sweep``, the best first.
        mode: whether the ``min`` or the ``max`` is the best.
    """
    members: dict[tuple[str, ...], list[_Row]] = {}
    for row in rows:
        key = (*_without_seeds(row["values"]).values(), *_list_overrides(row))
        members.setdefault(key, []).append(row)
    sign = 1 if mode == "min" else -1

    def rank(group: Sequence[_Row]) -> tuple[bool, float]:
        results = _list_results(group)
        # The mean of the seeds that have not diverged flatters a group.
        return _count_diverged(group) > 0, sign * statistics.mean(results) if results else math.inf

    ranked = sorted(members.values(), key=rank)
    groups = [_summarise(group, ranked[0]) for group in ranked]
    groups[0]["is_best"] = len(groups) > 1 and _is_complete(groups[0]) and all(map(_is_beaten, groups[1:]))
    return groups


def describe_verdict(groups: Sequence[_Row]) -> str:
    """Return a sentence on why the first of two or more groups is the best, or why none is."""
    test = f"Welch's t-test, p < {MAX_P_VALUE:g}"
    if groups[0]["is_best"]:
        return f"The best differs from every other group in which no seed has diverged ({test})."
    if groups[0]["num_diverged"]:
        return "None is the best: in every group a seed has diverged."
    sound = [group for group in groups if not group["num_diverged"]]
    if not all(map(_is_complete, sound)):
        return "None is the best yet: each group needs the results of all its seeds, and at least two."
    if sound[0]["stderr"] == 0 and any(group["stderr"] == 0 for group in sound[1:]):
        return (
            "None is the best: the seeds changed nothing, so the noise is unknown. "
            "Sweep a seed that the result depends on, such as that of the training."
        )
    num_close = sum(not _is_beaten(group) for group in sound)
    return (
        f"None is the best: {num_close} groups do not differ by more than their seeds explain ({test}). "
        "The same command with more seeds runs only the new ones."
    )


def _summarise(group: Sequence[_Row], leader: Sequence[_Row]) -> dict[str, Any]:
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
    """Return the largest standard error over the seed keys; None unless each has two seeds with results."""
    errors = [standard_error(_average_by_seed(group, key)) for key in _list_seed_keys(group)]
    known = [error for error in errors if error is not None]
    return max(known) if known and len(known) == len(errors) else None


def _compute_p_value(leader: Sequence[_Row], group: Sequence[_Row]) -> float | None:
    """Return the largest p-value over the seed keys that have an effect; each needs two results in both."""
    keys = _list_seed_keys([*leader, *group])
    pairs = [(_average_by_seed(leader, key), _average_by_seed(group, key)) for key in keys]
    if any(len(means) < 2 for pair in pairs for means in pair):
        return None
    found = [welch_p_value(*pair) for pair in pairs]
    return max((each for each in found if each is not None), default=None)


def _list_seed_keys(rows: Sequence[_Row]) -> list[str]:
    """Return the seed keys that have several values in these rows."""
    keys = filter(is_seed, rows[0]["values"])
    return [key for key in keys if len({row["values"].get(key) for row in rows}) > 1]


def _average_by_seed(group: Sequence[_Row], key: str) -> list[float]:
    """Return the mean result for each value of one seed key.

    Rows that share a seed are not independent samples: three evaluations of one training share its luck.
    """
    results: dict[str, list[float]] = {}
    for row in group:
        if row["value"] is not None:
            results.setdefault(row["values"].get(key), []).append(row["value"])
    return [statistics.mean(each) for each in results.values()]


def _is_complete(group: _Row) -> bool:
    return bool(group["num_seeds"] == len(group["jobs"]) > 1)


def _is_beaten(group: _Row) -> bool:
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
    """Return the overrides of one member that may make it another experiment."""
    return [text for text in row["overrides"] if text.startswith(("config", "inputs", "entry"))]
