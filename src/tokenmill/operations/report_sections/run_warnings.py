"""Collect the warnings of all jobs of a run, for the top of its report and its final notification."""

from collections.abc import Mapping
from typing import Any

from tokenmill.operations.language_warnings import language_warnings
from tokenmill.operations.report_sections.consent import consent_figures
from tokenmill.operations.report_sections.files import describe_lost_files
from tokenmill.run_folder.reporting.markup import Html, join, tag
from tokenmill.run_folder.reporting.page import collapsed
from tokenmill.run_folder.reporting.telemetry import find_report_warnings
from tokenmill.run_folder.reporting.units import counted
from tokenmill.run_folder.task.document_watch import SKIPPED_COUNTER, SKIPPED_TITLE

_MAX_SHOWN = 6
"""Number of warnings that are shown. More are collapsed, so that a sweep's do not bury its results."""


def count_skipped(job: Mapping[str, Any]) -> int:
    """Return the number of documents that a job skipped because it failed on them."""
    return sum(int(value) for name, value in job["counters"].items() if name.startswith(SKIPPED_COUNTER))


def list_warnings(report: Mapping[str, Any]) -> list[str]:
    """Return each distinct warning of a run, prefixed with the names of the jobs that gave it.

    All skipped documents of a job are summarized in one warning.
    """
    skip_warnings = []
    for job in report["jobs"]:
        if count := count_skipped(job):
            skip_warnings.append(f"{job['name']} skipped {counted(count, 'document')}.")
        if lost := describe_lost_files(job):
            skip_warnings.append(f"{lost}.")
    return [*skip_warnings, *list_job_warnings(report), *language_warnings(report)]


def list_job_warnings(report: Mapping[str, Any]) -> list[str]:
    """Return each distinct warning that the jobs have recorded, after the names of those jobs."""
    jobs_by_text: dict[str, list[str]] = {}
    for job in report["jobs"]:
        figures = [figure for figure in job["figures"] if figure["title"] != SKIPPED_TITLE]
        warnings = find_report_warnings([*figures, *consent_figures(job, only_notable=True)])
        for text in dict.fromkeys(warning.text for warning in warnings):
            jobs_by_text.setdefault(text, []).append(job["name"])
    return [f"{', '.join(names)}: {text}" for text, names in jobs_by_text.items()]


def warnings_html(report: Mapping[str, Any]) -> Html:
    """Render the box with a run's warnings. It is empty if there are none."""
    lines = [tag("p", text) for text in list_warnings(report)]
    if not lines:
        return Html()
    shown = join(*lines[:_MAX_SHOWN])
    more = collapsed(f"{len(lines) - _MAX_SHOWN:,} more", join(*lines[_MAX_SHOWN:]))
    return tag("div.run-warnings", tag("b", counted(len(lines), "warning")), shown, more)
