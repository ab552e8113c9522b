"""Route a UI request to its view, and add the heading and the tabs around that view."""

import re
from collections.abc import Callable, Sequence
from typing import Any

from tokenmill.cli.dashboard.catalog import RunCatalog
from tokenmill.cli.dashboard.open_run import OpenRun
from tokenmill.cli.dashboard.query import Query
from tokenmill.cli.dashboard.trainings import has_curves
from tokenmill.cli.dashboard.verdicts import read_verdict
from tokenmill.cli.dashboard.views import (
    curves,
    dropped,
    items,
    jobs,
    log,
    nodes,
    options,
    report,
    run_columns,
    run_list,
    scores,
)
from tokenmill.run_folder.jobs.kinds import read_kinds
from tokenmill.run_folder.reporting import units
from tokenmill.run_folder.reporting.markup import Html, choices, join, link, note, pill, tag

_SINGLE_RUN_VIEWS: dict[str, Callable[[OpenRun, Query], list[Html]]] = {
    "results": report.render_results,
    "items": items.render,
    "data": report.render_data,
    "dropped": dropped.render,
    "options": options.render,
    "jobs": jobs.render,
    "nodes": nodes.render,
    "logs": log.render,
    "scheduler": report.render_scheduler,
}
_MULTI_RUN_VIEWS = {"curves": curves.render, "scores": scores.render}
_TABS = ("curves", "results", "scores", "data", "options", "jobs", "nodes", "logs", "scheduler")
_PARENT_TABS = {"items": "scores", "dropped": "data"}
"""The tab under which each view without a tab of its own is shown."""


def render_view(catalog: RunCatalog, query: Query) -> dict[str, Any]:
    """Return the ``title`` and the ``parts`` of the view that a query names."""
    if not query.values("run"):
        return {"title": "Runs", "parts": run_list.render(catalog, query)}

    # Choose the view. Only some views can compare several runs.
    runs = catalog.runs(query)
    run = runs[0]
    names = [shown_run.name for shown_run in runs]
    missing_names = [name for name in query.values("run") if name not in names]
    query = query.changed("run", names)
    if len(runs) > 1:
        view = query.choice("view", _MULTI_RUN_VIEWS)
        title = f"{len(runs)} runs"
        heading = _render_comparison_heading(title, runs)
    else:
        default_view = _choose_first_view(run)
        view = query.choice("view", dict.fromkeys([default_view, *_MULTI_RUN_VIEWS, *_SINGLE_RUN_VIEWS]))
        title = run.name
        heading = _render_run_heading(run)
    if missing_names:
        heading = join(heading, note("Not in the served folders, and left out: ", ", ".join(missing_names)))

    # Render the tabs and the view.
    tab_names = _MULTI_RUN_VIEWS if len(runs) > 1 else _TABS
    addresses = {name.title(): query.only("run").address(view=name) for name in tab_names}
    tabs = choices(addresses, _PARENT_TABS.get(view, view).title(), "tabs")
    if view in _MULTI_RUN_VIEWS:
        body = _MULTI_RUN_VIEWS[view](catalog, runs, query)
    else:
        body = _SINGLE_RUN_VIEWS[view](run, query)
    if len(runs) == 1 and view == "curves":
        body = [_render_verdicts(run), *body]
    parts = [heading, tabs, *body]
    for shown_run in runs:
        parts = [_redact(part, shown_run) for part in parts]
    return {"title": f"{title}: {view}", "parts": parts}


def _redact(part: Html, run: OpenRun) -> Html:
    """Redact a run's secrets in the text between HTML tags. A stored record may hold some."""
    if run.redactor.text(part) == part:
        return part
    return Html(re.sub(r"(?<=>)[^<]+", lambda match: run.redactor.text(match[0]), part))


def _choose_first_view(run: OpenRun) -> str:
    """Return a run's default view: its curves if it has any, a finished evaluation's scores, or its jobs."""
    now = run.now
    if any(has_curves(run, job) for job in now.jobs):
        return "curves"
    is_evaluation = any(kind.stage == "evaluation" for kind in read_kinds(now.record).values())
    return "scores" if is_evaluation and now.summary.state == "complete" else "jobs"


def _render_run_heading(run: OpenRun) -> Html:
    summary = run.now.summary
    left = run_columns.time_left(summary)
    facts = [
        f"recipe {summary.recipe}",
        f"{summary.jobs_complete} of {summary.num_jobs} jobs complete",
        f"{left} left" if left else "",
        run_columns.cost(summary),
        f"started {units.moment(summary.created)}",
        summary.problem,
    ]
    line = tag("p.facts-line", *(tag("span", fact) for fact in facts if fact))
    return join(tag("h1", run.name, " ", pill(summary.state), title=run.url), line)


def _render_verdicts(run: OpenRun) -> Html:
    """Return the beginning of the verdict of each finished fine-tuning job."""
    now = run.now
    verdicts = {job: _find_verdict(run, job) for job in now.jobs if has_curves(run, job)}
    lines = []
    for job, sentences in verdicts.items():
        if sentences:
            headline, colon, rest = " ".join(sentences).partition(":")
            verdict_link = link("The whole verdict", Query().address(run=run.name, view="results"))
            name = f"{job} · " if len(verdicts) > 1 else ""
            lines.append(tag("p.verdict", name, tag("b", headline, colon), rest, " ", verdict_link))
    return join(*lines)


def _find_verdict(run: OpenRun, job: str) -> list[str]:
    now = run.now
    return run.remember(("verdict", job), now.stage(job), lambda: read_verdict(now.folder(job).manifest()))


def _render_comparison_heading(title: str, runs: Sequence[OpenRun]) -> Html:
    run_links = (
        tag("span", link(run.name, Query().address(run=run.name)), " ", pill(run.now.summary.state))
        for run in runs
    )
    return join(tag("h1", title), tag("p.facts-line", *run_links))
