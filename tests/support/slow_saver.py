"""A training that reports nine steps and takes a while to save."""

import signal
import time
from dataclasses import dataclass

from tokenmill.run_folder.files.training_status import TrainingStatus, write_training_status
from tokenmill.run_folder.jobs.job import Task, TaskStopped


@dataclass(frozen=True, kw_only=True)
class Config:
    hangs: bool = False
    num_signals: int = 0


def train(config: Config, task: Task) -> None:
    steps = {"first_step": 0, "step": 9, "num_steps": 24}
    write_training_status(task.job_url, TrainingStatus(attempt=task.attempt, began=0, updated=0, **steps))
    for _ in range(config.num_signals):
        signal.raise_signal(signal.SIGINT)
    while config.hangs or not task.stop_requested():
        time.sleep(0.01)
    time.sleep(0.2)  # the checkpoint
    raise TaskStopped
