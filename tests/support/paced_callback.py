"""A callback that lets a test decide how far a training gets."""

import time
from dataclasses import dataclass
from pathlib import Path


@dataclass(frozen=True, kw_only=True)
class Paced:
    folder: str
    """It gets a file for each step that may end."""

    def after_step(self, step, state):
        while not (Path(self.folder) / str(step.number)).exists():
            time.sleep(0.05)
