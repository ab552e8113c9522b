"""The signals that a user's function, command or script gets when its task is asked to stop.

                                  code without --signal    code with --signal SIG
    SLURM's early notice          nothing                  SIG
    SLURM's SIGTERM               SIGTERM, from SLURM      the same, and SIG if it has not had that yet
    a stop without a scheduler    SIGTERM                  SIG, and SIGTERM a little later
    another rank has failed       SIGTERM                  SIGTERM, perhaps after SIG

Code that one of these signals has reached may return half of its work, so it starts again.
"""

import math
import signal
import time

from tokenmill.base.environment import variable
from tokenmill.executors.launch import is_queued
from tokenmill.executors.stop import find_process_stop
from tokenmill.run_folder.jobs.job import Task
from tokenmill.run_folder.ledger import open_job_folder

__all__: list[str] = []

MAX_RESTARTS = 20
"""Nothing shows whether a user's code resumes. Code that does not would reach its time limit for ever."""
_SAVE_SECONDS = {"array": 5.0, "gang": 30.0}
"""Time from SIG to SIGTERM without a scheduler. The executors kill the tasks of an array much sooner."""
_SRUN_SECONDS = 10.0
"""Time in which srun notices a failed rank, and sends SIGTERM to all processes itself."""
_LATE_SECONDS = 150.0
"""SLURM may send its notice a minute early (sbatch(1)), and checks time limits only now and then."""


class StopRelay:
    """Decides which signals the running code of one attempt is to get, and when."""

    def __init__(self, task: Task) -> None:
        self._task = task
        self._is_stopping = False
        self._has_signalled = False
        self._has_sent_sigterm = False
        self._leaves_sigterm_to_srun = False
        self._sigterm_at = math.inf

    @property
    def has_reached(self) -> bool:
        """Whether the code may have noticed the stop."""
        if not self._task.stop_requested():
            return False
        asks_for_notice = bool(self._task.job.resources.signal)
        return self._has_signalled or asks_for_notice or find_process_stop().is_terminated()

    def take_due(self) -> list[int]:
        """Return the signals that the caller must send now."""
        due = []
        if not self._is_stopping and self._task.stop_requested():
            self._is_stopping = True
            due = self._begin_stop()
        if time.monotonic() >= self._sigterm_at:
            self._sigterm_at = math.inf
            if not (self._leaves_sigterm_to_srun and _has_come_from_slurm(signal.SIGTERM)):
                due.append(signal.SIGTERM)
        if signal.SIGTERM in due:
            self._has_sent_sigterm = True
        if due:
            self._has_signalled = True
        return due

    def schedule_sigterm(self) -> None:
        """See to it that the code gets SIGTERM soon, and only once, since another rank has failed."""
        self._is_stopping = True
        if self._has_sent_sigterm:
            return
        folder = open_job_folder(self._task)
        launches = folder.launch_order()[-1:]
        self._leaves_sigterm_to_srun = any(is_queued(folder, launch) for launch in launches)
        self._sigterm_at = time.monotonic() + (_SRUN_SECONDS if self._leaves_sigterm_to_srun else 0)

    def _begin_stop(self) -> list[int]:
        job = self._task.job
        notice = job.resources.notice.number
        stop = find_process_stop()
        folder = open_job_folder(self._task)
        launches = folder.launch_order()[-1:]
        has_scheduler = any(is_queued(folder, launch) for launch in launches)
        is_in_allocation = any(folder.intent(launch).get("executor") == "allocation" for launch in launches)
        if job.layout == "gang" and has_scheduler and not is_in_allocation:
            # No SIGTERM follows if the supervisor has only stopped the ranks, as it does to replace a node.
            self._sigterm_at = time.monotonic() + stop.margin_seconds + _LATE_SECONDS
        elif job.layout == "gang" or not (has_scheduler or is_in_allocation):
            self._sigterm_at = time.monotonic() + (_SAVE_SECONDS[job.layout] if notice else 0)
        if (has_scheduler or is_in_allocation) and _has_come_from_slurm(notice):
            return []
        return [notice] if notice else []


def _has_come_from_slurm(number: int) -> bool:
    """SLURM signals every process of a step, and for many programs a second signal means not to save."""
    received = find_process_stop().signals
    if number == signal.SIGUSR1 and variable("SLURM_STEP_ID"):
        is_shielded = signal.getsignal(number) == signal.SIG_IGN  # its pool has passed the notice on
        return number in received or (is_shielded and signal.SIGTERM not in received)
    return number == signal.SIGTERM and number in received
