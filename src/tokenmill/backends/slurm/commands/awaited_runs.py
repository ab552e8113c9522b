"""The state of a run for which another run waits, and the SLURM jobs before whose end it cannot change.

No SLURM job stands for a whole run, since a run submits again after time limits and failures. So a waiting
job starts after the run's present jobs, checks the run, and queues a successor if the run continues.
"""

import re
from dataclasses import dataclass
from typing import Literal

from tokenmill.backends.slurm.commands.clusters import current_cluster
from tokenmill.backends.slurm.commands.queue_view import QueueView
from tokenmill.executors.waiting.dependency import read_open_dependency
from tokenmill.executors.waiting.submissions import controllers_of, list_open_submissions
from tokenmill.run_folder.files.paths import has_manifest, is_run
from tokenmill.run_folder.reading import driver_of, excused_jobs, folders_of

__all__: list[str] = []


@dataclass(frozen=True)
class AwaitedRun:
    """One poll of an awaited run."""

    state: Literal["complete", "active", "stopped"]
    """stopped: it has failed, was cancelled or was deleted, and nothing continues it."""
    job_ids: tuple[str, ...] = ()
    """Its jobs in the queue of the current cluster."""


def poll_run(run_url: str) -> AwaitedRun:
    """Return the state of a run. It counts as active as long as SLURM does not show that it has stopped."""
    if not is_run(run_url):
        return AwaitedRun("stopped")
    # A driver submits jobs before it leaves, and a job writes its manifest before it leaves the queue. In
    # this order, no step from one to the next is missed.
    has_driver = driver_of(run_url) is not None
    queue = QueueView(lambda: list_open_submissions(run_url), timeout_seconds=None)
    is_unknown = bool(queue.submissions) and queue.listed is None
    is_queued = False
    job_ids = set()
    for token, submission in queue.submissions.items():
        jobs = (queue.listed or {}).get(token, [])
        if jobs or not queue.is_visible(submission):
            is_queued = True
        if submission.route == current_cluster():
            job_ids |= {re.split(r"\D", job.job_id)[0] for job in jobs}  # an array is listed as 4_[0-9]

    excused = excused_jobs(run_url)
    if all(has_manifest(folder.url) for name, folder in folders_of(run_url).items() if name not in excused):
        return AwaitedRun("complete")
    # A controller may have submitted its successor and ended between our listing and SLURM's answer.
    has_successor = any(each.token not in queue.submissions for each in controllers_of(run_url))
    if has_driver or is_unknown or is_queued or has_successor:
        return AwaitedRun("active", tuple(sorted(job_ids, key=int)))
    return AwaitedRun("stopped")


def list_dependency_ids(run_url: str) -> list[str]:
    """Return the SLURM jobs after which the dependency of a run is worth another check."""
    dependency = read_open_dependency(run_url)
    if dependency is None:
        return []
    job_ids = [job_id for _, awaited in dependency.runs for job_id in poll_run(awaited).job_ids]
    if dependency.token:
        queue = QueueView(lambda: controllers_of(run_url), timeout_seconds=None)
        job_ids += [job.job_id for job in queue.jobs(dependency.token) or []]
    return job_ids
