"""Compute the goodput of a training run: the share of wall-clock time spent on steps that are kept.

Status, reports, alerts and the Prometheus metrics use this module. It reads the attempt records of rank 0 and
the statuses that training writes, and divides the wall-clock time into the ``PARTS``. Steps after the last
checkpoint of a failed attempt are lost, because the next attempt repeats them.

    rank 0's attempt records, <job>/status/ ──AttemptHistory──> attempts ──summarize──> TrainingView

    first attempt                          second attempt
    │ start-up │ steps ▼ lost steps │ hang │ queue │ start-up │ steps ▼ steps │ now        ▼ checkpoint

Attempts are ordered by their names, and each is measured by its own host's clock. So clock skew between hosts
can only move time between the queue and restarts, or shift the start and end of the whole run.
"""

import re
import time
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace

from tokenmill import storage
from tokenmill.executors.run_state import JobStatus, State
from tokenmill.run_folder.evidence.earlier import recover_step
from tokenmill.run_folder.evidence.records import AttemptRecord
from tokenmill.run_folder.files.training_status import (
    TrainingStatus,
    read_training_statuses,
    training_status_url,
)
from tokenmill.run_folder.ledger import JobFolder

PARTS = {
    "steps": "productive steps",
    "queue": "queued or not running",
    "restarts": "start-up and restarts",
    "lost_steps": "steps lost after the last checkpoint",
    "rollbacks": "rollbacks",
    "checkpoints": "checkpoints",
    "evaluation": "evaluation",
    "other": "between steps, or not reported yet",
}
"""The activities into which the wall-clock time is divided, each with its label for users."""
_ATTEMPT_NAME = re.compile(r".*-s(\d+)r(\d+)(?:n(\d+))?")
"""Matches an attempt's name, and captures its segment, requeue count and SLURM step."""
_ORDERLY_OUTCOMES = ("done", "late", "stopped")
"""Outcomes of attempts that ended in an orderly way, and so spent their last seconds on a checkpoint."""


@dataclass(frozen=True, kw_only=True)
class Attempt:
    """One attempt of a training job, as recorded by rank 0. Times are by that rank's clock."""

    name: str
    launch: str
    outcome: str
    started: float
    ended: float | None = None
    """End time in seconds since 1970. None while the attempt runs, and if it was killed."""
    status: TrainingStatus | None = None
    """The last training status that the attempt wrote. None if it did not reach its first step."""

    @property
    def place(self) -> tuple[int, int, int]:
        """Position of the attempt within its launch, as (segment, requeue count, SLURM step)."""
        match = _ATTEMPT_NAME.fullmatch(self.name)
        return (int(match[1]), int(match[2]), int(match[3] or 0)) if match else (0, 0, 0)

    @property
    def step_seconds(self) -> float:
        """Mean duration of a training step in seconds, or 0 if unknown."""
        if self.status is None or self.status.step <= self.status.first_step:
            return 0.0
        return self.status.seconds.get("steps", 0.0) / (self.status.step - self.status.first_step)

    @property
    def last_seen(self) -> float:
        """The last time at which the attempt is known to have been running."""
        return max(self.started, self.ended or 0.0, self.status.updated if self.status else 0.0)


@dataclass(frozen=True, kw_only=True)
class TrainingView:
    """A snapshot of a training job's progress and goodput, over all its attempts."""

    step: int
    num_steps: int
    loss: float | None = None
    reward: float | None = None
    """The latest reward in reinforcement learning. None for other kinds of training."""
    tokens_per_second: float | None = None
    """Recent throughput. It is 0 while no attempt is making steps, and None if unknown."""
    checkpoint_step: int = 0
    checkpoint_time: float | None = None
    """Seconds since 1970 at which the newest checkpoint became complete; None if there is none."""
    checkpoint_age_seconds: float | None = None
    goodput: float = 0.0
    """``seconds["steps"]`` divided by ``wall_seconds``."""
    wall_seconds: float = 0.0
    """Time from the first attempt's start until now, or until the job ended."""
    seconds: Mapping[str, float] = field(default_factory=dict)
    """``wall_seconds`` broken down by the keys of ``PARTS``."""
    num_unreadable: int = 0
    """Number of status files that could not be read. The time of their attempts counts as restarts."""


