"""The results, data and scheduler views of the web UI, which reuse sections of ``report.html``.

``dashboard.views.frame`` renders these views. Each is cached until the run's report is collected again.
"""

import functools
from collections.abc import Callable, Mapping
from typing import Any

from tokenmill.cli.dashboard.open_run import OpenRun
from tokenmill.cli.dashboard.query import Query
from tokenmill.cli.dashboard.views.dropped import locate_documents
from tokenmill.operations.report import add_curves
from tokenmill.operations.report_sections.data import data_html
from tokenmill.operations.report_sections.results import results_html
from tokenmill.operations.report_sections.scheduler import scheduler_html
from tokenmill.run_folder.jobs.kinds import read_kind
from tokenmill.run_folder.reporting import units
from tokenmill.run_folder.reporting.markup import Html, join, note, section, table, tag
from tokenmill.run_folder.reporting.page import figure_grid

_EXAMPLE_COUNTS = {"train_examples": "examples for training", "heldout_examples": "examples held out"}


def render_results(run: OpenRun, query: Query) -> list[Html]:
    """Render the run's results: tables and generated texts."""
    return _render(run, "results", _draw_results)


def _draw_results(report: Mapping[str, Any]) -> Html:
    # Charts are shown in a separate view, so no curves are drawn here. But one key figure is the last point
    # of the held-out curve, so load the curves of the last training job if that job is complete.
    trainings = [job for job in report["jobs"] if job["training"] and not job["is_swept"]]
    jobs_with_curves = [job["name"] for job in trainings[-1:] if job["state"] == "complete"]
    jobs = [add_curves(job) if job["name"] in jobs_with_curves else job for job in report["jobs"]]
    return results_html({**report, "jobs": jobs}, with_curves=False)


def render_data(run: OpenRun, query: Query) -> list[Html]:
    """Render the document counts after each stage, and the example counts of fine-tuning jobs."""
    return _render(run, "counts of documents or rows", functools.partial(_draw_data, run))


def _draw_data(run: OpenRun, report: Mapping[str, Any]) -> Html:
    parts = [data_html(report, functools.partial(locate_documents, run, report))]
    for job in report["jobs"]:
        counters = job["counters"]
        kind = read_kind(job.get("kind"), job["entry"], {})
        if kind.stage == "alignment" and counters.keys() & _EXAMPLE_COUNTS.keys():
            counts = [[f"{counters.get(key, 0):,}" for key in _EXAMPLE_COUNTS]]
            counts_table = table(list(_EXAMPLE_COUNTS.values()), counts, "scores")
            parts.append(section(f"Rows of the job {job['name']}", counts_table, figure_grid(job["figures"])))
    return join(*parts)


def render_scheduler(run: OpenRun, query: Query) -> list[Html]:
    """Render the run's failures, goodput, events, job graph, timeline and resource usage."""
    return _render(run, "attempts", scheduler_html)


def _render(run: OpenRun, subject: str, draw: Callable[[Mapping[str, Any]], Html]) -> list[Html]:
    """Render one section of the report with ``draw``, or a note that the run has no ``subject``."""
    report = run.report()
    reported = report["run"]["reported"]
    content = run.remember(("part of the report", subject), reported, lambda: draw(report))
    parts = [content or tag("section", note(f"This run has no {subject}."))]
    if run.now.summary.state == "running":
        update_hint = (
            "This view is updated at every event and checkpoint, and after every 5 % of a job's shards."
        )
        parts.append(note(f"As of {units.moment(reported)}. {update_hint}"))
    return parts
