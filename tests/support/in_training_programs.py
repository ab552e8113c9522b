"""A small training with evaluations between steps, for tests that run it on every rank."""

from collections.abc import Mapping
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

import torch
from trained import TEXTS, TrainedModel, pieces_of

from tokenmill.evaluation.in_training import InTrainingConfig, run
from tokenmill.models.checkpoint import tensor_files
from tokenmill.run_folder.files.checkpoint_index import step_folder
from tokenmill.run_folder.jobs.job import Piece, TaskStopped
from tokenmill.tokens.shards import ShardWriter
from tokenmill.tokens.tokenizer import Tokenizer
from tokenmill.training import trainer
from tokenmill.training.schedules.lr import ScheduleConfig
from tokenmill.training.trainer_config import TrainerConfig

TRAINER = TrainerConfig(
    preset="test",
    seq_len=32,
    batch_size=8,
    microbatch_size=2,
    num_steps=6,
    schedule=ScheduleConfig(peak_learning_rate=1e-2, warmup_steps=2),
    checkpoint_every_steps=2,
    keep_checkpoints=9,
    log_every_steps=1,
    device="cpu",
    gang_timeout_seconds=60,
)


def write_tokens(path: Path, tokenizer: Piece) -> tuple[Piece, ...]:
    """A shard of documents to learn from."""
    opened = Tokenizer.load(tokenizer.url)
    writer = ShardWriter(vocab_size=opened.vocab_size, tokenizer_sha256=opened.sha256, end_id=opened.end_id)
    for number in range(400):
        writer.add(opened.encode(TEXTS[number % 3] * (number % 4 + 1)))
    with path.open("wb") as file:
        writer.write(file)
    return pieces_of(path)


@dataclass(frozen=True, kw_only=True)
class Learned:
    """Results of one rank of a training."""

    folder: Path
    """Its job's folder."""
    outputs: list[dict[str, Any]]
    """Its outputs."""
    figures: list[dict[str, Any]]
    """Its plots."""
    stopped: bool
    """It was stopped."""
    random: torch.Tensor
    """State of torch's generator at the end."""


def learn(
    rank: int,
    model: TrainedModel,
    folder: str,
    inputs: Mapping[str, tuple[Piece, ...]],
    config: InTrainingConfig | TrainerConfig,
    **attempt: Any,
) -> Learned:
    """Train as one rank; ``stop_at`` counts polls for a stop request, from 1."""
    torch.manual_seed(rank)
    polls = iter(range(1, 1 << 20))
    stop_at = attempt.pop("stop_at", 0)
    task = replace(model.task(Path(folder), **inputs), rank=rank, local_rank=rank, **attempt)
    task.stop_requested = lambda: 0 < stop_at <= next(polls)
    stopped = False
    try:
        if isinstance(config, TrainerConfig):
            trainer.run(config, task)
        else:
            run(config, task)
    except TaskStopped:
        stopped = True
    return Learned(
        folder=Path(folder),
        outputs=task.outputs,
        figures=task.report.figures,
        stopped=stopped,
        random=torch.get_rng_state(),
    )


def learn_as_one_of_two(rank: int, *arguments: Any) -> Learned:
    """Train as one of two ranks."""
    return learn(rank, *arguments, world_size=2)


def weights(folder: str, step: int) -> dict[str, torch.Tensor]:
    """Everything that a checkpoint of a training holds."""
    return tensor_files.open_folder(step_folder(f"{folder}/progress", step)).tensors("")
