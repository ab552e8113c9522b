"""The charts of a training: their titles and order, and their figures for the report."""

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

import numpy as np

from tokenmill.operations.curves.downsampling import choose_points
from tokenmill.operations.curves.history import Curves
from tokenmill.telemetry import Report

__all__ = ["Chart", "choose_charts", "figures_so_far"]

_MAIN_TITLES = {
    "reward": "Reward",
    "heldout_reward": "Held-out reward",
    "loss": "Loss",
    "heldout_loss": "Held-out loss",
    "accuracy": "Preference accuracy",
    "margin": "Reward margin",
    "kl": "KL to the reference",
    "learning_rate": "Learning rate",
    "gradient_norm": "Gradient norm",
    "tokens_per_second": "Tokens per second",
    "mfu": "MFU",
}
_NUM_REPORT_BUCKETS = 200


@dataclass(frozen=True)
class Chart:
    """The chart of a metric."""

    metric: str
    title: str
    is_main: bool
    """Whether it is shown without being asked for."""


def choose_charts(metrics: Sequence[str]) -> list[Chart]:
    """Return a chart for each metric, the most important first.

    A name with a slash is the user's own: a named held-out set, a custom loss or a callback's metric.

    >>> [chart.title for chart in choose_charts(["num_valid", "mfu", "heldout_loss/code", "loss"])]
    ['Loss', 'Held-out loss: code', 'MFU', 'num_valid']
    """
    order = list(_MAIN_TITLES)
    charts = []
    for metric in metrics:
        group, slash, name = metric.partition("/")
        if group in _MAIN_TITLES:
            title = f"{_MAIN_TITLES[group]}: {name}" if slash else _MAIN_TITLES[group]
            charts.append(((order.index(group), metric), Chart(metric, title, is_main=True)))
        else:
            place = len(order) if slash else len(order) + 1
            charts.append(((place, metric), Chart(metric, metric, is_main=bool(slash))))
    return [chart for _, chart in sorted(charts, key=lambda pair: pair[0])]


def figures_so_far(curves: Curves) -> list[dict[str, Any]]:
    """Return the main charts as figures of a report, with each held-out curve beside the training's."""
    report = Report()
    for chart in choose_charts(curves.metrics):
        if not chart.is_main or chart.metric.startswith("heldout_"):
            continue
        lines = {"training": _points(curves, chart.metric)}
        for metric in curves.metrics:
            group, _, name = metric.partition("/")
            if group == f"heldout_{chart.metric}":
                lines[f"held out: {name}" if name else "held out"] = _points(curves, metric)
        if drawn := {label: line for label, line in lines.items() if line}:
            report.series(chart.title, x_label="step", y_label=chart.metric.replace("_", " "), lines=drawn)
    return report.figures


def _points(curves: Curves, metric: str) -> list[list[float]]:
    values = curves.column(metric)
    finite = np.flatnonzero(np.isfinite(values))
    chosen = finite[choose_points(values[finite], _NUM_REPORT_BUCKETS)]
    pairs = zip(curves.column("step")[chosen], values[chosen], strict=True)
    return [[int(step), float(value)] for step, value in pairs]
