"""Small HTML elements that the sections of a report share."""

from collections.abc import Mapping, Sequence

from tokenmill.run_folder.reporting import units
from tokenmill.run_folder.reporting.markup import Html, join, tag

PASSING_STATES = ("waiting", "planned", "running")
"""States that may be out of date in a stored report, since a driver that is killed writes no new one."""


def tiles(figures: Sequence[tuple[str, str]]) -> Html:
    """Render a row of tiles with key numbers, each given as (value, label)."""
    cells = join(*(tag("div", tag("b", value), tag("span", label)) for value, label in figures))
    return tag("div.tiles", cells) if cells else Html()


def fact_list(facts: Mapping[str, str]) -> Html:
    """Render a definition list of names and values, leaving out empty values."""
    rows = (join(tag("dt", key), tag("dd", value)) for key, value in facts.items() if value)
    return tag("dl.facts", *rows)


def pill(state: str, reported: float) -> Html:
    """Render the badge of a state. A state that may have changed since the report is shown with its time."""
    text = f"was {state} at {units.moment(reported)}" if state in PASSING_STATES else state
    return tag(f"span.pill.{state}", text)


def segment(colour: str, part: float, whole: float) -> Html:
    """Render one coloured segment of a horizontal bar. ``colour`` is a CSS class."""
    share = 100 * max(0.0, part) / whole if whole else 0
    return tag(f"i.{colour}", style=f"width:{share:.2f}%") if share else Html()


def preformatted(text: str) -> Html:
    """Render a text with its line breaks preserved."""
    return tag("pre", text)
