"""Small elements that the sections of a report share."""

from collections.abc import Mapping, Sequence

from tokenmill.html import units
from tokenmill.html.markup import Html, join, tag

__all__ = ["PASSING_STATES", "fact_list", "pill", "tiles"]

PASSING_STATES = ("waiting", "planned", "running")
"""States that may end without a new report, since a driver that is killed writes none."""


def tiles(figures: Sequence[tuple[str, str]]) -> Html:
    """Return a row of key figures, each given as value and label."""
    cells = join(*(tag("div", tag("b", value), tag("span", label)) for value, label in figures))
    return tag("div.tiles", cells) if cells else Html()


def fact_list(facts: Mapping[str, str]) -> Html:
    """Return a list of names and values, without the empty ones."""
    rows = (join(tag("dt", key), tag("dd", value)) for key, value in facts.items() if value)
    return tag("dl.facts", *rows)


def pill(state: str, reported: float) -> Html:
    """Return the badge of a state; one that may have ended since the report names its time."""
    text = f"was {state} at {units.moment(reported)}" if state in PASSING_STATES else state
    return tag(f"span.pill.{state}", text)


def segment(colour: str, part: float, whole: float) -> Html:
    """Return a part of a meter; ``colour`` is a CSS class."""
    share = 100 * max(0.0, part) / whole if whole else 0
    return tag(f"i.{colour}", style=f"width:{share:.2f}%") if share else Html()


def preformatted(text: str) -> Html:
    """Return a block that keeps the lines of a text."""
    return tag("pre", text)
