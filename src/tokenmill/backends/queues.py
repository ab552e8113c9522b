"""Access to the scheduler's queue, for code outside the backends.

Commands such as ``status`` and ``logs`` get the queue and the state of jobs through this module, so that they
need not import the SLURM backend themselves.
"""

import shutil
from contextlib import AbstractContextManager

from tokenmill import storage
from tokenmill.backends.slurm.commands.accounting import SlurmAccounting
from tokenmill.backends.slurm.commands.clusters import (
    on_cluster,
)
from tokenmill.backends.slurm.commands.launcher_jobs import cancel_launcher_job
from tokenmill.backends.slurm.commands.queue_access import SlurmQueue
from tokenmill.errors import SubmissionError
from tokenmill.executors.adapter import ExecutorAdapter
from tokenmill.executors.capabilities import ReachesQueue
from tokenmill.executors.launch import Executor
from tokenmill.executors.run_state import JobStatus, job_status
from tokenmill.executors.waiting.submissions import (
    QueueAnswer,
    QueuedJob,
    launchers_of,
    list_launcher_jobs,
    list_open_submissions,
)
from tokenmill.run_folder.ledger import JobFolder
from tokenmill.run_folder.reading import (
    driver_of,
    read_run,
)


def accounting_access(timeout_seconds: float | None = None) -> SlurmAccounting:
    """Return the interface to SLURM's accounting, for the submissions that run folders record."""
    return SlurmAccounting(timeout_seconds)


def on_route(route: str) -> AbstractContextManager[None]:
    """Return a context in which queue queries go to the cluster that ``Submission.route`` names."""
    return on_cluster(route)


def queue_access(executor: Executor | None = None) -> ReachesQueue:
    """Return the executor's interface to its queue, or SLURM's if there is no executor or it has none.

    ``status`` and ``ui`` pass no executor, since a run's executor may come from another user's code and
    files.
    """
    if executor is None:
        return SlurmQueue()
    return ExecutorAdapter(executor).queue_access or SlurmQueue()


def queue_of(run_url: str) -> QueueAnswer:
    """Return a view of SLURM's queue for one poll of a run's jobs.

    It calls ``squeue`` at most once, and not at all if no job needs it.
    """
    return queue_access().view_queue(lambda: [*list_open_submissions(run_url), *launchers_of(run_url)])


def list_waiting_launchers(run_url: str) -> list[QueuedJob]:
    """Return the users' own batch jobs that have driven a run, and wait in the queue to continue it."""
    return _select_waiting_launchers(queue_access().view_queue(lambda: launchers_of(run_url)))


def _select_waiting_launchers(queue: QueueAnswer) -> list[QueuedJob]:
    return [job for job in list_launcher_jobs(queue) if not job.is_running]


def cancel_waiting_launchers(run_url: str) -> list[QueuedJob]:
    """Cancel the jobs of ``list_waiting_launchers``, and return them.

    Raises:
        SubmissionError: SLURM does not answer, or it refuses, as it does for another user's job.
    """
    queue = queue_access().view_queue(lambda: launchers_of(run_url), timeout_seconds=None)
    # A machine without SLURM's commands can still cancel a run that a batch job once drove.
    if queue.submissions and queue.listed is None and shutil.which("squeue"):
        raise SubmissionError("the scheduler is not responding", got="no list of the queued jobs")
    jobs = _select_waiting_launchers(queue)
    for job in jobs:
        cancel_launcher_job(job)
    return jobs


def recipe_status(run_url: str) -> list[JobStatus]:
    """Return the status of every job of a run, in dependency order.

    Raises:
        InputError: the folder is not a run.
    """
    driven = driver_of(run_url) is not None
    queue = queue_of(run_url)
    folders = [JobFolder(storage.join(run_url, row["folder"])) for row in read_run(run_url)["jobs"]]
    return [job_status(folder, driven=driven, queue=queue) for folder in folders]
