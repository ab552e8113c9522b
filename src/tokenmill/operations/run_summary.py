"""Print the short summary with which every command that drives a run ends.

    report.json ──print_summary──> what was lost, at most two tables, the verdict, the warnings

``results`` prints everything, for ``--details`` and `tokenmill report`. The summary may leave out a result,
and then names it. It always counts the files, records, documents and rows that a job has lost.
"""

from collections.abc import Mapping, Sequence
from typing import Any

from tokenmill import storage
from tokenmill.operations import results
from tokenmill.operations.language_loss import language_loss_figures
from tokenmill.operations.language_warnings import language_warnings
from tokenmill.operations.report_sections.consent import SIGNALS, consent_figures, count_dropped
from tokenmill.operations.report_sections.files import describe_skipped_types
from tokenmill.operations.report_sections.run_warnings import list_job_warnings
from tokenmill.operations.sources import group_by_last_job, has_lost_most
from tokenmill.operations.sweep import print_sweep
from tokenmill.operations.tables import (
    RECORD_GROUP_LABELS,
    print_funnel,
    print_heading,
    print_sources,
    print_wrapped,
)
from tokenmill.run_folder.files.checkpoint_index import INDEX_NAME, read_index, state_of
from tokenmill.run_folder.ledger import JobFolder
from tokenmill.run_folder.reporting.telemetry import is_warning
from tokenmill.run_folder.secrets.streams import filtered_streams

_Figure = Mapping[str, Any]

_MAX_TABLES = 2
_MAX_FUNNEL_LINES = 10
"""If jobs and reasons for dropping need more lines than this, only each job's main reason is shown."""
_MAX_WARNINGS = 12
_MAX_TEXT_CHARS = 180
_BACKGROUND_TITLES = (
    "Training of ",
    "Duplicates side by side",
    "Items and documents side by side",
    results.TASKS_TITLE,
    results.CONFUSIONS_TITLE,
)
"""Title prefixes of the results that repeat or explain another result."""
_STATISTICS_TITLES = ("All documents", "Means by ", "Sample of the statistics")
"""Title prefixes of a corpus's statistics, which are the result only of a run that drops no documents."""
_REWARD_ROW = "held-out reward"
_ROUTINE_COUNTS = ("type_warcinfo", "type_request", "type_metadata", "pdf_running_lines_removed")
"""Counts that are no loss and need no action, so that only the report has them.

They are a web archive's records that never hold a document, and PDFs whose headers and footers were removed.
"""
_WIKI_TEMPLATE_PREFIX = "wiki_lost_inline_"
"""Prefix of the counts for single wiki templates, whose total is ``wiki_lost_inline``."""


@filtered_streams()
def print_summary(report: Mapping[str, Any]) -> None:
    """Print the main results of a run, what it has lost, and its warnings."""
    figures = _choose_figures(report)
    tables = [figure for figure in figures if _is_table(figure)]
    num_free_tables = _MAX_TABLES - 1 if "sweep" in report else _MAX_TABLES
    # Scores and the tables of the last jobs take precedence over the counts of documents.
    last_jobs = {job["name"] for job in report["jobs"] if job["is_last"]}
    num_main_tables = sum(
        table.get("job") in last_jobs or table["title"].startswith(results.SCORE_TITLES) for table in tables
    )
    num_free_tables -= _print_documents(report, num_free_tables - num_main_tables)
    shown, left_out = _split_tables(tables, num_free_tables)

    if not any(table["title"].startswith(results.SCORE_TITLES) for table in shown):
        results.print_losses(results.choose_losses(figures, report), has_final=False)
    for table in shown:
        results.print_figure(_drop_only_reward_term(table))
    if "sweep" in report:
        print_sweep(report["sweep"])
    for figure in figures:
        if figure["title"].startswith(results.VERDICT_TITLE):
            _print_verdict(figure, report)
        elif figure["kind"] == "texts" and figure["title"] == results.GENERATED_TITLE:
            _print_first_text(figure)

    lines = [*_count_tokens(report), *_list_repeated_sources(report), *_list_notes(figures, report)]
    lines += filter(None, map(describe_skipped_types, report["jobs"]))
    lines += _list_faulty_records(report["reading"])
    if left_out:
        lines.append(f"The report also has: {'; '.join(dict.fromkeys(table['title'] for table in left_out))}")
    _print_paragraph(lines)
    _print_warnings(report)


