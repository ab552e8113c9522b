"""A job that measures which benchmarks give a reliable signal at this model size.

It reads evaluation results of several checkpoints, seeds and data sets. Either the config assigns each input
to a data set and a seed, or all files are in the input ``results``, with the model names that an evaluation
of many checkpoints gives them. The output is ``signal/signal.json``, and the report plots the reliable
benchmarks.

A benchmark is useful if its scores rise during training, vary little between seeds and exceed chance
(FineWeb, arXiv 2406.17557, section 3.1). The thresholds are those of FineTasks
(huggingface.co/spaces/HuggingFaceFW/blogpost-fine-tasks). Noise is the standard deviation between seeds,
pooled over steps and data sets, because two seeds at one step are too small a sample.
"""

import dataclasses
import itertools
import math
import re
import statistics
from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

from tokenmill import storage
from tokenmill.errors import IdentityError, InputError
from tokenmill.evaluation.classification import MACRO_F1
from tokenmill.run_folder.jobs.job import Task
from tokenmill.run_folder.jobs.ports import Ports, ports, role
from tokenmill.run_folder.reporting.telemetry import Report

Seeds = Mapping[str, Mapping[int, float]]
"""The scores of one data set, by seed and step."""
Curves = Mapping[str, Seeds]
"""The scores on one metric, by data set, seed and step."""
Results = Mapping[str, Any]
Trainings = Mapping[str, Mapping[str, Mapping[int, Results]]]
"""The content of each ``results.json``, by data set, seed and step."""
Row = dict[str, Any]
"""One task and metric: the fields of ``Signal``, plus ``task``, ``metric``, ``chance`` and ``problems``."""

_ONE_SEED = "one seed: noise unknown"
LOWER_IS_BETTER = ("bits_per_byte", "perplexity")
"""Metrics that fall when a model learns."""
_MAX_PLOTS = 12


@dataclass(frozen=True, kw_only=True)
class SignalConfig:
    """The training runs to analyze, and the thresholds that a reliable benchmark must meet."""

    runs: Mapping[str, Mapping[str, tuple[str, ...]]] = field(default_factory=dict)
    """The inputs with the results of each training run, one per checkpoint, by data set and seed.

    If empty, data sets and seeds are derived from the model names in the input ``results``.
    """
    least_monotonicity: float = 0.5
    """Minimum rank correlation of score and step."""
    least_signal_to_noise: float = 20.0
    """Minimum ratio of the final score to the noise between seeds."""
    least_sigmas_above_random: float = 3.0
    """Minimum distance of the final score from chance, in multiples of the noise between seeds."""


@dataclass(frozen=True, kw_only=True)
class Signal:
    """Signal statistics of one task and metric. A statistic is None where it is undefined."""

    last: float
    """The final score, averaged over data sets and seeds."""
    noise: float | None
    """Standard deviation between seeds."""
    monotonicity: float | None
    """Spearman's correlation of step and score, averaged over the training runs.

    It is 1 if every run improves at every step, and 0 if the scores never change.
    """
    signal_to_noise: float | None
    """``last`` divided by the noise."""
    sigmas_above_random: float | None
    """Distance of ``last`` from chance, divided by the noise."""
    ordering: float | None
    """Kendall's tau between the rankings of the data sets at consecutive steps, averaged over steps."""
    separation: float | None
    """The final gap between the best and the worst data set, in standard errors of that difference."""


def ports_of_signal(config: SignalConfig) -> Ports:
    """Inputs and outputs of ``run``."""
    names = (name for seeds in config.runs.values() for inputs in seeds.values() for name in inputs)
    return Ports(needs=tuple(names) or ("results",), gives=("signal",))


@role("analysis")
@ports(ports_of_signal)
def run(config: SignalConfig, task: Task) -> None:
    """Measure how reliable each benchmark and metric is.

    Raises:
        IdentityError: the results come from different items or prompts.
        InputError: an input has no results, or a training run has two results for one step.
    """
    trainings = trainings_of(_configured_results(config, task) if config.runs else _discover_results(task))
    rows = assess_benchmarks(trainings, config)
    with task.output("signal/signal.json") as file:
        file.write(storage.dump_json(rows, indent=1))
    task.counters.add("trusted_metrics", sum(not row["problems"] for row in rows))
    training_runs = [results_by_step for seeds in trainings.values() for results_by_step in seeds.values()]
    if all(len(results_by_step) == 1 for results_by_step in training_runs):  # one checkpoint shows no signal
        return
    if len(training_runs) == 1:  # without a second training run, no benchmark's noise is known
        _draw_curves(rows, trainings, task.report)
    else:
        draw(rows, trainings, task.report)


