"""Small elements that the sections of a report share."""

from collections.abc import Mapping, Sequence
from html import escape
from typing import Any

from tokenmill.html import units

__all__ = ["PASSING_STATES", "fact_list", "pill", "tiles"]

PASSING_STATES = ("waiting", "planned", "running")
"""States that may end without a new report, since a driver that is killed writes none."""


def tiles(figures: Sequence[tuple[str, str]]) -> str:
    """Return a row of key figures, each given as value and label."""
    cells = "".join(
        f"<div><b>{escape(value)}</b><span>{escape(label)}</span></div>" for value, label in figures
    )
    return f'<div class="tiles">{cells}</div>' if cells else ""


def is_curve(job: Mapping[str, Any], figure: Mapping[str, Any]) -> bool:
    """Return whether a figure of a job plots something over the steps of a training."""
    is_training = job.get("training") or job.get("layout") == "gang"
    return bool(is_training and figure["kind"] == "series" and figure["x_label"] == "step")


def training_curves(job: Mapping[str, Any]) -> list[Mapping[str, Any]]:
    """Return the plots of a training, from every step if these were recorded.

    The job's own plots have only logged steps, or means, in which a spike is lost. They still give the units
    and the held-out lines, which may begin before the first step.
    """
    own = {figure["title"]: figure for figure in job["figures"] if is_curve(job, figure)}
    figures: list[Mapping[str, Any]] = []
    for figure in job.get("curves", ()):
        same = own.get(figure["title"], figure)
        heldout = {label: line for label, line in same["lines"].items() if label.startswith("held out")}
        figures.append({**figure, "y_label": same["y_label"], "lines": figure["lines"] | heldout})
    return figures or list(own.values())


def fact_list(facts: Mapping[str, str]) -> str:
    """Return a list of names and values, without the empty ones."""
    rows = (f"<dt>{escape(key)}</dt><dd>{escape(value)}</dd>" for key, value in facts.items() if value)
    return f'<dl class="facts">{"".join(rows)}</dl>'


def pill(state: str, reported: float) -> str:
    """Return the badge of a state; one that may have ended since the report names its time."""
    text = f"was {state} at {units.moment(reported)}" if state in PASSING_STATES else state
    return f'<span class="pill {escape(state)}">{escape(text)}</span>'


def segment(colour: str, part: float, whole: float) -> str:
    """Return a part of a meter; ``colour`` is a CSS class."""
    share = 100 * max(0.0, part) / whole if whole else 0
    return f'<i class="{colour}" style="width:{share:.2f}%"></i>' if share else ""


def preformatted(text: str) -> str:
    """Return a block that keeps the lines of a text."""
    return f"<pre>{escape(text)}</pre>"
