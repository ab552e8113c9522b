"""The start page of the web UI: a table of trained models, and below it a table of all other runs.

``dashboard.views.frame`` renders this page. The first table has one row for each trained model, with its
options and scores. Both tables can be searched, sorted and paged.
"""

from collections.abc import Mapping, Sequence
from dataclasses import replace

from tokenmill.cli.dashboard.catalog import RunCatalog
from tokenmill.cli.dashboard.pagination import paginate
from tokenmill.cli.dashboard.query import Query
from tokenmill.cli.dashboard.score_labels import format_value
from tokenmill.cli.dashboard.views.model_rows import ModelRow, build_model_rows
from tokenmill.cli.dashboard.views.option_columns import describe_shared, list_option_columns
from tokenmill.cli.dashboard.views.result_columns import (
    list_score_columns,
    list_training_columns,
    list_validation_columns,
)
from tokenmill.cli.dashboard.views.run_columns import (
    RunRow,
    build_run_row,
    list_leading_columns,
    list_usage_columns,
)
from tokenmill.cli.dashboard.views.sortable_table import TableColumn, render_table, sort_rows
from tokenmill.operations.runs.disk import DiskUse
from tokenmill.run_folder.reporting.markup import Html, join, link, note, tag
from tokenmill.run_folder.reporting.units import counted

_PAGE_SIZE = 200
_NUM_LEADING_OPTIONS = 5
"""The number of option columns before the scores. The rest follow them, to keep the scores on screen."""
_MAX_SCORES = 3
"""The most scores that a cell in the table of other runs lists one by one."""


def render(catalog: RunCatalog, query: Query) -> list[Html]:
    """Render the start page: the heading, the search field and the two tables."""
    summaries = catalog.summaries()
    all_models, all_others = _list_rows(catalog)
    words = query.text("search").casefold().split()
    models = [row for row in all_models if _matches(row, words)]
    others = [row for row in all_others if _matches(row, words)]

    # The columns keep a reference to `sizes`. It is filled after paging, so that disk usage is requested only
    # for the runs that are shown.
    sizes: dict[str, DiskUse] = {}
    model_columns = _list_model_columns(models, sizes)
    other_columns = _list_other_columns(others, sizes)
    order = query.text("sort")
    shown_models, model_pages = paginate(sort_rows(models, model_columns, order), query, _PAGE_SIZE)
    shown_others, other_pages = paginate(sort_rows(others, other_columns, order), query, _PAGE_SIZE, "others")
    sizes |= catalog.sizes(row.run.url for row in (*shown_models, *shown_others))

    tables = []
    if models:
        heading = _render_heading("h2", counted(len(models), "trained model"), describe_shared(models))
        table = render_table(shown_models, model_columns, query, "experiments")
        tables.append(tag("section.list", heading, table, model_pages))
    if others:
        heading = _render_heading("h2", counted(len(others), "other run" if all_models else "run"), "")
        table = render_table(shown_others, other_columns, query, "other-runs")
        tables.append(tag("section.list", heading, table, other_pages))
    keys = [column.key for column in model_columns] + [column.key for column in other_columns]
    if not tables:
        remark = "No run matches." if summaries else "There is no run yet; a new one will appear here."
        tables.append(tag("section", note(remark)))
    elif order and order.removeprefix("-") not in keys:  # a search may remove the column
        tables.append(note(f"These runs have no column {order.removeprefix('-')}, so the newest come first."))

    # Build the heading and the controls above the tables.
    folders = join(counted(len(summaries), "run"), " in ", tag("span.folders", ", ".join(catalog.folders)))
    hint = "Search by name, recipe or state"
    search = tag("input", type="search", name="search", placeholder=hint, aria_label=hint)
    picked = query.values("pick")
    compare = tag("a.button", f"Compare {len(picked)} runs", href=Query().address(run=picked))
    # The search field is a separate part of the page, so that it keeps the focus while the others update.
    return [
        _render_heading("h1", "Runs", folders),
        tag("div.controls.search", search),
        tag(
            "div.controls.compare",
            compare if len(picked) > 1 else note("Tick two or more runs to compare them."),
        ),
        *tables,
    ]


def _list_rows(catalog: RunCatalog) -> tuple[list[ModelRow], list[RunRow]]:
    """Return the rows of trained models and the rows of runs without a model, both newest first."""
    index = catalog.index_scores()
    models: list[ModelRow] = []
    others: list[RunRow] = []
    for name, run in sorted(catalog.summaries().items(), key=lambda item: -item[1].created):
        facts = catalog.facts(run)
        if facts.models:
            models += build_model_rows(name, run, facts, index)
        else:
            others.append(build_run_row(name, run, facts))
    return models, others


def _matches(row: RunRow, words: Sequence[str]) -> bool:
    text = f"{row.name} {row.run.recipe} {row.state}".casefold()
    return all(word in text for word in words)


def _render_heading(level: str, title: str, remark: str) -> Html:
    return tag("div.list-heading", tag(level, title), note(remark) if remark else "")


def _list_model_columns(
    rows: Sequence[ModelRow], sizes: Mapping[str, DiskUse]
) -> list[TableColumn[ModelRow]]:
    options = list_option_columns(rows)
    return [
        *list_leading_columns(rows),
        *options[:_NUM_LEADING_OPTIONS],
        *list_score_columns(rows),
        *list_validation_columns(rows),
        *list_training_columns(rows),
        *(replace(column, group="more options") for column in options[_NUM_LEADING_OPTIONS:]),
        *list_usage_columns(rows, sizes),
    ]


def _list_other_columns(rows: Sequence[RunRow], sizes: Mapping[str, DiskUse]) -> list[TableColumn[RunRow]]:
    columns = list_leading_columns(rows)
    columns.append(
        TableColumn(key="recipe", cell=lambda row: row.run.recipe, sort_value=lambda row: row.run.recipe)
    )
    if any(row.facts.results for row in rows):
        columns.append(TableColumn(key="scores", cell=_render_results))
    usage = list_usage_columns(rows, sizes)
    return [*columns, *(replace(column, group="") for column in usage)]


def _render_results(row: RunRow) -> Html:
    """Render the primary scores of an evaluation run, or a link to them if there are many."""
    scores = [(stored, score) for stored in row.facts.results for score in stored.scores if score.is_primary]
    if len(scores) > _MAX_SCORES:
        benchmarks = {score.measure.benchmark for _, score in scores}
        models = {stored.label for stored, _ in scores}
        subject = benchmarks.pop() if len(benchmarks) == 1 else counted(len(benchmarks), "benchmark")
        address = Query().address(run=row.run_name, view="scores")
        return link(f"{counted(len(models), 'model')} on {subject}", address)
    lines = []
    for stored, score in scores:
        value = format_value(score.value, in_percent=score.is_share)
        lines.append(tag("div", f"{stored.label} on {score.measure.benchmark}: {value}"))
    return join(*lines)
