"""Set up the ``Account`` with which a task reads its input, and report what the task has read.

An account counts the records that were read, skipped or broken. A data job calls ``account_of`` before it
reads, and ``report_reading`` afterwards.

The account also carries the reader's compatibility switches. A job that an earlier release started must keep
reading as that release did, so that a repair writes the same bytes again. Each ``Change`` names one behaviour
that a release introduced, and ``has_change`` says whether a job has it.
"""

import functools
from collections.abc import Callable
from typing import Literal

from tokenmill.data import folder
from tokenmill.data.broken_links import count_broken_links
from tokenmill.data.formats.account import Account
from tokenmill.data.formats.progress import ReadProgress
from tokenmill.data.formats.reading import ReaderConfig
from tokenmill.data.guard import report_skipped
from tokenmill.data.removal_rules.later_jobs import read_run_rules
from tokenmill.data.wiki.reader import SENTENCES_KEY, refuse_lost_text
from tokenmill.run_folder.compatibility import Change, has_change
from tokenmill.run_folder.jobs.job import Task
from tokenmill.run_folder.ledger import JobFolder, open_job_folder
from tokenmill.run_folder.lineage import find_key_maker
from tokenmill.run_folder.record.fields import STORED_PREFIX

_MAX_LOGGED = 100


def account_of(task: Task, *, progress: Literal["eta", "count", "none"] = "eta") -> Account:
    """Create the account for a task's reader, which counts records and logs the first problems.

    The log gets broken records, and skipped records or files that the user may want to recover, such as a PDF
    without text. A reader with this account skips the documents and rows that were removed from the task's
    run.

    Args:
        task: the attempt that reads.
        progress: ``eta`` if the job works as it reads, and ``count`` if its main work follows the reading.
            ``none`` if the job reports its own progress. A job with the ``gang`` layout is treated as
            ``none``.
    """
    account = Account(on_broken=_logger(task, "broken"), on_passed_over=_logger(task, "passed over"))
    _set_compatibility_switches(account, task)
    account.find_input = functools.partial(folder.find_whole_input, task)
    account.allows_damage = task.job.tolerance.broken_share > 0
    if "writer" in task.job.config:  # the job writes its documents, so their rows must stay restorable
        keep_rows(task, account)
    removal_rules = read_run_rules(task)
    if removal_rules:
        account.is_removed = removal_rules.is_removed
        task.document_watch.match_removed = removal_rules.match
    if progress != "none" and task.job.layout != "gang":
        account.progress = ReadProgress(task, with_eta=progress == "eta")
    return account


def _set_compatibility_switches(account: Account, task: Task) -> None:
    """Make the reader behave like the release that started the job.

    Each switch is a cached function, so it is evaluated only when a reader needs it.
    """
    # These switches follow the task's own job. They affect the opt-outs of web pages, and whether ids and
    # URLs are looked for in nested objects.
    account.records_consent = functools.cache(lambda: has_change(task, Change.CONSENT_METADATA))
    account.has_first_crawlers = functools.cache(lambda: not has_change(task, Change.MORE_CRAWLERS_IN_TAGS))
    account.reads_nested_names = functools.cache(lambda: has_change(task, Change.NESTED_NAMES))

    # These switches affect which documents a file gives, and their content. They follow the job that
    # ``_find_first_reader`` returns.
    first_reader = functools.cache(lambda: _find_first_reader(task))

    def first_reader_has(change: Change) -> bool:
        return has_change(first_reader(), change)

    account.keeps_currency = functools.cache(lambda: first_reader_has(Change.CURRENCY))
    account.reads_folders = functools.cache(lambda: first_reader_has(Change.DOCUMENT_FOLDERS))
    account.reads_whole_files = functools.cache(lambda: first_reader_has(Change.WHOLE_FILES))
    account.reads_partitions = functools.cache(lambda: first_reader_has(Change.PARTITION_COLUMNS))
    account.keeps_wiki_holes = functools.cache(lambda: not first_reader_has(Change.WHOLE_WIKI_SENTENCES))
    account.has_text_cells = functools.cache(lambda: has_text_cells(task))


