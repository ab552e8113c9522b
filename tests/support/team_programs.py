"""Programs that the tests of this folder run on every rank."""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any
from unittest.mock import patch

import torch
from trained import TrainedModel

from tokenmill.evaluation import evaluator, runner
from tokenmill.evaluation.backend import ModelBackend
from tokenmill.evaluation.evaluate_config import EvaluateConfig
from tokenmill.run_folder.jobs.job import Piece, Task, TaskStopped

CHUNK = 2
"""Questions of one model between two polls for a stop request."""


@dataclass
class Ended:
    """Outcome of a rank."""

    is_stopped: bool = False
    """It ended early."""
    num_asked: int = 0
    """Questions that its model was asked."""
    outputs: list[dict[str, Any]] = field(default_factory=list)
    """Its output."""


def attempt(config: EvaluateConfig, task: Task, *, is_stopped: bool) -> Ended:
    """Evaluate; ``is_stopped``: the end is announced as soon as something was asked."""
    found, ask = Ended(outputs=task.outputs), ModelBackend.ask

    def counted(panel: ModelBackend, questions: Sequence[Any]) -> Iterator[Any]:
        found.num_asked += len(questions)
        return ask(panel, questions)

    task.stop_requested = lambda: is_stopped and found.num_asked > 0
    with patch.object(evaluator, "_CHUNK", CHUNK), patch.object(ModelBackend, "ask", counted):
        try:
            runner.run(config, task)
        except TaskStopped:
            found.is_stopped = True
    return found


def evaluate(
    rank: int,
    model: TrainedModel,
    folder: Path,
    items: tuple[Piece, ...],
    config: EvaluateConfig,
    name: str,
    stopped_rank: int,
) -> Ended:
    """Program of a rank in a gang of two.

    Args:
        rank: this rank.
        model: files of the model.
        folder: the job's folder, the same for all ranks.
        items: files of questions.
        config: of the evaluation.
        name: of the attempt.
        stopped_rank: the only rank that hears of an early end; -1: none does.
    """
    torch.set_num_threads(1)
    task = model.task(folder, items=items, heldout=model.heldout)
    task.rank, task.world_size, task.local_rank, task.attempt = rank, 2, rank, name
    return attempt(config, task, is_stopped=rank == stopped_rank)
