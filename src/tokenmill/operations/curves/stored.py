"""Merge the two sources of training plots in a job's report entry.

``curves`` are drawn from the job's curve files. ``figures`` are plots that the job has stored itself, as
custom trainers do. The report and the printed results use this module.
"""

from collections.abc import Mapping
from typing import Any

from tokenmill.operations.curves.labels import current_title


def is_curve(job: Mapping[str, Any], figure: Mapping[str, Any]) -> bool:
    """Return whether a job's figure is a plot over training steps."""
    is_training = job.get("training") or job.get("curves") or job.get("layout") == "gang"
    return bool(is_training and figure["kind"] == "series" and figure["x_label"] == "step")


def training_curves(job: Mapping[str, Any]) -> list[Mapping[str, Any]]:
    """Return the plots of a training job, preferring those that are drawn from every step.

    Stored plots have only logged steps or means, which hide spikes. They still supply the held-out lines,
    since curve files may lack the point before the first step.
    """
    stored = {figure["title"]: figure for figure in job["figures"] if is_curve(job, figure)}
    figures: list[Mapping[str, Any]] = []
    for figure in job.get("curves", ()):
        stored_version = stored.get(figure["title"], figure)
        heldout = {
            label: line for label, line in stored_version["lines"].items() if label.startswith("held out")
        }
        figures.append({**figure, "lines": figure["lines"] | heldout})
    return figures or list(stored.values())


def other_curves(job: Mapping[str, Any]) -> list[Mapping[str, Any]]:
    """Return a job's stored plots over steps that ``training_curves`` does not already show."""
    shown_titles = {current_title(figure["title"]) for figure in training_curves(job)}
    stored = [figure for figure in job["figures"] if is_curve(job, figure)]
    return [figure for figure in stored if current_title(figure["title"]) not in shown_titles]
