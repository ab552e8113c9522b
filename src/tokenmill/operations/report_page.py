"""Lay out a run's ``report.html`` from the sections in ``report_sections``.

``operations.report`` calls this module. The page shows the experiment, then its results and data, then each
job, and finally the scheduler's details.
"""

from collections.abc import Mapping
from typing import Any

from tokenmill.operations.report_sections.data import data_html
from tokenmill.operations.report_sections.experiment import experiment_html
from tokenmill.operations.report_sections.jobs import job_html
from tokenmill.operations.report_sections.parts import PASSING_STATES, fact_list, pill
from tokenmill.operations.report_sections.results import (
    key_figures_html,
    language_loss_html,
    opt_outs_html,
    results_html,
)
from tokenmill.operations.report_sections.run_warnings import warnings_html
from tokenmill.operations.report_sections.scheduler import folded_scheduler_html
from tokenmill.run_folder.reporting import units
from tokenmill.run_folder.reporting.markup import Html, join, tag
from tokenmill.run_folder.reporting.page import card, full_page

_MAX_FAILED_JOBS = 3


def html_page(report: Mapping[str, Any]) -> Html:
    """Build the HTML page of a report from the values of ``report.json``."""
    run = report["run"]
    parts = {
        **_leading_parts(report),
        "Details": _details(report),
        "Scheduler": folded_scheduler_html(report),
    }
    shown = {title: content for title, content in parts.items() if content}
    links = join(*(tag("a", title, href=f"#{title.lower()}") for title in shown))
    body = [
        _header(report),
        tag("nav.contents", links, aria_label="parts of the report"),
        *(tag("div.part", content, id=title.lower()) for title, content in shown.items()),
        tag("footer", f"tokenmill {run['tokenmill']}, {units.moment(run['reported'])}"),
    ]
    return full_page(f"{_name_run(run)} · tokenmill report", body)


def _name_run(run: Mapping[str, Any]) -> str:
    """Return the name of a run's folder."""
    return str(run["url"]).rstrip("/").rpartition("/")[2]


def _leading_parts(report: Mapping[str, Any]) -> dict[str, Html]:
    """Return the Results and Data sections of the page by title, in the order in which they are shown.

    Data comes first in a run that processes documents and has neither a training job nor a sweep.
    """
    if not report["funnel"] or "sweep" in report or any(job.get("training") for job in report["jobs"]):
        return {"Results": results_html(report), "Data": join(data_html(report), language_loss_html(report))}
    return {
        "Data": join(
            key_figures_html(report), data_html(report), language_loss_html(report), opt_outs_html(report)
        ),
        "Results": results_html(report, with_summary=False),
    }


def _header(report: Mapping[str, Any]) -> Html:
    run = report["run"]
    totals = report["totals"]
    snapshot_note: Html | str = ""
    if totals["state"] in PASSING_STATES:
        snapshot_note = tag(
            "p.quiet",
            "This page does not update itself. ",
            tag("code", "tokenmill status RUN"),
            " shows whether the run is still alive, and ",
            tag("code", "tokenmill report RUN"),
            " regenerates the page.",
        )
    facts = {"recipe": run["recipe"], "run folder": run["url"], "started": units.moment(run["created"])}
    # A sweep is complete without the members that have diverged.
    failed = [job for job in report["jobs"] if job["state"] == "failed" and totals["state"] != "complete"]
    return tag(
        "header",
        tag("p.kicker", "tokenmill"),
        tag("h1", f"{_name_run(run)} ", pill(totals["state"], run["reported"])),
        experiment_html(report),
        snapshot_note,
        fact_list(facts),
        *map(_failure_notice, failed[:_MAX_FAILED_JOBS]),
        warnings_html(report),
    )


def _failure_notice(job: Mapping[str, Any]) -> Html:
    reason = job["message"].partition("\n")[0]
    return tag(
        "p.failure",
        tag("b", f"{job['name']} has failed:"),
        f" {reason} ",
        tag("a", "Errors and logs", href="#scheduler"),
    )


def _details(report: Mapping[str, Any]) -> Html:
    """Return the inputs, a link to each job, and the jobs' sections."""
    run = report["run"]
    inputs = fact_list({f"input {name}": ", ".join(urls) for name, urls in run["inputs"].items()})
    names = [job["name"] for job in report["jobs"]]
    links = join(*(tag("a", name, href=f"#job-{name}") for name in names))
    index = card("Inputs and jobs", join(inputs, tag("p.facts-line", links)))
    return join(index, *(job_html(job, run["reported"]) for job in report["jobs"]))