def _configured_results(config: SignalConfig, task: Task) -> Iterator[tuple[str, str, Results]]:
    """Yield (data set, seed, results) for every results file that the config names."""
    inputs = (
        (data_set, seed, name)
        for data_set in config.runs
        for seed in config.runs[data_set]
        for name in config.runs[data_set][seed]
    )
    for data_set, seed, name in inputs:
        pieces = task.inputs(name)
        if not pieces:
            raise InputError(
                "an input of this training run has no results files",
                where=f"runs.{data_set}.{seed}",
                got=name,
            )
        yield from ((data_set, seed, storage.read_json(piece.url)) for piece in pieces)


def _discover_results(task: Task) -> Iterator[tuple[str, str, Results]]:
    """Yield (data set, seed, results) for each file of the input ``results``, by its model's name."""
    for piece in task.inputs("results"):
        result = storage.read_json(piece.url)
        yield *training_of(result["model"]["name"]), result


def training_of(model: str) -> tuple[str, str]:
    """Return the data set and the seed, given a model's name in the results (its checkpoint path).

    >>> training_of("web/1/step-000500"), training_of("step-000500"), training_of("llama")
    (('web', '1'), ('training', '0'), ('llama', '0'))
    """
    folder = re.sub(r"(^|/)step-\d+$", "", model)
    data_set, _, seed = folder.rpartition("/")
    return (data_set, seed) if data_set and seed.isdigit() else (folder or "training", "0")


def trainings_of(results: Iterable[tuple[str, str, Results]]) -> Trainings:
    """Nest (data set, seed, results) triples by data set, seed and step.

    Raises:
        IdentityError: a task has different items or prompts in some results.
        InputError: a training run has two results for one step.
    """
    trainings: dict[str, dict[str, dict[int, Results]]] = {}
    for data_set, seed, result in results:
        steps = trainings.setdefault(data_set, {}).setdefault(seed, {})
        step = int(result["model"]["step"] or 0)
        if step in steps:
            raise InputError(
                "a training run has two results for the same step",
                where=f"data set {data_set}, seed {seed}",
                got=f"step {step}",
                fix="list each checkpoint's results only once, and list each seed separately",
            )
        steps[step] = result
    check_comparable(
        [result for seeds in trainings.values() for steps in seeds.values() for result in steps.values()]
    )
    return trainings


def assess_benchmarks(trainings: Trainings, config: SignalConfig) -> list[Row]:
    """Return a row of signal statistics for every task and metric, the most reliable first."""
    rows = []
    for (name, metric), (curves, chance) in curves_of(trainings).items():
        signal = measure(curves, chance=chance, lower_is_better=metric in LOWER_IS_BETTER)
        row = {"task": name, "metric": metric, "chance": chance, **dataclasses.asdict(signal)}
        rows.append({**row, "problems": failed_criteria(signal, config)})
    return sorted(rows, key=_sort_key)


def _sort_key(row: Row) -> tuple[float, ...]:
    return len(row["problems"]), -(row["signal_to_noise"] or 0.0), -(row["monotonicity"] or 0.0)


def check_comparable(results: Sequence[Results]) -> None:
    """Check that each task has the same items and prompts in all results.

    Raises:
        IdentityError: a task has different items or prompts in some results.
    """
    seen: dict[str, tuple[str, str]] = {}
    for result in results:
        for name, entry in result["tasks"].items():
            identity = (entry["digest"], entry.get("prompt_version", ""))
            if seen.setdefault(name, identity) != identity:
                raise IdentityError(
                    "the results cannot be compared, because their items or prompts differ",
                    where=f"task {name}",
                    expected=" ".join(seen[name]),
                    got=" ".join(identity),
                    fix="evaluate all checkpoints with the same items and the same version of tokenmill",
                )


def curves_of(found: Trainings) -> dict[tuple[str, str], tuple[Curves, float | None]]:
    """Return the score curves and the random baseline of each (task or group, metric) pair."""
    curves: dict[tuple[str, str], dict[str, dict[str, dict[int, float]]]] = {}
    chances: dict[tuple[str, str], float | None] = {}
    training_runs = (
        (data_set, seed, results_by_step)
        for data_set, seeds in found.items()
        for seed, results_by_step in seeds.items()
    )
    for data_set, seed, results_by_step in training_runs:
        for step in sorted(results_by_step):
            for key, value, chance in _scores(results_by_step[step]):
                curves.setdefault(key, {}).setdefault(data_set, {}).setdefault(seed, {})[step] = value
                chances[key] = chance
    return {key: (curves[key], chances[key]) for key in sorted(curves)}


