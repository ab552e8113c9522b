"""A small training run, and programs that the tests run on every rank."""

import logging
import os
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any
from unittest import mock

import numpy as np
import torch
from torch import Tensor

from tokenmill import storage
from tokenmill.models.transformer_config import TransformerConfig
from tokenmill.parallel.collectives import World
from tokenmill.parallel.mesh import Mesh
from tokenmill.run_folder.jobs.job import Job, Piece, Shard, Task, TaskStopped
from tokenmill.tokens.shards import ShardWriter, open_shards
from tokenmill.training.learner import Learner
from tokenmill.training.loader import Loader
from tokenmill.training.optimization.guard import GuardConfig
from tokenmill.training.optimization.optimizer_config import OptimizerConfig
from tokenmill.training.parallel_config import ParallelConfig
from tokenmill.training.parallel_model import ParallelModel
from tokenmill.training.schedules.lr import LearningRateSchedule, ScheduleConfig
from tokenmill.training.streams import TokenStream
from tokenmill.training.trainer import run
from tokenmill.training.trainer_config import TrainerConfig

VOCAB_SIZE = 61
SHA256 = "ab" * 32

MODEL = TransformerConfig(
    vocab_size=VOCAB_SIZE,
    hidden_size=32,
    num_layers=2,
    num_heads=4,
    num_kv_heads=2,
    head_dim=8,
    intermediate_size=48,
)

CONFIG = TrainerConfig(
    model=MODEL,
    dtype="float64",
    seq_len=16,
    batch_size=8,
    microbatch_size=2,
    parallel=ParallelConfig(sharding="none"),
    num_steps=6,
    mask_document_starts=True,
    schedule=ScheduleConfig(peak_learning_rate=1e-2, warmup_steps=2),
    heldout_every_steps=3,
    heldout_sequences=5,
    checkpoint_every_steps=2,
    log_every_steps=1,
    device="cpu",
    gang_timeout_seconds=60,
)


def write_tokens(path: Path, *, seed: int, num_documents: int = 240, vocab_size: int = VOCAB_SIZE) -> str:
    """A shard of documents of very unequal lengths, whose ids follow each other by a rule."""
    draw = np.random.default_rng(seed)
    writer = ShardWriter(vocab_size=vocab_size, tokenizer_sha256=SHA256, end_id=0)
    for index in range(num_documents):
        length = int(draw.integers(1, 4)) if index % 60 < 40 else int(draw.integers(30, 60))
        start, stride = draw.integers(1, 60, size=2)
        writer.add([int(1 + (start + stride * place) % 59) for place in range(length)])
    path.parent.mkdir(parents=True, exist_ok=True)
    with path.open("wb") as file:
        writer.write(file)
    return str(path)


def learner(world: World, urls: Sequence[str], config: TrainerConfig = CONFIG) -> Learner:
    """A learner without a task around it."""
    assert config.model is not None
    stream = TokenStream(
        open_shards(urls), seq_len=config.seq_len, mask_document_starts=config.mask_document_starts
    )
    model = ParallelModel(
        config.model,
        world,
        config.parallel,
        microbatch_size=config.microbatch_size,
        seq_len=config.seq_len,
        dtype=getattr(torch, config.dtype),
        seed=config.seed,
    )
    return Learner(
        model,
        Loader({"tokens": stream}, weights={"tokens": 1}, seed=config.seed),
        batches=config.batches,
        microbatch_size=config.microbatch_size,
        optimizer=config.optimizer,
        schedule=config.learning_rates(),
        guard=GuardConfig(max_skipped_steps=2),
    )


def one_world() -> World:
    """A world of this process alone."""
    return World(rank=0, mesh=Mesh(), device=torch.device("cpu"), store=None, timeout_seconds=1)


@dataclass(frozen=True, kw_only=True)
class Trace:
    """State of one rank after a few steps."""

    losses: list[float]
    norms: list[float]
    first_gradients: Mapping[str, Tensor]
    parameters: Mapping[str, Tensor]
    state: Mapping[str, Tensor]
    valid_here: list[int]
    """Valid labels of this rank, step by step."""
    heldout: float | None