class AttemptHistory:
    """Reads the attempt records of rank 0 and the training statuses of a job.

    Files that can no longer change are read only once.
    """

    def __init__(self, folder: JobFolder) -> None:
        self._folder = folder
        self._ended_paths: set[str] = set()
        self._records: dict[str, AttemptRecord] = {}
        self._statuses: dict[str, TrainingStatus] = {}
        self._attempts_with_final_status: set[str] = set()
        self._unreadable_files: list[str] = []

    def poll(self) -> list[Attempt]:
        """Read the new records and return all attempts, oldest first.

        The list is empty unless the job is a training job that has written a status.
        """
        if self._folder.job.layout != "gang":
            return []
        # A status is final, and is not read again, if it was read after its attempt was seen to have ended.
        ended_attempts = {name for name, record in self._records.items() if record.outcome != "running"}
        self._unreadable_files = []
        statuses = read_training_statuses(
            self._folder.url, self._attempts_with_final_status, self._unreadable_files.append
        )
        self._statuses |= {status.attempt: status for status in statuses}
        self._attempts_with_final_status |= ended_attempts & {status.attempt for status in statuses}
        if not self._statuses:
            return []
        for stored in self._folder.attempt_files.read_new(self._ended_paths, only_rank0=True):
            record = AttemptRecord(stored)
            self._records[record.attempt] = record
        attempts = [self._build_attempt(name) for name in self._records.keys() | self._statuses.keys()]
        return sorted(
            attempts,
            key=lambda attempt: (
                self._folder.intent(attempt.launch).get("number", -1),
                attempt.place,
                attempt.started,
            ),
        )

    def _build_attempt(self, name: str) -> Attempt:
        status = self._statuses.get(name)
        record = self._records.get(name)  # a user may have removed an archive of records
        return Attempt(
            name=name,
            launch=name.partition("-")[0],
            outcome=record.outcome if record else "lost",
            started=record.started if record else self._statuses[name].began,
            ended=record.ended if record else None,
            status=status,
        )

    def view(self, state: State) -> TrainingView | None:
        """Return a current snapshot of the training job, given the job's state.

        Returns None if the job is not a training job, or has not written a status yet.
        """
        attempts = self.poll()
        if not attempts:
            return None
        now = time.time()
        newest_status = next(attempt.status for attempt in reversed(attempts) if attempt.status)
        written_at = storage.written_at(training_status_url(self._folder.url, newest_status.attempt))
        if written_at is not None and attempts[-1].status is newest_status:
            # The node's clock may be behind this host's. Take the age of the status from the file's
            # modification time, so that the skew is not counted as elapsed time.
            status_age_seconds = max(0.0, now - written_at)
            now = min(now, newest_status.updated + status_age_seconds)
        return replace(summarize(attempts, state, now), num_unreadable=len(self._unreadable_files))


def summarize(attempts: Sequence[Attempt], state: State, now: float) -> TrainingView:
    """Build the snapshot of a training job from its attempts.

    ``attempts`` must be ordered oldest first, and at least one of them must have a status.
    """
    last_attempt = attempts[-1]
    newest_status = next(attempt.status for attempt in reversed(attempts) if attempt.status)
    is_live = state == "running" and last_attempt.outcome == "running"
    is_stepping = is_live and last_attempt.status is not None
    # Unless the job is making steps or is complete, the steps after its last checkpoint are lost.
    has_all_steps = is_stepping or state == "complete"
    kept_step = newest_status.step if has_all_steps else newest_status.checkpoint_step
    seconds = _split_by_activity(attempts, kept_step)

    # Add the time that a running attempt has not reported yet. Before its first status, it is starting up.
    has_ended = state in ("complete", "failed", "cancelled")
    end_time = last_attempt.last_seen if has_ended else max(now, last_attempt.last_seen)
    if is_live:
        seconds["other" if is_stepping else "restarts"] += end_time - last_attempt.last_seen
    # All time that no attempt accounts for is counted as queue time.
    seconds["queue"] = max(0.0, end_time - attempts[0].started - sum(seconds.values()))
    wall_seconds = sum(seconds.values())

    checkpoint_time = newest_status.checkpoint_time
    checkpoint_age_seconds = None
    if checkpoint_time is not None:
        checkpoint_age_seconds = max(0.0, max(now, newest_status.updated) - checkpoint_time)
    return TrainingView(
        step=newest_status.step,
        num_steps=newest_status.num_steps,
        loss=newest_status.loss,
        reward=newest_status.reward,
        tokens_per_second=newest_status.tokens_per_second if is_stepping else 0.0,
        checkpoint_step=newest_status.checkpoint_step,
        checkpoint_time=checkpoint_time,
        checkpoint_age_seconds=checkpoint_age_seconds,
        goodput=seconds["steps"] / wall_seconds if wall_seconds else 0.0,
        wall_seconds=wall_seconds,
        seconds=seconds,
    )