def _chance(result: Results, name: str) -> float | None:
    """Return the random baseline of a task, or the mean baseline of a group's members, if known."""
    if name in result["tasks"]:
        chance: float | None = result["tasks"][name].get("random_baseline")
        return chance
    members = result["groups"][name]["members"]
    member_chances = [chance for member in members if (chance := _chance(result, member)) is not None]
    return (
        statistics.fmean(member_chances) if member_chances and len(member_chances) == len(members) else None
    )


def _scores(result: Results) -> Iterator[tuple[tuple[str, str], float, float | None]]:
    """Yield ((task or group, metric), value, random baseline) for every score in a result."""
    for name, entry in {**result["tasks"], **result["groups"]}.items():
        for metric, score in entry["metrics"].items():
            if metric == MACRO_F1 and "confusions" in entry:  # its level of chance is not known
                continue
            is_probability = metric.startswith(("accuracy", "soft_score"))
            yield (name, metric), score["value"], _chance(result, name) if is_probability else None


def measure(curves: Curves, *, chance: float | None, lower_is_better: bool = False) -> Signal:
    """Compute the signal statistics of one task and metric. ``chance`` is its random baseline, if any.

    >>> rising = {"web": {"0": {1: 0.30, 2: 0.40}, "1": {1: 0.32, 2: 0.42}}}
    >>> signal = measure(rising, chance=0.25)
    >>> signal.monotonicity, round(signal.noise, 4), round(signal.signal_to_noise, 1)
    (1.0, 0.0141, 29.0)
    """
    run_curves = [curve for seeds in curves.values() for curve in seeds.values()]  # each maps step to score
    sign = -1.0 if lower_is_better else 1.0
    correlations = [
        sign * (spearman(list(curve), list(curve.values())) or 0.0) for curve in run_curves if len(curve) > 1
    ]
    last = statistics.fmean(curve[max(curve)] for curve in run_curves)
    noise = noise_of(curves)
    return Signal(
        last=last,
        noise=noise,
        monotonicity=statistics.fmean(correlations) if correlations else None,
        signal_to_noise=abs(last) / noise if noise else None,
        sigmas_above_random=(last - chance) / noise if noise and chance is not None else None,
        ordering=_ordering(curves),
        separation=_separation(curves, noise),
    )


def noise_of(curves: Curves) -> float | None:
    """Return the standard deviation between seeds, pooled over steps and data sets.

    Returns None if no step has a second seed.
    """
    squared_deviations = []
    degrees_of_freedom = 0
    for seeds in curves.values():
        for step in _list_steps(seeds):
            scores = _scores_at(seeds, step)
            average = statistics.fmean(scores)
            squared_deviations += [(score - average) ** 2 for score in scores]
            degrees_of_freedom += len(scores) - 1
    return math.sqrt(math.fsum(squared_deviations) / degrees_of_freedom) if degrees_of_freedom else None


def _list_steps(seeds: Seeds) -> set[int]:
    """Return the steps at which any seed of a data set has a score."""
    return {step for curve in seeds.values() for step in curve}


def _scores_at(seeds: Seeds, step: int) -> list[float]:
    """Return the scores at ``step`` of those seeds of a data set that have one."""
    return [curve[step] for curve in seeds.values() if step in curve]


def spearman(first: Sequence[float], second: Sequence[float]) -> float | None:
    """Return Spearman's rank correlation, with average ranks for ties, or None for a constant input.

    >>> spearman([1, 2, 3], [0.1, 0.2, 0.15])
    0.5
    """
    if len(set(first)) < 2 or len(set(second)) < 2:
        return None
    return statistics.correlation(_ranks(first), _ranks(second))


def _ranks(values: Sequence[float]) -> list[float]:
    ranks: dict[float, list[int]] = defaultdict(list)
    for rank, value in enumerate(sorted(values)):
        ranks[value].append(rank)
    return [statistics.fmean(ranks[value]) for value in values]


def kendall(first: Sequence[float], second: Sequence[float]) -> float | None:
    """Return Kendall's tau-a, the share of concordant pairs minus the share of discordant pairs.

    Returns None for fewer than two values.

    >>> kendall([1, 2, 3], [1, 3, 2])
    0.3333333333333333
    """
    pairs = list(itertools.combinations(zip(first, second, strict=True), 2))
    if not pairs:
        return None
    # A pair is concordant if both sequences change in the same direction, so that the product is positive.
    products = ((x1 - x2) * (y1 - y2) for (x1, y1), (x2, y2) in pairs)
    return sum((product > 0) - (product < 0) for product in products) / len(pairs)


