"""Combine the curve rows of a training job, and drop the steps that restarts and rollbacks have undone.

``CurveReader`` builds a ``Curves`` object from the rows that it has read. When training goes back to a
checkpoint, the rows of later steps stay in the files but are no longer part of the curve. The remaining steps
are called *kept*.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any

import numpy as np
from numpy.typing import NDArray

from tokenmill.operations.curves.curve_files import HELDOUT_SAMPLE, CurveRows, RowKind

_MAX_MARKS = 2000
"""Maximum number of marks of each kind. No chart is wider than this many pixels."""
ScoreCurves = Mapping[str, Mapping[int, float]]
"""The value at each scored step, by metric."""


@dataclass(frozen=True)
class CurveMark:
    """An event to mark on a chart: a restart, a rollback, a checkpoint or a non-finite loss."""

    kind: str
    step: int
    """The step of the event. For a restart or a rollback, the step from which training continued."""
    time: float
    """Seconds since the epoch."""


class Curves:
    """A snapshot of all metric curves of a training job.

    Attributes:
        metrics: the sorted names of all measured metrics.
        scores: the metrics that another run has measured on the job's checkpoints.
        num_rows: the number of rows. It grows with every step, so it shows whether anything is new.
    """

    def __init__(self, parts: Sequence[CurveRows], scores: ScoreCurves | None = None) -> None:
        self._parts = list(parts)
        self.scores = scores or {}
        logged_metrics = {name for part in parts for name in part.metrics} - {HELDOUT_SAMPLE}
        self.metrics = sorted(logged_metrics | self.scores.keys())
        self._kinds = np.concatenate([np.zeros(0, np.int32), *(part.rows["kind"] for part in parts)])
        self.num_rows = len(self._kinds)
        steps = self._all_rows("step")
        goes_back = (self._kinds == RowKind.START) | (self._kinds == RowKind.ROLLBACK)
        # A row is kept unless training later went back to an earlier step. The reversed running minimum
        # gives, for each row, the lowest step that training returned to from there on.
        return_steps = np.where(goes_back, steps, np.inf)
        lowest_later_return = np.minimum.accumulate(return_steps[::-1])[::-1]
        self._is_kept_row = steps <= lowest_later_return
        self._is_kept_step = self._is_kept_row & (self._kinds == RowKind.STEP)

    def column(self, name: str) -> NDArray[Any]:
        """Return the values of an axis or a metric at each step, with NaN where it was not measured.

        Steps that a restart or a rollback has undone are left out. An evaluation during training adds a
        second row for its step.
        """
        if name in self.scores:
            return self._place_scores(self.scores[name])
        values: NDArray[Any] = self._all_rows(name)[self._is_kept_step]
        if name == "heldout_loss":
            values[self.on_other_samples()] = np.nan
        return values

    def _place_scores(self, score_by_step: Mapping[int, float]) -> NDArray[Any]:
        """Return a column that has each score in the first row of its step."""
        steps = self.column("step")
        values = np.full(len(steps), np.nan)
        for step, score in score_by_step.items():
            row = np.searchsorted(steps, step)
            if row < len(steps) and steps[row] == step:
                values[row] = score
        return values

    def on_other_samples(self) -> NDArray[np.intp]:
        """Return the indices of the held-out losses that were measured on a sample other than the latest.

        These losses are left out of the curve. Losses on different samples differ by more than late steps do,
        which would look like overfitting. Nothing is left out if the latest sample has only one point,
        because a job may have measured just its last step on a larger sample.
        """
        # Samples are told apart by their size.
        sizes = self.column(HELDOUT_SAMPLE)
        measured = np.flatnonzero(np.isfinite(sizes))
        latest_size = sizes[measured[-1:]]  # a slice, since there may be no measurement
        on_other_sample: NDArray[np.intp] = measured[sizes[measured] != latest_size]
        num_on_latest_sample = len(measured) - len(on_other_sample)
        return on_other_sample if num_on_latest_sample > 1 else on_other_sample[:0]

    def spikes(self, name: str) -> NDArray[Any]:
        """Return the values of an axis or a metric at the discarded steps that triggered rollbacks."""
        rollback_rows = np.flatnonzero(self._kinds == RowKind.ROLLBACK)
        if not len(rollback_rows):
            return np.zeros(0)
        # Find the last step row before each rollback. Its position is -1 if there is none.
        step_rows = np.flatnonzero(self._kinds == RowKind.STEP)
        positions = np.searchsorted(step_rows, rollback_rows) - 1
        return self._all_rows(name)[step_rows[positions[positions >= 0]]]

    def marks(self) -> list[CurveMark]:
        """Return the marks for a chart, by kind and then by time. Of very many, only the latest are kept."""
        rows_by_kind = {
            "checkpoint": np.flatnonzero(self._is_kept_row & (self._kinds == RowKind.CHECKPOINT)),
            # A start in the very first row is not a restart.
            "restart": np.flatnonzero(self._kinds[1:] == RowKind.START) + 1,
            "rollback": np.flatnonzero(self._kinds == RowKind.ROLLBACK),
            "not finite": np.flatnonzero(self._is_kept_row & np.isinf(self._all_rows("loss"))),
        }
        steps = self._all_rows("step")
        times = self._all_rows("time")
        return [
            CurveMark(kind, int(steps[row]), float(times[row]))
            for kind, rows in rows_by_kind.items()
            for row in rows[-_MAX_MARKS:]
        ]

    def _all_rows(self, name: str) -> NDArray[Any]:
        return np.concatenate([part.column(name) for part in self._parts] or [np.zeros(0)])
