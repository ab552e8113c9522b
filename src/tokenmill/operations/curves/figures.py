"""Choose and order the charts of a training job, and turn its curves into report figures.

The report, the web UI and ``Run.plot`` share these choices.
"""

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

import numpy as np

from tokenmill.operations.curves.downsampling import choose_points
from tokenmill.operations.curves.history import Curves
from tokenmill.operations.curves.labels import (
    HELDOUT_PREFIX,
    LABELS,
    PRETRAINING_LOSS_UNIT,
    base_metric,
    find_title,
    is_task_metric,
    place_heldout,
)
from tokenmill.run_folder.reporting.telemetry import Report

_NUM_REPORT_BUCKETS = 200


@dataclass(frozen=True)
class Chart:
    """The chart of a metric."""

    metric: str
    title: str
    is_main: bool
    """Whether the chart is shown by default."""


def choose_charts(metrics: Sequence[str]) -> list[Chart]:
    """Return a chart for each metric, the most important first.

    A metric with a slash in its name is user-defined: a named held-out set, a custom loss or a callback's
    metric.

    >>> [chart.title for chart in choose_charts(["num_valid", "mfu", "heldout_loss/code", "loss"])]
    ['Loss', 'Held-out loss: code', 'MFU', 'num_valid']
    """
    return [
        Chart(metric, find_title(metric), is_main=base_metric(metric) in LABELS or "/" in metric)
        for metric in sorted(metrics, key=_rank)
    ]


def _rank(metric: str) -> tuple[float, bool, str]:
    """Return the sort key of a metric's chart: the order of ``LABELS``, then custom metrics, then others."""
    base = base_metric(metric)
    if is_task_metric(metric):  # task scores come right after the loss
        return list(LABELS).index("loss") + 0.5, False, metric
    if base in LABELS:
        return list(LABELS).index(base), metric.startswith(HELDOUT_PREFIX), metric
    return len(LABELS), "/" not in metric, metric


def find_unit(curves: Curves, metric: str) -> str:
    """Return the label of a metric's y axis."""
    if is_task_metric(metric):
        return metric.rpartition("/")[2]
    if "/" in metric and not metric.startswith(HELDOUT_PREFIX):  # a user's own term has no known unit
        return metric.partition("/")[2]
    base = base_metric(metric)
    # Only pretraining counts consumed tokens. Alignment jobs do not.
    if base == "loss" and np.isfinite(curves.column("consumed_tokens")).any():
        return PRETRAINING_LOSS_UNIT
    if base in LABELS:
        return LABELS[base].unit
    return metric.rpartition("/")[2].replace("_", " ")


def figures_so_far(curves: Curves) -> list[dict[str, Any]]:
    """Return the main charts as report figures, each held-out curve in the chart of its training curve."""
    report = Report()
    for chart in choose_charts(curves.metrics):
        is_heldout = chart.metric.startswith(HELDOUT_PREFIX)
        is_in_training_chart = is_heldout and place_heldout(chart.metric)[0] in curves.metrics
        if not chart.is_main or is_in_training_chart:
            continue
        is_validation = is_heldout or is_task_metric(chart.metric)
        lines = {"held out" if is_validation else "training": line_points(curves, chart.metric)}
        # Add the held-out curves that belong to this chart.
        for metric in curves.metrics:
            chart_metric, label = place_heldout(metric)
            if metric.startswith(HELDOUT_PREFIX) and chart_metric == chart.metric:
                lines[label] = line_points(curves, metric)
        if nonempty_lines := {label: line for label, line in lines.items() if line}:
            unit = find_unit(curves, chart.metric)
            report.series(chart.title, x_label="step", y_label=unit, lines=nonempty_lines)
    return report.figures


def line_points(curves: Curves, metric: str) -> list[list[float]]:
    """Return the [step, value] points of a metric's finite values, downsampled if there are many."""
    values = curves.column(metric)
    finite = np.flatnonzero(np.isfinite(values))
    chosen = finite[choose_points(values[finite], _NUM_REPORT_BUCKETS)]
    # Keep one value per step. An attempt that starts at the same step as the previous attempt repeats the
    # measurements made before the first step.
    by_step = dict(zip(curves.column("step")[chosen], values[chosen], strict=True))
    return [[int(step), float(value)] for step, value in by_step.items()]
