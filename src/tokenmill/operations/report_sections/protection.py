"""Report on protective filters, such as blocklists, licence checks and decontamination.

A filter that has nothing to check lets every document pass, which is easy to miss. So ``operations.report``
adds warnings and tables that this module derives from the counters of a whole job:

    BLOCK/unjudged/REASON        documents that a block kept because it had nothing to judge them by
    BLOCK/files_without_url      files of rows in which a blocklist found no URL, counted in each shard
    BLOCK/KIND/ENTRY/entry_hits  documents that an entry of a short blocklist matched; ENTRY is URL-quoted
    BLOCK/ENTRY/ID/licence_hits  documents that matched an allowed licence that is not a known SPDX id;
                                 ID is the nearest known id, or -
"""

from collections.abc import Mapping
from typing import Any
from urllib.parse import unquote

from tokenmill.errors import FixScope, InputError
from tokenmill.operations.funnel import list_configured_blocks
from tokenmill.run_folder.reporting.telemetry import Report
from tokenmill.run_folder.reporting.units import counted

HITS_TITLE = "Blocklist hits in "
_CAUSES_AND_FIXES = {
    "no_licence": ("the metadata has no licence", "Name its key in the block's option licence_key."),
    "no_origin": (
        "the files were not read as code",
        "Read them with --set jobs.JOB.config.reader.format=code.",
    ),
    "no_url": ("the URL is missing", "Name its column with --set jobs.JOB.config.reader.url_key=NAME."),
    "no_entries": ("its lists are empty", "Check the files and options that should fill them."),
    "no_word_list": ("the language has no word list", "Add one to the block's option lists."),
    "no_rules": ("it has no opt-out, directive or licence to check", "Set the block's option opt_outs."),
    "no_evaluation_sets": (
        "no evaluation sets are given",
        "The data may contain benchmark items. In the shipped recipes, add --evaluation-sets NAME.",
    ),
    "no_ngrams": (
        "no evaluation item is long enough to be found",
        "Give the questions with their answers. If the index sets ngram_words, set it to 0.",
    ),
}
"""The cause and the fix to show for each reason why a block left documents unchecked."""
_MAX_NAMED = 5
_PLACEHOLDER_ROWS = [[f"example.{ending}", "domains", 0] for ending in ("com", "net", "org")]
"""The table rows of the shipped blocklist, which holds only placeholders and is not worth showing."""


def protection_figures(job: str, counters: Mapping[str, float], *, is_complete: bool) -> list[dict[str, Any]]:
    """Return the warnings and tables about a job's protective filters.

    A block that has kept documents unchecked gets a warning. Tables list the blocklist hits and the
    repositories that were dropped whole.
    """
    report = Report()
    unchecked = _describe_unchecked(job, counters, is_complete=is_complete)
    report.warn(f"Warnings of {job} about unchecked documents", *unchecked)
    if is_complete:
        report.warn(f"Warnings of {job} about licences", *_describe_unmatched_licences(counters))
    if rows := _list_hits(counters):
        report.table(HITS_TITLE + job, columns=["entry", "list", "documents"], rows=rows)
    _add_lost_repositories(report, job, counters)
    return report.figures


def refuse_unchecked_blocklists(report: Mapping[str, Any]) -> None:
    """Raise ``InputError`` if a complete job has applied the user's URL blocklist to documents without URLs.

    That is the case if no document of the job has a URL, or no row of one file. A block with ``missing_url:
    keep`` accepts it. The shipped list holds only placeholders, and so may go unused.
    """
    for job in report["jobs"]:
        if any(block.get("missing_url") == "keep" for block in list_configured_blocks(job["config"])):
            continue
        counters = job["counters"]
        counts_entries = any(name.endswith("/entry_hits") for name in counters)
        if counts_entries and not _list_hits(counters):  # the only entries are the placeholders
            continue
        for name, num_unchecked in counters.items():
            block, _, reason = name.partition("/unjudged/")
            if reason != "no_url":
                continue
            if 0 < counters.get(f"{block}/documents_in", 0) <= num_unchecked:
                problem = "has checked no document, since none has a URL"
            elif counters.get(f"{block}/files_without_url"):
                problem = (
                    f"has left {counted(int(num_unchecked), 'document')} unchecked, since a file has no URLs"
                )
            else:
                continue
            setting = f"--set jobs.{job['name']}.config"
            raise InputError(
                f"the blocklist of the block {block} {problem}",
                where=f"job {job['name']}",
                fix=f"name the column of URLs, which must be the same in all files, with "
                f"{setting}.reader.url_key=NAME; to keep such documents unchecked, add "
                f"{setting}.blocks.url.missing_url=keep",
            )


