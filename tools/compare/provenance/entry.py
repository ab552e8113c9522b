"""The trainer, with a record of the ids that each rank has fed to its model."""

import json
from pathlib import Path
from typing import Any
from unittest import mock

from tokenmill.run_folder.jobs.job import Task
from tokenmill.training import trainer
from tokenmill.training.parallel_model import ParallelModel
from tokenmill.training.trainer_config import TrainerConfig


def run(config: TrainerConfig, task: Task) -> None:
    """Entry: train, and write a line of rows for each step to ``fed-RANK.jsonl`` in the job's folder."""
    backward = ParallelModel.backward

    def recording(model: ParallelModel, batches: Any, *arguments: Any, **options: Any) -> Any:
        with (Path(task.job_url) / f"fed-{task.rank}.jsonl").open("a") as file:
            print(json.dumps([row for batch in batches for row in batch.inputs.tolist()]), file=file)
        return backward(model, batches, *arguments, **options)

    with mock.patch.object(ParallelModel, "backward", recording):
        trainer.run(config, task)
