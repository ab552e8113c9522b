"""Describe the input files that a job has read and skipped, and warn of problems with their texts.

The printed results and the report's warnings use these lines.
"""

from collections import Counter, defaultdict
from collections.abc import Mapping
from typing import Any

from tokenmill.run_folder.reporting.telemetry import Report
from tokenmill.run_folder.reporting.units import counted
from tokenmill.run_folder.task.document_watch import FILE_TYPES_TITLE, LOST_FILES_COUNTER, LOST_FILES_TITLE

_MAX_TYPES = 14
_MAX_NAMED = 12
_MAX_HTML_ROW_SHARE = 0.1
"""Share of rows that may hold a whole HTML page without a warning.

A dataset about programming, for example, legitimately quotes a few pages.
"""
_TEXT_WARNINGS = {
    "html_documents": "Raw HTML was tokenized, with its tags and scripts, in {}. To get the text of pages, "
    "first run a recipe with the `extract` block, such as own-model or web.",
    "dedup/rows_without_text": "There was no text to compare in {}, and such rows are all kept. To compare "
    "more columns: --text-column NAME NAME.",
    "batch/rows_without_text": "The prompt column is empty in {}, so the answer is empty too.",
    "batch/rows_failed": "The answer is empty in {} that failed; the output `rejected` has the reasons.",
    "batch/rows_cut": "The answer was cut off in {}. For longer answers: --max-new-tokens N.",
    "judge/rows_without_reference": "The judge found no right answer in {}, whose samples have no score.",
}
"""The warning for each prefix of counter names. ``{}`` is replaced by the number of documents or samples."""


def build_text_warnings(job: str, counters: Mapping[str, float]) -> list[dict[str, Any]]:
    """Return a figure with warnings about documents whose text may not be what the user expects.

    The list is empty if there is nothing to warn about.
    """
    warnings = []
    for prefix, text in _TEXT_WARNINGS.items():
        if count := sum(int(value) for name, value in counters.items() if name.startswith(prefix)):
            counts_samples = prefix.startswith("batch/") and "batch/samples" in counters
            warnings.append(text.format(counted(count, "sample" if counts_samples else "document")))
    num_pages = int(counters.get("extract/spared_pages", 0))
    if num_pages > _MAX_HTML_ROW_SHARE * counters.get("extract/documents_in", 0):
        warnings.append(
            f"A cell holds a whole HTML page in {counted(num_pages, 'row')}, and was kept with its tags. To "
            "extract the text of such pages: --table-cells."
        )
    num_duplicates = int(counters.get("dedup/dropped/duplicate", 0))
    num_rows = int(counters.get("dedup/documents_in", 0))
    if counters.get("dedup/rows") and 2 * num_duplicates > num_rows:
        warnings.append(
            f"Most rows were dropped as duplicates: {num_duplicates:,} of {num_rows:,}. If they differ in "
            "other columns, compare those too: --text-column NAME NAME. If they share a template: "
            "--threshold 0.95."
        )
    warnings += _describe_changed_columns(counters)
    report = Report()
    if warnings:
        report.warn(f"Warnings of {job} about its texts", *warnings)
    return report.figures


def _describe_changed_columns(counters: Mapping[str, float]) -> list[str]:
    """Return a warning that names the other columns in which the block ``pii`` has replaced values."""
    counts = Counter[str]()
    for name, count in counters.items():
        if column := name.partition("/changed_column/")[2]:
            counts[column] += int(count)
    if not counts:
        return []
    named = [f"{column} ({counted(count, 'value')})" for column, count in counts.most_common(_MAX_NAMED)]
    if len(counts) > _MAX_NAMED:
        named.append(f"and {len(counts) - _MAX_NAMED:,} more")
    return [
        f"Personal data was also replaced in these columns: {', '.join(named)}. If a column holds no "
        "personal data, keep it unchanged with --pii.skip_columns '[NAME]'."
    ]


def format_types(counts: Mapping[str, int]) -> str:
    """Format the numbers of files by type, the most frequent first.

    >>> format_types({".pdf": 2, ".docx": 1200})
    '1,200 .docx, 2 .pdf'
    """
    shown = dict(Counter(counts).most_common(_MAX_TYPES))
    shown["others"] = sum(counts.values()) - sum(shown.values())
    return ", ".join(f"{count:,} {label}" for label, count in shown.items() if count)


def describe_lost_files(job: Mapping[str, Any]) -> str:
    """Return the warning that a job has skipped unreadable files, or an empty string if it has not."""
    count = int(job.get("counters", {}).get(LOST_FILES_COUNTER, 0))
    return f"{job['name']} skipped {counted(count, 'file')} that it cannot read" if count else ""


def describe_skipped_types(job: Mapping[str, Any]) -> str:
    """Return a line that counts a job's input files by outcome and type, or "" if it has read them all."""
    outcomes = _describe_outcomes(job)
    if outcomes.keys() <= {"read"}:
        return ""
    counts = "; ".join(f"{outcome}: {types}" for outcome, types in outcomes.items())
    return f"Files of {job['name']}, {counts}"


def _describe_outcomes(job: Mapping[str, Any]) -> dict[str, str]:
    """Return the numbers of files by type for each outcome, unless all files have one type and outcome."""
    rows = _find_rows(job, FILE_TYPES_TITLE)
    if len(rows) < 2:
        return {}
    outcomes: dict[str, dict[str, int]] = defaultdict(dict)
    for label, count in rows:
        extension, _, outcome = label.partition(": ")
        outcomes[outcome][extension] = count
    return {outcome: format_types(outcomes[outcome]) for outcome in sorted(outcomes)}


def _find_rows(job: Mapping[str, Any], title: str) -> list[Any]:
    return [row for figure in job["figures"] if figure["title"] == title for row in figure["rows"]]


def format_files(job: Mapping[str, Any], *, with_types: bool = True) -> list[str]:
    """Return lines that count a job's input files by outcome and type, and name the first unreadable ones.

    The counts are left out without ``with_types``, or if all files have the same type and outcome.
    """
    lines = []
    outcomes = _describe_outcomes(job)
    if outcomes and with_types:
        width = max(map(len, outcomes))
        lines += ["", f"Files of {job['name']}"]
        lines += [f"  {outcome:<{width}}  {types}" for outcome, types in outcomes.items()]
    if warning := describe_lost_files(job):
        named = _find_rows(job, LOST_FILES_TITLE)[:_MAX_NAMED]
        lines += ["", f"warning: {warning}", *(f"  {row[0]}" for row in named)]
        if num_more := int(job["counters"][LOST_FILES_COUNTER]) - len(named):
            lines.append(f"  and {num_more:,} more; the job's logs list all of them")
    return lines
