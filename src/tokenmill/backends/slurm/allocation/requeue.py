"""Implement ``--requeue``: put a batch job back into the queue when its time runs out.

The allocation executor calls this module shortly before the time limit. The job is requeued only if it has
made progress (see ``progress``) or was preempted. The sequence is::

    warning ── tasks save and stop ── scontrol requeue ── SLURM's SIGTERM ── the batch script restarts

The job keeps its id, so jobs that depend on it with ``afterok`` keep waiting. After the requeue, the driver
waits to be killed rather than exiting, because the batch script would otherwise start its next command on an
unfinished run.
"""

import contextlib
import logging
import os
import re
import shutil
import tempfile
import threading
import time
from dataclasses import dataclass
from pathlib import Path

from tokenmill.backends.slurm.allocation.held import HeldAllocation
from tokenmill.backends.slurm.allocation.progress import AllocationProgress
from tokenmill.backends.slurm.commands.client import ANSWER_SECONDS, read_config, run_client
from tokenmill.backends.slurm.commands.launcher_jobs import parse_job_fields
from tokenmill.base.environment import variable
from tokenmill.errors import SubmissionError, TokenmillError
from tokenmill.run_folder.files.events import warn_once

MAX_REQUEUES_FOR_NEW_WORK = 5
"""Number of restarts after which work that was started from scratch no longer counts as progress.

Otherwise a batch script that picks a new run folder at each start, or uses ``submit --again``, would be
requeued forever.
"""
MAX_REQUEUES = 1000
"""Hard limit on requeues, against endless work that looks like progress.

It is far above what a long training run needs.
"""
_LAST_CHANCE_SECONDS = 10.0
"""Time before the limit at which the job is requeued even if its tasks are still running.

Any later could be too late, because SLURM cancels the dependents of a job that has timed out.
"""
_PAUSE_SECONDS = 1.0
_SIGTERM_SECONDS = 300.0
"""Time to wait for SLURM to kill this process after the job is requeued."""
_log = logging.getLogger("tokenmill.driver")


@dataclass(frozen=True)
class RequeueRefusal:
    """The reason why a job is not requeued, and what its user can change."""

    reason: str
    fix: str = ""


