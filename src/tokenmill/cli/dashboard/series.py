"""Compute the points of one training job for the UI's charts.

``dashboard.charts`` calls this module. The curves are downsampled within the range that is shown, by
splitting it into *buckets* and keeping only a few points of each.
"""

import math
from collections.abc import Collection
from dataclasses import dataclass, replace
from typing import Any

import numpy as np
from numpy.typing import NDArray

from tokenmill.cli.dashboard.query import Query
from tokenmill.config.values import check_range
from tokenmill.operations.curves.downsampling import choose_points, moving_average
from tokenmill.operations.curves.figures import choose_charts
from tokenmill.operations.curves.history import Curves
from tokenmill.operations.curves.labels import HELDOUT_PREFIX, is_task_metric

AXIS_COLUMNS = {"step": "step", "tokens": "consumed_tokens", "time": "time"}
MAX_SMOOTHING = 10
"""Maximum width of the moving average, in percent of the points that are shown."""
DEFAULT_SMOOTHING = 3
_MAX_BUCKETS = 500
"""Maximum buckets for one line, which is about the width of a chart in pixels."""
_MIN_BUCKETS = 100
_ALL_BUCKETS = 4000
"""Budget of buckets for all lines of a chart together, so that a large sweep is still drawn quickly."""


@dataclass(frozen=True, kw_only=True)
class SeriesOptions:
    """The options of a view that determine which points are drawn."""

    axis: str
    start: float
    end: float
    """End of the range on the x axis. Time is in seconds since the job's first step."""
    smoothing: float
    is_log_x: bool
    has_all_metrics: bool
    num_buckets: int


def read_options(query: Query, num_trainings: int) -> SeriesOptions:
    """Return the chart options in a view's query."""
    smoothing = query.number("smooth", DEFAULT_SMOOTHING)
    check_range({"smooth": smoothing}, at_least=0, at_most=MAX_SMOOTHING)
    return SeriesOptions(
        axis=query.choice("x", AXIS_COLUMNS),
        start=query.number("from", -math.inf),
        end=query.number("to", math.inf),
        smoothing=smoothing,
        is_log_x=bool(query.count("logx")),
        has_all_metrics=bool(query.count("all")),
        num_buckets=max(_MIN_BUCKETS, min(_MAX_BUCKETS, _ALL_BUCKETS // max(1, num_trainings))),
    )


def build_series(curves: Curves, options: SeriesOptions, kept_steps: Collection[int]) -> dict[str, Any]:
    """Return a job's ``lines`` by metric, its ``marks``, and the number of steps without an x value.

    A mark is an event on the x axis, such as a checkpoint. ``kept_steps`` are the steps whose checkpoints
    still exist.
    """
    steps = curves.column("step")
    x = curves.column(AXIS_COLUMNS[options.axis])
    has_x = np.isfinite(x)
    series = {"lines": {}, "marks": [], "num_unplaced": int((~has_x).sum())}
    if not has_x.any():
        return series
    origin = x[has_x.argmax()] if options.axis == "time" else 0.0  # time counts from the first timed step
    x -= origin
    spikes = {
        "x": curves.spikes(AXIS_COLUMNS[options.axis]) - origin,
        "step": curves.spikes("step"),
        "first_sample": curves.spikes("first_sample"),
    }

    # Build a line for each metric that is shown.
    lines = {}
    for chart in choose_charts(curves.metrics):
        if not (chart.is_main or options.has_all_metrics):
            continue
        line = _build_line(x, curves.column(chart.metric), steps, options)
        if not _needs_smoothing(chart.metric):
            line.pop("smooth", None)
        if chart.metric in ("loss", "gradient_norm"):
            spike_columns = spikes | {"y": curves.spikes(chart.metric)}
            is_in_range = (options.start <= spikes["x"]) & (spikes["x"] <= options.end)
            line["spikes"] = {name: values[is_in_range] for name, values in spike_columns.items()}
        lines[chart.metric] = line

    # Place the marks: by their own time on the time axis, and otherwise by interpolating from their step.
    marks = [
        replace(mark, kind="deleted checkpoint")
        if mark.kind == "checkpoint" and mark.step not in kept_steps
        else mark
        for mark in curves.marks()
    ]
    interpolated_xs = np.interp([mark.step for mark in marks], steps[has_x], x[has_x])
    shown_marks: list[dict[str, Any]] = []
    for mark, interpolated_x in zip(marks, interpolated_xs, strict=True):
        mark_x = mark.time - origin if options.axis == "time" else interpolated_x
        if options.start <= mark_x <= options.end:
            shown_marks.append({"kind": mark.kind, "step": mark.step, "x": mark_x})
    return series | {"lines": lines, "marks": shown_marks}


def _needs_smoothing(metric: str) -> bool:
    """Return False for the learning rate, which has no noise, and for held-out metrics, which are means."""
    is_heldout = metric.startswith(HELDOUT_PREFIX) or is_task_metric(metric)
    return metric != "learning_rate" and not is_heldout


def _build_line(
    x: NDArray[Any], y: NDArray[Any], steps: NDArray[Any], options: SeriesOptions
) -> dict[str, Any]:
    """Return the downsampled points of one metric in the shown range, with their moving average."""
    is_measured = np.isfinite(y) & np.isfinite(x)
    if not is_measured.all():
        x = x[is_measured]
        y = y[is_measured]
        steps = steps[is_measured]
    # One point beyond each end lets the line reach the chart's edges.
    first_index = max(0, int(np.searchsorted(x, options.start)) - 1)
    shown_values = y[first_index : np.searchsorted(x, options.end, side="right") + 1]
    indices = choose_points(shown_values, options.num_buckets)
    if options.is_log_x:
        # On a log axis every decade is equally wide, so the early decades need their own points.
        num_early_points = len(shown_values) // 10
        while num_early_points:
            indices = np.union1d(
                indices, choose_points(shown_values[:num_early_points], options.num_buckets // 4)
            )
            num_early_points //= 10
    indices += first_index
    line = {"x": x[indices], "y": y[indices], "step": steps[indices]}
    if (window := round(len(shown_values) * options.smoothing / 100)) > 1:
        line["smooth"] = moving_average(y, indices, window).astype(np.float32)
    return line
