"""Write the progress of a training run to its job folder, for ``tokenmill status`` and other readers.

Rank 0 writes three things: a one-line progress message (``Task.tell``), the ``TrainingStatus`` file, and the
points of the loss curves. ``Watch`` and the alignment monitor call this module.
"""

import contextlib
import threading
import time
from collections import deque
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import replace
from typing import Any

from tokenmill import storage
from tokenmill.errors import TokenmillError
from tokenmill.operations.curves.curve_files import CurveWriter, RowKind
from tokenmill.run_folder.files.checkpoint_index import INDEX_NAME, step_folder
from tokenmill.run_folder.files.training_status import (
    TrainingStatus,
    read_training_statuses,
    write_training_status,
)
from tokenmill.run_folder.jobs.job import Task
from tokenmill.run_folder.reporting.telemetry import STATUS_SECONDS, Throttle, finite

_SPEED_STEPS = 20
"""Number of recent steps over which the speed is averaged."""


class StatusWriter:
    """Keeps the status of one attempt of a training job, and writes it on rank 0.

    A failed write is logged, and never raised.

    Args:
        task: this rank's task.
        first_step: number of steps that are done when the attempt starts.
        num_steps: total number of steps of the run.
        clock: returns monotonic seconds.
        records: the metrics of the steps logged so far.
    """

    def __init__(
        self,
        task: Task,
        *,
        first_step: int,
        num_steps: int,
        clock: Callable[[], float] = time.monotonic,
        records: Sequence[Mapping[str, Any]] = (),
    ) -> None:
        self._task = task
        self._clock = clock
        self._lock = threading.RLock()  # the checkpoint's writer thread reports too
        self._status = TrainingStatus(
            attempt=task.attempt,
            began=time.time(),
            updated=time.time(),
            first_step=first_step,
            step=first_step,
            num_steps=num_steps,
        )
        self._seconds = dict.fromkeys(("steps", "rolled_back", "checkpoints", "evaluation"), 0.0)
        self._seconds_at_save: dict[int, float] = {}  # time spent in steps so far, by the checkpoint's step
        self._recent: deque[tuple[int, float]] = deque(maxlen=_SPEED_STEPS)  # tokens and seconds of steps
        self._throttle = Throttle(STATUS_SECONDS, clock)
        self._failing: set[str] = set()  # the kinds of records whose last write has failed
        self._curves = CurveWriter(task.job_url, task.attempt, first_step, records)
        self._note_existing_checkpoint(first_step)

    @property
    def tokens_per_second(self) -> float | None:
        """The speed over the most recent steps, or None if it is unknown."""
        return self._status.tokens_per_second

    @contextlib.contextmanager
    def timing(self, activity: str) -> Iterator[None]:
        """Add the duration of the ``with`` block to an activity in ``TrainingStatus.seconds``."""
        started = self._clock()
        try:
            yield
        finally:
            self._seconds[activity] += self._clock() - started

    def add_step(self, step: int, *, loss: float | None, num_tokens: int, seconds: float) -> None:
        """Record a completed step. ``num_tokens`` is 0 if it is unknown."""
        self._seconds["steps"] += seconds
        self._recent.append((num_tokens, seconds))
        tokens, total_seconds = map(sum, zip(*self._recent, strict=True))
        speed = tokens / total_seconds if tokens and total_seconds else None
        with self._lock:
            loss = None if loss is None else finite(loss)
            self._status = replace(self._status, step=step, loss=loss, tokens_per_second=speed)

    def add_point(self, step: int, metrics: Mapping[str, Any]) -> None:
        """Add a step's metrics to the curves."""
        self._add_row(RowKind.STEP, step, metrics)
        if metrics.get("reward") is not None:
            with self._lock:
                self._status = replace(self._status, reward=finite(metrics["reward"]))

    def _add_row(self, kind: RowKind, step: int, metrics: Mapping[str, Any]) -> None:
        if self._task.rank == 0:
            with self._lock:
                self._curves.add(kind, step, metrics)

    def report(self, text: str, *, left_seconds: float | None) -> None:
        """Write a line of progress and the status, at the first call and then at most every few seconds."""
        if self._task.rank == 0 and self._throttle.is_due():
            with self._ignoring_storage_errors("the progress line"):
                self._task.tell(text, left_seconds=left_seconds)
            self.write()
            self._throttle.restart()

    def begin_save(self, step: int) -> None:
        """Record the training time up to a checkpoint, to compute the time lost by a rollback to it."""
        self._seconds_at_save[step] = self._seconds["steps"]

    def end_save(self, step: int) -> None:
        """Report that a checkpoint is complete."""
        self._set_checkpoint(step, time.time())
        self._add_row(RowKind.CHECKPOINT, step, {})
        self.write()

    def roll_back(self, step: int, *, spike_seconds: float) -> None:
        """Record a rollback to ``step``, counting the later steps and the spike's step as lost time."""
        kept_seconds = self._seconds_at_save.get(step, 0.0)
        self._seconds["rolled_back"] += self._seconds["steps"] - kept_seconds + spike_seconds
        self._seconds["steps"] = kept_seconds
        with self._lock:
            self._status = replace(self._status, step=step)
        self._add_row(RowKind.ROLLBACK, step, {})
        self._note_existing_checkpoint(step)
        self.write()

    def write(self) -> None:
        """Write the status and the curves now."""
        if self._task.rank == 0:
            # Write the curves first, since readers take a new status as the sign that the curves have grown.
            with self._lock, self._ignoring_storage_errors("the newest part of the loss curves"):
                self._curves.write()
            with self._lock, self._ignoring_storage_errors("the status"):
                status = replace(self._status, updated=time.time(), seconds=dict(self._seconds))
                write_training_status(self._task.job_url, status)

    def _note_existing_checkpoint(self, step: int) -> None:
        """Put the time and size of an existing checkpoint into the status.

        A branched run has no checkpoint in its own folder yet, and then nothing is set.
        """
        if self._task.rank or not step:
            return
        with self._ignoring_storage_errors("the age of the checkpoint"):
            index = storage.join(step_folder(self._task.progress_url, step), INDEX_NAME)
            statuses = read_training_statuses(self._task.job_url, on_error=self._task.log.debug)
            times = [status.checkpoint_time for status in statuses if status.checkpoint_step == step]
            if storage.exists(index):
                self._set_checkpoint(step, times[-1] if times else storage.written_at(index))

    def _set_checkpoint(self, step: int, completion_time: float | None) -> None:
        num_bytes = self._status.checkpoint_bytes
        with self._ignoring_storage_errors("the size of the checkpoint"):
            files = storage.list_files(step_folder(self._task.progress_url, step))
            num_bytes = sum(file.num_bytes for file in files)
        with self._lock:
            self._status = replace(
                self._status,
                checkpoint_step=step,
                checkpoint_time=completion_time,
                checkpoint_bytes=num_bytes,
            )

    @contextlib.contextmanager
    def _ignoring_storage_errors(self, what: str) -> Iterator[None]:
        """Suppress storage errors in the ``with`` block, logging only the first of consecutive failures."""
        try:
            yield
        except (TokenmillError, OSError) as error:
            if what not in self._failing:
                self._task.log.warning("cannot record %s, but training continues: %s", what, error)
            self._failing.add(what)
        else:
            self._failing.discard(what)
