"""List a run's SLURM submissions, and cache their accounting in ``billing.json``.

`tokenmill status` and the report read the bill's data through this module. The cache keeps the bill readable
away from the cluster, and after SLURM has purged its records. It also holds the time of the last query, so
that all processes together rarely query slurmdbd.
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
from tokenmill.executors.waiting.submissions import (
    STATUS_SECONDS,
    Submission,
    controllers_of,
    list_outcome_jobs,
    submissions_of,
)
from tokenmill.run_folder.reading import find_replaced_folders, folders_of
from tokenmill.storage.names import MANIFEST_JSON

PAUSE_SECONDS = 60.0
"""Minimum time between two queries of SLURM's accounting for a run."""
_LAST_PAUSE_SECONDS = 5.0
"""Minimum time between two queries just after a run completes, while its last jobs leave the queue."""
_BILLING_JSON = "billing.json"


@dataclass(frozen=True, kw_only=True)
class BilledSubmission:
    """One submission to SLURM with its accounting: a launch, a shared allocation or a controller."""

    jobs: tuple[str, ...]
    """Names of the recipe's jobs that run in this submission. Empty for a controller."""
    cluster: str
    job_ids: tuple[str, ...]
    quotes: tuple[Quote, ...]
    """The resources and billing rates that were recorded at submission, if any."""
    accounted: AccountedJobs | None = None
    accounted_at: float = 0.0
    is_final: bool = False
    """Whether the accounting can no longer change, so that it is not queried again."""


@dataclass(kw_only=True)
class BillingRecords:
    """The content of ``billing.json``."""

    submissions: dict[str, BilledSubmission] = field(default_factory=dict)
    """The submissions by token, which is the name of a submission's folder.

    Submissions of jobs that a changed recipe has replaced are kept, since they were paid for.
    """
    usage_factors: dict[str, float] = field(default_factory=dict)
    """SLURM's usage factor of each QOS, as it was when the run first used that QOS."""
    asked_at: float = 0.0
    """Time of the last query of SLURM's accounting, in seconds since 1970."""
    complete_at: float = 0.0
    """Time of the first query that found the run complete. It is 0 while the run is incomplete."""
    problem: str = ""
    """The reason why the last query failed."""


def read_records(run_url: str) -> BillingRecords:
    """Return the cached accounting plus any newer submissions, without querying SLURM."""
    records = BillingRecords()
    if not storage.is_local(run_url):  # runs in an object store have no SLURM jobs
        return records
    url = storage.join(run_url, _BILLING_JSON)
    try:
        if storage.exists(url):
            records = build(BillingRecords, storage.read_json(url), url)
    except TokenmillError:  # the next query replaces the damaged file
        records.problem = f"{_BILLING_JSON} cannot be read"
    # Merge the submissions in the run folder into the cached ones.
    submissions = dict(records.submissions)
    records.submissions = submissions
    for submission, jobs, folder_url in _list_submissions(run_url):
        try:
            current = _read_submission(submission, jobs, folder_url)
        except (TokenmillError, KeyError, TypeError):  # the state of the run must still be shown
            records.problem = f"the records in {folder_url} cannot be read"
            submissions.setdefault(
                submission.token, BilledSubmission(jobs=jobs, cluster="", job_ids=(), quotes=())
            )
            continue
        if not current.job_ids:  # SLURM refused the submission, or it is a step in a shared allocation
            continue
        cached = submissions.get(submission.token, current)
        submissions[submission.token] = replace(
            cached,
            jobs=tuple(dict.fromkeys((*cached.jobs, *jobs))),
            job_ids=current.job_ids,
            quotes=cached.quotes or current.quotes,
            is_final=cached.is_final and cached.job_ids == current.job_ids,
        )
    return records


