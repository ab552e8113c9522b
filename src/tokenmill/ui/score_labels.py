"""Scores and evaluated models as the terminal writes them."""

import re
from collections.abc import Iterable, Iterator, Mapping
from typing import Any

from tokenmill.evaluation.analysis.scorecard import find_row, percent, primary_score
from tokenmill.evaluation.metrics import Estimate
from tokenmill.evaluation.results import show
from tokenmill.run_folder.jobs.kinds import JobKind

__all__: list[str] = []

_SHARE = re.compile(
    r"(acc|accuracy|exact_match|call_\w*match|word_f1|pass_at|majority_at)([_,].*)?|pass@.*|\d+"
)
"""Further metrics that are shares; a number is a context length."""


def is_share(result: Mapping[str, Any], name: str, metric: str = "") -> bool:
    """Return whether a metric of a task or a group is shown in percent; by default the primary one."""
    entry = result["groups"].get(name) or result["tasks"][name]
    if metric and entry["metrics"].get(metric, {}) is not primary_score(entry):
        return bool(_SHARE.fullmatch(metric))
    return find_row(result, name).is_share


def format_score(score: Mapping[str, Any], *, in_percent: bool) -> str:
    """Return a score with its standard error."""
    if in_percent:
        return f"{percent(Estimate(value=score['value'], stderr=score['stderr']))} %"
    return show(dict(score))


def format_value(value: float, *, in_percent: bool) -> str:
    """Return a score without an error."""
    return format_score({"value": value, "stderr": None}, in_percent=True) if in_percent else f"{value:.4g}"


def name_models(recipe: Mapping[str, Any], kinds: Mapping[str, JobKind]) -> dict[str, str]:
    """Return the user's name for the model of each job that a leaderboard reads, in the user's order."""
    jobs = {job["name"]: job for job in recipe["jobs"] if kinds[job["name"]].writes_scores}
    names: dict[str, str] = {}
    for board in (job for job in jobs.values() if kinds[job["name"]].role == "leaderboard"):
        models = board["config"].get("models", {})
        for name in dict.fromkeys([*board["config"].get("columns", ()), *models]):
            ports = models.get(name, ())
            sources = [
                board["inputs"].get(port, "") for port in ([ports] if isinstance(ports, str) else ports)
            ]
            names |= {job: name for job in _find_evaluations(jobs, sources) if job not in names}
    return names


def _find_evaluations(jobs: Mapping[str, Any], sources: Iterable[str]) -> Iterator[str]:
    """Yield the evaluations that have these outputs, and those whose results they merge."""
    for source in sources:
        job = jobs.get(source.partition(".")[0])
        if job:
            yield job["name"]
            merged = (each for each in job["inputs"].values() if each.endswith((".results", ".details")))
            yield from _find_evaluations(jobs, merged)