def _choose_figures(report: Mapping[str, Any]) -> list[_Figure]:
    """Return the results that the summary may show, without the warnings."""
    left_out: tuple[str, ...] = _BACKGROUND_TITLES
    if any(row["dropped"] for row in report["funnel"]):
        left_out += _STATISTICS_TITLES
    opt_outs = [
        figure
        for job in report["jobs"]
        if any(count_dropped(job["counters"], signal) for signal in SIGNALS)
        for figure in consent_figures(job)
    ]
    figures = [*results.results_of(report), *opt_outs]
    return [
        figure for figure in figures if not is_warning(figure) and not figure["title"].startswith(left_out)
    ]


def _is_table(figure: _Figure) -> bool:
    """Return whether a figure is a table that the terminal can show, and not a note or a count of rows."""
    if figure["kind"] != "table" or len(figure["columns"]) == 1:
        return False
    return figure["columns"] != results.ROW_OUTCOME_COLUMNS and results.is_printable(figure)


def _split_tables(tables: Sequence[_Figure], num_shown: int) -> tuple[list[_Figure], list[_Figure]]:
    """Return the tables to show and the others. The scores of all benchmarks come first, and stay whole."""
    scorecard = [table for table in tables if table["title"].startswith(results.SCORECARD_TITLE)]
    others = [table for table in tables if table not in scorecard]
    num_others = max(0, num_shown - 1 if scorecard else num_shown)
    return [*scorecard, *others[:num_others]], others[num_others:]


def _drop_only_reward_term(table: _Figure) -> _Figure:
    """Leave out the row of a reward's term if it only repeats the row of the whole reward."""
    terms = [row for row in table["rows"] if str(row[0]).startswith(f"{_REWARD_ROW}/")]
    if len(terms) == 1 and [_REWARD_ROW, *terms[0][1:]] in table["rows"]:
        return {**table, "rows": [row for row in table["rows"] if row not in terms]}
    return table


def _print_documents(report: Mapping[str, Any], num_free_tables: int) -> int:
    """Print how many documents each job has kept, and return the number of tables that this has taken.

    The counts become sentences if other results need all tables of the summary.
    """
    funnel = report["funnel"]
    sources = [row for group in group_by_last_job(report.get("sources", ())).values() for row in group]
    num_printed = 0
    if funnel and num_free_tables > 0:
        num_printed += 1
        num_lines = sum(1 + len(row["dropped"]) for row in funnel)
        print_funnel(funnel, with_content=False, is_brief=num_lines > _MAX_FUNNEL_LINES)
    else:
        _print_paragraph([_describe_kept(row) for row in funnel if row["dropped"]])
    if sources and (num_free_tables > 1 or any(map(has_lost_most, sources))):
        num_printed += 1
        print_sources(sources)
    return num_printed


def _describe_kept(row: Mapping[str, Any]) -> str:
    """Describe a row of the funnel whose job has dropped documents."""
    reason, count = row["dropped"][0]
    counts = f"{round(row['documents']):,} of {round(row['documents_in']):,}"
    return f"{row['name']} kept {counts} documents, and dropped {count:,} for {reason}"


def _print_verdict(verdict: _Figure, report: Mapping[str, Any]) -> None:
    """Print the outcome of a fine-tuning job's verdict, and the doubts that must go with it."""
    conclusion, *sentences = (row[0] for row in verdict["rows"])
    [job] = [job for job in report["jobs"] if job["name"] == verdict["job"]]
    if tuning := _read_tuning(job):
        doubts = {doubt["kind"]: doubt["text"] for doubt in tuning["doubts"]}
        sentences = [
            sentence
            for sentence in sentences
            if sentence in tuning["verdict"] or sentence.startswith(tuple(doubts.values()))
        ]
        # The job that prepared the rows warns of near-copies. Repeat that only if it explains the outcome.
        if tuning["outcome"] != "mixed":
            sentences = [sentence for sentence in sentences if sentence != doubts.get("near_copies")]
    print_heading(verdict["title"])
    for sentence in (conclusion, *sentences):
        print(results.wrap(sentence))


