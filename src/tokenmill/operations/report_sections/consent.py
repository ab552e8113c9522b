"""Summarize the opt-outs that a job has found and honoured, from its counters.

An *opt-out* is a signal by which a website objects to the use of its pages, such as robots.txt or a TDM
reservation. The report, the printed results, dataset cards and the training summary show these tables, with
warnings about signals that the job could not check.
"""

from collections.abc import Mapping
from typing import Any

from tokenmill.run_folder.reporting.telemetry import Report
from tokenmill.run_folder.reporting.units import counted

SIGNALS = {
    "robots_header": "X-Robots-Tag header",
    "robots_meta": "robots meta tag",
    "tdm_header": "TDM-Reservation header",
    "tdm_meta": "tdm-reservation meta tag",
    "robots_txt": "robots.txt",
}
"""The label of each kind of opt-out."""
_Counters = Mapping[str, float]


def count_dropped(counters: _Counters, signal: str) -> int:
    """Return the number of documents that a job dropped for an opt-out signal.

    A document with several signals counts only for the first.
    """
    return int(counters.get(f"consent/dropped/{signal}", 0))


def consent_figures(job: Mapping[str, Any], *, only_notable: bool = False) -> list[dict[str, Any]]:
    """Return the table of a job's opt-outs and a table of warnings about them.

    The list is empty unless the job reads web pages or filters by consent. With ``only_notable``, it is also
    empty for a job that has no consent filter and found no opt-out or missing robots.txt record.
    """
    counters: _Counters = job.get("counters", {})
    num_found = {signal: int(counters.get(f"read/consent/{signal}", 0)) for signal in SIGNALS}
    num_found["robots_txt"] = int(counters.get("robots_txt/disallowed", 0))
    has_filter = "consent/documents_in" in counters
    has_pages = "read/consent/pages" in counters
    lacks_records = "robots_txt/no_record" in counters
    is_notable = has_filter or lacks_records or any(num_found.values())
    if not is_notable and (only_notable or not has_pages):
        return []

    # A signal gets a row if the job has looked for it, or has dropped documents for it.
    is_examined = dict.fromkeys(SIGNALS, has_pages) | {"robots_txt": "robots_txt/documents_in" in counters}
    rows = []
    for signal, label in SIGNALS.items():
        num_dropped = count_dropped(counters, signal)
        if is_examined[signal] or num_dropped:
            rows.append([label, f"{num_found[signal]:,}" if is_examined[signal] else "–", f"{num_dropped:,}"])

    warnings = _describe_gaps(counters)
    if any(num_found.values()) and not has_filter:
        warnings.append("This job records opt-outs but keeps the documents; the recipe `consent` drops them.")
    report = Report()
    if rows:
        report.table(f"Opt-outs in {job['name']}", columns=["signal", "found", "dropped for it"], rows=rows)
    report.warn(f"Warnings of {job['name']} about opt-outs", *warnings)
    return report.figures


def _describe_gaps(counters: _Counters) -> list[str]:
    """Return a warning for each kind of opt-out that could not be checked for some documents."""
    gaps = []
    if count := int(counters.get("consent/kept_unrecorded", 0)):
        gaps.append(
            f"Opt-outs are unknown for {counted(count, 'kept document')}: no HTTP headers or meta tags were "
            "ever recorded for them."
        )
    if count := int(counters.get("robots_txt/no_record", 0)):
        gaps.append(f"No robots.txt was recorded for the sites of {counted(count, 'document')}.")
    if "robots_txt/documents_in" not in counters:
        fix = "--robots-txt commoncrawl://DUMP/robotstxt, or other WARC files with its records"
        if count := int(counters.get("consent/kept_without_robots_txt", 0)):
            gaps.append(f"robots.txt was not consulted for {counted(count, 'kept document')}: {fix}.")
        elif "read/consent/pages" in counters:
            gaps.append("robots.txt was not consulted; the recipe `consent` can do that later.")
    return gaps
