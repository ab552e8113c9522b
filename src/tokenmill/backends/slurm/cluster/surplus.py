"""Ends a launch whose job needs no more work, without losing the jobs that are queued behind it.

On a busy cluster, the first tasks of an array do all shards while the others are still pending. Likewise, a
gang may finish while its later segments are pending. These surplus tasks have nothing to do, but SLURM makes
an ``afterok`` dependent wait for all of them, and cancels the dependent if one of them is cancelled. So:

    1. release   take the launch out of the dependencies of all pending jobs
    2. cancel    its pending tasks; the running ones notice the end of the job, and exit by themselves

The task that completes the job does this, so that a detached run needs no driver for it. A driver does it
too, since tasks in a container may lack SLURM's programs. Both steps can be repeated without harm.

An array task runs this module as a program, since workers do not import the SLURM back end.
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
from tokenmill.executors.waiting.submissions import Submission, list_open_submissions
from tokenmill.run_folder.files.locks import AdvisoryLock
from tokenmill.run_folder.files.paths import has_manifest, is_run
from tokenmill.run_folder.ledger import JobFolder

__all__: list[str] = []

_LOCK_POLL_SECONDS = 0.02
"""Short, since a driver that submits many arrays leaves the lock free only for moments."""
_MAX_QUERIES = 5
"""Queries of the queue after which a dependency that keeps coming back, or cannot be changed, is given up."""
_TERM = re.compile(r"(?P<kind>after\w*):(?P<job_id>\d+)(?P<task>_\d+)?(?P<delay>\+\d+)?")
"""One condition of a dependency. ``squeue`` prints one for each awaited job."""
_log = logging.getLogger("tokenmill.worker")


class _PendingJob(NamedTuple):
    """A pending job, or the pending tasks of an array."""

    job_id: str
    dependency: str
    """As ``scontrol update`` takes it; empty if there is nothing to rewrite."""
    name: str

    @property
    def is_ours(self) -> bool:
        return self.name.startswith("tokenmill-")


@contextlib.contextmanager
def lock_dependencies(folder: JobFolder) -> Iterator[None]:
    """Keep the other processes of a job's run from making or changing dependencies during the block.

    Otherwise a driver could queue a child behind a launch that a task is just cancelling. And if two parents
    of one child finished together, the second rewrite would bring back the dependency on the first parent.

    The block runs without the lock if the holder hangs. At worst, a job is then submitted again.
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
    """Return the lock under which a launch is queued behind its parents; none if they are all complete."""
    if all(has_manifest(parent.folder.url) for parent in launch.after):
        return contextlib.nullcontext()
    return lock_dependencies(launch.folder)


def end_launch(launch: Launch, submissions: Iterable[Submission]) -> None:
    """Release the dependents of a launch if its job is complete, and then cancel its pending tasks.

    The dependents of a failed job are not released, so that SLURM cancels them.

    Args:
        launch: a launch of a job that has no shard left to do.
        submissions: the run's open submissions, whose owners may have queued jobs behind the launch.

    Raises:
        SubmissionError: SLURM does not answer, or a dependent cannot be released. No task is cancelled then.
    """
    query = [*jobs_command(submissions), "--states=PENDING", "--format=%F|%E|%j"]
    job_ids = read_job_ids(launch)
    if has_manifest(launch.folder.url):
        with lock_dependencies(launch.folder):
            pending = _release_dependents(query, launch.token, set(job_ids))
    else:
        pending = _list_pending(query)
    # SLURM reuses ids after it has lost its state, so the name has to match too.
    own_ids = {job.job_id for job in pending if read_token(job.name) == launch.token}
    # The last segment of a gang goes first, since the end of a segment lets the next one start.
    surplus_ids = [job_id for job_id in reversed(job_ids) if job_id in own_ids]
    if surplus_ids:
        run_client(["scancel", "--quiet", "--state=PENDING", *surplus_ids])


