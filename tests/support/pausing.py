"""A gang that runs until a file appears, and stops on request."""

import os
import time
from dataclasses import dataclass
from pathlib import Path

from tokenmill.executors.stop import find_seconds_left
from tokenmill.run_folder.jobs.job import TaskStopped


@dataclass(frozen=True, kw_only=True)
class PausingConfig:
    folder: str = ""
    """Gets a file with the seconds that are left for each SLURM job; the file ``end`` in it ends the gang."""


def run(config: PausingConfig, task) -> None:
    token = os.environ["SLURM_JOB_NAME"].split("-")[-2]
    launch = next(Path(config.folder).glob(f"run/jobs/*/submissions/{token}"))
    left = find_seconds_left(str(launch))
    Path(config.folder, f"began {os.environ['SLURM_JOB_ID']} {left:.0f}").touch()
    while not Path(config.folder, "end").exists():
        if task.stop_requested():
            raise TaskStopped
        time.sleep(0.2)