class Requeuer:
    """Requeues the SLURM job of an allocation, at most once.

    Args:
        held: the allocation.
        command_time: the start time of the command, in seconds since the epoch.

    Raises:
        SubmissionError: SLURM does not answer.
    """

    def __init__(self, held: HeldAllocation, command_time: float) -> None:
        self.progress = AllocationProgress(held.job_id, command_time)
        self._held = held
        self._initial_job_fields = self._read_job()
        self._num_restarts = int(self._initial_job_fields.get("Restarts", "0"))
        self._truncates_output = _truncates_output()
        self._lock = threading.Lock()
        self._is_requeued = False
        self.has_asked = False
        """Whether the requeue was requested. SLURM's SIGTERM may arrive before its reply does."""
        self._final_refusal: RequeueRefusal | None = None
        self._timer_stop: threading.Event | None = None

    def _read_job(self) -> dict[str, str]:
        """Return the ``Key=Value`` fields of ``scontrol show job``."""
        return parse_job_fields(run_client(["scontrol", "show", "job", self._held.task_id]))

    def warn_of_settings(self) -> None:
        """Warn if the SLURM job's options forbid a requeue."""
        if refusal := _find_prohibition(self._initial_job_fields):
            warn_once(f"--requeue will have no effect, since {refusal.reason}: {refusal.fix}")

    def start_timer(self) -> None:
        """Start a thread that requeues the job just before its time limit.

        The thread acts even if the tasks do not stop or the driver is busy.
        """
        if self._timer_stop is None:
            self._timer_stop = threading.Event()
            threading.Thread(target=self._requeue_before_limit, args=[self._timer_stop], daemon=True).start()

    def _requeue_before_limit(self, stop: threading.Event) -> None:
        last_chance_seconds = min(_LAST_CHANCE_SECONDS, self._held.notice_seconds / 2)
        while not stop.wait(_PAUSE_SECONDS):
            if self._held.seconds_left <= last_chance_seconds:
                with contextlib.suppress(OSError, TokenmillError):  # the driver reports storage failures
                    self._try_requeue()

    def end_command(self) -> None:
        """Stop the timer, and leave a record of any progress for the later commands of the batch script."""
        if self._timer_stop:
            self._timer_stop.set()
            self._timer_stop = None
        with contextlib.suppress(OSError, TokenmillError):  # an error must not hide the command's own result
            if self._is_requeued:
                self._progress_mark.unlink(missing_ok=True)
            elif self._describe_progress():
                self._progress_mark.touch(exist_ok=False)

    def _describe_progress(self) -> str:
        return self.progress.describe(counts_new_work=self._num_restarts < MAX_REQUEUES_FOR_NEW_WORK)

    @property
    def _progress_mark(self) -> Path:
        """Path of a marker file that shows later commands of the batch script that progress was made.

        It is in the node's temporary folder, because the commands may use different run folders.
        """
        started = re.sub(r"\W", "", self._initial_job_fields.get("StartTime", ""))
        return Path(tempfile.gettempdir(), f"tokenmill-progress-{os.getuid()}-{self._held.job_id}-{started}")

    def requeue(self) -> RequeueRefusal:
        """Requeue the job and wait for SLURM to kill this process.

        If this function returns, the result explains why the job was not requeued or not killed.
        """
        if refusal := self._try_requeue():
            return refusal
        time.sleep(_SIGTERM_SECONDS)
        return RequeueRefusal("the job is requeued, but SLURM has not ended the running batch script")

    def _try_requeue(self) -> RequeueRefusal | None:
        """Try to requeue the job, and return None on success or else the refusal.

        The request is repeated for a while if SLURM does not answer.
        """
        deadline = time.monotonic() + ANSWER_SECONDS
        with self._lock:
            while not (self._is_requeued or self._final_refusal):
                try:
                    return self._requeue_if_justified()
                except SubmissionError as error:
                    self._pause_or_give_up(error, deadline)
            return self._final_refusal

    def _pause_or_give_up(self, error: SubmissionError, deadline: float) -> None:
        """Pause before a retry if SLURM did not answer and time is left, or else record a final refusal."""
        if error.tag == "no_answer" and time.monotonic() < deadline:
            time.sleep(_PAUSE_SECONDS)
        else:
            self.has_asked = False  # the user must resume the run after all
            self._final_refusal = RequeueRefusal(f"SLURM has not requeued the job: {error.got or error.what}")

    def _requeue_if_justified(self) -> RequeueRefusal | None:
        """Run ``scontrol requeue`` if the job qualifies. Return None if it is requeued, else the refusal."""
        # Check the job's state first: `scontrol requeue` would also revive a job that was just cancelled.
        fields = self._read_job()
        if fields.get("Restarts") != self._initial_job_fields.get("Restarts"):
            self._is_requeued = True  # by SLURM, by the user, or by a request whose answer was lost
            return None
        if fields.get("JobState") != "RUNNING" or self.progress.is_cancelled():
            return RequeueRefusal("the job is not requeued, since it has been cancelled or has ended")
        if refusal := _find_prohibition(fields):
            return RequeueRefusal(f"the job is not requeued, since {refusal.reason}", refusal.fix)
        if self._num_restarts >= MAX_REQUEUES:
            return RequeueRefusal(
                f"the job is not requeued, since it has been restarted {self._num_restarts:,} times",
                "check that the run advances, and submit the batch script again with a longer --time",
            )
        cause = self._find_reason_to_requeue(is_preempted=fields.get("PreemptTime", "None") != "None")
        if not cause:
            return self._explain_missing_progress()
        # Log first, since SLURM may kill this process before scontrol returns.
        _log.warning("SLURM job %s is ending, and is requeued to continue: %s", self._held.task_id, cause)
        if self._truncates_output:
            self._copy_output(fields)
        self.has_asked = True
        run_client(["scontrol", "requeue", self._held.task_id])
        self._is_requeued = True
        return None

    def _copy_output(self, fields: dict[str, str]) -> None:
        """Copy the job's output files to ``FILE.start-N``, since SLURM empties them at the next start."""
        for path in {fields.get("StdOut", ""), fields.get("StdErr", "")} - {"", os.devnull}:
            try:
                shutil.copy(path, f"{path}.start-{self._num_restarts + 1}")
            except OSError as error:  # a lost log is better than a job that runs into its time limit
                _log.warning("the output file %s could not be copied before the requeue: %s", path, error)

    def _find_reason_to_requeue(self, *, is_preempted: bool) -> str:
        """Return the reason why a requeue is worthwhile, or an empty string if there is none."""
        if clause := self._describe_progress():
            return clause
        if self._progress_mark.exists() and not self.progress.find_exhausted_script():
            return "an earlier command of the batch script has made progress"
        if self._held.has_lost_nodes and not self._held.is_ending:  # SLURM would, without --no-kill
            return "too few of its nodes are left"
        # A preempted job keeps running during its grace time. If it exited now, it would count as failed.
        return "it was preempted" if is_preempted else ""

    def _explain_missing_progress(self) -> RequeueRefusal:
        if folder := self.progress.find_exhausted_script():
            name = folder.job.name
            return RequeueRefusal(
                f"the SLURM job is not requeued, since the script of job {name} has used up its restarts "
                f"({folder.job.resources.max_lost - 1})",
                "check that the script resumes from its checkpoint; then pass a longer --time to sbatch, or "
                f"allow more restarts with --max-restarts of `submit` or with jobs.{name}.resources.max_lost",
            )
        if self.progress.describe(counts_new_work=True):
            return RequeueRefusal(
                "the job is not requeued, since it has started its work from scratch again, after "
                f"{self._num_restarts} restarts",
                "use the same options and the same --run-dir on a shared file system at every "
                "start, and omit --again",
            )
        return RequeueRefusal(
            "the job is not requeued, since it has finished no shard and saved no new checkpoint",
            "pass a longer --time to sbatch, make the shards smaller, or save more often with --save-steps",
        )


def _find_prohibition(fields: dict[str, str]) -> RequeueRefusal | None:
    """Return the reason why SLURM would refuse to requeue a job, or None if it would not.

    ``fields`` is the parsed output of ``scontrol show job``.
    """
    if fields.get("BatchFlag") == "0":
        return RequeueRefusal(
            "SLURM requeues only batch jobs", "submit the command with sbatch, not salloc or srun"
        )
    if fields.get("Requeue") == "0":
        return RequeueRefusal(
            "the job's options or the cluster forbid a requeue (Requeue=0)",
            "submit with `sbatch --requeue`; if the cluster does not allow that, "
            "queue several copies with `sbatch --dependency=singleton`",
        )
    return None


def _truncates_output() -> bool:
    """Return whether SLURM truncates the job's output file at each start, or False if unknown."""
    if mode := variable("SLURM_OPEN_MODE"):  # sbatch sets it for --open-mode
        return mode == "t"
    try:
        return read_config().get("JobFileAppend") in ("0", "No", "no")
    except SubmissionError:
        return False
