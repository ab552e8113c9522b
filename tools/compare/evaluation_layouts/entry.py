"""A throttled evaluation that logs every answer, and pauses so that tasks can be killed midway.

asked/<attempt>.<rank>.txt     a line for each answer
go                             until it exists, an attempt stops after some answers
"""

import time
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any
from unittest.mock import patch

from tools.lib.runs import wait_until

from tokenmill.evaluation import runner
from tokenmill.evaluation.evaluate_config import EvaluateConfig
from tokenmill.evaluation.journal import Journal
from tokenmill.run_folder.jobs.job import Task

MAX_SECONDS = 600.0
"""Timeout of the pause."""


@dataclass(frozen=True, kw_only=True)
class Config:
    """An evaluation that is to be disturbed."""

    evaluation: EvaluateConfig = field(default_factory=EvaluateConfig)
    seconds: float = 0.5
    """Delay of every answer."""
    stop_after: int = 8
    """Answers of an attempt before it waits."""


def run(config: Config, task: Task) -> None:
    """Entry: evaluate, and wait to be disturbed."""
    log = Path(task.job_url) / "asked" / f"{task.attempt}.{task.rank}.txt"
    log.parent.mkdir(exist_ok=True)
    add, num_asked = Journal.add, 0

    def log_and_add(journal: Journal, record: dict[str, Any]) -> None:
        nonlocal num_asked
        num_asked += 1
        with log.open("a") as file:
            file.write(f"{record['task']} {record['id']}\n")
        time.sleep(config.seconds)
        add(journal, record)
        if num_asked == config.stop_after:
            wait_until((log.parents[1] / "go").exists, MAX_SECONDS, 0.1)

    with patch.object(Journal, "add", log_and_add):
        runner.run(config.evaluation, task)
