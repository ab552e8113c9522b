"""The driver's answer to a scheduler that refuses a job or keeps it waiting."""

import logging
from collections.abc import Callable

from tokenmill.errors import QueueFullError, SubmissionError
from tokenmill.executors.control.job_progress import JobProgress
from tokenmill.executors.launch import Executor, Launch, Scheduler

__all__: list[str] = []

_OBSTACLE_POLLS = 3
"""Polls in a row that must show the same obstacle: SLURM revises its reasons."""
_FULL_QUEUE_POLLS = 4
"""Polls between two tries at a full queue."""
_log = logging.getLogger("tokenmill.driver")


class ObstacleWatch:
    """Decides whether a job waits, is submitted again or is given up."""

    def __init__(self, executor: Executor, clock: Callable[[], float]) -> None:
        self.executor = executor
        self._scheduler = executor if isinstance(executor, Scheduler) else None
        self._clock = clock

    def check(self, progress: JobProgress, launch: Launch) -> None:
        """Cancel a launch that the scheduler holds or can never start; warn if the user has to act."""
        obstacle = self._scheduler.obstacle(launch) if self._scheduler else None
        before, count = progress.obstacles.get(launch.token, (None, 0))
        count = count + 1 if obstacle == before else 1
        progress.obstacles[launch.token] = obstacle, count
        if obstacle is None or count != _OBSTACLE_POLLS:
            return
        name, asked = launch.folder.job.name, launch.asked
        if obstacle.action == "wait":
            _log.warning("job %s waits, perhaps until you or an administrator act: %s", name, obstacle.reason)
            return
        self.executor.cancel([launch])
        if obstacle.action == "relaunch":
            _log.warning("job %s is held (%s), and is submitted again", name, obstacle.reason)
            return
        error = SubmissionError(
            "the job can never start",
            where=f"job {name}, with time_seconds={asked.time_seconds}, memory_bytes={asked.memory_bytes}, "
            f"cpus={asked.cpus}, gpus={asked.gpus}",
            got=obstacle.reason,
            fix=f"ask for less: --set jobs.{name}.resources.KEY=VALUE; or name another partition in the site",
        )
        _refuse(name, progress, error)

    def tolerates(self, progress: JobProgress, launch: Launch, error: SubmissionError) -> bool:
        """Return whether a refused launch is tried again; if not, its job is given up."""
        if isinstance(error, QueueFullError):
            progress.not_before = self._clock() + _FULL_QUEUE_POLLS * self.executor.poll_seconds
            return True
        _refuse(launch.folder.job.name, progress, error)
        return False


def _refuse(name: str, progress: JobProgress, error: SubmissionError) -> None:
    """Give up one job and its children; the others continue."""
    progress.lost, progress.refusal = True, error
    _log.warning("job %s: %s: %s", name, error.what, error.got)
