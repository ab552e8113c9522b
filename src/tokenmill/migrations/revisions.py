"""Decide which work of an earlier release cannot be combined with the work of today's code.

A job records a *revision*, which is raised when a built-in entry begins to write other bytes. A job with a
lower revision is *outdated*. It normally keeps its finished shards, and today's code does the rest. That
mixture would be wrong in three cases, in which jobs must start again:

    documents ──► keys ──► tables ──► filter    Keys are positions in files. A filter that divides a file
        └───────────────────────────────┘       into other rows than the first job did drops the wrong rows.

    documents ──► text index ──► training       An index holds positions too.

    job ──► output, deleted to save space       The recomputed files may not fit the job's other files, or
                                                the keys that were made from the deleted ones.

Only an outdated job with a built-in entry ever loses its work. Maps, scripts, custom entries, training jobs
and jobs of the current revision do not, so a run that needs one of them to start again is refused.

>>> keys = JobWork(name="keys", role="minhash", revision=9, has_work=True, reads_documents=True)
>>> dedup = JobWork(name="dedup", role="dedup_filter", is_pending=True, table_writers=("keys",))
>>> list(find_restarts({"keys": keys, "dedup": dedup}))
['keys']
"""

from collections.abc import Mapping, Set
from dataclasses import dataclass

from tokenmill.errors import VersionError

REVISION = 12
"""The revision of a new job. Release 0.9.0 was the first to record this value."""
KEY_ROLES = ("minhash", "dedup_buckets", "dedup_tables")
"""The roles of the jobs that compute the keys and tables for a deduplication's filter."""

_FIRST_REVISION_BY_FORMAT = {"jsonl": 1, "parquet": 1, "mediawiki": 8}
"""For each file format, the first revision that divides a file into the same documents as today's."""
_FIRST_REVISION_OF_OTHER_FORMATS = 10
_FIRST_REVISION_OF_KEYS = 11
"""The first revision whose deduplication keys number the rows of a file as today's filter does."""
_REPLACED_DOCUMENTS = "the documents that it has read are computed again"


@dataclass(frozen=True, kw_only=True)
class JobWork:
    """The finished and remaining work of a job. Other jobs are named by their keys in the mapping of jobs."""

    name: str
    role: str
    revision: int = REVISION
    is_own_data_job: bool = True
    """Whether the job is in the run that is being started, has a built-in entry and trains no model."""
    has_work: bool = False
    """Whether the job has finished shards or saved progress, or continues another job's checkpoint."""
    is_pending: bool = False
    """Whether the job is unfinished, or must recompute an output."""
    is_recomputed: bool = False
    """Whether an output of the job was deleted to save space, and is needed again."""
    parents: tuple[str, ...] = ()
    """The jobs of the same run whose outputs the job reads."""
    released_parents: tuple[str, ...] = ()
    """Those of ``parents`` whose output was deleted to save space."""
    table_writers: tuple[str, ...] = ()
    """For a job of a deduplication, the jobs of any run that wrote the keys or tables of its own data."""
    reads_documents: bool = False
    """Whether the job reads documents, and not only keys or tables."""
    text_writer: str = ""
    """The built-in job whose stored texts the job reads as they are. Every revision reads those alike."""
    formats: frozenset[str] = frozenset()
    """For a text index, the formats of its files."""

    @property
    def has_outdated_work(self) -> bool:
        """Whether an earlier revision has done some of the job's work."""
        return self.has_work and self.revision < REVISION


def find_restarts(jobs: Mapping[str, JobWork]) -> dict[str, str]:
    """Return the jobs whose work must be discarded, each with the reason.

    Raises:
        VersionError: one of them is a job that must never start again.
    """
    restarts: dict[str, str] = {}
    # A restart makes further jobs pending, and changes the inputs of others. So repeat until none is added.
    while True:
        candidates = [key for key, job in jobs.items() if job.has_work and key not in restarts]
        reasons = {key: _explain_restart(key, jobs, restarts.keys()) for key in candidates}
        added = {key: reason for key, reason in reasons.items() if reason}
        if not added:
            break
        restarts |= added

    for key, reason in restarts.items():
        job = jobs[key]
        if not (job.is_own_data_job and job.has_outdated_work):
            raise VersionError(
                "this run cannot combine the work of an earlier release with new work",
                where=f"job {job.name}",
                got=f"{reason}, but the job cannot start again in this run",
                fix="finish the run with the release that began it, or compute it and the deduplication "
                "keys that it reads again, with a new --run-dir",
            )
    return {key: restarts[key] for key in jobs if key in restarts}


