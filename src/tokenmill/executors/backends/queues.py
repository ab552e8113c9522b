"""The way to a scheduler's queue for code that is not part of a back end."""

from tokenmill.executors.backends.capabilities import ReachesQueue
from tokenmill.executors.backends.slurm.queue_access import SlurmQueue
from tokenmill.executors.launch import Executor

__all__: list[str] = []


def queue_access(executor: Executor | None = None) -> ReachesQueue:
    """Return the executor if it reaches a queue, else the queue of the submissions that run folders record.

    ``status`` and ``ui`` have no executor: that of a run may be code and files of another user.
    """
    if isinstance(executor, ReachesQueue):
        return executor
    return SlurmQueue()
