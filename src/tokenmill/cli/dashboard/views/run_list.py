"""The start page of the web UI: tables of trained models, and below them a table of all other runs.

``dashboard.views.frame`` renders this page. Each trained model has a row with its options and scores.
Pretrained and fine-tuned models share few options and benchmarks, so each kind has a table of its own. All
tables can be searched, sorted and paged.
"""

import itertools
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
_MAX_LEADING_OPTIONS = 5
_MAX_LEADING_CHARACTERS = 60
"""The limits on the option columns before the scores. The rest follow them, to keep the scores on screen."""
_MODEL_NOUNS = {"training": "pretrained model", "alignment": "fine-tuned model"}
"""The name of a trained model, by the stage of its job."""
_MAX_SCORES = 3
"""The most scores that a cell in the table of other runs lists one by one."""


def render(catalog: RunCatalog, query: Query) -> list[Html]:
    """Render the start page: the heading, the search field and the tables."""
    summaries = catalog.summaries()
    all_models, all_others = _list_rows(catalog)
    words = query.text("search").casefold().split()
    models = [row for row in all_models if _matches(row, words)]
    others = [row for row in all_others if _matches(row, words)]

    # The columns keep a reference to `sizes`. It is filled after paging, so that disk usage is requested only
    # for the runs that are shown.
    sizes: dict[str, DiskUse] = {}
    groups: dict[str, list[ModelRow]] = {}
    for row in models:
        groups.setdefault(_name_group(row), []).append(row)
    model_columns = {noun: _list_model_columns(rows, sizes) for noun, rows in groups.items()}
    other_columns = _list_other_columns(others, sizes)
    order = query.text("sort")
    models = [row for noun, rows in groups.items() for row in sort_rows(rows, model_columns[noun], order)]
    shown_models, model_pages = paginate(models, query, _PAGE_SIZE)
    shown_others, other_pages = paginate(sort_rows(others, other_columns, order), query, _PAGE_SIZE, "others")
    sizes |= catalog.sizes(row.run.url for row in (*shown_models, *shown_others))

    tables = []
    for noun, shown in itertools.groupby(shown_models, key=_name_group):
        heading = _render_heading("h2", counted(len(groups[noun]), noun), describe_shared(groups[noun]))
        table = render_table(list(shown), model_columns[noun], query, "experiments")
        tables.append(tag("section.list", heading, table, model_pages))
    if others:
        heading = _render_heading("h2", counted(len(others), "other run" if all_models else "run"), "")
        table = render_table(shown_others, other_columns, query, "other-runs")
        tables.append(tag("section.list", heading, table, other_pages))
    keys = [column.key for columns in model_columns.values() for column in columns]
    keys += [column.key for column in other_columns]
    if not tables:
        remark = "No run matches." if summaries else "There is no run yet; a new one will appear here."
        tables.append(tag("section", note(remark)))
    elif order and order.removeprefix("-") not in keys:  # a search may remove the column
        tables.append(note(f"These runs have no column {order.removeprefix('-')}, so the newest come first."))

    return [*_render_controls(catalog, query), *tables]


def _render_controls(catalog: RunCatalog, query: Query) -> list[Html]:
    """Render the page's heading, the search field and the button that compares the ticked runs."""
    summaries = catalog.summaries()
    folders = join(counted(len(summaries), "run"), " in ", tag("span.folders", ", ".join(catalog.folders)))
    hint = "Search by name, method, model or state"
    search = tag("input", type="search", name="search", placeholder=hint, aria_label=hint)
    picked = [name for name in query.values("pick") if name in summaries]  # a ticked run may have been moved
    compare = tag("a.button", f"Compare {len(picked)} runs", href=Query().address(run=picked))
    # The search field is a separate part of the page, so that it keeps the focus while the others update.
    return [
        _render_heading("h1", "Runs", folders),
        tag("div.controls.search", search),
        tag(
            "div.controls.compare",
            compare if len(picked) > 1 else note("Tick two or more runs to compare them."),
        ),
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


def _name_group(row: ModelRow) -> str:
    return _MODEL_NOUNS.get(row.model.stage, "trained model")


def _matches(row: RunRow, words: Sequence[str]) -> bool:
    """Return whether each word occurs in a row's name, recipe or state, or in the facts about its models."""
    facts = [row.name, row.run.recipe, row.state]
    if isinstance(row, ModelRow):
        outline = row.model.outline
        # The folders of the data are left out, since they often contain the names of other runs.
        facts += [outline.method, outline.model, *(url.rpartition("/")[2] for url in outline.data)]
    else:
        facts += [stored.label for stored in row.facts.results]
    text = " ".join(facts).casefold()
    return all(word in text for word in words)


def _render_heading(level: str, title: str, remark: str) -> Html:
    return tag("div.list-heading", tag(level, title), note(remark) if remark else "")


def _list_model_columns(
    rows: Sequence[ModelRow], sizes: Mapping[str, DiskUse]
) -> list[TableColumn[ModelRow]]:
    options = list_option_columns(rows)
    widths = itertools.accumulate(column.num_characters for column in options[:_MAX_LEADING_OPTIONS])
    num_leading = max(1, sum(width <= _MAX_LEADING_CHARACTERS for width in widths))
    return [
        *list_leading_columns(rows),
        *options[:num_leading],
        *list_score_columns(rows),
        *list_validation_columns(rows),
        *list_training_columns(rows),
        *(replace(column, group="more options") for column in options[num_leading:]),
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
