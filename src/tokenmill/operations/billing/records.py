"""A run's submissions, and the copy of SLURM's accounting for them in ``billing.json``.

The copy keeps the bill readable away from the cluster and after SLURM has purged its records. It also holds
the time of the last query, so that all processes together ask slurmdbd rarely.
"""

import contextlib
import time
from collections.abc import Iterator
from dataclasses import asdict, dataclass, field, replace

from tokenmill import storage
from tokenmill.backends.queues import accounting_access
from tokenmill.config.values import build
from tokenmill.errors import SubmissionError, TokenmillError
from tokenmill.executors.sites.billing import QUOTE_JSON, AccountedJobs, Quote
from tokenmill.executors.waiting.submissions import STATUS_SECONDS, Submission, controllers_of, submissions_of
from tokenmill.run_folder.reading import find_replaced_folders, folders_of
from tokenmill.storage.names import MANIFEST_JSON

__all__: list[str] = []

PAUSE_SECONDS = 60.0
"""Least time between two queries for a run."""
_LAST_PAUSE_SECONDS = 5.0
"""The same just after the run is complete, when its last jobs leave the queue."""
_BILLING_JSON = "billing.json"


@dataclass(frozen=True, kw_only=True)
class BilledSubmission:
    """A launch, a shared allocation or a controller."""

    jobs: tuple[str, ...]
    """Names of the recipe's jobs that run in it; none for a controller."""
    cluster: str
    job_ids: tuple[str, ...]
    quotes: tuple[Quote, ...]
    """None were recorded by earlier releases."""
    accounted: AccountedJobs | None = None
    accounted_at: float = 0.0
    is_final: bool = False
    """Whether the accounting can no longer change, so that it is not asked again."""


@dataclass(kw_only=True)
class BillingRecords:
    """The content of ``billing.json``."""

    submissions: dict[str, BilledSubmission] = field(default_factory=dict)
    """By token. Those of jobs that a changed recipe has replaced stay, since they were paid for."""
    usage_factors: dict[str, float] = field(default_factory=dict)
    """By QOS, as they were when the run first used it."""
    asked_at: float = 0.0
    complete_at: float = 0.0
    """Time of the first query that found the run complete; 0 while it is not."""
    problem: str = ""
    """The reason why the last query failed."""


def read_records(run_url: str) -> BillingRecords:
    """Return the stored accounting, with the submissions that were made since; SLURM is not asked."""
    records = BillingRecords()
    if not storage.is_local(run_url):  # SLURM runs no job of such a folder
        return records
    url = storage.join(run_url, _BILLING_JSON)
    try:
        if storage.exists(url):
            records = build(BillingRecords, storage.read_json(url), url)
    except TokenmillError:  # the next query replaces it
        records.problem = f"{_BILLING_JSON} cannot be read"
    known = records.submissions = dict(records.submissions)
    for submission, jobs, folder_url in _list_submissions(run_url):
        try:
            found = _read_submission(submission, jobs, folder_url)
        except (TokenmillError, KeyError, TypeError):  # the state of the run must still be shown
            records.problem = f"the records in {folder_url} cannot be read"
            known.setdefault(submission.token, BilledSubmission(jobs=jobs, cluster="", job_ids=(), quotes=()))
            continue
        if not found.job_ids:  # it was refused, or is a step in a shared allocation
            continue
        old = known.get(submission.token, found)
        known[submission.token] = replace(
            old,
            jobs=tuple(dict.fromkeys((*old.jobs, *jobs))),
            job_ids=found.job_ids,
            quotes=old.quotes or found.quotes,
            is_final=old.is_final and old.job_ids == found.job_ids,
        )
    return records


def _list_submissions(run_url: str) -> Iterator[tuple[Submission, tuple[str, ...], str]]:
    replaced = find_replaced_folders(run_url)
    for name, current in folders_of(run_url).items():
        for folder in (*replaced.get(name, ()), current):
            for each in submissions_of([folder]):
                yield each, (name,), folder.at("submissions", each.token)
    for each in controllers_of(run_url):
        yield each, (), storage.join(run_url, "controllers", each.token)


def _read_submission(submission: Submission, jobs: tuple[str, ...], url: str) -> BilledSubmission:
    names = storage.list_names(url)
    receipts = [storage.read_json(storage.join(url, name)) for name in names if name.startswith("receipt")]
    quotes = storage.read_json(storage.join(url, QUOTE_JSON)) if QUOTE_JSON in names else []
    return BilledSubmission(
        jobs=jobs,
        cluster=submission.cluster,
        job_ids=tuple(sorted(str(receipt["job_id"]) for receipt in receipts)),
        quotes=tuple(build(Quote, each, url) for each in quotes),
    )


def refresh_records(run_url: str, timeout_seconds: float = STATUS_SECONDS) -> BillingRecords:
    """Return the records, after asking SLURM's accounting about the open submissions if that is due."""
    records = read_records(run_url)
    if all(each.is_final for each in records.submissions.values()) or not accounting_access().is_installed():
        return records
    now = time.time()
    is_complete = all(storage.exists(folder.at(MANIFEST_JSON)) for folder in folders_of(run_url).values())
    records.complete_at = (records.complete_at or now) if is_complete else 0.0
    pause_seconds = _LAST_PAUSE_SECONDS if now - records.complete_at < PAUSE_SECONDS else PAUSE_SECONDS
    if abs(now - records.asked_at) < pause_seconds:  # the clock of another host may be ahead
        return records
    records.asked_at = now
    try:
        _store(run_url, records)  # first, so that others do not ask while slurmdbd is slow
    except (TokenmillError, OSError):
        return replace(records, problem="sacct is asked only by those who can write the run folder")
    records.problem = ""
    for cluster in sorted({each.cluster for each in records.submissions.values() if not each.is_final}):
        try:
            _query(records, cluster, timeout_seconds)
        except SubmissionError as error:
            records.problem = f"{error.what}: {error.got}".rstrip(": ")
    with contextlib.suppress(TokenmillError, OSError):  # the answer is shown, and asked for again later
        _store(run_url, records)
    return records


def _query(records: BillingRecords, cluster: str, timeout_seconds: float) -> None:
    accounting = accounting_access(timeout_seconds)
    known = records.submissions
    job_ids = {
        token: each.job_ids for token, each in known.items() if each.cluster == cluster and not each.is_final
    }
    answers = accounting.query_jobs(job_ids, cluster)
    for token, answer in answers.items():
        is_final = answer.has_ended and (not answer.may_requeue or records.complete_at > 0)
        known[token] = replace(
            known[token], accounted=answer, accounted_at=records.asked_at, is_final=is_final
        )
    unknown = {each.qos for answer in answers.values() for each in answer.times} - set(records.usage_factors)
    if unknown:
        factors = accounting.query_usage_factors()
        records.usage_factors = {**records.usage_factors, **{qos: factors.get(qos, 1.0) for qos in unknown}}


def _store(run_url: str, records: BillingRecords) -> None:
    storage.write_atomic(storage.join(run_url, _BILLING_JSON), storage.dump_json(asdict(records)))
