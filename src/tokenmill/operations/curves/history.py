"""All rows of a training so far, and which of them count after its restarts and rollbacks."""

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

import numpy as np
from numpy.typing import NDArray

from tokenmill.operations.curves.curve_files import HELDOUT_SAMPLE, CurveRows, RowKind

__all__ = ["CurveMark", "Curves"]

_MAX_MARKS = 2000
"""Of each kind; no chart has more columns of pixels."""


@dataclass(frozen=True)
class CurveMark:
    """A restart, a rollback, a checkpoint, or a step whose loss is not finite."""

    kind: str
    step: int
    """The step after which the training continued, or that the checkpoint holds."""
    time: float
    """Seconds since the epoch."""


class Curves:
    """The curves of a training at one moment.

    Attributes:
        metrics: the names of all that was measured, sorted.
        num_rows: grows with every step, so it shows whether anything is new.
    """

    def __init__(self, parts: Sequence[CurveRows]) -> None:
        self._parts = list(parts)
        self.metrics = sorted({name for part in parts for name in part.metrics} - {HELDOUT_SAMPLE})
        self._kinds = np.concatenate([np.zeros(0, np.int32), *(part.rows["kind"] for part in parts)])
        self.num_rows = len(self._kinds)
        steps = self._all_rows("step")
        goes_back = (self._kinds == RowKind.START) | (self._kinds == RowKind.ROLLBACK)
        # A row counts unless the training has later gone back to a step before it.
        self._counts = steps <= np.minimum.accumulate(np.where(goes_back, steps, np.inf)[::-1])[::-1]
        self._is_kept_step = self._counts & (self._kinds == RowKind.STEP)

    def column(self, name: str) -> NDArray[Any]:
        """Return an axis or a metric at the steps that count, in order; NaN: not measured.

        The scores of an evaluation during the training are a second row of their step.
        """
        values: NDArray[Any] = self._all_rows(name)[self._is_kept_step]
        if name == "heldout_loss":
            values[self.on_other_samples()] = np.nan
        return values

    def on_other_samples(self) -> NDArray[np.intp]:
        """Return the indices of the held-out losses that are left out, as their sample is not the latest one.

        Losses on different samples differ by more than late steps do, which would look like overfitting.
        A single point displaces no curve: an earlier release measured its last step only on a larger sample.
        """
        sizes = self.column(HELDOUT_SAMPLE)
        known = np.flatnonzero(np.isfinite(sizes))
        others: NDArray[np.intp] = known[sizes[known] != sizes[known[-1:]]]
        return others if len(known) - len(others) > 1 else others[:0]

    def spikes(self, name: str) -> NDArray[Any]:
        """Return an axis or a metric at each step that has caused a rollback, and so does not count."""
        rollbacks = np.flatnonzero(self._kinds == RowKind.ROLLBACK)
        if not len(rollbacks):
            return np.zeros(0)
        steps = np.flatnonzero(self._kinds == RowKind.STEP)
        before = np.searchsorted(steps, rollbacks) - 1
        return self._all_rows(name)[steps[before[before >= 0]]]

    def marks(self) -> list[CurveMark]:
        """Return the marks, by kind and then by time; of very many, the latest."""
        places = {
            "checkpoint": np.flatnonzero(self._counts & (self._kinds == RowKind.CHECKPOINT)),
            "restart": np.flatnonzero(self._kinds[1:] == RowKind.START) + 1,
            "rollback": np.flatnonzero(self._kinds == RowKind.ROLLBACK),
            "not finite": np.flatnonzero(self._counts & np.isinf(self._all_rows("loss"))),
        }
        steps = self._all_rows("step")
        times = self._all_rows("time")
        return [
            CurveMark(kind, int(steps[row]), float(times[row]))
            for kind, rows in places.items()
            for row in rows[-_MAX_MARKS:]
        ]

    def _all_rows(self, name: str) -> NDArray[Any]:
        return np.concatenate([part.column(name) for part in self._parts] or [np.zeros(0)])