def update_message(status: JobStatus, training: TrainingView | None) -> JobStatus:
    """Return a job's status with the latest training step in its message.

    The message comes from the job's progress line, which is written less often than the training status.
    """
    step, message_suffix = recover_step(status.message)
    if training is None or step is None or step == training.step:
        return status
    text = f"step {training.step} of {training.num_steps}"
    if training.reward is not None:
        text += f", reward {training.reward:.4g}"
    elif training.loss is not None:
        text += f", loss {training.loss:.4g}"
    return replace(status, message=text + message_suffix)


def _split_by_activity(attempts: Sequence[Attempt], kept_step: int) -> dict[str, float]:
    """Return the seconds that all attempts together spent on each activity in ``PARTS``.

    Steps up to ``kept_step`` count, and later steps are lost. A gap between two attempts in the same
    allocation counts as a restart. Queue time is left to the caller.
    """
    seconds = dict.fromkeys(PARTS, 0.0)
    next_attempt: Attempt | None = None
    # Go backwards, because the step from which an attempt resumed decides which steps of earlier attempts
    # were kept.
    for attempt in reversed(attempts):
        attempt_seconds = _split_attempt(attempt, kept_step)
        gap_seconds = max(0.0, next_attempt.started - attempt.last_seen) if next_attempt else 0.0
        if attempt.status and attempt.ended is None:  # it may have saved steps after its last status
            num_unreported_steps = max(0, kept_step - attempt.status.step)
            unreported_seconds = min(gap_seconds, num_unreported_steps * attempt.step_seconds)
            attempt_seconds["steps"] += unreported_seconds
            gap_seconds -= unreported_seconds
        if next_attempt and _share_allocation(next_attempt, attempt):
            attempt_seconds["restarts"] += gap_seconds
        for activity, activity_seconds in attempt_seconds.items():
            seconds[activity] += activity_seconds
        if attempt.status:
            kept_step = min(kept_step, attempt.status.first_step)
        next_attempt = attempt
    return seconds


def _share_allocation(first: Attempt, second: Attempt) -> bool:
    """Return whether two attempts have the same launch, segment and requeue count."""
    return (first.launch, first.place[:2]) == (second.launch, second.place[:2])


def _split_attempt(attempt: Attempt, kept_step: int) -> dict[str, float]:
    """Return the seconds that one attempt spent on each activity, until it was last seen running."""
    status = attempt.status
    if status is None:
        return {"steps": 0.0, "restarts": attempt.last_seen - attempt.started}
    num_steps = status.step - status.first_step
    kept_share = min(1.0, max(0, kept_step - status.first_step) / num_steps) if num_steps > 0 else 0.0
    all_steps_seconds = status.seconds.get("steps", 0.0)
    seconds = {
        "steps": kept_share * all_steps_seconds,
        "lost_steps": (1 - kept_share) * all_steps_seconds,
        "rollbacks": status.seconds.get("rolled_back", 0.0),
        "checkpoints": status.seconds.get("checkpoints", 0.0),
        "evaluation": status.seconds.get("evaluation", 0.0),
    }
    seconds["other"] = max(0.0, status.updated - status.began - sum(seconds.values()))
    seconds["restarts"] = max(0.0, status.began - attempt.started)
    # The time after the last status goes first to kept steps that were not reported. The remainder is the
    # final checkpoint after an orderly end, and otherwise part of the restart.
    seconds_after_status = attempt.last_seen - status.updated
    unreported_seconds = min(seconds_after_status, max(0, kept_step - status.step) * attempt.step_seconds)
    seconds["steps"] += unreported_seconds
    seconds["checkpoints" if attempt.outcome in _ORDERLY_OUTCOMES else "restarts"] += (
        seconds_after_status - unreported_seconds
    )
    return seconds
