"""Makes a training wait for its interruption at a fixed step, and records the step at which it resumes."""

import os
import time
from collections.abc import Callable
from pathlib import Path

SAVE_EVERY = 10
PAUSE_STEP = 17
NUM_STEPS = 25
SAVE_SECONDS = 4
"""The time that a checkpoint after a signal takes, as that of a larger model would."""


class Probe:
    """Follows one start of a training; the jobs of a sweep have different names."""

    def __init__(self, name: str = "0") -> None:
        self._paused = Path(f"paused-{name}")
        self._resumed = Path(f"resumed-{name}")
        self._finished = Path(f"finished-{name}")
        self._is_restart = self._paused.exists()

    def end_step(self, step: int, rank: int = 0, has_signal: Callable[[], object] = lambda: False) -> None:
        """Note that ``step`` steps are done. The first start pauses until ``has_signal`` or its death."""
        if rank == 0 and self._is_restart and not self._resumed.exists():
            self._resumed.write_text(str(step - 1))
        if rank == 0 and step == NUM_STEPS:
            self._finished.touch()
        if self._is_restart or step != PAUSE_STEP:
            return
        if rank == 0:
            self._paused.write_text(os.environ["SLURM_JOB_ID"])
        while not has_signal():
            time.sleep(0.2)
