"""The outputs of a pretraining that has made its last step."""

import math
from collections.abc import Mapping, Sequence
from typing import Any

from tokenmill import checkpoint, storage
from tokenmill.run_folder.jobs.job import Task
from tokenmill.training.trainer_config import TrainerConfig

__all__: list[str] = []


def publish_outputs(config: TrainerConfig, task: Task, records: Sequence[Mapping[str, Any]]) -> None:
    """Make the last checkpoint, the permanent ones and the logged steps the job's outputs."""
    _adopt(task, config.num_steps, "checkpoint")
    if every := config.keep_checkpoints_every_steps:
        every = math.lcm(every, config.checkpoint_every_steps)  # outputs do not depend on the clock
        for step in checkpoint.list_steps(task.progress_url):
            if step % every == 0 or step == config.num_steps:
                _adopt(task, step, checkpoint.step_folder("checkpoints", step))
    with task.output("metrics/metrics.jsonl") as file:
        for record in records:
            file.write(storage.dump_json(record))


def _adopt(task: Task, step: int, port: str) -> None:
    opened = checkpoint.open_folder(checkpoint.step_folder(task.progress_url, step))
    for name, url in opened.files.items():
        task.adopt(url, f"{port}/{name}", sha256=opened.sha256_of(name))
