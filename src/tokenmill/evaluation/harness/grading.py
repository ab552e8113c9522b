"""Convert lm-eval's scores to tokenmill's details and results. The scoring job in ``jobs`` calls this.

The metric values come from lm-eval, but the standard errors are computed here: as that of a mean if the
metric is a mean over items, and by the bootstrap otherwise. With several samples per item, lm-eval scores one
*round* per sample, and an item's score is the mean over the rounds.
"""

import json
import math
import numbers
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

import numpy as np

from tokenmill.evaluation import metrics, uncertainty
from tokenmill.evaluation.analysis.history import metric_name
from tokenmill.evaluation.grading import diagnosis
from tokenmill.evaluation.grading.answers import pass_at_k
from tokenmill.evaluation.grading.sandbox import SandboxConfig, record_isolations
from tokenmill.evaluation.harness.folder import GENERATE, LOGLIKELIHOOD, HarnessItem
from tokenmill.evaluation.harness.stored import restore_group
from tokenmill.evaluation.harness.verdicts import Verdicts, score_answers
from tokenmill.evaluation.metrics import Estimate, Record
from tokenmill.evaluation.results import summarise
from tokenmill.evaluation.tasks.benchmarks import BENCHMARKS

ALL_LENGTHS = "all_lengths,none"
"""Key of the mean over all context lengths, for tasks whose metrics are named after those lengths."""
NUM_DRAWS = 200
"""Number of bootstrap resamples."""
_PREFERRED = (ALL_LENGTHS.partition(",")[0], "math_verify", "acc_norm")
"""Metrics that are preferred as a task's primary metric, in this order."""
_LENIENT_FILTER = "flexible-extract"
"""The lm-eval filter that is preferred when a metric is reported for several filters."""
_UNPARSED = "[invalid]"
"""Output of lm-eval's filters if they find no answer."""
_ABSENT = -1
"""RULER's value for a length that an item does not have."""
_Series = dict[str, list[float]]


@dataclass(frozen=True, kw_only=True)
class GradedTask:
    """The scores of one lm-eval task. Metrics have lm-eval's keys, of the form ``METRIC,FILTER``."""

    task: Any
    """lm-eval's task object."""
    records: Sequence[Record]
    estimates: Mapping[str, Estimate]
    primary: str | None
    """Key of the primary metric, or None if lower is better for all metrics."""
    lower_is_better: Sequence[str]
    resampled: Mapping[str, Sequence[float]] = field(default_factory=dict)
    """The bootstrap values of each metric that is not a mean, for paired differences."""


def result_name(name: str) -> str:
    """Return the name under which an lm-eval task or group appears in results.

    The name differs from those of tokenmill's own benchmarks, and has no colon.

    >>> result_name("ifeval"), result_name("piqa")
    ('ifeval', 'lm-eval/piqa')
    """
    return f"lm-eval/{name}" if name in BENCHMARKS else name.replace("::", "/").replace(":", "/")


def grade(
    stored: Mapping[str, Any],
    rows: Sequence[Any],
    items: Sequence[HarnessItem],
    answers: Sequence[Record],
    sandbox: SandboxConfig,
) -> GradedTask:
    """Score the answers to a stored task. ``rows``, ``items`` and ``answers`` are in the same order."""
    num_samples = max(request.get("options", {}).get("num_samples", 1) for request in items[0].requests)
    # Have lm-eval score one round per sample.
    rounds = []
    with record_isolations() as isolations:
        for sample_index in range(num_samples):
            responses = [
                _responses_of_sample(item, answer, sample_index)
                for item, answer in zip(items, answers, strict=True)
            ]
            rounds.append(score_answers(stored, rows, items, responses, sandbox))
    estimates, scores, resampled = _estimate_metrics(rounds)

    # Choose the primary metric among those for which higher is better. With several samples, add its pass@k.
    is_higher_better = rounds[0].task.higher_is_better()
    lower_is_better = [key for key in estimates if is_higher_better.get(key.partition(",")[0]) is False]
    primary = min((key for key in estimates if key not in lower_is_better), key=_preference, default=None)
    if num_samples > 1 and primary in scores:
        pass_rates = _pass_rates(rounds, primary)
        scores |= pass_rates
        estimates |= {key: metrics.mean(values) for key, values in pass_rates.items()}

    records = []
    for item_index, (item, answer) in enumerate(zip(items, answers, strict=True)):
        record = _detail(item, answer, rounds, item_index, primary)
        record["scores"] = {metric_name(key): values[item_index] for key, values in scores.items()}
        if isolations:
            record["isolation"] = sorted(isolations)
        records.append(record)
    return GradedTask(
        task=rounds[0].task,
        records=records,
        estimates=estimates,
        primary=primary,
        lower_is_better=lower_is_better,
        resampled=resampled,
    )


def _responses_of_sample(item: HarnessItem, answer: Record, sample_index: int) -> list[list[Any]]:
    """Return one sample's responses to each request of an item, in lm-eval's types."""
    responses = []
    for request, all_responses in zip(item.requests, answer["responses"], strict=True):
        start = sample_index * request["repeats"] if request["type"] == GENERATE else 0
        repeats = all_responses[start : start + request["repeats"]]
        responses.append(
            [tuple(response) for response in repeats] if request["type"] == LOGLIKELIHOOD else repeats
        )
    return responses


