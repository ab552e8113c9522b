"""Format scores and name evaluated models in the UI, in the same way as in the terminal."""

import re
from collections.abc import Iterable, Iterator, Mapping
from typing import Any

from tokenmill.evaluation.analysis.scorecard import find_row, percent, primary_score
from tokenmill.evaluation.metrics import Estimate
from tokenmill.evaluation.results import show
from tokenmill.run_folder.jobs.kinds import JobKind

_SHARE = re.compile(
    r"(acc|accuracy|exact_match|call_\w*match|word_f1|macro_f1|pass_at|majority_at)([_,].*)?|pass@.*|\d+"
)
"""Matches the names of metrics that are shares between 0 and 1. A bare number is a context length."""


def is_share(result: Mapping[str, Any], name: str, metric: str = "") -> bool:
    """Return whether a metric of a task or a group is shown in percent. The default is its primary metric."""
    entry = result["groups"].get(name) or result["tasks"][name]
    if metric and entry["metrics"].get(metric, {}) is not primary_score(entry):
        return is_share_metric(metric)
    return find_row(result, name).is_share


def is_share_metric(metric: str) -> bool:
    """Return whether a metric's name shows that it is a share between 0 and 1."""
    return bool(_SHARE.fullmatch(metric))


def format_score(score: Mapping[str, Any], *, in_percent: bool) -> str:
    """Format a score with its standard error."""
    if in_percent:
        return f"{percent(Estimate(value=score['value'], stderr=score['stderr']))} %"
    return show(dict(score))


def format_value(value: float, *, in_percent: bool) -> str:
    """Format a score without a standard error."""
    return format_score({"value": value, "stderr": None}, in_percent=True) if in_percent else f"{value:.4g}"


def describe_setup(result: Mapping[str, Any], benchmark: str) -> tuple[object, ...]:
    """Return the digest of items, the prompt version and the metric with which a benchmark was scored.

    Two scores are comparable only if these agree.
    """
    entry = result["groups"].get(benchmark) or result["tasks"].get(benchmark, {})
    if "members" in entry:
        return tuple(describe_setup(result, member) for member in entry["members"])
    return (entry.get("digest"), entry.get("prompt_version"), entry.get("metric"))


class GivenNames:
    """The names that the user gave to the models in a run's leaderboards."""

    def __init__(self, recipe: Mapping[str, Any], kinds: Mapping[str, JobKind]) -> None:
        # The key is a job and the name of a checkpoint. The name is None if the job scores a single model.
        self._names: dict[tuple[str, str | None], str] = {}
        self._positions: dict[str, int] = {}
        scoring_jobs = {job["name"]: job for job in recipe["jobs"] if kinds[job["name"]].writes_scores}
        for job in scoring_jobs.values():
            if kinds[job["name"]].role == "leaderboard":
                self._add_leaderboard(job, scoring_jobs)

    def _add_leaderboard(self, leaderboard: Mapping[str, Any], scoring_jobs: Mapping[str, Any]) -> None:
        """Record the model names of one leaderboard job, for the evaluation jobs behind each name."""
        config = leaderboard["config"]
        models = config.get("models", {})
        for name in dict.fromkeys([*config.get("columns", ()), *models]):
            self._positions.setdefault(name, len(self._positions))
            # A model's results come from one input of the leaderboard, or from a list of inputs.
            ports = [models[name]] if isinstance(models.get(name), str) else models.get(name, ())
            checkpoint = (config.get("checkpoints") or {}).get(name)
            sources = [leaderboard["inputs"].get(port, "") for port in ports]
            for job in _find_evaluations(scoring_jobs, sources):
                self._names.setdefault((job, checkpoint), name)

    def find(self, job: str, result: Mapping[str, Any]) -> str:
        """Return the user's name for the model in one of a job's results, or an empty string."""
        return self._names.get((job, result["model"].get("name"))) or self._names.get((job, None), "")

    def find_position(self, name: str) -> int:
        """Return the position of a name in the order that the user gave, or -1 for an unknown name."""
        return self._positions.get(name, -1)


def _find_evaluations(jobs: Mapping[str, Any], sources: Iterable[str]) -> Iterator[str]:
    """Yield the evaluation jobs that produce ``sources``, and the jobs whose results these merge."""
    for source in sources:
        job = jobs.get(source.partition(".")[0])
        if job:
            yield job["name"]
            merged = (port for port in job["inputs"].values() if port.endswith((".results", ".details")))
            yield from _find_evaluations(jobs, merged)
