"""``report.html`` of a run: results and data, then the scheduler, then each job."""

from collections.abc import Mapping
from html import escape
from typing import Any

from tokenmill.html import units
from tokenmill.html.page import page_section, whole_page
from tokenmill.operations.report_sections.data import data_html
from tokenmill.operations.report_sections.jobs import job_html
from tokenmill.operations.report_sections.parts import PASSING_STATES, fact_list, pill
from tokenmill.operations.report_sections.results import key_figures_html, opt_outs_html, results_html
from tokenmill.operations.report_sections.run_warnings import warnings_html
from tokenmill.operations.report_sections.scheduler import scheduler_html

__all__: list[str] = []

_MAX_FAILED_JOBS = 3


def html_page(report: Mapping[str, Any]) -> str:
    """The page of a report, from the values of ``report.json``."""
    run = report["run"]
    parts = {
        **_leading_parts(report),
        "Scheduler": scheduler_html(report),
        "Details": _details(report),
    }
    shown = {title: content for title, content in parts.items() if content}
    links = "".join(f'<a href="#{title.lower()}">{title}</a>' for title in shown)
    body = [
        _header(report),
        f'<nav class="contents" aria-label="parts of the report">{links}</nav>',
        *(f'<div class="part" id="{title.lower()}">{content}</div>' for title, content in shown.items()),
        f"<footer>tokenmill {escape(run['tokenmill'])}, {units.moment(run['reported'])}</footer>",
    ]
    return whole_page(f"{run['recipe']} · tokenmill report", body)


def _leading_parts(report: Mapping[str, Any]) -> dict[str, str]:
    """Return results and data by title. Data comes first in a run that has no training and no sweep."""
    if not report["funnel"] or "sweep" in report or any(job.get("training") for job in report["jobs"]):
        return {"Results": results_html(report), "Data": data_html(report)}
    return {
        "Data": key_figures_html(report) + data_html(report) + opt_outs_html(report),
        "Results": results_html(report, with_summary=False),
    }


def _header(report: Mapping[str, Any]) -> str:
    run = report["run"]
    totals = report["totals"]
    note = (
        '<p class="quiet">This page is not updated. <code>tokenmill status RUN</code> shows whether the run '
        "is still alive, and <code>tokenmill report RUN</code> writes the page again.</p>"
        if totals["state"] in PASSING_STATES
        else ""
    )
    facts = fact_list({"run folder": run["url"], "started": units.moment(run["created"])})
    # A sweep is complete without the members that have diverged.
    failed = [job for job in report["jobs"] if job["state"] == "failed" and totals["state"] != "complete"]
    return (
        f'<header><p class="kicker">tokenmill</p><h1>{escape(run["recipe"])} '
        f"{pill(totals['state'], run['reported'])}</h1>{note}{facts}"
        f"{''.join(map(_failure_notice, failed[:_MAX_FAILED_JOBS]))}{warnings_html(report)}</header>"
    )


def _failure_notice(job: Mapping[str, Any]) -> str:
    reason = job["message"].partition("\n")[0]
    return (
        f'<p class="failure"><b>{escape(job["name"])} has failed:</b> {escape(reason)} '
        '<a href="#scheduler">Errors and logs</a></p>'
    )


def _details(report: Mapping[str, Any]) -> str:
    """Return the inputs, a link to each job, and the jobs' sections."""
    run = report["run"]
    inputs = fact_list({f"input {name}": ", ".join(urls) for name, urls in run["inputs"].items()})
    names = [escape(job["name"]) for job in report["jobs"]]
    links = "".join(f'<a href="#job-{name}">{name}</a>' for name in names)
    index = page_section("Inputs and jobs", f'{inputs}<p class="facts-line">{links}</p>')
    return index + "".join(job_html(job, run["reported"]) for job in report["jobs"])