def trace(world: World, urls: Sequence[str], config: TrainerConfig, num_steps: int) -> Trace:
    """Train without a task and return the whole state."""
    subject = learner(world, urls, config)
    losses, norms, valid_here = [], [], []
    first: dict[str, Tensor] = {}
    batches = vars(Learner)["_read_microbatches"]
    for step in range(1, num_steps + 1):
        valid_here.append(sum(batch.num_valid for batch in batches(subject, step)))
        result = subject.learn(step)
        losses.append(result.loss)
        norms.append(result.gradient_norm)
        # the optimizer has scaled them by the clipping factor, the same on every rank
        first = first or {name: value.clone() for name, value in subject.model.buckets[0].gradients.items()}
    stream = TokenStream(open_shards(urls), seq_len=config.seq_len)
    return Trace(
        losses=losses,
        norms=norms,
        first_gradients=first,
        parameters={
            name: value.detach().clone() for name, value in subject.model.chunks[0].named_parameters()
        },
        state={
            f"{kind}.{name}": value.clone()
            for name, kinds in subject.optimizer.state().items()
            for kind, value in kinds.items()
        },
        valid_here=valid_here,
        heldout=subject.evaluate(stream, 7),
    )


def broken_on_rank_1(world: World, urls: Sequence[str]) -> None:
    """A step of which rank 1 cannot compute the loss."""
    subject = learner(world, urls)
    if world.rank == 1:
        with torch.no_grad():
            subject.model.chunks[0].norm.weight.fill_(float("nan"))
    for step in range(1, 4):
        subject.learn(step)


def pieces(urls: Sequence[str], port: str) -> tuple[Piece, ...]:
    """Whole files as a job's input."""
    return tuple(
        Piece(url=url, name=f"{port}/{name_of(url, index)}", file_index=index, start=0, end=1, num_bytes=1)
        for index, url in enumerate(urls)
    )


def name_of(url: str, index: int) -> str:
    """Logical name of a file: of token shards a number, of a checkpoint its own."""
    return f"{index:05d}.tokens" if url.endswith(".tokens") else Path(url).name


class StopAfter:
    """Asks to stop once a number of steps are done; the gang's rendezvous asks too and is not counted."""

    def __init__(self, calls: int | None, world_size: int) -> None:
        self._calls, self._seen, self._world_size = calls, 0, world_size

    def __call__(self) -> bool:
        if self._world_size > 1 and not torch.distributed.is_initialized():
            return False
        self._seen += 1
        return self._calls is not None and self._seen >= self._calls


def task_for(
    folder: str,
    inputs: Mapping[str, Sequence[str]],
    *,
    rank: int = 0,
    world_size: int = 1,
    attempt: str = "a0",
) -> Task:
    """One rank's view of the gang's only shard."""
    shard = Shard(index=0, inputs={name: pieces(urls, name) for name, urls in inputs.items()})
    job = Job(name="train", entry="tokenmill.training.trainer.run", layout="gang")
    return Task(
        job=job,
        shard=shard,
        num_shards=1,
        attempt=attempt,
        job_url=folder,
        rank=rank,
        world_size=world_size,
        local_rank=rank,
        log=logging.getLogger(f"test.rank{rank}"),
    )


@dataclass(frozen=True, kw_only=True)
class Outcome:
    """Outcome of a run of the trainer's entry."""

    stopped: bool
    outputs: list[dict[str, Any]]
    figures: list[dict[str, Any]]


def train(
    rank: int,
    folder: str,
    inputs: Mapping[str, Sequence[str]],
    config: TrainerConfig,
    attempt: str,
    stop_after: Mapping[int, int],
    world_size: int,
) -> Outcome:
    """Run the trainer's entry as one rank; ``stop_after``: rank -> step of its stop request."""
    task = task_for(folder, inputs, rank=rank, world_size=world_size, attempt=attempt)
    task.stop_requested = StopAfter(stop_after.get(rank), world_size)
    try:
        run(config, task)
    except TaskStopped:
        return Outcome(stopped=True, outputs=task.outputs, figures=[])
    return Outcome(stopped=False, outputs=task.outputs, figures=task.report.figures)


def train_on_s3(
    rank: int,
    variables: Mapping[str, str],
    folder: str,
    inputs: Mapping[str, Sequence[str]],
    config: TrainerConfig,
) -> tuple[Outcome, int]:
    """One of two ranks with a store in its environment; also returns its number of requests for footers."""
    storage.s3_of.cache_clear()
    try:
        spy = mock.patch.object(storage, "read_range", wraps=storage.read_range)
        with mock.patch.dict(os.environ, variables), spy as read:
            outcome = train(rank, folder, inputs, config, "a0", {}, 2)
        return outcome, sum(call.args[1] < 0 for call in read.call_args_list)
    finally:
        storage.s3_of.cache_clear()


def changed(**values: Any) -> TrainerConfig:
    """The test's config with other values."""
    return replace(CONFIG, **values)


def schedule(**values: Any) -> LearningRateSchedule:
    """A schedule of 1000 tokens."""
    return LearningRateSchedule(
        **{"shape": "cosine", "peak": 1.0, "warmup_tokens": 100, "total_tokens": 1000, **values}
    )


OPTIMIZER = OptimizerConfig()
