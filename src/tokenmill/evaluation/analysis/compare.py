"""A job for data ablations: compare training runs that differ only in their data, at equal token counts.

Each input holds the results of an evaluation, and the config groups the inputs by data set. The output is
``comparison/comparison.json``. The report shows which data set is ahead, with confidence intervals.

Noise is the standard deviation between seeds, pooled over data sets and checkpoints as in ``signal``.
Checkpoints of one training run are correlated. The intervals therefore use Student's t with one degree of
freedom per seed beyond the first of each data set, however many checkpoints there are. All models see the
same items, so the intervals leave out the uncertainty from the choice of items. That uncertainty is in the
standard errors of the results.
"""

import math
import statistics
from collections import Counter
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from tokenmill import storage
from tokenmill.config.values import unknown
from tokenmill.errors import ConfigError, InputError
from tokenmill.evaluation.analysis.scorecard import benchmarks_of
from tokenmill.evaluation.analysis.signal import (
    LOWER_IS_BETTER,
    Curves,
    Results,
    check_comparable,
    curves_of,
    noise_of,
)
from tokenmill.evaluation.uncertainty import t_critical_value
from tokenmill.run_folder.jobs.job import Task
from tokenmill.run_folder.jobs.ports import Ports, ports, role
from tokenmill.run_folder.reporting.telemetry import Report

Row = dict[str, Any]
"""The comparison of all data sets on one metric of one benchmark, at one token count."""


@dataclass(frozen=True, kw_only=True)
class CompareConfig:
    """Config of the job that compares data sets.

    Raises:
        ConfigError: there are fewer than two data sets, or ``baseline`` is not one of them.
    """

    variants: Mapping[str, tuple[str, ...]]
    """For each data set, the names of the inputs that hold its results, for all seeds and steps."""
    baseline: str = ""
    """The data set that the others are compared with. Empty means the alphabetically first one."""
    confidence: float = 0.95
    """Confidence level of the intervals."""

    def __post_init__(self) -> None:
        if len(self.variants) < 2:
            raise ConfigError(
                "a comparison needs at least two data sets",
                where="variants",
                got=", ".join(self.variants) or "none",
            )
        if self.baseline and self.baseline not in self.variants:
            raise unknown("data set", self.baseline, self.variants, "baseline")


def ports_of_comparison(config: CompareConfig) -> Ports:
    """Inputs and outputs of ``run``."""
    needs = tuple(name for names in config.variants.values() for name in names)
    return Ports(needs=needs, gives=("comparison",))


@role("analysis")
@ports(ports_of_comparison)
def run(config: CompareConfig, task: Task) -> None:
    """Compare data sets by the scores of the models that were trained on them.

    Raises:
        IdentityError: results are of different items or prompts.
        InputError: an input has no results, or the data sets share no token count.
    """
    by_variant: dict[str, list[Results]] = {}
    # The baseline comes first, because all other data sets are compared with the first.
    for variant in sorted(config.variants, key=lambda name: (name != config.baseline, name)):
        for name in config.variants[variant]:
            pieces = task.inputs(name)
            if not pieces:
                raise InputError(
                    "an input of this variant has no results files", where=f"variants.{variant}", got=name
                )
            by_variant.setdefault(variant, []).extend(storage.read_json(piece.url) for piece in pieces)
    rows = compare_results(by_variant, config.confidence)
    with task.output("comparison/comparison.json") as file:
        file.write(storage.dump_json(rows, indent=1))
    baseline_results = next(iter(by_variant.values()))
    draw(rows, headline_metrics(baseline_results[0]), task.report)


def compare_results(results: Mapping[str, Sequence[Results]], confidence: float = 0.95) -> list[Row]:
    """Compare the data sets on every score, at each token count that all of them have.

    Args:
        results: the contents of each data set's ``results.json`` files. Seeds may come in any order.
        confidence: confidence level of the intervals.

    Returns:
        Rows with ``task``, ``metric``, ``tokens``, the ``means`` and the number of ``seeds`` by data set, and
        ``against_first``. For every data set but the first, that holds its ``difference`` from the first, an
        ``interval`` (None without a second seed), and which one is ``ahead`` (None if not significant).
        Results without token counts are compared by step, and their rows have ``step`` in place of
        ``tokens``.

    Raises:
        IdentityError: the results come from different items or prompts.
        InputError: the data sets share no token count.
    """
    all_results = [result for group in results.values() for result in group]
    check_comparable(all_results)

    # A point in training is a token count, or a step if some result has no token count.
    has_tokens = all(result["model"].get("consumed_tokens") for result in all_results)
    unit = "tokens" if has_tokens else "step"
    point_key = "consumed_tokens" if has_tokens else "step"
    runs_by_variant = {variant: _by_seed(group, point_key) for variant, group in results.items()}
    points_by_variant = {
        variant: {point for run_results in runs.values() for point in run_results}
        for variant, runs in runs_by_variant.items()
    }
    shared_points = sorted(set.intersection(*points_by_variant.values()))
    if not shared_points:
        listings = [
            f"{variant}: {', '.join(map(str, sorted(points)))}"
            for variant, points in points_by_variant.items()
        ]
        raise InputError(
            f"the data sets have no checkpoints at the same point in training ({unit})",
            where="variants",
            got="; ".join(listings),
            fix="evaluate checkpoints that were trained on equally many tokens",
        )

    rows = []
    for (benchmark, metric), (curves, _) in curves_of(runs_by_variant).items():
        if len(curves) != len(results):  # some data set lacks this score
            continue
        for point, row in _compare_curves(curves, shared_points, metric in LOWER_IS_BETTER, confidence):
            rows.append({"task": benchmark, "metric": metric, unit: point, **row})
    return rows


