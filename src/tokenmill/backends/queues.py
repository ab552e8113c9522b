"""The way to a scheduler's queue for code that is not part of a back end."""

from contextlib import AbstractContextManager

from tokenmill import storage
from tokenmill.backends.slurm.commands.accounting import SlurmAccounting
from tokenmill.backends.slurm.commands.clusters import (
    on_cluster,
)
from tokenmill.backends.slurm.commands.queue_access import SlurmQueue
from tokenmill.executors.adapter import ExecutorAdapter
from tokenmill.executors.capabilities import ReachesQueue
from tokenmill.executors.launch import Executor
from tokenmill.executors.run_state import JobStatus, job_status
from tokenmill.executors.waiting.submissions import (
    QueueAnswer,
    list_open_submissions,
)
from tokenmill.run_folder.ledger import JobFolder
from tokenmill.run_folder.reading import (
    driver_of,
    read_run,
)

__all__ = ["queue_of", "recipe_status"]


def accounting_access(timeout_seconds: float | None = None) -> SlurmAccounting:
    """Return the accounting of the submissions that run folders record."""
    return SlurmAccounting(timeout_seconds)


def on_route(route: str) -> AbstractContextManager[None]:
    """Send the block's calls of ``ReachesQueue`` to the cluster that ``Submission.route`` names."""
    return on_cluster(route)


def queue_access(executor: Executor | None = None) -> ReachesQueue:
    """Return the executor if it reaches a queue, else the queue of the submissions that run folders record.

    ``status`` and ``ui`` have no executor: that of a run may be code and files of another user.
    """
    if executor is None:
        return SlurmQueue()
    return ExecutorAdapter(executor).queue_access or SlurmQueue()


def queue_of(run_url: str) -> QueueAnswer:
    """SLURM's queue for one poll of a run's jobs: at most one ``squeue``, and none if no job needs it."""
    return queue_access().view_queue(lambda: list_open_submissions(run_url))


def recipe_status(run_url: str) -> list[JobStatus]:
    """State of every job of a run, in order of the graph.

    Raises:
        InputError: the folder is not a run.
    """
    driven = driver_of(run_url) is not None
    queue = queue_of(run_url)
    folders = [JobFolder(storage.join(run_url, row["folder"])) for row in read_run(run_url)["jobs"]]
    return [job_status(folder, driven=driven, queue=queue) for folder in folders]
