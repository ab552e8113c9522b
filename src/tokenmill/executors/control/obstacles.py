"""Decide what to do when the scheduler refuses a job or keeps it waiting.

The driver reports refused submissions and queued launches to ``ObstacleWatch``. An obstacle is a reason why a
queued launch cannot start, such as a hold. Temporary problems are waited out, and permanent ones make the
driver give the job up. Problems that need a person's attention become alerts (see ``waiting.episodes``).
"""

import logging
import math
from collections import Counter
from collections.abc import Callable

from tokenmill.errors import QueueFullError, SubmissionError
from tokenmill.executors.adapter import ExecutorAdapter
from tokenmill.executors.control.job_progress import JobProgress
from tokenmill.executors.launch import Launch, Obstacle
from tokenmill.executors.waiting.episodes import WaitEpisode, refusal_pause_seconds
from tokenmill.executors.waiting.reasons import SUSPENDED_STATES, find_wait_cause, find_wait_reason
from tokenmill.executors.waiting.submissions import QueuedJob

_OBSTACLE_POLLS = 3
"""Number of consecutive polls that must show the same obstacle, since SLURM revises its reasons."""
_FULL_QUEUE_POLLS = 4
"""Number of polls between two attempts to submit to a full queue."""
_GATE_REFUSALS = 2
"""Number of refusals after which a gate (a short driver job) leaves a job to the next gate.

A gate is billed while it waits.
"""
_HAS_ALERT = {"has_alert": True}
"""Marks a log warning as duplicated by an alert, so a driver that prints alerts can omit it."""
_log = logging.getLogger("tokenmill.driver")


