"""Batch inference that logs every row it starts, and pauses so that tasks can be killed midway.

begun/<attempt>.txt     a line for each row
go                      until it exists, an attempt waits after some answers
"""

from collections.abc import Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any
from unittest.mock import patch

from tools.lib.runs import wait_until

from tokenmill.inference.batch import job as batch
from tokenmill.inference.batch.answers import Answers
from tokenmill.inference.batch.config import BatchConfig
from tokenmill.inference.generation.batching import Batcher
from tokenmill.inference.generation.sequences import SequenceState, TextRequest
from tokenmill.run_folder.jobs.job import Task

MAX_SECONDS = 900.0
"""Timeout of the pause."""


@dataclass(frozen=True, kw_only=True)
class Config:
    """A batch that is to be disturbed."""

    batch: BatchConfig = field(default_factory=BatchConfig)
    stop_after: int = 40
    """Answers of an attempt before it waits."""


def run(config: Config, task: Task) -> None:
    """Entry: answer rows, and wait to be disturbed."""
    log = Path(task.job_url) / "begun" / f"{task.attempt}.txt"
    log.parent.mkdir(exist_ok=True)
    add, begin, num_answers = Answers.add, Batcher.add, 0

    def log_and_add(batcher: Batcher, request: TextRequest) -> SequenceState:
        with log.open("a") as file:
            file.write(f"{request.name}\n")
        return begin(batcher, request)

    def add_and_pause(answers: Answers, row: int, digest: str, answer: Mapping[str, Any]) -> None:
        nonlocal num_answers
        num_answers += 1
        add(answers, row, digest, answer)
        if num_answers == config.stop_after:
            log.with_suffix(".waits").touch()
            wait_until((log.parents[1] / "go").exists, MAX_SECONDS, 0.2)

    with patch.object(Answers, "add", add_and_pause), patch.object(Batcher, "add", log_and_add):
        batch.run(config.batch, task)
