"""Watch over a long training run: write its status, trigger saves and stops, and report stragglers.

The loops of pretraining and alignment create one ``Watch`` per rank and call it around every step. It
combines ``StatusWriter``, ``SaveTrigger`` and ``StragglerDetector``. Rank 0 makes the decisions, and the
caller passes them to the other ranks in the step's collective.
"""

import contextlib
import time
from collections.abc import Iterator, Sequence
from typing import Protocol

from tokenmill.errors import TokenmillError
from tokenmill.parallel.collectives import gather_objects
from tokenmill.parallel.layout import Layout
from tokenmill.run_folder.jobs.job import Task
from tokenmill.run_folder.ledger import JobFolder
from tokenmill.training.checkpointing.checkpointer import Checkpointer
from tokenmill.training.checkpointing.trigger import SaveTrigger
from tokenmill.training.monitoring.status import StatusWriter
from tokenmill.training.monitoring.stragglers import RankRole, Straggler, StragglerDetector

_REREAD_SECONDS = 30.0
"""Seconds between re-reads of the job's ``stop_at_step``, which a later command may have changed."""


class WatchOptions(Protocol):
    """The fields of a trainer's config that a ``Watch`` needs."""

    @property
    def checkpoint_every_seconds(self) -> float:
        """Maximum training time, in seconds, that a failure may cost. 0 means no limit."""

    @property
    def straggler_seconds(self) -> float:
        """Seconds after which a straggler's node should be replaced. 0 disables the detection."""


class Watch:
    """Keeps the status, and decides on saves, stops and straggler alerts, during one attempt of a job.

    All ranks construct it together.

    Args:
        options: the trainer's config.
        task: this rank's task.
        layout: this rank's process groups.
        checkpointer: reports completed checkpoints to this watch from now on.
        first_step: number of steps that are already done.
        num_steps: total number of steps of the run.

    Attributes:
        status: the status of the attempt.
    """

    def __init__(
        self,
        options: WatchOptions,
        task: Task,
        layout: Layout,
        checkpointer: Checkpointer,
        *,
        first_step: int,
        num_steps: int,
    ) -> None:
        self._task = task
        self._checkpointer = checkpointer
        self._step_seconds = 0.0
        is_timed = options.straggler_seconds > 0 and layout.everyone.size > 1
        self._own_time = layout.everyone.own_time if is_timed else None
        roles = gather_objects(_role_of(task, layout), layout.everyone)
        self._detector = StragglerDetector(roles, options.straggler_seconds)
        self._trigger = SaveTrigger(task, options.checkpoint_every_seconds)
        self.status = StatusWriter(
            task, first_step=first_step, num_steps=num_steps, records=checkpointer.metrics
        )
        checkpointer.on_saved = self._end_save
        self._stop_at_step = task.job.stop_at_step
        self._read_at = time.monotonic()

    def reaches_stop(self, step: int) -> bool:
        """Return whether ``step`` has reached the job's ``stop_at_step``.

        Only rank 0 can return True, so the caller must notify the other ranks.
        """
        if self._task.rank:
            return False
        if time.monotonic() - self._read_at > _REREAD_SECONDS:
            self._read_at = time.monotonic()
            with contextlib.suppress(TokenmillError, OSError):  # try again at the next re-read
                self._stop_at_step = JobFolder(self._task.job_url).job.stop_at_step
        return 0 < self._stop_at_step <= step

    def end_if_at_stop(self, step: int) -> None:
        """If a saved step has reached ``stop_at_step``, mark the job so that it is not launched again."""
        if self.reaches_stop(step):
            self._task.log.info("stopped after step %d, as set by stop_at_step", step)
            JobFolder(self._task.job_url).mark_stopped_at(step)

    def begin_step(self) -> tuple[bool, float, int]:
        """Return this rank's values for the step's collective.

        Returns:
            Whether a save is due, and this rank's working seconds and tokens in a recent step.
        """
        own_seconds, num_tokens = self._own_time.next_step() if self._own_time else (0.0, 0)
        is_save_due = self._task.rank == 0 and self._trigger.is_due(self._step_seconds)
        return is_save_due, own_seconds, num_tokens

    def end_step(self, step: int, *, loss: float | None, num_tokens: int, seconds: float) -> None:
        """Record a completed step in the status."""
        self._step_seconds = seconds
        self.status.add_step(step, loss=loss, num_tokens=num_tokens, seconds=seconds)

    def compare_ranks(self, step: int, own_seconds: Sequence[float], num_tokens: Sequence[int] = ()) -> None:
        """Alert on stragglers, given the values that ``begin_step`` returned on all ranks."""
        if self._task.rank == 0:
            for straggler in self._detector.add(self._step_seconds, own_seconds, num_tokens):
                self._alert(step, straggler)

    @contextlib.contextmanager
    def saving(self, step: int) -> Iterator[None]:
        """Wrap a call of ``Checkpointer.save``: wait for the previous save, and record the time spent."""
        with self.status.timing("checkpoints"):
            self._checkpointer.wait()
            self._trigger.begin_save()
            self.status.begin_save(step)
            yield

    def _end_save(self, step: int) -> None:
        self.status.end_save(step)  # first, since whoever requested the save reads its step from the status
        self._trigger.end_save()

    def _alert(self, step: int, straggler: Straggler) -> None:
        text = (
            f"rank {straggler.rank} on {straggler.host} is a straggler: for {straggler.seconds:.0f} s the "
            f"other ranks have waited for it, and a step takes {straggler.slowdown:.2f} times as long"
        )
        self._task.alert(
            "straggler",
            f"{text}; the node should be replaced" if straggler.replace else text,
            rank=straggler.rank,
            host=straggler.host,
            slowdown=straggler.slowdown,
            step=step,
            replace=straggler.replace,
        )


def _role_of(task: Task, layout: Layout) -> RankRole:
    """Return a rank's role, which is equal for ranks that should take the same time.

    Pipeline stages differ in their layers, experts in their load, and contiguous parts of a context in their
    attention cost.
    """
    context_part = 0 if layout.context_order == "zigzag" else layout.cp.rank
    role = (layout.pp.rank, layout.expert.rank, context_part)
    return RankRole(host=task.host, role=role, is_steady=layout.expert.size == 1)