def end_own_launch(folder: JobFolder, token: str) -> bool:
    """Call ``end_launch`` from a task of that launch, and return whether it has succeeded."""
    launch = Launch(token=token, folder=folder, num_tasks=0)
    try:
        end_launch(launch, list_open_submissions(folder.run_url) if is_run(folder.run_url) else ())
    except (TokenmillError, OSError) as error:
        _log.warning("the job is over, but its pending tasks stay in the queue: %s", error)
        return False
    return True


def _release_dependents(query: Sequence[str], token: str, job_ids: Collection[str]) -> list[_PendingJob]:
    """Rewrite dependencies until no job needs the success of ``job_ids``, and return the pending jobs.

    Only a new query shows that a rewrite has held. A dependent may have started in the meantime, and another
    run, which has its own lock, may have rewritten the same dependency from an older answer.
    """
    refusal = ""
    for _ in range(_MAX_QUERIES):
        pending = _list_pending(query)
        others = [job for job in pending if read_token(job.name) != token]
        # The arrays of one child have the same dependency, and one call changes them all.
        ids_by_dependency: dict[str, list[str]] = defaultdict(list)
        for job in others:
            released = _release_dependency(job, job_ids)
            if released != job.dependency:
                ids_by_dependency[released].append(job.job_id)
        if not ids_by_dependency:
            _refuse_if_misled(others, job_ids)
            return pending
        try:
            for dependency, ids in ids_by_dependency.items():
                run_client(["scontrol", "update", f"JobId={','.join(ids)}", f"Dependency={dependency}"])
        except SubmissionError as error:
            if error.tag == "no_answer":
                raise
            refusal = error.got
    raise SubmissionError("SLURM does not change the dependencies of the jobs behind it", got=refusal)


def _release_dependency(job: _PendingJob, job_ids: Collection[str]) -> str:
    """Return the dependency of a job without its need for the success of ``job_ids``.

    Our own jobs read only the manifest, so they need not wait for the running tasks either. A job of the user
    still waits until these have ended, as it has asked.

    >>> _release_dependency(_PendingJob("8", "afterok:7,afterok:70", "tokenmill-b"), {"7"})
    'afterok:70'
    >>> _release_dependency(_PendingJob("9", "afterok:7,singleton", "upload"), {"7"})
    'afterany:7,singleton'
    """
    # SLURM joins all terms by "," (and), or all by "?" (or). There, a missing term is not a fulfilled one.
    separator = "?" if "?" in job.dependency else ","
    terms = []
    for term in job.dependency.split(separator):
        match = _TERM.fullmatch(term)
        if not match or match["job_id"] not in job_ids or match["kind"] != "afterok":
            terms.append(term)
        elif not job.is_ours or separator == "?":
            terms.append(term.replace("afterok", "afterany"))
    return separator.join(terms)


def _refuse_if_misled(jobs: Sequence[_PendingJob], job_ids: Collection[str]) -> None:
    """Raise ``SubmissionError`` if a cancelled task would start or cancel one of these jobs by mistake."""
    for job in jobs:
        for match in _TERM.finditer(job.dependency):
            if match["job_id"] in job_ids and match["kind"] in ("afternotok", "aftercorr"):
                raise SubmissionError(
                    f"the SLURM job {job.job_id} would take a cancelled task for a failure", got=match[0]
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
    """Turn a dependency as ``squeue`` prints it into what ``scontrol update`` takes.

    A condition that has failed must not be written again, since SLURM takes a job that it has forgotten for
    a success. A job that can never start therefore counts as one without a dependency, and is left alone.

    >>> _read_dependency("afterok:12_*(unfulfilled)?afterok:5(failed)"), _read_dependency("(null)")
    ('afterok:12', '')
    """
    if "(failed)" in printed and "?" not in printed:
        return ""
    alternatives = [term for term in printed.split("?") if "(failed)" not in term]
    return re.sub(r"_\*|\(\w+\)", "", "?".join(alternatives))


if __name__ == "__main__":
    sys.exit(0 if end_own_launch(JobFolder(sys.argv[1]), sys.argv[2]) else 1)
