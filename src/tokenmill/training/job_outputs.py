"""Publish the checkpoints and metrics of a finished pretraining run as the outputs of its job.

The training loop calls this module after the last step.
"""

from collections.abc import Mapping, Sequence
from typing import Any

from tokenmill import storage
from tokenmill.models.checkpoint import tensor_files
from tokenmill.run_folder.jobs.job import Task
from tokenmill.training.checkpointing.saving import adopt_checkpoint, adopt_kept
from tokenmill.training.trainer_config import INITIAL_OUTPUT, TrainerConfig


def publish_outputs(config: TrainerConfig, task: Task, records: Sequence[Mapping[str, Any]]) -> None:
    """Publish the last checkpoint, the permanent checkpoints and the logged metrics as job outputs."""
    adopt_checkpoint(task, tensor_files.step_folder(task.progress_url, config.num_steps), "checkpoint")
    if every := config.keep_checkpoints_every_steps:
        steps = tensor_files.list_steps(task.progress_url)
        kept_steps = [step for step in steps if step % every == 0 or step == config.num_steps]
        adopt_kept(task, task.progress_url, kept_steps)
    if config.keep_initial:
        adopt_checkpoint(task, storage.join(task.progress_url, INITIAL_OUTPUT), INITIAL_OUTPUT)
    with task.output("metrics/metrics.jsonl") as file:
        for record in records:
            file.write(storage.dump_json(record))
