"""Cancel the leftover tasks of a finished job without losing the jobs that are queued behind it.

On a busy cluster, the first tasks of an array can process all shards while the other tasks are still pending.
Likewise, a gang job may finish while its later segments are pending. These *surplus* tasks have nothing to
do, but SLURM makes an ``afterok`` dependent wait for all of them, and cancels the dependent if one of them is
cancelled. So there are two steps:

1. Release: remove the launch's SLURM jobs from the dependencies of all pending jobs.
2. Cancel the launch's pending tasks. Running tasks notice that the job is over and exit by themselves.

The task that completes the job does this, so that a detached run needs no driver for it. The driver does it
too, since tasks in a container may lack SLURM's commands. Both steps are idempotent.

An array task runs this module as a program, since workers do not import the SLURM backend.
"""

import contextlib
import logging
import re
import sys
from collections import defaultdict
from collections.abc import Collection, Iterable, Iterator, Sequence
from typing import NamedTuple

from tokenmill import storage
from tokenmill.backends.slurm.commands.client import COMMAND_SECONDS, run_client
from tokenmill.backends.slurm.commands.headers import read_token
from tokenmill.backends.slurm.commands.history import read_job_ids
from tokenmill.backends.slurm.commands.queue_view import jobs_command
from tokenmill.errors import SubmissionError, TokenmillError
from tokenmill.executors.launch import Launch
from tokenmill.executors.waiting.job_names import read_job
from tokenmill.executors.waiting.submissions import Submission, list_open_submissions
from tokenmill.run_folder.files.locks import AdvisoryLock
from tokenmill.run_folder.files.paths import has_manifest, is_run
from tokenmill.run_folder.ledger import JobFolder

_LOCK_POLL_SECONDS = 0.02
"""Poll interval for the lock. It is short, since a driver that submits many arrays frees it only briefly."""
_MAX_QUERIES = 5
"""Maximum number of queue queries before giving up on a dependency that cannot be rewritten."""
_TERM = re.compile(r"(?P<kind>after\w*):(?P<job_id>\d+)(?P<task>_\d+)?(?P<delay>\+\d+)?")
"""One condition of a dependency. ``squeue`` prints one for each awaited job."""
_log = logging.getLogger("tokenmill.worker")


class _PendingJob(NamedTuple):
    """A pending job, or the pending tasks of an array."""

    job_id: str
    dependency: str
    """The dependency in the syntax of ``scontrol update``, or empty if there is nothing to rewrite."""
    name: str

    @property
    def is_ours(self) -> bool:
        return bool(read_job(self.name))


@contextlib.contextmanager
def lock_dependencies(folder: JobFolder) -> Iterator[None]:
    """Hold the run's lock on creating and changing SLURM dependencies.

    Without the lock, a driver could queue a dependent job behind a launch that a task is just cancelling. And
    if two parents of one job finished together, the second rewrite would restore the dependency on the first
    parent.

    If the current holder hangs, the block runs without the lock. At worst, a job is then submitted again.
    """
    root_url = folder.run_url or folder.url
    lock = AdvisoryLock(
        folder_url=storage.join(root_url, "dependency_lock"),
        run_url=root_url,
        stale_seconds=COMMAND_SECONDS,
        poll_seconds=_LOCK_POLL_SECONDS,
    )
    with lock.hold(wait_seconds=2 * COMMAND_SECONDS):
        yield


def lock_parents(launch: Launch) -> contextlib.AbstractContextManager[None]:
    """Return the lock to hold while a launch is queued behind the jobs that it depends on.

    If all of those jobs are complete, no lock is needed and a null context is returned.
    """
    if all(has_manifest(parent.folder.url) for parent in launch.after):
        return contextlib.nullcontext()
    return lock_dependencies(launch.folder)


def end_launch(launch: Launch, submissions: Iterable[Submission]) -> None:
    """Cancel the pending tasks of a launch whose job has no shard left to do.

    If the job is complete, the launch is first removed from the dependencies of pending SLURM jobs. The
    dependents of a failed job are left as they are, so that SLURM cancels them.

    Args:
        launch: a launch of a job that has no shard left to do.
        submissions: the submissions of the run's incomplete jobs and controllers. Their owners may have
            queued jobs behind the launch.

    Raises:
        SubmissionError: SLURM does not answer, or a dependent cannot be changed. No task is cancelled then.
    """
    query = [*jobs_command(submissions), "--states=PENDING", "--format=%F|%E|%j"]
    job_ids = read_job_ids(launch)
    if has_manifest(launch.folder.url):
        with lock_dependencies(launch.folder):
            pending = _release_dependents(query, launch.token, set(job_ids))
    else:
        pending = _list_pending(query)
    # SLURM reuses ids after it has lost its state, so the name has to match too.
    pending_launch_ids = {job.job_id for job in pending if read_token(job.name) == launch.token}
    # Cancel a gang job's last segment first, since the end of a segment lets the next one start.
    surplus_ids = [job_id for job_id in reversed(job_ids) if job_id in pending_launch_ids]
    if surplus_ids:
        run_client(["scancel", "--quiet", "--state=PENDING", *surplus_ids])


