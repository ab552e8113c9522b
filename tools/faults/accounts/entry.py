"""Entries that wait while the second account tries their ports, or that log their secrets."""

import os
import time
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path

from tokenmill.base.jit.folders import node_folder
from tokenmill.run_folder.jobs.job import Task
from tokenmill.training.trainer_config import TrainerConfig


@dataclass(frozen=True)
class Config:
    """No options."""


@dataclass(frozen=True)
class Pause:
    """Tracker that waits after the first step."""

    task: Task

    def log(self, metrics: Mapping[str, float], *, step: int) -> None:
        """Wait, unless the run may continue already."""
        wait(Config(), self.task)

    def close(self) -> None:
        """Nothing to do."""


def wait(config: Config, task: Task) -> None:
    """Create the file ``waiting`` in the job's folder, and wait for the file ``continue``."""
    folder = Path(task.job_url)
    (folder / "waiting").touch()
    while "continue" not in os.listdir(folder) and not task.stop_requested():
        time.sleep(0.2)


def train(config: TrainerConfig, task: Task) -> None:
    """Train, and wait after the first step."""
    from tokenmill.training import training_loop  # the other entries start without torch

    training_loop.train(config, task, Pause(task))


def log_secrets(config: Config, task: Task) -> None:
    """Log and print the secrets, as a careless entry would, and write an output and a cached file."""
    for name in ("DECLARED", "HF_TOKEN"):
        task.log.warning("%s is %s", name, os.environ[name])
        print(os.environ[name])
    (node_folder() / "kernel").write_bytes(b"kernel")
    with task.output("result/result.txt") as file:
        file.write(b"result")
