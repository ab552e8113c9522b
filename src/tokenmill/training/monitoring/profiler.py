"""Record ``torch.profiler`` traces of selected training steps, for Chrome or Perfetto.

The training loop wraps every step in ``StepProfiler.step``, and the option ``profile_steps`` selects the
steps.
"""

import contextlib
import tempfile
from collections.abc import Iterator
from pathlib import Path

import torch
from torch.profiler import ProfilerActivity, profile

from tokenmill import storage
from tokenmill.training.trainer_config import parse_step_range


class StepProfiler:
    """Writes ``trace-STEP-rank-RANK.json`` to ``folder`` for each of ``steps``, given as ``FIRST:LAST``."""

    def __init__(self, steps: str, folder: str, *, rank: int) -> None:
        self._steps = parse_step_range(steps)
        self._folder = folder
        self._rank = rank

    @contextlib.contextmanager
    def step(self, step: int) -> Iterator[None]:
        """Profile the enclosed step if it is selected."""
        if self._steps is None or not self._steps[0] <= step <= self._steps[1]:
            yield
            return
        activities = [ProfilerActivity.CPU]
        if torch.cuda.is_available():
            activities.append(ProfilerActivity.CUDA)
        # There is only one cycle; without acc_events, torch 2.11 warns that earlier ones are lost.
        with profile(activities=activities, acc_events=True) as profiler:
            yield
        with tempfile.TemporaryDirectory() as folder:
            path = Path(folder) / "trace.json"
            profiler.export_chrome_trace(str(path))
            name = f"trace-{step:06d}-rank-{self._rank}.json"
            storage.write_atomic(storage.join(self._folder, name), path.read_bytes())
