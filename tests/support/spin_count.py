"""An entry that records what OpenMP will read, which is of use only before torch is loaded."""

import json
import os
import sys
from dataclasses import dataclass
from pathlib import Path

from tokenmill.run_folder.jobs.job import Task


@dataclass(frozen=True, kw_only=True)
class Config:
    path: str
    num_threads: int = 1


def run(config: Config, task: Task) -> None:
    Path(config.path).write_text(json.dumps([os.environ.get("GOMP_SPINCOUNT"), "torch" in sys.modules]))
