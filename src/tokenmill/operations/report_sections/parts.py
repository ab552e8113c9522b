"""Small elements that the sections of a report share."""

from collections.abc import Mapping, Sequence
from html import escape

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