def _explain_restart(key: str, jobs: Mapping[str, JobWork], restarts: Set[str]) -> str:
    """Return why a job's work must be discarded, given the restarts so far, or an empty string."""
    job = jobs[key]
    running = [other for other_key, other in jobs.items() if other.is_pending or other_key in restarts]

    is_recomputed = job.is_recomputed or any(key in other.released_parents for other in running)
    if is_recomputed and job.has_outdated_work and job.is_own_data_job:
        return "its deleted output is needed again, and may come back with other content"
    if job.is_pending and not restarts.isdisjoint(job.parents):
        return "its input is computed again"
    if job.role == "text_index":
        return _explain_index_restart(key, jobs)
    if job.role not in (*KEY_ROLES, "dedup_filter"):
        return ""
    is_used = job.is_pending or any(key in _list_key_jobs(other, jobs) for other in running)
    # A finished filter follows its keys, unless that would cost the work of the jobs that have read it.
    if job.role == "dedup_filter" and job.has_outdated_work and not restarts.isdisjoint(job.table_writers):
        is_used = is_used or not any(other.has_work for other in jobs.values() if key in other.parents)
    return _explain_key_restart(job, jobs, restarts) if is_used else _explain_stale_keys(job, restarts)


def _explain_stale_keys(job: JobWork, restarts: Set[str]) -> str:
    """Return why a job of a deduplication that no filter needs now must start again, or an empty string.

    Outdated keys can wait, since they are checked whenever they are used. But nothing would show later that
    keys of the current revision belong to replaced documents.
    """
    if job.role in KEY_ROLES and job.text_writer in restarts and not job.has_outdated_work:
        return _REPLACED_DOCUMENTS
    return ""


def _explain_key_restart(job: JobWork, jobs: Mapping[str, JobWork], restarts: Set[str]) -> str:
    """Return why a job of a deduplication that is still needed must start again, or an empty string."""
    if job.text_writer in restarts:
        return _REPLACED_DOCUMENTS
    key_jobs = _list_key_jobs(job, jobs)
    if not restarts.isdisjoint(key_jobs):
        return "the keys that it has used are computed again"
    # A job that is older than its keys was left behind when they were computed again.
    if job.has_outdated_work and not all(jobs[key].has_outdated_work for key in key_jobs):
        return "the keys that it has used were replaced"
    has_other_numbers = job.has_work and job.revision < _FIRST_REVISION_OF_KEYS
    if has_other_numbers and job.role in KEY_ROLES and job.reads_documents:
        has_same_texts = bool(job.text_writer) and jobs[job.text_writer].has_outdated_work
        if not has_same_texts:
            return "its keys may number the rows differently than the filter does"
    return ""


def _explain_index_restart(key: str, jobs: Mapping[str, JobWork]) -> str:
    """Return why a text index must be built again, or an empty string.

    An index on which a training has begun is kept, since a new one would cost the checkpoints. The training
    compares each document with its checksum in the index, so it reads the right tokens or fails.
    """
    index = jobs[key]
    readers = [job for job in jobs.values() if key in job.parents]
    if any(reader.has_work for reader in readers) or not any(job.is_pending for job in (index, *readers)):
        return ""
    for name in sorted(index.formats):
        if index.revision < _FIRST_REVISION_BY_FORMAT.get(name, _FIRST_REVISION_OF_OTHER_FORMATS):
            return f"it may number the documents of {name} files differently than training does"
    return ""


def _list_key_jobs(job: JobWork, jobs: Mapping[str, JobWork]) -> set[str]:
    """Return all jobs on whose keys or tables a job of a deduplication depends, directly or not."""
    found = set(job.table_writers)
    for key in job.table_writers:
        found |= _list_key_jobs(jobs[key], jobs)
    return found