def _by_seed(results: Iterable[Results], key: str) -> dict[str, dict[int, Results]]:
    """Group results by seed, and then by token count or step.

    Results do not name their seed, so the n-th result at the same point counts as seed n.
    """
    seeds: dict[str, dict[int, Results]] = {}
    num_results_at = Counter[int]()
    for result in results:
        point = int(result["model"][key] or 0)
        seeds.setdefault(str(num_results_at[point]), {})[point] = result
        num_results_at[point] += 1
    return seeds


def _compare_curves(
    curves: Curves, points: Iterable[int], lower_is_better: bool, confidence: float
) -> Iterator[tuple[int, Row]]:
    """Yield (token count or step, row) for one score, at each point where all data sets have it."""
    noise = noise_of(curves)
    degrees_of_freedom = sum(len(seeds) - 1 for seeds in curves.values())
    # The half-width of a confidence interval for one run's score. None if no noise could be measured.
    single_run_margin = noise * t_critical_value(confidence, degrees_of_freedom) if noise else None
    for point in points:
        scores_by_variant = {
            variant: [curve[point] for curve in seeds.values() if point in curve]
            for variant, seeds in curves.items()
        }
        if not all(scores_by_variant.values()):
            continue
        means = {variant: statistics.fmean(scores) for variant, scores in scores_by_variant.items()}
        num_seeds = {variant: len(scores) for variant, scores in scores_by_variant.items()}

        baseline, *other_variants = scores_by_variant
        against_baseline = {}
        for variant in other_variants:
            difference = means[variant] - means[baseline]
            entry: dict[str, Any] = {"difference": difference, "interval": None, "ahead": None}
            against_baseline[variant] = entry
            if single_run_margin is None:
                continue
            margin = single_run_margin * math.sqrt(1 / num_seeds[baseline] + 1 / num_seeds[variant])
            entry["interval"] = [difference - margin, difference + margin]
            is_variant_better = (difference > 0) != lower_is_better
            if abs(difference) > margin:
                entry["ahead"] = variant if is_variant_better else baseline
        yield point, {"means": means, "seeds": num_seeds, "against_first": against_baseline}


def headline_metrics(result: Results) -> Iterator[tuple[str, str]]:
    """Yield the (benchmark, metric) pairs to report: each primary metric, and bits per byte."""
    for name in benchmarks_of(result):
        entry = {**result["tasks"], **result["groups"]}[name]
        # A group has no primary metric of its own, so use that of its first member.
        first_task = result["tasks"][entry["members"][0]] if "members" in entry else entry
        for metric in (first_task.get("metric"), "bits_per_byte"):
            if metric in entry["metrics"]:
                yield name, metric


def draw(rows: Sequence[Row], shown: Iterable[tuple[str, str]], report: Report) -> None:
    """Add tables of the final scores and plots of their curves to the report.

    ``shown`` lists the (benchmark, metric) pairs. Each data set is compared with the first.
    """
    unit = "tokens" if "tokens" in rows[0] else "step"
    by_score: dict[tuple[str, str], list[Row]] = {}
    for row in rows:
        by_score.setdefault((row["task"], row["metric"]), []).append(row)
    # Each curve has the rows of one score, in the order of training. The tables show its last row.
    curves = [by_score[score] for score in shown if score in by_score]
    baseline, *other_variants = rows[0]["means"]
    for other in other_variants:
        num_ahead = Counter(curve[-1]["against_first"][other]["ahead"] for curve in curves)
        report.table(
            f"{other} compared with {baseline} at {rows[-1][unit]:,} {unit}: ahead in {num_ahead[other]}, "
            f"behind in {num_ahead[baseline]}, no significant difference in {num_ahead[None]}",
            columns=["benchmark", "metric", baseline, other, "difference", "interval", "ahead"],
            rows=[_cells(curve[-1], baseline, other) for curve in curves],
        )
    for curve in curves:
        if len(curve) > 1:
            title = f"{curve[0]['task']}, {curve[0]['metric'].replace('_', ' ')}"
            lines = {
                name: [[row[unit], row["means"][name]] for row in curve]
                for name in (baseline, *other_variants)
            }
            report.series(title, x_label=unit, y_label=title, lines=lines)


def _cells(row: Row, first: str, other: str) -> list[Any]:
    versus = row["against_first"][other]
    bounds = versus["interval"]
    return [
        row["task"],
        row["metric"].replace("_", " "),
        round(row["means"][first], 4),
        round(row["means"][other], 4),
        f"{versus['difference']:+.4f}",
        "one seed" if bounds is None else " to ".join(f"{end:+.4f}" for end in bounds),
        versus["ahead"] or "–",
    ]