def _means(curves: Curves) -> dict[int, list[float]]:
    """Return each data set's mean over seeds, for every step that all data sets have."""
    shared_steps = set.intersection(*(_list_steps(seeds) for seeds in curves.values()))
    return {
        step: [statistics.fmean(_scores_at(seeds, step)) for seeds in curves.values()]
        for step in sorted(shared_steps)
    }


def _ordering(curves: Curves) -> float | None:
    """Return the mean Kendall's tau between the data sets' rankings at consecutive steps."""
    taus = [kendall(before, after) for before, after in itertools.pairwise(_means(curves).values())]
    defined = [value for value in taus if value is not None]
    return statistics.fmean(defined) if defined else None


def _separation(curves: Curves, noise: float | None) -> float | None:
    """Return the final gap between the best and the worst data set, in standard errors of that gap."""
    means = _means(curves)
    if not noise or not means or len(curves) < 2:
        return None
    last_step = max(means)
    num_seeds = [len(_scores_at(seeds, last_step)) for seeds in curves.values()]
    ranked = sorted(zip(means[last_step], num_seeds, strict=True))
    lowest_mean, lowest_num_seeds = ranked[0]
    highest_mean, highest_num_seeds = ranked[-1]
    return (highest_mean - lowest_mean) / (noise * math.sqrt(1 / lowest_num_seeds + 1 / highest_num_seeds))


def failed_criteria(signal: Signal, config: SignalConfig) -> list[str]:
    """Return the reliability criteria that a benchmark fails. The list is empty if it is reliable."""
    criteria = {
        "does not rise": (signal.monotonicity, config.least_monotonicity),
        "noisy": (signal.signal_to_noise, config.least_signal_to_noise),
        "not above chance": (signal.sigmas_above_random, config.least_sigmas_above_random),
    }
    failed = [name for name, (value, minimum) in criteria.items() if value is not None and value < minimum]
    return failed if signal.noise is not None else [*failed, _ONE_SEED]


def table_of(rows: Iterable[Row]) -> tuple[list[str], list[list[Any]]]:
    """Return the column headings and the table rows for the rows of ``assess_benchmarks``."""
    keys = [
        "last",
        "chance",
        "monotonicity",
        "signal_to_noise",
        "sigmas_above_random",
        "ordering",
        "separation",
    ]
    cells = [
        [
            row["task"],
            row["metric"].replace("_", " "),
            ", ".join(row["problems"]) or "trusted",
            *(None if row[key] is None else round(row[key], 3) for key in keys),
        ]
        for row in rows
    ]
    return ["task", "metric", "verdict", *(key.replace("_", " ") for key in keys)], cells


def best_of(rows: Iterable[Row]) -> list[Row]:
    """Return the first row of each benchmark, which in sorted rows is its best metric. Skips subtasks."""
    best: dict[str, Row] = {}
    for row in rows:
        if ":" not in row["task"]:
            best.setdefault(row["task"], row)
    return [*best.values()]


def draw(rows: Sequence[Row], trainings: Trainings, report: Report) -> None:
    """Report the rows of ``assess_benchmarks``: reliable benchmarks and their curves, then every metric."""
    best = best_of(rows)
    num_trusted = sum(not row["problems"] for row in best)
    columns, cells = table_of(best)
    title = f"{num_trusted} of {len(best)} benchmarks improve with training, beyond chance and seed noise"
    report.table(title, columns=columns, rows=cells)
    _draw_curves(rows, trainings, report)
    if len(rows) > len(best):
        report.table("Every metric of every task", columns=columns, rows=table_of(rows)[1])


def _draw_curves(rows: Sequence[Row], trainings: Trainings, report: Report) -> None:
    """Plot the best metric of each benchmark that passes every criterion that could be checked."""
    curves = curves_of(trainings)
    passing = [row for row in best_of(rows) if all(problem == _ONE_SEED for problem in row["problems"])]
    for row in passing[:_MAX_PLOTS]:
        metric_curves, _ = curves[row["task"], row["metric"]]
        lines = {
            f"{data_set}, seed {seed}": [[step, value] for step, value in sorted(curve.items())]
            for data_set, seeds in metric_curves.items()
            for seed, curve in seeds.items()
        }
        if any(len(line) > 1 for line in lines.values()):
            title = f"{row['task']}, {row['metric'].replace('_', ' ')}"
            report.series(title, x_label="step", y_label=title, lines=lines)
