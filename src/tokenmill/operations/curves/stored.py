"""The plots of a report's job: its ``curves``, and the ``figures`` of an earlier or a custom trainer."""

from collections.abc import Mapping
from typing import Any

from tokenmill.operations.curves.labels import current_title

__all__: list[str] = []


def is_curve(job: Mapping[str, Any], figure: Mapping[str, Any]) -> bool:
    """Return whether a figure of a job plots something over the steps of a training."""
    is_training = job.get("training") or job.get("curves") or job.get("layout") == "gang"
    return bool(is_training and figure["kind"] == "series" and figure["x_label"] == "step")


def training_curves(job: Mapping[str, Any]) -> list[Mapping[str, Any]]:
    """Return the plots of a training, from every step if these were recorded.

    Stored plots have only logged steps, or means, in which a spike is lost. They still give the held-out
    lines, since the rows of earlier releases lack the point before the first step.
    """
    stored = {figure["title"]: figure for figure in job["figures"] if is_curve(job, figure)}
    figures: list[Mapping[str, Any]] = []
    for figure in job.get("curves", ()):
        same = stored.get(figure["title"], figure)
        heldout = {label: line for label, line in same["lines"].items() if label.startswith("held out")}
        figures.append({**figure, "lines": figure["lines"] | heldout})
    return figures or list(stored.values())


def other_curves(job: Mapping[str, Any]) -> list[Mapping[str, Any]]:
    """Return the stored plots over steps that show something else than ``training_curves``."""
    drawn = {current_title(figure["title"]) for figure in training_curves(job)}
    stored = [figure for figure in job["figures"] if is_curve(job, figure)]
    return [figure for figure in stored if current_title(figure["title"]) not in drawn]