def _find_first_reader(task: Task) -> JobFolder:
    """Return the job whose release decides how this task reads its input.

    This is normally the task's own job. But a job such as the last step of a deduplication filters by the
    document keys that an earlier job made. Keys are positions in files, so both jobs must read the files in
    the same way.
    """
    this_job = open_job_folder(task)
    key_maker = find_key_maker(this_job)
    if key_maker is None:
        return this_job
    if any(has_change(job, Change.FILTER_READS_AS_KEY_MAKER) for job in (this_job, key_maker)):
        return key_maker
    return this_job


def has_text_cells(task: Task) -> bool:
    """Return whether a job writes changed texts back into the cells of rows, as all new jobs do."""
    return has_change(_find_first_reader(task), Change.TEXT_CELLS)


def keep_rows(task: Task, account: Account, *, selecting: ReaderConfig | None = None) -> None:
    """Make a reader record the columns of each table row, so that a writer can restore the row.

    A job that only selects rows, and changes no cell, passes its reader's config as ``selecting``.
    """
    account.keeps_rows = functools.cache(lambda: has_change(_find_first_reader(task), Change.KEPT_ROWS))
    if selecting is not None:
        account.returns_table = functools.cache(lambda: reads_given_table(task, selecting))


def reads_given_table(task: Task, reader: ReaderConfig) -> bool:
    """Return whether a job reads the user's input directly, and can restore the rows of its tables."""
    input_name = reader.input or next(iter(task.job.inputs), "")
    source = task.job.inputs.get(input_name)
    # ``JOB.PORT`` and ``STORED_PREFIX`` both mark the output of an earlier job.
    if not source or "." in source or source.startswith(STORED_PREFIX):
        return False
    return has_change(_find_first_reader(task), Change.KEPT_ROWS)


def _logger(task: Task, label: str) -> Callable[[str, str], None]:
    """Return a callback that logs the first ``_MAX_LOGGED`` problems under a label."""
    count = 0

    def log(where: str, what: str) -> None:
        nonlocal count
        count += 1
        if count <= _MAX_LOGGED:
            task.log.warning("%s: %s: %s", label, where, what)
        if count == _MAX_LOGGED:
            task.log.warning("%s: further cases are only counted, not logged", label)

    return log


def report_reading(task: Task, account: Account) -> None:
    """Add an account's counts to the task's counters and report, and check the job's tolerances.

    Raises:
        FormatError: more of the input is missing than the job tolerates.
        InputError: more documents have failed than it tolerates, or too few files give text.
    """
    account.check(task.job)
    count_broken_links(task, account)
    folder.report_files(task, account)
    folder.check_enough_is_left(task, account)
    folder.refuse_skipped_sources(task, account)
    refuse_lost_text(task.job, account)
    num_broken = sum(account.broken.values())
    num_records = account.documents + sum(account.skipped.values()) + num_broken
    report_skipped(task, num_records=num_records, num_broken=num_broken)
    _add_counters(task, account)
    _add_charts(task, account)


def _add_counters(task: Task, account: Account) -> None:
    """Add the account's counts to the task's counters, under ``read/``."""
    task.counters.add("read/documents", account.documents)
    task.counters.merge({f"read/consent/{name}": count for name, count in account.consent.items()})
    groups = {"skipped": account.skipped, "broken": account.broken, "noted": account.noted}
    for group, counts in groups.items():
        for reason in sorted(counts):
            task.counters.add(f"read/{group}/{reason}", counts[reason])


def _add_charts(task: Task, account: Account) -> None:
    """Add bar charts of the anomalies and of the skipped and broken records to the task's report."""
    # The reader of wiki dumps counts sentences and not documents, so its count gets a separate chart.
    num_sentences = account.noted.get(SENTENCES_KEY)
    if num_sentences:
        sentence_rows = [(SENTENCES_KEY, num_sentences)]
        task.report.bars("Sentences with an unknown template", unit="sentences", rows=sentence_rows)

    anomalies = sorted((reason, count) for reason, count in account.noted.items() if reason != SENTENCES_KEY)
    if anomalies:
        task.report.bars("Anomalies in the documents that were read", unit="documents", rows=anomalies)

    unread = [(f"skipped: {reason}", count) for reason, count in sorted(account.skipped.items())]
    unread += [(f"broken: {reason}", count) for reason, count in sorted(account.broken.items())]
    if unread:
        task.report.bars("Records that are not documents", unit="records", rows=unread)