class ObstacleWatch:
    """Decides whether a refused or stuck job waits, is submitted again or is given up.

    ``clock`` returns monotonic seconds.
    """

    def __init__(self, adapter: ExecutorAdapter, clock: Callable[[], float]) -> None:
        self._adapter = adapter
        self._executor = adapter.executor
        self._scheduler = adapter.scheduler
        self._long_wait_seconds = adapter.site.long_wait_seconds if adapter.site else math.inf
        self._clock = clock
        self._num_refusals: Counter[str] = Counter()
        self._eligible: set[str] = set()
        """Launches that were pending on Priority or Resources, so their partition once allowed them."""

    def is_suspended(self, launch: Launch) -> bool:
        """Return whether the last poll has shown a suspended task of a launch."""
        return any(job.state in SUSPENDED_STATES for job in self._jobs(launch))

    def is_refused(self, name: str) -> bool:
        """Return whether the scheduler keeps refusing a job."""
        return self._num_refusals[name] >= _GATE_REFUSALS

    def check(self, progress: JobProgress, launch: Launch) -> None:
        """Report why a launch is waiting, and cancel it if the scheduler holds it or can never start it."""
        if self._scheduler is None:
            return
        obstacle = self._scheduler.obstacle(launch)
        # Count the consecutive polls that have shown this obstacle, or that have shown none.
        previous_obstacle, num_polls = progress.obstacles.get(launch.token, (None, 0))
        num_polls = num_polls + 1 if obstacle == previous_obstacle else 1
        progress.obstacles[launch.token] = obstacle, num_polls
        if num_polls < _OBSTACLE_POLLS:
            return
        if obstacle is None:
            self._check_wait(launch)
        elif num_polls == _OBSTACLE_POLLS:  # respond to an obstacle once, however long it lasts
            self._act(progress, launch, obstacle)

    def _check_wait(self, launch: Launch) -> None:
        """Track how long a launch without an obstacle has been waiting, for the alert about long waits."""
        reason = find_wait_reason(self._jobs(launch))
        if reason in ("Priority", "Resources"):
            self._eligible.add(launch.token)
        if not reason:
            _episode(launch).end()
        elif not find_wait_cause(reason):  # the executor decides what is an obstacle
            _episode(launch).note_wait(reason, self._long_wait_seconds)

    def _act(self, progress: JobProgress, launch: Launch, obstacle: Obstacle) -> None:
        """Respond to a lasting obstacle: keep waiting, cancel for a new submission, or give the job up."""
        name = launch.folder.job.name
        asked = launch.asked
        # The partition allowed this launch earlier, so its settings have changed and may change back.
        has_partition_changed = launch.token in self._eligible and obstacle.reason.startswith("Partition")
        if obstacle.action == "wait" or has_partition_changed:
            _log.warning(
                "job %s cannot start yet, and you or an administrator may need to act: %s",
                name,
                obstacle.reason,
                extra=_HAS_ALERT,
            )
            _episode(launch).note_obstacle(obstacle.reason)
            return
        self._executor.cancel([launch])
        if obstacle.action == "relaunch":
            _log.warning("job %s is held (%s); resubmitting it", name, obstacle.reason, extra=_HAS_ALERT)
            _episode(launch).note_obstacle(obstacle.reason)
            return
        error = SubmissionError(
            "the job can never start",
            where=f"job {name}, with time_seconds={asked.time_seconds}, memory_bytes={asked.memory_bytes}, "
            f"cpus={asked.cpus}, gpus={asked.gpus}",
            got=obstacle.reason,
            fix=f"ask for less: --set jobs.{name}.resources.KEY=VALUE; or name another partition in the site",
        )
        self._give_up(progress, launch, error)

    def note_submission(self, launch: Launch) -> None:
        """Reset a job's count of refusals after the scheduler has accepted its launch."""
        del self._num_refusals[launch.folder.job.name]
        if self._scheduler:
            _episode(launch).end()
            WaitEpisode(launch.folder.run_url).end()  # the run has a driver, so it waits for no controller

    def handle_refusal(self, progress: JobProgress, launch: Launch, error: SubmissionError) -> bool:
        """Handle a refused submission. Return True if it will be retried, or False if the job is given up."""
        name = launch.folder.job.name
        poll_seconds = self._executor.poll_seconds
        if isinstance(error, QueueFullError):
            self._wait_for_room(progress, launch, error)
            return True

        # Without an answer, the launch may be queued after all. The scheduler's next answer decides.
        if error.tag == "no_answer" and launch.token in launch.folder.launch_order():
            progress.launches.append(launch)
            progress.excused.add(launch.token)

        may_be_temporary = error.tag == "may_pass" or (error.tag == "no_answer" and bool(progress.launches))
        should_retry = may_be_temporary and _episode(launch).tolerates(error)
        if not should_retry:
            self._give_up(progress, launch, error)
            return False
        self._num_refusals[name] += 1
        if self._num_refusals[name] == 1:
            _log.warning(
                "the submission of job %s was refused, and will be retried: %s",
                name,
                error.got or error.what,
                extra=_HAS_ALERT,
            )
        progress.not_before = self._clock() + refusal_pause_seconds(self._num_refusals[name], poll_seconds)
        return True

    def _wait_for_room(self, progress: JobProgress, launch: Launch, error: QueueFullError) -> None:
        """Postpone a job whose submission found the user's queue full."""
        name = launch.folder.job.name
        # A launch that waits for its parents could not start yet anyway, so a full queue does not count as a
        # refusal for it. The exception is a job that must run at the same time as a live job: a gate must not
        # wait for the end of a job that needs this one.
        is_needed_by_live_job = name in launch.partner_slots
        if error.tag == "may_pass" and (is_needed_by_live_job or not launch.after):
            _episode(launch).tolerates(error)  # records the refusal; the job is retried whatever this returns
            self._num_refusals[name] += 1
        progress.not_before = self._clock() + _FULL_QUEUE_POLLS * self._executor.poll_seconds

    def _give_up(self, progress: JobProgress, launch: Launch, error: SubmissionError) -> None:
        """Give up a job and the jobs that depend on it. Unrelated jobs continue."""
        progress.give_up()
        progress.refusal = error
        _log.warning("job %s: %s: %s", launch.folder.job.name, error.what, error.got)
        if self._scheduler:
            _episode(launch).give_up(error)

    def _jobs(self, launch: Launch) -> list[QueuedJob]:
        """Return the scheduler's jobs of a launch as of the last poll, or an empty list if unknown."""
        queue = self._adapter.last_queue
        if queue is None:
            return []
        return queue.jobs(launch.token) or []


def _episode(launch: Launch) -> WaitEpisode:
    """Return the record of why the launch's job is waiting, from which alerts are raised."""
    return WaitEpisode(launch.folder.run_url, launch.folder.job.name)
