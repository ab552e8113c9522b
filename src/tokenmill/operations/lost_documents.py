"""Detect a job whose shards have all succeeded, but whose documents are not those that were asked for.

A task sees only its own shard, so such a loss shows only in the counters of the whole job. The job counts as
failed, and the driver starts no job that depends on it. Its shards are kept, so a command that accepts the
loss repeats no work unless it changes the job's config.
"""

from collections import Counter
from collections.abc import Mapping
from dataclasses import replace
from typing import Any

from tokenmill import storage
from tokenmill.config.yaml_values import parse_overrides
from tokenmill.errors import FOR_ONE_JOB, ONE_ENCODING_ADVICE, InputError
from tokenmill.executors.run_state import JobStatus
from tokenmill.operations.funnel import list_configured_blocks
from tokenmill.operations.language_warnings import refuse_lost_languages
from tokenmill.operations.report_sections.protection import refuse_unchecked_blocklists, refuse_unchecked_code
from tokenmill.run_folder.files.paths import is_job
from tokenmill.run_folder.ledger import JobFolder
from tokenmill.run_folder.lineage import list_ancestors
from tokenmill.run_folder.reading import list_originals, read_run
from tokenmill.run_folder.reporting.units import counted
from tokenmill.run_folder.task.document_watch import FILE_TYPES_TITLE, LOST_FILES_COUNTER
from tokenmill.storage.names import COMMAND_JSON

_SIGNS_OF_LOSS = (
    "language/documents_in",
    "/rows_without/",
    "/unjudged/no_url",
    "/unjudged/no_origin",
    "/dropped/no_licence",
    LOST_FILES_COUNTER,
)
"""Parts of the names of the counters that the checks need. Other jobs pass without reading the storage."""
_UNREADABLE = (
    "broken_link",
    "cpu_limit",
    "crashed",
    "cut_off",
    "damaged",
    "encrypted",
    "exponents",
    "no_permission",
    "too_complex",
    "too_large",
    "too_long",
    "too_many_pages",
    "tracked_changes",
    "truncated",
    "unknown_encoding",
)
"""Endings of the reasons for skipping a file that should hold text, unlike a scan or an unrelated file."""
_MAX_UNREADABLE_SHARE = 0.01
_MAX_STRAY_FILES = 3
"""Number of unreadable files that pass at any share, unless they outnumber the files that were read."""


def find_loss(status: JobStatus) -> InputError | None:
    """Return the error for a complete job that has lost documents, or None.

    Many files of a folder may have been unreadable, a filter may have dropped most documents by mistake, or a
    condition or a protective filter may have had nothing to check. A run without a saved command, such as a
    pilot, always passes, since it has no flags that could accept a loss. A repetition is checked with
    the command of its original.
    """
    if not any(sign in name for name in status.counters for sign in _SIGNS_OF_LOSS):
        return None
    folder = JobFolder(status.folder)
    originals = list_originals(folder.run_url)
    command_urls = (storage.join(url, COMMAND_JSON) for url in (folder.run_url, *originals))
    command_url = next(filter(storage.exists, command_urls), None)
    if command_url is None:
        return None
    overrides = parse_overrides(storage.read_json(command_url)["overrides"])
    run = read_run(folder.run_url)
    # The checks read the parts of a report that the warnings of smaller losses are built from.
    report = {
        "run": {"recipe": run["name"], "inputs": run["recipe"]["inputs"]},
        "jobs": [{"name": status.name, "config": folder.job.config, "counters": status.counters}],
    }
    try:
        _refuse_unreadable_files(status.name, folder)
        if not _has_prefiltered_rows(folder):
            refuse_missing_columns(report)
        refuse_lost_languages(report, [override.key for override in overrides])
        refuse_unchecked_blocklists(report)
        refuse_unchecked_code(report)
    except InputError as error:
        if originals:
            error.fill(
                error.fix,
                f"{error.fix}. Other options need a new `tokenmill run`, since a repetition keeps those of "
                f"its original; to use the original's result: tokenmill repeat RUN --reuse {status.name}",
            )
        return error
    return None


def _has_prefiltered_rows(folder: JobFolder) -> bool:
    """Return whether an earlier job has dropped rows by this job's condition, and so has seen its columns."""
    conditions = [block.get("condition") for block in list_configured_blocks(folder.job.config)]
    if len(conditions) != 1 or not conditions[0]:
        return False
    for ancestor in list_ancestors([folder]):
        if is_job(ancestor.url) and ancestor.job.config.get("prefilter") == conditions[0]:
            counters = (ancestor.manifest() or {}).get("counters", {})
            return any(name.startswith("where/dropped/") for name in counters)
    return False


def _refuse_unreadable_files(job: str, folder: JobFolder) -> None:
    """Raise InputError if more than a small share of a folder's documents were unreadable."""
    if folder.job.tolerance.lost_files:
        return
    figures = (folder.manifest() or {}).get("figures", [])
    rows = [row for figure in figures if figure["title"] == FILE_TYPES_TITLE for row in figure["rows"]]
    num_read = 0
    unreadable: Counter[str] = Counter()
    for label, count in rows:
        outcome = label.rpartition(": ")[2].removeprefix("skipped, ")
        if outcome in ("read", "in_part"):
            num_read += count
        elif outcome.endswith(_UNREADABLE):
            unreadable[outcome] += count
    num_files = num_read + unreadable.total()
    max_unreadable = max(int(_MAX_UNREADABLE_SHARE * num_files), min(_MAX_STRAY_FILES, num_files // 2))
    if unreadable.total() > max_unreadable:
        fix = (
            "repair the files that the job's logs name, or continue without them: "
            f"--set jobs.{job}.tolerance.lost_files=true"
        )
        if "unknown_encoding" in unreadable:
            fix = (
                f"if the files that are not UTF-8 share one encoding, name it: --encoding NAME{FOR_ONE_JOB}"
                f"--set jobs.{job}.config.reader.encoding=NAME; or {fix}\n    {ONE_ENCODING_ADVICE}"
            )
        raise InputError(
            "too many input files that should hold text cannot be read",
            where=f"job {job}",
            expected=f"at most {max_unreadable:,} of {num_files:,} files",
            got=", ".join(f"{count:,} {reason}" for reason, count in unreadable.most_common()),
            fix=fix,
        )


def fail_if_lost(status: JobStatus) -> JobStatus:
    """Return a job's status, which becomes ``failed`` if the job has lost documents."""
    loss = find_loss(status)
    return replace(status, state="failed", message=str(loss)) if loss else status


def refuse_missing_columns(report: Mapping[str, Any]) -> None:
    """Raise InputError if a condition names a column that all rows of a job lack.

    A block with ``missing_column: count`` accepts that.
    """
    for job in report["jobs"]:
        if any(block.get("missing_column") == "count" for block in list_configured_blocks(job["config"])):
            continue
        counters = job["counters"]
        for name, count in counters.items():
            block_name, _, column = name.partition("/rows_without/")
            if column and count == counters.get(f"{block_name}/documents_in"):
                raise InputError(
                    f"the condition found no column {column!r} in {counted(int(count), 'row')}",
                    where=f"job {job['name']}, block {block_name}",
                    fix="check the spelling of the column; to treat it as null in every row, add "
                    f"--set jobs.{job['name']}.config.blocks.where.missing_column=count",
                )