def end_own_launch(folder: JobFolder, token: str) -> bool:
    """Cancel the pending tasks of the calling task's launch, and return whether that succeeded."""
    launch = Launch(token=token, folder=folder, num_tasks=0)
    try:
        end_launch(launch, list_open_submissions(folder.run_url) if is_run(folder.run_url) else ())
    except (TokenmillError, OSError) as error:
        _log.warning("the job has ended, but its pending tasks could not be cancelled: %s", error)
        return False
    return True


def _release_dependents(query: Sequence[str], token: str, job_ids: Collection[str]) -> list[_PendingJob]:
    """Remove all ``afterok`` dependencies on ``job_ids``, and return the pending jobs.

    Each rewrite is verified with a new query. A dependent may have started in the meantime, or another run,
    which has its own lock, may have rewritten the same dependency from an older answer.
    """
    refusal = ""
    for _ in range(_MAX_QUERIES):
        pending = _list_pending(query)
        other_jobs = [job for job in pending if read_token(job.name) != token]
        # All arrays of one dependent job have the same dependency, so one scontrol call changes them all.
        ids_by_dependency: dict[str, list[str]] = defaultdict(list)
        for job in other_jobs:
            new_dependency = _release_dependency(job, job_ids)
            if new_dependency != job.dependency:
                ids_by_dependency[new_dependency].append(job.job_id)
        if not ids_by_dependency:
            _check_safe_to_cancel(other_jobs, job_ids)
            return pending
        try:
            for dependency, ids in ids_by_dependency.items():
                run_client(["scontrol", "update", f"JobId={','.join(ids)}", f"Dependency={dependency}"])
        except SubmissionError as error:
            if error.tag == "no_answer":
                raise
            refusal = error.got
    raise SubmissionError("SLURM did not update the dependencies of the waiting jobs", got=refusal)


def _release_dependency(job: _PendingJob, job_ids: Collection[str]) -> str:
    """Return a job's dependency, rewritten so that it no longer needs ``job_ids`` to succeed.

    tokenmill's own jobs read only the parent's manifest, so they need not wait for its running tasks at all.
    A user's job still waits until those tasks have ended, as the user asked.

    >>> _release_dependency(_PendingJob("8", "afterok:7,afterok:70", "web.b-0a1b2c3d-c0"), {"7"})
    'afterok:70'
    >>> _release_dependency(_PendingJob("9", "afterok:7,singleton", "upload"), {"7"})
    'afterany:7,singleton'
    """
    # SLURM joins all terms with "," (and) or with "?" (or). In an "or", dropping a term does not fulfil it,
    # so the term is changed to afterany instead.
    separator = "?" if "?" in job.dependency else ","
    terms = []
    for term in job.dependency.split(separator):
        match = _TERM.fullmatch(term)
        if not match or match["job_id"] not in job_ids or match["kind"] != "afterok":
            terms.append(term)
        elif not job.is_ours or separator == "?":
            terms.append(term.replace("afterok", "afterany"))
    return separator.join(terms)


def _check_safe_to_cancel(jobs: Sequence[_PendingJob], job_ids: Collection[str]) -> None:
    """Raise ``SubmissionError`` if cancelling tasks would wrongly start or cancel one of ``jobs``."""
    for job in jobs:
        for match in _TERM.finditer(job.dependency):
            if match["job_id"] in job_ids and match["kind"] in ("afternotok", "aftercorr"):
                raise SubmissionError(
                    f"the SLURM job {job.job_id} would treat a cancelled task as a failure", got=match[0]
                )


def _list_pending(query: Sequence[str]) -> list[_PendingJob]:
    """Run ``squeue``, and return one entry for each job or array that has pending tasks."""
    jobs = {}
    for line in run_client(query).splitlines():
        fields = line.strip().split("|", 2)
        if len(fields) == len(_PendingJob._fields):
            job_id, printed, name = fields
            jobs[job_id] = _PendingJob(job_id, _read_dependency(printed), name)
    return list(jobs.values())


def _read_dependency(printed: str) -> str:
    """Convert a dependency from the format of ``squeue`` to the syntax of ``scontrol update``.

    A failed condition must not be written back, because SLURM treats a job that it has forgotten as
    successful. So a job that can never start is reported as having no dependency, and is left alone.

    >>> _read_dependency("afterok:12_*(unfulfilled)?afterok:5(failed)"), _read_dependency("(null)")
    ('afterok:12', '')
    """
    if "(failed)" in printed and "?" not in printed:
        return ""
    alternatives = [term for term in printed.split("?") if "(failed)" not in term]
    return re.sub(r"_\*|\(\w+\)", "", "?".join(alternatives))


if __name__ == "__main__":
    sys.exit(0 if end_own_launch(JobFolder(sys.argv[1]), sys.argv[2]) else 1)
