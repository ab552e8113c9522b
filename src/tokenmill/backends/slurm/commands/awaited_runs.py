"""Poll the state of a run that another run waits for, through ``--dependency`` or ``--after``.

No single SLURM job represents a whole run, since a run resubmits after time limits and failures. So a waiting
job starts after the run's current jobs, checks the run with ``poll_run``, and queues a successor if the run
is still active.

Two kinds of SLURM job keep a run active although they are not part of it. A *follower* is a job queued by
``--after`` that has yet to start the run. A *launcher* is a user's own batch job that drives the run and may
be requeued.
"""

import math
import re
from dataclasses import dataclass
from typing import Literal

from tokenmill.backends.slurm.commands.clusters import current_cluster
from tokenmill.backends.slurm.commands.queue_view import QueueView
from tokenmill.executors.waiting.dependency import read_open_dependency
from tokenmill.executors.waiting.followers import read_followers
from tokenmill.executors.waiting.submissions import controllers_of, launchers_of, list_open_submissions
from tokenmill.run_folder.files.paths import has_manifest, is_run
from tokenmill.run_folder.reading import driver_of, excused_jobs, folders_of


@dataclass(frozen=True)
class AwaitedRun:
    """The result of polling an awaited run."""

    state: Literal["complete", "active", "stopped"]
    """The run's state. ``stopped`` means failed, cancelled or deleted, with nothing queued to continue it."""
    job_ids: tuple[str, ...] = ()
    """The ids of the run's SLURM jobs in the current cluster's queue."""


def poll_run(run_url: str, typed_at: float | None = None) -> AwaitedRun:
    """Return the state of an awaited run, which counts as active until SLURM shows otherwise.

    Args:
        run_url: the folder of the run. It may not exist yet, if a job queued by ``--after`` is to start the
            run.
        typed_at: the time at which the waiting command was typed. Only the ``--after`` jobs of earlier
            commands count, so that two commands never wait for each other. With None, such jobs count only
            until the run exists.
    """
    if typed_at is None:
        typed_at = -math.inf if is_run(run_url) else math.inf
    if state_by_followers := _poll_followers(run_url, typed_at):
        return state_by_followers
    if not is_run(run_url):
        return AwaitedRun("stopped")
    # Check the driver, then the queue, then the manifests. A driver submits jobs before it exits, and a job
    # writes its manifest before it leaves the queue, so this order misses no transition.
    has_driver = driver_of(run_url) is not None
    queue = QueueView(lambda: [*list_open_submissions(run_url), *launchers_of(run_url)], timeout_seconds=None)
    is_queue_unknown = bool(queue.submissions) and queue.listed is None
    is_queued = False
    job_ids = set()
    for token, submission in queue.submissions.items():
        jobs = (queue.listed or {}).get(token, [])
        # A launcher that cannot be seen may have ended long ago, and no cancellation closes its record.
        if jobs or not (submission.launcher or queue.is_visible(submission)):
            is_queued = True
        if submission.route == current_cluster():
            job_ids |= {re.split(r"\D", job.job_id)[0] for job in jobs}  # an array is listed as 4_[0-9]

    excused = excused_jobs(run_url)
    if all(has_manifest(folder.url) for name, folder in folders_of(run_url).items() if name not in excused):
        return AwaitedRun("complete")
    # A controller may have submitted its successor and ended between our listing and SLURM's answer.
    has_successor = any(controller.token not in queue.submissions for controller in controllers_of(run_url))
    if has_driver or is_queue_unknown or is_queued or has_successor or job_ids:
        return AwaitedRun("active", tuple(sorted(job_ids, key=int)))
    return AwaitedRun("stopped")


def _poll_followers(run_url: str, typed_at: float) -> AwaitedRun | None:
    """Return an active state if a job queued by an earlier ``--after`` may still start the run.

    Returns None if there is no such job.
    """
    followers = [follower for follower in read_followers(run_url) if follower.typed_at < typed_at]
    if not followers:
        return None
    queue = QueueView(lambda: followers, timeout_seconds=None)
    if queue.listed is None:
        return AwaitedRun("active")
    queued = [follower for follower in followers if follower.token in queue.listed]
    if queued:
        tokens = [follower.token for follower in queued if follower.route == current_cluster()]
        return AwaitedRun("active", tuple(job.job_id for token in tokens for job in queue.listed[token]))
    # A follower may have submitted its successor and ended between our reading and SLURM's answer.
    if any(
        follower.typed_at < typed_at and follower not in followers for follower in read_followers(run_url)
    ):
        return AwaitedRun("active")
    return None


def list_dependency_ids(run_url: str) -> list[str]:
    """Return the ids of the SLURM jobs to wait for before checking a run's dependency again."""
    dependency = read_open_dependency(run_url)
    if dependency is None:
        return []
    job_ids = [job_id for _, awaited_url in dependency.runs for job_id in poll_run(awaited_url).job_ids]
    if dependency.token:
        queue = QueueView(lambda: controllers_of(run_url), timeout_seconds=None)
        job_ids += [job.job_id for job in queue.jobs(dependency.token) or []]
    return job_ids
