"""Decide when a checkpoint is due because of the elapsed time or a user's request.

The training loop's ``Watch`` asks ``SaveTrigger`` on rank 0 before every step. A request is a file in the
job's folder, which is removed once the requested checkpoint is complete.
"""

import math
import time
from collections.abc import Callable

from tokenmill.errors import TokenmillError
from tokenmill.run_folder.files.checkpoint_requests import pending_saves, remove_requests
from tokenmill.run_folder.jobs.job import Task

POLL_SECONDS = 2.0


class SaveTrigger:
    """Decides on rank 0 whether to save. The step's all-reduce passes the decision to the other ranks.

    Args:
        task: the task of rank 0.
        every_seconds: maximum training time that a failure may cost. 0 means no limit.
        clock: returns monotonic seconds.
    """

    def __init__(self, task: Task, every_seconds: float, clock: Callable[[], float] = time.monotonic) -> None:
        self._task = task
        self._every_seconds = every_seconds or math.inf
        self._clock = clock
        self._saved_at = clock()
        self._write_seconds = 0.0  # duration of the last save
        self._next_poll = -math.inf
        self._seen: set[str] = set()  # names of all requests found so far
        self._waiting: list[str] = []  # requests for which no save has started yet
        self._serving: list[str] = []  # requests that the current save fulfils

    def is_due(self, step_seconds: float) -> bool:
        """Return whether to save after the step that starts now. The last step took ``step_seconds``."""
        now = self._clock()
        if now >= self._next_poll:
            self._next_poll = now + POLL_SECONDS
            self._poll()
        # Save early: the next chance is two steps from now, and that checkpoint counts only once it is
        # written. The cap keeps a slow file system from turning training into one save after another.
        lead_seconds = min(2 * step_seconds + self._write_seconds, self._every_seconds / 2)
        return bool(self._waiting) or now - self._saved_at + lead_seconds >= self._every_seconds

    def begin_save(self) -> None:
        """Record that a save starts, for whatever reason. The previous save must be complete."""
        self._saved_at = self._clock()
        self._serving = self._waiting
        self._waiting = []

    def end_save(self) -> None:
        """Record that the checkpoint is complete, and remove the requests that it fulfils.

        The writer thread may call this method.
        """
        self._write_seconds = self._clock() - self._saved_at
        try:
            remove_requests(self._task.job_url, self._serving)
        except (TokenmillError, OSError) as error:
            self._task.log.warning("the checkpoint is saved, but its request was not removed: %s", error)

    def _poll(self) -> None:
        try:
            names = pending_saves(self._task.job_url)
        except (TokenmillError, OSError) as error:  # the next poll finds them
            self._task.log.debug("requests for checkpoints could not be listed: %s", error)
            return
        self._waiting += [name for name in names if name not in self._seen]
        self._seen.update(names)
