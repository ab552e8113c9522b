"""Compute paired differences between the models of a scorecard, the table of scores by benchmark.

    records of each model ──pairs.score_items──▶ a score for each item ──▶ a Difference for each cell

Every model is compared with the first, and the best with the second best, so the work is linear in the models
and in the items. Items are paired by their task and id. The tasks of a benchmark, and the benchmarks of a
mean, count as independent.
"""

import hashlib
import math
from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import asdict, dataclass, field

import numpy as np

from tokenmill import storage
from tokenmill.evaluation import metrics
from tokenmill.evaluation.analysis import pairs, scorecard
from tokenmill.evaluation.analysis.scorecard import Models, Result, ScorecardRow
from tokenmill.evaluation.metrics import Estimate, Record
from tokenmill.evaluation.uncertainty import interval, share_difference_interval

_Weights = dict[tuple[str, str], float]
"""The weight of each (task, metric) pair in the score of a scorecard row."""


@dataclass(frozen=True, kw_only=True)
class Difference:
    """The score of a model minus that of another model on the same items."""

    benchmark: str
    metric: str
    model: str
    baseline: str
    """The model whose score is subtracted."""
    difference: float
    stderr: float
    low: float
    high: float
    is_significant: bool
    """Whether 0 is outside the confidence interval from ``low`` to ``high``."""


@dataclass(frozen=True, kw_only=True)
class Comparison:
    """The paired differences for the rows of a scorecard. Both lists are empty for a single model."""

    confidence: float = 0.95
    differences: Sequence[Difference] = field(default_factory=list)
    """The difference of each other model from the first model, in each row."""
    best: Sequence[Difference] = field(default_factory=list)
    """The difference between the best and the second-best model of each row."""


@dataclass(frozen=True, kw_only=True)
class _ScoredTask:
    """The part of a model's records of one task that a comparison needs."""

    ids_digest: str
    num_items: int
    scores: Mapping[str, pairs.ItemScores]
    resampled: Mapping[str, Sequence[float]]
    """The bootstrap values of each lm-eval metric that is not a mean. All models use the same resamples."""


def compare_models(
    models: Models, records: Iterable[tuple[str, Sequence[Record]]], confidence: float = 0.95
) -> Comparison:
    """Return the paired differences between the models, for each row of their scorecard.

    A row has no difference if it has a single item, or if its metric cannot be paired, such as perplexity.

    Args:
        models: the results of each model, by name. The first model is the baseline.
        records: the name and the records of each model. Only one model's records are held at a time.
        confidence: the confidence level of the intervals.
    """
    rows = scorecard.rows_of(models)
    weights_by_row = [_weigh_row(row, rows, models) for row in rows]
    wanted_metrics = {metric for weights in weights_by_row for _, metric in weights}
    tasks_by_model = {}
    for name, model_records in records:
        tasks_by_model[name] = _score_tasks(models[name], model_records, wanted_metrics)
        del model_records  # free them before the next model's records are read

    baseline = next(iter(models))
    differences = []
    best = []
    for row, weights in zip(rows, weights_by_row, strict=True):
        names = [name for name in row.scores if name in tasks_by_model]
        if len(names) < 2:
            continue
        if names[0] == baseline:
            differences += [
                _compare(row, weights, tasks_by_model, baseline, name, confidence) for name in names[1:]
            ]
        sign = 1 if row.is_lower_better else -1  # so that the best score sorts first
        leader, runner_up, *_ = sorted(names, key=lambda name: sign * row.scores[name].value)
        best.append(_compare(row, weights, tasks_by_model, runner_up, leader, confidence))
    # None marks a pair of models that cannot be compared in a row.
    return Comparison(
        confidence=confidence, differences=list(filter(None, differences)), best=list(filter(None, best))
    )


def _score_tasks(result: Result, records: Sequence[Record], wanted: set[str]) -> dict[str, _ScoredTask]:
    """Reduce one model's records to per-item scores of the ``wanted`` metrics, by task."""
    by_task = defaultdict(list)
    for record in records:
        by_task[record["task"]].append(record)
    tasks = {}
    for name, task_records in by_task.items():
        task_records.sort(key=lambda record: record["id"])
        entry = result["tasks"][name]
        tasks[name] = _ScoredTask(
            ids_digest=hashlib.sha256(
                storage.dump_json([record["id"] for record in task_records])
            ).hexdigest(),
            num_items=len(task_records),
            scores=pairs.score_items(task_records, entry.get("metric", ""), wanted),
            resampled=entry.get("resampled", {}),
        )
    return tasks


