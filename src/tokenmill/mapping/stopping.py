"""Decides which signals a user's function, command or script gets when its task is asked to stop.

Map jobs and script jobs poll a ``StopRelay``, and send the signals that it returns:

    event                         code without --signal    code with --signal SIG
    SLURM's early notice          nothing                  SIG
    SLURM's SIGTERM               SIGTERM                  SIGTERM, and SIG if it has not had that yet
    a stop without a scheduler    SIGTERM                  SIG, and SIGTERM a little later
    another rank has failed       SIGTERM                  SIGTERM, perhaps after SIG

The *notice* is the signal that warns of a time limit. A *gang* is a job whose tasks run together as ranks,
and an *array* is a job whose tasks are independent.

Code that got one of these signals may return after half of its work, so it is started again.

Many programs take a second signal as an order to exit without saving. So a signal that SLURM has already sent
to the code is not sent again. The process in ``witness`` finds out whether SLURM has sent it.
"""

import math
import signal
import time

from tokenmill.base.environment import variable
from tokenmill.executors.launch import is_queued
from tokenmill.executors.stop import find_process_stop
from tokenmill.mapping.witness import find_witness
from tokenmill.run_folder.jobs.job import Task
from tokenmill.run_folder.ledger import open_job_folder

MAX_RESTARTS = 20
"""Default limit on the restarts of a user's code.

tokenmill cannot see whether the code resumes. Code that does not would run into its time limit forever.
"""
_SAVE_SECONDS = {"array": 5.0, "gang": 30.0}
"""Time from the notice signal to SIGTERM without a scheduler, by the job's layout.

It is short for an array, whose tasks the executors kill much sooner.
"""
_SRUN_SECONDS = 10.0
"""Time that srun needs to notice a failed rank and send SIGTERM to all processes itself."""
_LATE_SECONDS = 150.0
"""Extra time to wait for SLURM's SIGTERM.

SLURM may send its notice up to a minute early (sbatch(1)), and checks time limits only periodically.
"""
_WITNESS_SECONDS = 1.0
"""Time to wait for the witness to get a signal, since SLURM signals one process after the other."""


class StopRelay:
    """Decides which signals to send to the user's code in one attempt, and when.

    Args:
        task: the attempt.
        requeues_on_notice: whether the code reacts to the notice with ``scontrol requeue``. If so, it gets
            no notice when the run is cancelled, because SLURM would then bring the cancelled job back.
    """

    def __init__(self, task: Task, *, requeues_on_notice: bool = False) -> None:
        self._task = task
        self._requeues_on_notice = requeues_on_notice
        self._witness = find_witness()
        self._is_stopping = False
        self._has_signalled = False
        self._has_sent_sigterm = False
        self._has_noted_sigterm = False
        self._sigterm_at = math.inf
        """The time at which to send SIGTERM to the code, whether or not SLURM has sent it."""
        self._unless_from_slurm: dict[int, float] = {}
        """For each pending signal, the time at which to send it unless SLURM has sent it by then."""

    @property
    def has_reached(self) -> bool:
        """Whether a stop was requested and the user's code may have noticed it."""
        if not self._task.stop_requested():
            return False
        asks_for_notice = bool(self._task.job.resources.signal)
        return self._has_signalled or asks_for_notice or find_process_stop().is_terminated()

    def take_due(self) -> list[int]:
        """Return the signals that the caller must send now."""
        if not self._is_stopping and self._task.stop_requested():
            self._is_stopping = True
            self._begin_stop()
        if self._is_stopping and not self._has_noted_sigterm:
            self._note_sigterm_of_slurm()

        # Collect the signals whose time has come, except those that SLURM has delivered itself.
        due = []
        now = time.monotonic()
        for number, send_at in list(self._unless_from_slurm.items()):
            if now >= send_at:
                del self._unless_from_slurm[number]
                if not (self._witness and self._witness.has_received(number)):
                    due.append(number)
        if now >= self._sigterm_at:
            self._sigterm_at = math.inf
            due.append(signal.SIGTERM)
        if signal.SIGTERM in due:
            self._has_sent_sigterm = True
        if due:
            self._has_signalled = True
        return due

    def schedule_sigterm(self) -> None:
        """Arrange for the code to get SIGTERM soon, and only once, because another rank has failed."""
        self._is_stopping = True
        if self._has_sent_sigterm:
            return
        self._sigterm_at = math.inf
        self._send_unless_from_slurm(signal.SIGTERM, _SRUN_SECONDS if self._has_scheduler() else 0)

    def _begin_stop(self) -> None:
        """Schedule the notice and SIGTERM, when a request to stop is first seen."""
        job = self._task.job
        notice = job.resources.notice.number
        if self._requeues_on_notice and open_job_folder(self._task).is_cancelled():
            notice = 0

        # Schedule SIGTERM, except for an array under SLURM, which gets it from SLURM.
        stop = find_process_stop()
        has_scheduler = self._has_scheduler()
        is_in_allocation = self._is_in_allocation()
        if job.layout == "gang" and has_scheduler and not is_in_allocation:
            # Normally SLURM sends SIGTERM at the time limit. It does not if the supervisor has only stopped
            # the ranks, as it does to replace a node, so schedule a late SIGTERM as a fallback.
            self._sigterm_at = time.monotonic() + stop.margin_seconds + _LATE_SECONDS
        elif job.layout == "gang" or not (has_scheduler or is_in_allocation):
            self._sigterm_at = time.monotonic() + (_SAVE_SECONDS[job.layout] if notice else 0)
        if not (has_scheduler or is_in_allocation):
            self._has_noted_sigterm = True  # no SLURM to wait for: SIGTERM was scheduled above

        # Schedule the notice. If SLURM may be sending it too, give the witness time to receive it first.
        if notice:
            may_come_from_slurm = self._witness and _may_slurm_be_sending(notice)
            self._send_unless_from_slurm(notice, _WITNESS_SECONDS if may_come_from_slurm else 0)

    def _note_sigterm_of_slurm(self) -> None:
        """Forward SLURM's SIGTERM for a time limit or preemption, in case only the worker received it."""
        if signal.SIGTERM in find_process_stop().signals and not self._has_sent_sigterm:
            self._has_noted_sigterm = True
            self._sigterm_at = math.inf
            self._send_unless_from_slurm(signal.SIGTERM, _WITNESS_SECONDS)

    def _send_unless_from_slurm(self, number: int, delay_seconds: float) -> None:
        """Schedule a signal that is dropped if SLURM delivers it first. An earlier time for it is kept."""
        send_at = time.monotonic() + delay_seconds
        self._unless_from_slurm[number] = min(send_at, self._unless_from_slurm.get(number, math.inf))

    def _has_scheduler(self) -> bool:
        """Return whether the job's latest launch went through a scheduler's queue."""
        folder = open_job_folder(self._task)
        return any(is_queued(folder, launch) for launch in folder.launch_order()[-1:])

    def _is_in_allocation(self) -> bool:
        """Return whether the job's latest launch runs inside an existing SLURM allocation."""
        folder = open_job_folder(self._task)
        launches = folder.launch_order()[-1:]
        return any(folder.intent(launch).get("executor") == "allocation" for launch in launches)


def _may_slurm_be_sending(number: int) -> bool:
    """Return whether SLURM may be sending a signal to all processes of the task at this moment."""
    received = find_process_stop().signals
    if number != signal.SIGUSR1:
        return number in received
    # A worker of a pool ignores SIGUSR1, and learns of the notice from its pool instead.
    is_notified = number in received or signal.SIGTERM not in received
    return is_notified and bool(variable("SLURM_STEP_ID"))