def _read_tuning(job: Mapping[str, Any]) -> Mapping[str, Any]:
    """Return the record with the verdict's doubts from a job's checkpoint. It is empty if there is none."""
    folder = JobFolder(job["folder"])
    for output in (folder.manifest() or {}).get("outputs", ()):
        url = folder.at(output["path"])
        if output["name"] == f"checkpoint/{INDEX_NAME}" and storage.exists(url):
            tuning: Mapping[str, Any] = state_of(read_index(url)).extra.get("tuning", {})
            return tuning if "doubts" in tuning else {}
    return {}


def _print_first_text(figure: _Figure) -> None:
    for item in figure["items"][:1]:
        print_heading(results.GENERATED_HEADING)
        print(results.format_generated(item, _MAX_TEXT_CHARS))


def _count_tokens(report: Mapping[str, Any]) -> list[str]:
    """Return a line for each job that has written tokens, unless the run trains a model."""
    counts_by_job: dict[str, list[str]] = {}
    for job, split, count in results.build_token_table(report)["rows"]:
        counts_by_job.setdefault(job, []).append(f"{count:,} {split}")
    return [f"Tokens of the job {job}: {', '.join(counts)}" for job, counts in counts_by_job.items()]


def _list_repeated_sources(report: Mapping[str, Any]) -> list[str]:
    """Return a line with the sources that pretraining has read more than once, if there are any."""
    table = results.build_repetition_table(report)
    sources = ", ".join(f"{source} ({epochs} epochs)" for source, epochs, _ in table["rows"])
    return [f"{table['title']}: {sources}"] if sources else []


def _list_notes(figures: Sequence[_Figure], report: Mapping[str, Any]) -> list[str]:
    """Return the jobs' notes, and their counts of rows if they have left out any, after the job's name."""
    language_losses = [
        {"job": job["name"], **figure} for job in report["jobs"] for figure in language_loss_figures(job)
    ]
    lines = []
    for figure in (*language_losses, *figures):
        if figure["kind"] != "table" or figure["title"].startswith(results.VERDICT_TITLE):
            continue
        if figure["columns"] == results.ROW_OUTCOME_COLUMNS:
            if any(outcome != "kept" for outcome, _ in figure["rows"]):
                counts = ", ".join(f"{count:,} {outcome}" for outcome, count in figure["rows"])
                lines.append(f"{figure['title']}: {counts}")
        elif len(figure["columns"]) == 1:
            lines += results.list_notes(figure)
    return list(dict.fromkeys(lines))


def _list_faulty_records(reading: Sequence[Mapping[str, Any]]) -> list[str]:
    """Return a line for each job that has skipped input records, or could not read them whole."""
    lines = []
    for row in reading:
        counts = [
            f"{count:,} {label}: {kind}"
            for group, label in RECORD_GROUP_LABELS.items()
            for kind, count in row[group]
            if kind not in _ROUTINE_COUNTS and not kind.startswith(_WIKI_TEMPLATE_PREFIX)
        ]
        if counts:
            lines.append(f"Input records of {row['name']}: {'; '.join(counts)}")
    return lines


def _print_warnings(report: Mapping[str, Any]) -> None:
    """Print each warning once, and name the first files and documents that were skipped."""
    warnings = list_job_warnings(report)
    lines = [f"warning: {text}" for text in warnings[:_MAX_WARNINGS]]
    if len(warnings) > _MAX_WARNINGS:
        lines.append(f"and {len(warnings) - _MAX_WARNINGS:,} more in the report")
    _print_paragraph(lines)
    for job in report["jobs"]:
        results.print_skipped(job, with_types=False)
    # These warnings come last, so that they are next to the error of a job that got no documents.
    for warning in language_warnings(report):
        print(f"\nwarning: {warning}")


def _print_paragraph(lines: Sequence[str]) -> None:
    if lines:
        print()
    for line in lines:
        print_wrapped(" ".join(line.split()))