def _weigh_row(row: ScorecardRow, rows: Sequence[ScorecardRow], models: Models) -> _Weights:
    """Return the weights with which the tasks' metrics add up to a row's score.

    The mapping is empty if no known weighting reproduces the scores of all models.
    """
    if not row.scores:
        return {}
    result = models[next(iter(row.scores))]
    is_mean_row = row.benchmark not in result["tasks"] and row.benchmark not in result["groups"]
    if is_mean_row:  # the mean over benchmarks weighs each benchmark equally
        members = scorecard.list_averaged_rows([other for other in rows if other is not row], len(models))
        member_weights = [_weigh_row(member, rows, models) for member in members]
        if not all(member_weights):
            return {}
        return {key: weight / len(members) for part in member_weights for key, weight in part.items()}

    # lm-eval weighs the tasks of some groups by their sizes. All other groups are plain means. So try both.
    task_names = scorecard.list_task_names(result, row.benchmark)
    keys = [(name, row.key or scorecard.name_primary_metric(result["tasks"][name])) for name in task_names]
    equal_shares = [1] * len(task_names)
    size_shares = [result["tasks"][name].get("num_items", 1) for name in task_names]
    for shares in (equal_shares, size_shares):
        weights = {key: share / sum(shares) for key, share in zip(keys, shares, strict=True)}
        if all(_adds_up(weights, models[model], score.value) for model, score in row.scores.items()):
            return weights
    return {}


def _adds_up(weights: _Weights, result: Result, total: float) -> bool:
    """Return whether the weighted sum of a model's task metrics equals ``total``."""
    terms = []
    for (name, metric), weight in weights.items():
        score = result["tasks"].get(name, {}).get("metrics", {}).get(metric)
        if score is None:
            return False
        terms.append(weight * score["value"])
    return math.isclose(math.fsum(terms), total, abs_tol=1e-9)


def _compare(
    row: ScorecardRow,
    weights: _Weights,
    tasks_by_model: Mapping[str, Mapping[str, _ScoredTask]],
    baseline: str,
    model: str,
    confidence: float,
) -> Difference | None:
    """Return a model's score in a row minus the baseline's, or None if their items cannot be paired."""
    # Compute the paired difference in each task of the row.
    task_gains = []
    task_sizes = []
    is_proportion = True  # whether all metrics are proportions, such as accuracies
    for task_name, metric in weights:
        first = tasks_by_model[baseline].get(task_name)
        second = tasks_by_model[model].get(task_name)
        if first is None or second is None or first.ids_digest != second.ids_digest:
            return None
        if metric in first.scores and metric in second.scores:
            task_gains.append(pairs.subtract(first.scores[metric], second.scores[metric]))
            is_proportion = is_proportion and first.scores[metric].is_share and second.scores[metric].is_share
        elif metric in first.resampled and metric in second.resampled:
            bootstrap_gains = np.subtract(second.resampled[metric], first.resampled[metric])
            task_gains.append(
                Estimate(value=float(bootstrap_gains.mean()), stderr=float(bootstrap_gains.std(ddof=1)))
            )
            is_proportion = is_proportion and row.is_share
        else:
            return None
        task_sizes.append(first.num_items)
    stderr = _combine_errors(task_gains, list(weights.values())) if task_gains else None
    if stderr is None:
        return None

    # The row's difference comes from the scorecard. The tasks supply only its standard error.
    gain = Estimate(value=row.scores[model].value - row.scores[baseline].value, stderr=stderr)
    # The effective number of items: a single task of this size would be as precise as the weighted tasks.
    weighted_sizes = zip(weights.values(), task_sizes, strict=True)
    num_items = 1 / math.fsum(weight**2 / size for weight, size in weighted_sizes)
    if is_proportion:
        bounds = share_difference_interval(gain, num_items, confidence)
    else:
        bounds = interval(gain, confidence)
    assert bounds is not None
    low, high = bounds
    return Difference(
        benchmark=row.benchmark,
        metric=row.metric,
        model=model,
        baseline=baseline,
        difference=gain.value,
        stderr=stderr,
        low=low,
        high=high,
        is_significant=low > 0 or high < 0,
    )


def _combine_errors(gains: Sequence[Estimate], weights: Sequence[float]) -> float | None:
    """Return the standard error of a weighted sum of the tasks' differences."""
    errors = [gain.stderr for gain in gains if gain.stderr is not None]
    # A task with one item has no standard error. The spread between the tasks then gives an upper bound.
    if len(errors) < len(gains):
        return metrics.mean([gain.value for gain in gains]).stderr
    return math.hypot(*(weight * error for weight, error in zip(weights, errors, strict=True)))


def dump_comparison(comparison: Comparison) -> bytes:
    """Return a comparison as the content of a JSON file."""
    return storage.dump_json(asdict(comparison), indent=1)


def read_comparison(url: str) -> Comparison:
    """Read a comparison from a file with the output of ``dump_comparison``."""
    stored = storage.read_json(url)
    return Comparison(
        confidence=stored["confidence"],
        differences=[Difference(**values) for values in stored["differences"]],
        best=[Difference(**values) for values in stored["best"]],
    )