def refuse_unchecked_code(report: Mapping[str, Any]) -> None:
    """Raise ``InputError`` if a code filter of a complete job found nothing to judge in any file.

    The licence filter has then dropped every file, or the filter of vendored files has kept every file.
    """
    for job in report["jobs"]:
        counters = job["counters"]
        for name, count in counters.items():
            block, _, event = name.partition("/")
            if not block.startswith("code_") or not 0 < counters.get(f"{block}/documents_in", 0) <= count:
                continue
            setting = f"--set jobs.{job['name']}.config"
            if event == "dropped/no_licence":
                raise InputError(
                    f"the block {block} found no licence, and dropped every file",
                    where=f"job {job['name']}",
                    fix=f"for code of your own, add {setting}.blocks.{block}.keep_unknown=true",
                )
            if event == "unjudged/no_origin":
                raise InputError(
                    f"the block {block} has checked no file, since the files were not read as code",
                    where=f"job {job['name']}",
                    fix=f"add {setting}.reader.format=code, or remove the block",
                )


def _describe_unchecked(job: str, counters: Mapping[str, float], *, is_complete: bool) -> list[str]:
    """Return the warnings about blocks that kept documents without checking them."""
    warnings = []
    for name, num_unchecked in sorted(counters.items()):
        block, _, reason = name.partition("/unjudged/")
        if not reason or not num_unchecked:
            continue
        cause, fix = _CAUSES_AND_FIXES.get(reason, (reason.replace("_", " "), ""))
        num_documents = int(counters.get(f"{block}/documents_in", num_unchecked))
        documents = counted(num_documents, "document")
        if is_complete and num_unchecked >= num_documents:
            text = f"The block {block} had nothing to judge, and kept {documents} unchecked: {cause}. {fix}"
            warnings.append(FixScope(job=job).render(text).strip())
        else:
            warnings.append(
                f"The block {block} kept {int(num_unchecked):,} of {documents} unchecked: {cause}."
            )
    return warnings


def _add_lost_repositories(report: Report, job: str, counters: Mapping[str, float]) -> None:
    """Add a warning and a table about the repositories that the licence filter dropped whole."""
    # A row has the repository, the file that decided its licence, that licence, and the number of files.
    rows: list[list[Any]] = []
    num_lost = 0
    for name, count in sorted(counters.items()):
        match name.split("/"):
            case [_, repository, path, licence, "lost_whole"]:
                repository_name = repository.partition("=")[2]
                rows.append([unquote(repository_name), unquote(path), unquote(licence), int(count)])
            case [_, "lost_repositories"]:
                num_lost += int(count)
    if not rows:
        return
    rows.sort(key=lambda row: -row[3])  # the most files first

    listed = ", ".join(f"{name} ({path}: {licence})" for name, path, licence, _ in rows[:_MAX_NAMED])
    if len(rows) > _MAX_NAMED:
        full_list_location = "the report" if num_lost == len(rows) else "the job's logs"
        listed += f", and {num_lost - _MAX_NAMED:,} more in {full_list_location}"
    warning = f"The licence filter dropped every file of {listed}."
    if any(name.endswith("/lost_among_rows") for name in counters):
        warning += " Rows are counted shard by shard, so another shard may keep files of the same repository."
    block = min(name.partition("/")[0] for name in counters if name.endswith("/lost_whole"))
    setting = f"--set jobs.{job}.config.blocks.{block}"
    warning += (
        " To keep a repository whose terms you have read, process it in a separate run that allows the "
        f"licences named here, as in {setting}.licences='[MIT,LicenseRef-unknown]'; "
        f"if it has no licence, {setting}.keep_unknown=true"
    )
    report.warn(f"Warnings of {job} about lost repositories", warning)
    columns = ["repository", "deciding file", "licence", "files"]
    report.table(f"Repositories that {job} dropped whole", columns=columns, rows=rows)


def _describe_unmatched_licences(counters: Mapping[str, float]) -> list[str]:
    """Return a warning for each allowed licence that is no common SPDX id and matched no document."""
    warnings = []
    for name, count in sorted(counters.items()):
        match name.split("/"):
            case [block, entry, nearest, "licence_hits"] if not count:
                fix = "Check it at spdx.org/licenses." if nearest == "-" else f"The nearest is {nearest}."
                warnings.append(
                    f"The entry {unquote(entry)!r} of {block}.licences matched no document, and is not "
                    f"a common SPDX id. {fix}"
                )
    return warnings


def _list_hits(counters: Mapping[str, float]) -> list[list[Any]]:
    """Return a row for each blocklist entry. Entries without a hit come first, as they may be mistyped."""
    rows: list[list[Any]] = []
    for name, count in sorted(counters.items()):
        match name.split("/"):
            case [_, kind, entry, "entry_hits"]:
                rows.append([unquote(entry), kind, int(count)])
    if all(row in rows for row in _PLACEHOLDER_ROWS):
        rows = [row for row in rows if row not in _PLACEHOLDER_ROWS]
    return sorted(rows, key=lambda row: row[2])
