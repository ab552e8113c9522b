"""The list of all runs, sorted and searched."""

from collections.abc import Callable, Mapping
from typing import Any

from tokenmill.html import units
from tokenmill.html.markup import Html, join, link, note, pill, table, tag
from tokenmill.html.page import meter
from tokenmill.operations.runs.listing import RunSummary
from tokenmill.ui.catalog import RunCatalog
from tokenmill.ui.pagination import paginate
from tokenmill.ui.query import Query

__all__: list[str] = []

_PAGE_SIZE = 200
_MAX_MESSAGE = 140
_COLUMNS: dict[str, Callable[[RunSummary], Any]] = {
    "run": lambda run: run.url.casefold(),
    "state": lambda run: run.state,
    "progress": lambda run: run.progress,
    "ETA": lambda run: run.left_seconds,
    "loss": lambda run: run.loss if run.reward is None else None,
    "cost": lambda run: (run.cost or 0.0, run.gpu_hours, run.core_hours),
    "started": lambda run: run.created,
}
"""A column -> the value by which it sorts; None comes last in either direction."""


def render(catalog: RunCatalog, query: Query) -> list[Html]:
    """Return the heading, the search field and the table."""
    summaries = catalog.summaries()
    words = query.text("search").casefold().split()
    found = {
        name: run
        for name, run in summaries.items()
        if all(word in f"{name} {run.recipe} {run.state}".casefold() for word in words)
    }
    order = query.choice("sort", dict.fromkeys(["-started", *_COLUMNS, *(f"-{name}" for name in _COLUMNS)]))
    names, pages = paginate(_sort(found, order), query, _PAGE_SIZE)
    columns = ["", *(_heading(name, order, query) for name in _COLUMNS)]
    listed = table(columns, (_row(name, found[name]) for name in names), "runs")
    if not found:
        listed = note("No run matches." if summaries else "There is no run yet; a new one will appear here.")
    hint = "Search by name, recipe or state"
    search = tag("input", type="search", name="search", placeholder=hint, aria_label=hint)
    picked = query.values("pick")
    compare = tag("a.button", f"Compare {len(picked)} runs", href=Query().address(run=picked))
    return [
        join(tag("h1", "Runs"), note(f"{len(summaries):,} in {', '.join(catalog.folders)}")),
        tag("div.controls", search),
        tag("div.controls", compare if picked[1:] else note("Tick two or more runs to compare them.")),
        tag("section", listed, pages),
    ]


def time_left(run: RunSummary) -> str:
    """Return a run's ETA; empty if it is unknown."""
    if run.left_seconds is None:
        return ""
    return ("at least " if run.is_lower_bound else "") + units.rough_duration(run.left_seconds)


def cost(run: RunSummary) -> str:
    """Return the hours that a run has used, and their price if its site has prices."""
    unit = "GPU-hours" if run.gpu_hours else "core-hours"
    hours = f"{units.hours(run.gpu_hours or run.core_hours)} {unit}"
    return f"{units.price(run.cost)} for {hours}" if run.cost else hours


def _sort(runs: Mapping[str, RunSummary], order: str) -> list[str]:
    values = {name: _COLUMNS[order.removeprefix("-")](run) for name, run in runs.items()}
    known = [name for name, value in values.items() if value is not None]
    known.sort(key=lambda name: values[name], reverse=order.startswith("-"))
    return known + [name for name, value in values.items() if value is None]


def _heading(column: str, order: str, query: Query) -> Html:
    arrow = {column: " ↑", f"-{column}": " ↓"}.get(order, "")
    return link(column + arrow, query.address(sort=f"-{column}" if order == column else column, page=""))


def _row(name: str, run: RunSummary) -> list[object]:
    message = (run.problem or run.message).partition("\n")[0][:_MAX_MESSAGE]
    progress = meter(run.progress, 1.0, "c0", f"{run.jobs_complete} of {run.num_jobs} jobs")
    return [
        tag("input", type="checkbox", name="pick", value=name, aria_label=f"compare {name}"),
        join(link(tag("b", name), Query().address(run=name)), note(run.recipe)),
        pill(run.state),
        join(progress, note(message) if message else ""),
        time_left(run),
        tag("span.loss", run.loss_label) if run.loss_label and run.reward is None else run.loss_label,
        cost(run),
        units.moment(run.created),
    ]
