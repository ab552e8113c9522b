"""Draw the curves of several training jobs in one SVG image, for ``Run.plot``."""

import logging
import math
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any

import numpy as np

from tokenmill.config.values import unknown
from tokenmill.errors import InputError
from tokenmill.operations.curves.curve_files import AXES
from tokenmill.operations.curves.figures import find_unit, line_points
from tokenmill.operations.curves.history import Curves
from tokenmill.operations.curves.reading import CurveReader
from tokenmill.run_folder.ledger import JobFolder
from tokenmill.run_folder.reporting.svg import plot_file

_LOSSES = ("loss", "heldout_loss")
_log = logging.getLogger("tokenmill")


def draw_metrics(
    folders: Mapping[str, JobFolder],
    metrics: Sequence[str],
    run_url: str,
    job: str,
    read_rows: Callable[[], Iterable[Mapping[str, Any]]],
) -> str:
    """Return an SVG document with a line for each job and metric.

    Args:
        folders: the folder of each training job, by name.
        metrics: the metrics to draw. If empty, the training and held-out losses are drawn.
        run_url: the run's folder, for error messages.
        job: the job that the user has named, if any, for error messages.
        read_rows: returns the logged steps with their ``job``. They supply the columns that the curves
            lack, such as ``seq_len``.

    Raises:
        ConfigError: no job has one of the metrics.
        InputError: nothing is logged yet.
    """
    curves_by_job = {job_name: _read_curves(folder) for job_name, folder in folders.items()}
    known_metrics = {metric for curves in curves_by_job.values() for metric in _list_measured(curves)}
    # Read the logged steps only if the curves lack a requested metric.
    logged_points = {} if known_metrics.issuperset(metrics) else _collect_columns(read_rows())
    known_metrics.update(metric for job_name, metric in logged_points if job_name in curves_by_job)
    if not known_metrics:
        raise InputError(
            "no metrics have been logged yet",
            where=f"{run_url}, job {job}" if job else run_url,
            expected="a training job that has completed a step",
            fix=f"tokenmill status {run_url}",
        )
    drawn_metrics = metrics or [metric for metric in _LOSSES if metric in known_metrics] or _LOSSES[:1]
    lines = {}
    units = []
    for metric in drawn_metrics:
        if metric not in known_metrics:
            raise unknown("metric", str(metric), sorted(known_metrics), run_url)
        for job_name, curves in curves_by_job.items():
            if points := line_points(curves, metric) or logged_points.get((job_name, metric)):
                lines[f"{job_name}: {metric}"] = points
                units.append(find_unit(curves, metric))
    return plot_file("step", ", ".join(dict.fromkeys(units)), lines)


def _read_curves(folder: JobFolder) -> Curves:
    reader = CurveReader(folder)
    curves = reader.poll()
    for problem in reader.problems.values():
        _log.warning("%s", problem)
    return curves


def _list_measured(curves: Curves) -> list[str]:
    """Return the axes and metrics that have a finite value."""
    return [name for name in (*AXES, *curves.metrics) if np.isfinite(curves.column(name)).any()]


def _collect_columns(rows: Iterable[Mapping[str, Any]]) -> dict[tuple[str, str], list[list[float]]]:
    """Return the finite points of logged steps, by job and column."""
    points: dict[tuple[str, str], list[list[float]]] = {}
    for row in rows:
        for name, value in row.items():
            if "step" in row and isinstance(value, int | float) and math.isfinite(value):
                points.setdefault((row["job"], name), []).append([row["step"], value])
    return points
