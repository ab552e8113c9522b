"""Measure the time that a rank works, excluding its waits for other ranks in collectives.

``collectives`` reports each wait to the rank's ``OwnTime``. On a CPU a wait blocks the host, so the clock
measures it. On a GPU it blocks only the stream, so CUDA events on that stream measure it. The events are read
a step later, when they have completed, so no synchronization is added.
"""

import contextlib
import time
from collections.abc import Iterator
from dataclasses import dataclass, field
from typing import Any

import torch


@dataclass(kw_only=True)
class _Step:
    """The measurements of one step. Each interval is a pair of clock readings or of CUDA events."""

    sections: list[tuple[Any, Any]] = field(default_factory=list)
    waits: list[tuple[Any, Any]] = field(default_factory=list)
    num_tokens: int = 0


class OwnTime:
    """A rank's timer, which all its groups share. It is idle until the first ``next_step``."""

    def __init__(self, device: torch.device) -> None:
        self._device = device
        self._current: _Step | None = None
        self._previous: _Step | None = None
        self._is_measuring = False

    def next_step(self) -> tuple[float, int]:
        """Start a new step, and return the working seconds and tokens of the step before the last.

        Returns zeros if that step was not measured, or if its CUDA events have not completed.
        """
        measured_step = self._previous
        self._previous = self._current
        self._current = _Step()
        if measured_step is None or not measured_step.sections:
            return 0.0, 0
        if self._device.type == "cuda" and not all(
            end.query() for _, end in measured_step.sections + measured_step.waits
        ):
            return 0.0, 0
        return max(
            0.0, self._seconds(measured_step.sections) - self._seconds(measured_step.waits)
        ), measured_step.num_tokens

    @contextlib.contextmanager
    def working(self, num_tokens: int = 0) -> Iterator[None]:
        """Measure a ``with`` block as part of the step.

        ``num_tokens`` is the number of tokens that this rank processes in it, if that differs between ranks.
        """
        step = self._current
        if step is None:
            yield
            return
        start = self._now()
        self._is_measuring = True
        try:
            yield
        finally:
            self._is_measuring = False
        step.sections.append((start, self._now()))
        step.num_tokens += num_tokens

    def begin_wait(self) -> Any:
        """Mark the start of a wait for other ranks, and return the value to pass to ``end_wait``."""
        return self._now() if self._is_measuring else None

    def end_wait(self, start: Any) -> None:
        """Count the time since ``begin_wait`` as waiting for other ranks."""
        if start is not None and self._current is not None:
            self._current.waits.append((start, self._now()))

    def _now(self) -> Any:
        if self._device.type != "cuda":
            return time.monotonic()
        cuda: Any = torch.cuda  # its events have no type annotations
        event = cuda.Event(enable_timing=True)
        event.record(cuda.current_stream(self._device))
        return event

    def _seconds(self, intervals: list[tuple[Any, Any]]) -> float:
        if self._device.type == "cuda":
            return float(sum(start.elapsed_time(end) for start, end in intervals)) / 1000
        return float(sum(end - start for start, end in intervals))
