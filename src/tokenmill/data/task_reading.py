"""Set up the ``Account`` with which a task reads its input, and report what the task has read.

An account counts the records that were read, skipped or broken. A data job calls ``account_of`` before it
reads, and ``report_reading`` afterwards.
"""

import functools
from collections.abc import Callable
from typing import Literal

from tokenmill.data import folder
from tokenmill.data.broken_links import count_broken_links
from tokenmill.data.formats.account import Account
from tokenmill.data.formats.progress import ReadProgress
from tokenmill.data.formats.reading import ReaderConfig
from tokenmill.data.formats.stored_sheets import find_sheet_store
from tokenmill.data.guard import report_skipped
from tokenmill.data.removal_rules.later_jobs import read_run_rules
from tokenmill.data.wiki.reader import SENTENCES_KEY, refuse_lost_text
from tokenmill.run_folder.jobs.job import Task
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
    account.find_input = functools.partial(folder.find_whole_input, task)
    account.find_sheet_store = functools.partial(find_sheet_store, task)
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


def keep_rows(task: Task, account: Account, *, selecting: ReaderConfig | None = None) -> None:
    """Make a reader record the columns of each table row, so that a writer can restore the row.

    A job that only selects rows, and changes no cell, passes its reader's config as ``selecting``.
    """
    account.keeps_rows = lambda: True
    if selecting is not None:
        account.returns_table = functools.cache(lambda: reads_given_table(task, selecting))


def reads_given_table(task: Task, reader: ReaderConfig) -> bool:
    """Return whether a job reads the user's input directly, and can restore the rows of its tables."""
    input_name = reader.input or next(iter(task.job.inputs), "")
    source = task.job.inputs.get(input_name, "")
    # ``JOB.PORT`` and ``STORED_PREFIX`` both mark the output of an earlier job.
    return bool(source) and "." not in source and not source.startswith(STORED_PREFIX)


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
