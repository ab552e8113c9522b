"""A callback that lets a test decide how far a training gets."""

import time
from dataclasses import dataclass
from pathlib import Path

from tokenmill.executors.stop import find_process_stop


@dataclass(frozen=True, kw_only=True)
class Paced:
    folder: str
    """It gets a file for each step that may end. A step that has to wait writes ``waits-STEP`` there."""
    yields_to_stop: bool = False
    """Whether a request to stop lets a step end too."""

    def after_step(self, step, state):
        while not (Path(self.folder) / str(step.number)).exists():
            if self.yields_to_stop and find_process_stop().requested():
                return
            (Path(self.folder) / f"waits-{step.number}").touch()
            time.sleep(0.05)
