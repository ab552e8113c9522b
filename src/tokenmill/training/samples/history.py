"""Find the samples that each training step has read, across rollbacks, branches and continued runs.

    steps 1-40, in another job folder or run  ◄── starts.json ──  steps 41-, in this job's folder

The steps that were made in one job folder are a ``Stretch``. The metric curves record the first sample of
each step. For a step without that record, such as one that failed, the first
sample follows from the batch schedule and the rollbacks before it. After a loss spike, a *rollback* returns
to a checkpoint and *passes over* the samples that were read since.
"""

from dataclasses import dataclass
from functools import cached_property
from typing import Any

import numpy as np
from numpy.typing import NDArray

from tokenmill.operations.curves.history import Curves
from tokenmill.operations.curves.reading import CurveReader
from tokenmill.run_folder.files.events import read_events
from tokenmill.run_folder.history import TrainingHistory, is_undone
from tokenmill.run_folder.ledger import JobFolder
from tokenmill.run_folder.starts import ANCESTORS, TrainingStart
from tokenmill.training.samples.job_files import (
    KeptCheckpoint,
    find_input_checkpoint,
    list_checkpoints,
    read_inputs,
)
from tokenmill.training.samples.skipping import SkippedData
from tokenmill.training.schedules.batch import BatchSchedule


@dataclass(frozen=True, kw_only=True)
class Rollback:
    """A step with a loss spike, after which training returned to the step ``back_to``."""

    step: int
    samples: range
    back_to: int


