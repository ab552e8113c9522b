"""The list of all runs, sorted and searched."""

import statistics
from collections.abc import Callable, Mapping, Sequence
from typing import Any

from tokenmill.html import units
from tokenmill.html.markup import Html, join, link, note, pill, table, tag
from tokenmill.html.page import meter
from tokenmill.operations.runs.listing import RunSummary
from tokenmill.ui.catalog import RunCatalog
from tokenmill.ui.pagination import paginate
from tokenmill.ui.query import Query
from tokenmill.ui.run_facts import RunFacts, find_differences

__all__: list[str] = []

_PAGE_SIZE = 200
_MAX_MESSAGE = 140
_MAX_SCORES = 3
_MAX_OPTIONS = 4
_MAX_KEY = 24
_MAX_VALUE = 28
_OPTIONS = "options that differ"
_SIZE = "on disk"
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
_FACT_COLUMNS: dict[str, Callable[[RunFacts], Any]] = {
    "held-out loss": lambda facts: facts.heldout_loss,
    "verdict": lambda facts: tuple(facts.verdict) or None,
    "scores": lambda facts: statistics.fmean(facts.scores.values()) if facts.scores else None,
    "base model": lambda facts: facts.base_model.casefold() or None,
    "parameters": lambda facts: facts.num_parameters,
}
"""The same for the columns that are shown only if a run of the page has them."""


def render(catalog: RunCatalog, query: Query) -> list[Html]:
    """Return the heading, the search field and the table."""
    summaries = catalog.summaries()
    words = query.text("search").casefold().split()
    found = {
        name: run
        for name, run in summaries.items()
        if all(word in f"{name} {run.recipe} {run.state}".casefold() for word in words)
    }
    sortable = [*_COLUMNS, *_FACT_COLUMNS]
    order = query.choice("sort", dict.fromkeys(["-started", *sortable, *(f"-{name}" for name in sortable)]))
    names, pages = paginate(_sort(catalog, found, order), query, _PAGE_SIZE)
    listed = _table(catalog, {name: found[name] for name in names}, order, query)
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


def _table(catalog: RunCatalog, runs: Mapping[str, RunSummary], order: str, query: Query) -> Html:
    facts = {name: catalog.facts(run) for name, run in runs.items()}
    differences = {
        recipe: find_differences([facts[name] for name, run in runs.items() if run.recipe == recipe])
        for recipe in {run.recipe for run in runs.values()}
    }
    cells = {
        name: _cells(name, run, facts[name]) | _fact_cells(name, facts[name], differences[run.recipe])
        for name, run in runs.items()
    }
    sizes = catalog.sizes(run.url for run in runs.values())
    for name, run in runs.items():
        cells[name][_SIZE] = sizes[run.url].describe() if run.url in sizes else ""
    unsorted = (_OPTIONS, _SIZE)
    further = [column for column in (*_FACT_COLUMNS, *unsorted) if any(row[column] for row in cells.values())]
    *first, usage, started = _COLUMNS
    if not any(row["ETA"] for row in cells.values()):
        first.remove("ETA")
    columns = [*first, *further, usage, started]
    heads = ["", *(column if column in unsorted else _heading(column, order, query) for column in columns)]
    return table(heads, ([row[""], *(row[column] for column in columns)] for row in cells.values()), "runs")


def _sort(catalog: RunCatalog, runs: Mapping[str, RunSummary], order: str) -> list[str]:
    column = order.removeprefix("-")
    if column in _COLUMNS:
        values = {name: _COLUMNS[column](run) for name, run in runs.items()}
    else:
        values = {name: _FACT_COLUMNS[column](catalog.facts(run)) for name, run in runs.items()}
    known = [name for name, value in values.items() if value is not None]
    known.sort(key=lambda name: values[name], reverse=order.startswith("-"))
    return known + [name for name, value in values.items() if value is None]


def _heading(column: str, order: str, query: Query) -> Html:
    arrow = {column: " ↑", f"-{column}": " ↓"}.get(order, "")
    return link(column + arrow, query.address(sort=f"-{column}" if order == column else column, page=""))


def _cells(name: str, run: RunSummary, facts: RunFacts) -> dict[str, object]:
    message = (run.problem or run.message or facts.problem).partition("\n")[0][:_MAX_MESSAGE]
    progress = meter(run.progress, 1.0, "c0", f"{run.jobs_complete} of {run.num_jobs} jobs")
    return {
        "": tag("input", type="checkbox", name="pick", value=name, aria_label=f"compare {name}"),
        "run": join(link(tag("b", name), Query().address(run=name)), note(run.recipe)),
        "state": pill(run.state),
        "progress": join(progress, note(message) if message else ""),
        "ETA": tag("span.eta", time_left(run)) if time_left(run) else "",
        "loss": tag("span.loss", run.loss_label) if run.loss_label and run.reward is None else run.loss_label,
        "cost": cost(run),
        "started": units.moment(run.created),
    }


def _fact_cells(name: str, facts: RunFacts, differing: Sequence[tuple[str, str]]) -> dict[str, object]:
    scores = [
        tag("div.score", benchmark, " ", tag("span", text)) for benchmark, text in facts.score_texts.items()
    ]
    scored_by = note(facts.scored_by) if facts.scored_by else ""
    options = [
        _format_option(group, key, facts.options[group][key])
        for group, key in differing
        if key in facts.options.get(group, ())
    ]
    size = facts.num_parameters
    return {
        "held-out loss": ""
        if facts.heldout_loss is None
        else tag("span.heldout", f"{facts.heldout_loss:.4g}"),
        "verdict": join(
            *(tag("div.verdict", words) for words in facts.verdict),
            note(facts.verdict_of) if facts.verdict_of else "",
        ),
        "scores": join(_list_first(scores, _MAX_SCORES, name, "scores"), scored_by),
        "base model": _format_model(facts.base_model) if facts.base_model else "",
        "parameters": tag("span.parameters", units.si(size)) if size else "",
        _OPTIONS: _list_first(options, _MAX_OPTIONS, name, "options"),
    }


def _format_model(name: str) -> Html:
    """Return a model's name, whose line may break after its owner."""
    return tag("div.model", Html(join(name).replace("/", "/<wbr>")))


def _format_option(group: str, key: str, value: str) -> Html:
    """Return an option's key and value, or the ends of long ones; the tooltip has both in full."""
    short = value if len(value) <= _MAX_VALUE else f"…{value[-_MAX_VALUE:]}"
    label = key if len(key) <= _MAX_KEY else key.rpartition(".")[2]
    return tag("div.option", tag("code", label), f" {short}", title=f"{group}.{key}={value}")


def _list_first(lines: Sequence[Html], limit: int, run: str, view: str) -> Html:
    """Return the first lines, and a link to the view that has all."""
    more = link(f"{len(lines) - limit:,} more", Query().address(run=run, view=view))
    return join(*lines[:limit], more if lines[limit:] else "")