def _list_submissions(run_url: str) -> Iterator[tuple[Submission, tuple[str, ...], str]]:
    """Yield each submission of a run with the names of its jobs and the URL of its folder."""
    replaced = find_replaced_folders(run_url)
    for name, current in folders_of(run_url).items():
        for folder in (*replaced.get(name, ()), current):
            for submission in submissions_of([folder]):
                yield submission, (name,), folder.at("submissions", submission.token)
    for submission in (*controllers_of(run_url), *list_outcome_jobs(run_url)):
        yield submission, (), storage.join(run_url, "controllers", submission.token)


def _read_submission(submission: Submission, jobs: tuple[str, ...], url: str) -> BilledSubmission:
    names = storage.list_names(url)
    receipts = [storage.read_json(storage.join(url, name)) for name in names if name.startswith("receipt")]
    quotes = storage.read_json(storage.join(url, QUOTE_JSON)) if QUOTE_JSON in names else []
    return BilledSubmission(
        jobs=jobs,
        cluster=submission.cluster,
        job_ids=tuple(sorted(str(receipt["job_id"]) for receipt in receipts)),
        quotes=tuple(build(Quote, quote, url) for quote in quotes),
    )


def refresh_records(run_url: str, timeout_seconds: float = STATUS_SECONDS) -> BillingRecords:
    """Return a run's billing records, after querying SLURM about unfinished submissions if that is due."""
    records = read_records(run_url)
    are_all_final = all(submission.is_final for submission in records.submissions.values())
    if are_all_final or not accounting_access().is_installed():
        return records

    # Wait for the pause after the last query. It is shorter just after the run has completed.
    now = time.time()
    is_complete = all(storage.exists(folder.at(MANIFEST_JSON)) for folder in folders_of(run_url).values())
    records.complete_at = (records.complete_at or now) if is_complete else 0.0
    has_just_completed = now - records.complete_at < PAUSE_SECONDS
    pause_seconds = _LAST_PAUSE_SECONDS if has_just_completed else PAUSE_SECONDS
    if abs(now - records.asked_at) < pause_seconds:  # the clock of another host may be ahead
        return records

    records.asked_at = now
    try:
        _store(run_url, records)  # before the query, so that other processes do not also ask a slow slurmdbd
    except (TokenmillError, OSError):
        return replace(records, problem="sacct is only queried for users who can write to the run folder")
    records.problem = ""
    clusters = {submission.cluster for submission in records.submissions.values() if not submission.is_final}
    for cluster in sorted(clusters):
        try:
            _query(records, cluster, timeout_seconds)
        except SubmissionError as error:
            records.problem = f"{error.what}: {error.got}".rstrip(": ")
    # If the answer cannot be stored, it is still returned, and queried again later.
    with contextlib.suppress(TokenmillError, OSError):
        _store(run_url, records)
    return records


def _query(records: BillingRecords, cluster: str, timeout_seconds: float) -> None:
    """Query one cluster's accounting for the submissions that are not final, and update ``records``."""
    accounting = accounting_access(timeout_seconds)
    submissions = records.submissions
    job_ids = {
        token: submission.job_ids
        for token, submission in submissions.items()
        if submission.cluster == cluster and not submission.is_final
    }
    answers = accounting.query_jobs(job_ids, cluster)
    for token, answer in answers.items():
        is_final = answer.has_ended and (not answer.may_requeue or records.complete_at > 0)
        submissions[token] = replace(
            submissions[token], accounted=answer, accounted_at=records.asked_at, is_final=is_final
        )
    used_qos = {accounted.qos for answer in answers.values() for accounted in answer.times}
    new_qos = used_qos - set(records.usage_factors)
    if new_qos:
        factors = accounting.query_usage_factors()
        records.usage_factors = {**records.usage_factors, **{qos: factors.get(qos, 1.0) for qos in new_qos}}


def _store(run_url: str, records: BillingRecords) -> None:
    storage.write_atomic(storage.join(run_url, _BILLING_JSON), storage.dump_json(asdict(records)))