def _preference(key: str) -> tuple[int, bool]:
    """Return the sort key for choosing the primary metric.

    A lower key is preferred. Among metrics with equal keys, the task's first metric is chosen.
    """
    metric, _, filter_name = key.partition(",")
    position = _PREFERRED.index(metric) if metric in _PREFERRED else len(_PREFERRED)
    return position, filter_name != _LENIENT_FILTER


def _estimate_metrics(rounds: Sequence[Verdicts]) -> tuple[dict[str, Estimate], _Series, _Series]:
    """Compute each metric with its standard error.

    Returns the estimates, the per-item scores of the metrics that are means, and the bootstrap values of the
    other metrics.
    """
    resampled: _Series = {}
    estimates: dict[str, Estimate] = {}
    scores: dict[str, list[float]] = {}
    scores_at_own_length: dict[int, float] = {}
    for key in rounds[0].totals:
        totals = [verdicts.totals[key] for verdicts in rounds]
        # RULER names its metrics after context lengths, such as "4096,none".
        is_length = key.partition(",")[0].isdigit()
        if not all(map(_is_number, totals)) or (is_length and totals[0] == _ABSENT):
            continue
        total = math.fsum(totals) / len(totals)
        item_scores = _item_scores(rounds, key, is_length=is_length)
        # A metric counts as a mean if the mean of its item scores reproduces lm-eval's value.
        if item_scores and math.isclose(metrics.mean([*item_scores.values()]).value, total, abs_tol=1e-12):
            estimates[key] = Estimate(value=total, stderr=metrics.mean([*item_scores.values()]).stderr)
            if len(item_scores) == len(rounds[0].values):
                scores[key] = [*item_scores.values()]
            if is_length:
                scores_at_own_length |= item_scores
        else:
            bootstrap_values = _bootstrap(rounds, key)
            estimates[key] = Estimate(
                value=total, stderr=float(np.std(bootstrap_values, ddof=1)) if bootstrap_values else None
            )
            if bootstrap_values:
                resampled[key] = bootstrap_values
    # If every item has a score at some context length, add the mean over all lengths.
    if len(scores_at_own_length) == len(rounds[0].values):
        scores[ALL_LENGTHS] = [scores_at_own_length[number] for number in sorted(scores_at_own_length)]
        estimates[ALL_LENGTHS] = metrics.mean(scores[ALL_LENGTHS])
    return estimates, scores, resampled


def _is_number(value: Any) -> bool:
    return isinstance(value, numbers.Real) or type(value).__name__ == "bool"  # numpy's is not Real


def _item_scores(rounds: Sequence[Verdicts], key: str, *, is_length: bool) -> dict[int, float]:
    """Return each item's mean score over its samples, by index, for items with a numeric score."""
    item_scores = {}
    for item_index, samples in enumerate(zip(*(verdicts.values for verdicts in rounds), strict=True)):
        values = [sample.get(key) for sample in samples]
        if all(map(_is_number, values)) and not (is_length and _ABSENT in values):
            item_scores[item_index] = math.fsum(map(float, values)) / len(values)
    return item_scores


def _bootstrap(rounds: Sequence[Verdicts], key: str) -> list[float]:
    """Return the value of a metric in each bootstrap resample of the items.

    The list is empty if the metric cannot be resampled, such as a task's own aggregate of texts.
    """
    aggregate = rounds[0].task.aggregation().get(key.partition(",")[0])
    values_by_round = [[values[key] for values in verdicts.values if key in values] for verdicts in rounds]
    first_value = values_by_round[0][0]
    is_numeric = all(map(_is_number, first_value if isinstance(first_value, list | tuple) else [first_value]))
    is_builtin_aggregate = getattr(aggregate, "__module__", "") == "lm_eval.api.metrics"
    if (
        aggregate is None
        or not (is_numeric or is_builtin_aggregate)
        or len(set(map(len, values_by_round))) > 1
    ):
        return []
    if len(values_by_round[0]) < 2:
        return []

    def statistic(indices: uncertainty.Indices) -> float:
        return math.fsum(aggregate([column[index] for index in indices]) for column in values_by_round) / len(
            values_by_round
        )

    try:
        values = uncertainty.resample(statistic, len(values_by_round[0]), NUM_DRAWS, seed=0)
    except (ArithmeticError, ValueError):  # the metric is undefined for some draw
        return []
    return values if all(map(math.isfinite, values)) else []


def _pass_rates(rounds: Sequence[Verdicts], key: str) -> dict[str, list[float]]:
    """Return each item's pass@k, for k as powers of two and the number of samples.

    Returns nothing unless all values of the metric ``key`` are 0 or 1.
    """
    values_by_round = [[values.get(key) for values in verdicts.values] for verdicts in rounds]
    if any(value not in (0, 1) for column in values_by_round for value in column):
        return {}
    num_right = [sum(map(bool, samples)) for samples in zip(*values_by_round, strict=True)]
    sizes = sorted({len(rounds), *(2**power for power in range(1, len(rounds).bit_length()))})
    return {f"pass@{k},none": [pass_at_k(len(rounds), count, k) for count in num_right] for k in sizes}