class Stretch:
    """The steps that a training job made in one job folder, from a start up to ``last_step``."""

    def __init__(self, folder: JobFolder, start: TrainingStart, last_step: float) -> None:
        self.folder = folder
        self.start = start
        self.last_step = last_step
        schedule = BatchSchedule.parse(start.config["batch_size"], seq_len=start.config["seq_len"])
        self._schedule = schedule.after(**start.counters.get("begun_after", {}))

    def __contains__(self, step: int) -> bool:
        return self.start.step < step <= self.last_step

    @cached_property
    def _curves(self) -> Curves:
        return CurveReader(self.folder).poll()

    @cached_property
    def _recorded(self) -> tuple[NDArray[Any], NDArray[Any]]:
        """The steps whose first sample is recorded in the curves, and the indices of those samples."""
        steps = self._curves.column("step")
        first_samples = self._curves.column("first_sample")
        is_recorded = (steps > self.start.step) & ~np.isnan(first_samples)
        return steps[is_recorded], first_samples[is_recorded]

    @cached_property
    def checkpoints(self) -> list[KeptCheckpoint]:
        """The checkpoints of this stretch's steps, oldest first."""
        return [checkpoint for checkpoint in list_checkpoints(self.folder) if checkpoint.step in self]

    @cached_property
    def num_done(self) -> int:
        """The last step that is known to be done."""
        saved = [checkpoint.step for checkpoint in self.checkpoints]
        return int(max([self.start.step, *self._curves.column("step")[-1:], *saved]))

    @cached_property
    def rollbacks(self) -> list[Rollback]:
        """The rollbacks in this job folder since the start.

        They are read from the run's alerts, which every stored run has.
        """
        folder_names = {self.folder.url.rpartition("/")[2], *self.start.counters.get(ANCESTORS, ())}
        rollbacks = []
        # Errors are ignored here, since ``is_certain`` notices if the alert of a rollback is lost.
        for event in read_events(self.folder.run_url, on_error=lambda text: None).values():
            # The key of such an alert is FOLDER/END, where END is the end of the step's range of samples.
            folder_name, _, end_text = event.key.partition("/")
            if event.kind != "loss_spike" or folder_name not in folder_names or not end_text.isdecimal():
                continue
            step = event.details["step"]
            if event.details["back_to"] > self.start.step:
                end = int(end_text)
                samples = range(end - self._schedule.step(step).batch_size, end)
                rollbacks.append(Rollback(step=step, samples=samples, back_to=event.details["back_to"]))
        return rollbacks

    @property
    def is_undone(self) -> bool:
        """True if a rollback has returned to a checkpoint that the folder had before this start."""
        return is_undone(self.folder, self.start)

    def find_samples(self, step: int) -> range:
        """Return the sample indices of a step, after all rollbacks so far.

        For a future step, this assumes no further rollback.
        """
        scheduled = self._schedule.step(step)
        first = scheduled.first_sample + self._count_passed_over(step)
        return range(first, first + scheduled.batch_size)

    def list_read_samples(self, last_step: int) -> list[range]:
        """Return the ranges of samples that this stretch has read up to ``last_step``, in order.

        Samples that a rollback passed over, or that were skipped, are left out.
        """
        skipped = SkippedData.parse(self.start.config)
        read_ranges: list[range] = []
        pending = [range(self.start.step + 1, last_step + 1)]
        while pending:
            steps = pending.pop()
            if not steps:
                continue
            # Bisect, to find the few rollbacks and skipped steps among millions of steps.
            samples = range(self.find_samples(steps[0]).start, self.find_samples(steps[-1]).stop)
            has_no_rollback = self._count_passed_over(steps[0]) == self._count_passed_over(steps[-1])
            if has_no_rollback and not skipped.overlaps(steps, samples):
                read_ranges.append(samples)
            elif len(steps) > 1:
                pending += [steps[len(steps) // 2 :], steps[: len(steps) // 2]]
        return read_ranges

    def is_certain(self, step: int) -> bool:
        """Return whether ``find_samples`` is reliable for a step.

        It is if the curves record the step, or if the known rollbacks explain the counter of the next
        checkpoint. Without a later checkpoint to compare with, it is assumed to be.
        """
        next_checkpoint = next(
            (checkpoint for checkpoint in self.checkpoints if checkpoint.step >= step), None
        )
        if next_checkpoint is None:
            return True
        recorded_steps, _ = self._recorded
        if step in recorded_steps:
            return True
        return self._count_passed_over(next_checkpoint.step) == _read_passed_over(next_checkpoint)

    def _count_passed_over(self, step: int) -> int:
        """Return the number of samples that rollbacks have passed over before a step.

        The number only grows, so the largest value from the start, the curves, the checkpoints and the
        rollbacks is taken.
        """
        counts = [int(self.start.counters["skipped_samples"])]

        # The last step up to this one whose first sample the curves record. For this very step it is exact.
        steps, first_samples = self._recorded
        row = int(np.searchsorted(steps, step, side="right")) - 1
        if row >= 0:
            recorded_count = int(first_samples[row]) - self._schedule.step(int(steps[row])).first_sample
            if steps[row] == step:
                return recorded_count
            counts.append(recorded_count)

        # The last checkpoint before the step, and the rollbacks since that checkpoint.
        earlier_checkpoints = [checkpoint for checkpoint in self.checkpoints if checkpoint.step < step]
        checkpoint_step = 0
        if earlier_checkpoints:
            counts.append(_read_passed_over(earlier_checkpoints[-1]))
            checkpoint_step = earlier_checkpoints[-1].step
        counts += [
            rollback.samples.stop - self._schedule.step(rollback.back_to + 1).first_sample
            for rollback in self.rollbacks
            if checkpoint_step <= rollback.back_to < step
        ]
        return max(counts)


def _read_passed_over(checkpoint: KeptCheckpoint) -> int:
    return int(checkpoint.read_state().extra.get("counters", {}).get("skipped_samples", 0))


def read_stretches(folder: JobFolder) -> list[Stretch]:
    """Return the steps of a pretraining job as one ``Stretch`` per existing job folder, the latest first.

    The result is empty for a job that is not pretraining, or has recorded neither a start nor a checkpoint.
    """
    stretches: list[Stretch] = []
    for segment in reversed(TrainingHistory(folder).segments):
        if not segment.start.is_of_pretraining:
            break
        stretches.append(Stretch(segment.folder, segment.start, segment.last_step))
    return stretches


def choose_checkpoint(stretches: list[Stretch], step: int) -> KeptCheckpoint | None:
    """Return the latest checkpoint before a step, or else the earliest one, or None if there is none."""
    candidates = [checkpoint for stretch in stretches for checkpoint in stretch.checkpoints]
    # The input checkpoint counts too, if the job started at step 0 or at that checkpoint's own step.
    oldest = stretches[-1]
    inputs = find_input_checkpoint(read_inputs(oldest.folder).get("checkpoint", ()), oldest.start.step)
    candidates += [loaded for loaded in inputs if not loaded.step or loaded.read_state().step == loaded.step]
    return min(candidates, key=lambda saved: (saved.step >= step, abs(saved.step - step)), default=None)