def _detail(
    item: HarnessItem, answer: Record, rounds: Sequence[Verdicts], item_index: int, primary: str | None
) -> Record:
    """Build the details record of an item, without its scores."""
    target = rounds[0].targets[item_index]
    filters = rounds[0].filtered[item_index]
    values = [
        {metric_name(key): value for key, value in verdicts.values[item_index].items()} for verdicts in rounds
    ]
    record = answer | {"task": result_name(item.task), "remarks": [], "extracted": []}
    targets = target if isinstance(target, list) else [target]
    record["answers"] = [str(value) for value in targets]
    record["values"] = json.loads(json.dumps(values, default=_to_json_value))
    if "written" in answer:
        # A generative item: report what the primary metric's filter, or else the first filter, extracted.
        primary_filter = (primary or "").partition(",")[2]
        filter_name = primary_filter if primary_filter in filters else next(iter(filters))
        extracted = [str(verdicts.filtered[item_index][filter_name]) for verdicts in rounds]
        record["extracted"] = extracted
        if len(extracted) == len(answer["unparsed"]):
            pairs = zip(answer["unparsed"], extracted, strict=True)
            record["unparsed"] = [is_empty or text == _UNPARSED for is_empty, text in pairs]
        return record
    # A log-likelihood item: the most likely continuation counts as the model's answer.
    choices = [request.get("continuation", "") for request in item.requests]
    logprobs = [
        repeats[0][0] if isinstance(repeats[0], list) else repeats[0] for repeats in answer["responses"]
    ]
    best = choices[logprobs.index(max(logprobs))]
    return record | {"choices": choices, "logprobs": logprobs, "written": [best]}


def _to_json_value(value: Any) -> Any:
    return value.tolist() if hasattr(value, "tolist") else str(value)


def results_of(header: Record, graded: Mapping[str, GradedTask], groups: Mapping[str, Any]) -> dict[str, Any]:
    """Return the content of ``results.json``. ``graded`` is keyed by the tasks' names in lm-eval."""
    results = summarise(
        header, [record for task in graded.values() for record in task.records], classifies=False
    )
    for name, task in graded.items():
        entry = results["tasks"][result_name(name)]
        entry["metrics"] = {metric_name(key): vars(estimate) for key, estimate in task.estimates.items()}
        entry["lower_is_better"] = [metric_name(key) for key in task.lower_is_better]
        if task.primary:
            entry["metric"] = metric_name(task.primary)
        entry |= diagnosis.diagnose(task.records, entry)
        if task.resampled:
            entry["resampled"] = {metric_name(key): list(values) for key, values in task.resampled.items()}
    results["groups"] = {result_name(name): _group(name, group, graded) for name, group in groups.items()}
    return results


def _group(name: str, stored: Mapping[str, Any], graded: Mapping[str, GradedTask]) -> dict[str, Any]:
    """Build a group's entry in the results.

    It has lm-eval's aggregates, and the plain mean of every other metric that all members have.
    """
    members = {member: graded[member] for member in stored["members"]}
    group = restore_group(name, stored, {member: task.task for member, task in members.items()})
    totals = group.aggregate({member: _as_lm_eval(task) for member, task in members.items()})
    first, *other_members = members.values()
    estimates = {
        key: metrics.mean_of([task.estimates[key] for task in members.values()])
        for key in first.estimates
        if all(key in task.estimates for task in other_members)
    }
    # lm-eval's own aggregates replace the plain means. It keys their errors as "METRIC_stderr,FILTER".
    for key, value in totals.items():
        if "," in key and "_stderr," not in key:
            stderr = totals.get(key.replace(",", "_stderr,", 1))
            estimates[key] = Estimate(
                value=float(value), stderr=float(stderr) if _is_number(stderr) else None
            )
    entry: dict[str, Any] = {"members": list(map(result_name, members)), "harness": True}
    entry["metrics"] = {metric_name(key): vars(estimate) for key, estimate in estimates.items()}
    # The group's score is the members' common primary metric, or else the mean of their primary metrics.
    primary_estimates = [task.estimates[task.primary] for task in members.values() if task.primary]
    if first.primary and all(task.primary == first.primary for task in other_members):
        entry["score"] = vars(estimates[first.primary])
    elif len(primary_estimates) == len(members):
        entry["score"] = vars(metrics.mean_of(primary_estimates))
    return entry


def _as_lm_eval(graded: GradedTask) -> dict[str, Any]:
    """Convert a task's estimates to the dictionary that lm-eval's group aggregation expects."""
    values: dict[str, Any] = {"sample_len": len(graded.records)}
    for key, estimate in graded.estimates.items():
        values[key] = estimate.value
        values[key.replace(",", "_stderr,", 1)] = "N/A" if estimate.stderr is None else estimate.stderr
    return values
