"""Chooses a model size from this machine's measured speed and the amount of text."""

import math
import os
import time
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from typing import Any

import torch

from tokenmill import storage
from tokenmill.errors import InputError
from tokenmill.executors.job import Task
from tokenmill.models.presets import preset
from tokenmill.models.transformer_config import TransformerConfig
from tokenmill.parallel.collectives import World
from tokenmill.parallel.devices import choose_device, choose_dtype, describe
from tokenmill.tokens.shards import TokenShard, open_shards
from tokenmill.training.compute_settings import compute_settings
from tokenmill.training.learner import build_learner
from tokenmill.training.loader import Loader, TokenStream
from tokenmill.training.schedules.lr import ScheduleConfig
from tokenmill.training.sizing_config import SizingConfig
from tokenmill.training.trainer_config import TrainerConfig
from tokenmill.values import plain

_WIDTHS = (64, 128, 192, 256, 384, 512, 768, 1024)
_MIN_STEPS, _MAX_TIMED_STEPS, _TIMED_SECONDS = 400, 8, 1.0
_TRAINING_SHARE = 0.9
"""Fraction of the time budget spent on steps; the rest is for evaluation and checkpoints."""


def choose(config: SizingConfig, task: Task) -> None:
    """Write ``size/size.json``; raises the errors listed at ``sizing.run``."""
    shards = [open_shards([piece.url for piece in task.inputs(name)]) for name in ("tokens", "heldout")]
    num_tokens, num_heldout = (sum(shard.num_tokens for shard in split) for split in shards)
    _check(config, task, num_tokens, num_heldout)
    device = choose_device(config.device, task.local_rank)
    task.log.info("%s", describe(device, choose_dtype("auto", device)))
    chosen = _choose(config, task, shards[0], _base_config(device, num_tokens))
    model = chosen.config.model
    assert model is not None
    trained = chosen.config.consumed_tokens(chosen.config.num_steps)
    facts = {
        "tokens of text to learn from": num_tokens,
        "tokens held out": num_heldout,
        "vocabulary": model.vocab_size,
        "parameters": model.num_parameters,
        "layers": model.num_layers,
        "width": model.hidden_size,
        "tokens a second, as measured here": round(chosen.speed),
        "steps": chosen.config.num_steps,
        "times that the text is read": round(trained / num_tokens, 1),
        "minutes that the training should take": round(trained / chosen.speed / 60, 1),
    }
    for what, value in facts.items():
        task.log.info("%s: %s", what, f"{value:,}")
    rows = [[what, value] for what, value in facts.items()]
    task.report.table("Size of the model", columns=["what", "value"], rows=rows)
    with task.output("size/size.json") as file:
        file.write(storage.dump_json({"config": _non_default_values(chosen.config), "chosen": facts}))


def _check(config: SizingConfig, task: Task, num_tokens: int, num_heldout: int) -> None:
    if num_tokens < config.min_tokens:
        raise InputError(
            "too little text to train a model on",
            where=f"tokens of job {task.job.name}",
            expected=f"at least {config.min_tokens:,} tokens, about {config.min_tokens * 3:,} characters",
            got=f"{num_tokens:,} tokens",
            fix="give more documents; `tokenmill report` shows how many were dropped, and why",
        )
    if task.inputs("heldout") and not num_heldout:
        raise InputError(
            "no text is held out, so the model could not be evaluated",
            where=f"heldout of job {task.job.name}",
            got="too few documents to hold out a share",
            fix="give more documents, or hold out more: --set jobs.tokens.config.heldout_share=0.3",
        )


@dataclass(frozen=True, kw_only=True)
class _Choice:
    config: TrainerConfig
    speed: float
    """Tokens per second."""


def _base_config(device: torch.device, num_tokens: int) -> TrainerConfig:
    """Options that depend on the device but on no measurement."""
    if device.type == "cuda":
        seq_len = 1024 if num_tokens > 1_000_000 else 256
        return TrainerConfig(seq_len=seq_len, microbatch_size=16, batch_size=16)
    return TrainerConfig(seq_len=256, microbatch_size=4, batch_size=4)


def _choose(config: SizingConfig, task: Task, shards: Sequence[TokenShard], base: TrainerConfig) -> _Choice:
    """The largest model that gets enough tokens per parameter; the smallest if none does."""
    num_tokens, vocab_size = sum(shard.num_tokens for shard in shards), shards[0].vocab_size
    seconds = config.minutes * 60 * _TRAINING_SHARE
    best: _Choice | None = None
    for model in [preset(config.preset, vocab_size)] if config.preset else _models(vocab_size):
        needed_tokens = model.num_parameters * config.tokens_per_parameter
        if best and needed_tokens > num_tokens * config.max_epochs:
            break
        speed, num_threads = _fastest(
            replace(base, model=model), shards, choose_device(config.device, task.local_rank)
        )
        task.tell(f"{model.num_parameters / 1e6:.1f} million parameters: {speed:,.0f} tokens a second")
        if best and needed_tokens > speed * seconds:
            break
        trained = min(speed * seconds, num_tokens * config.max_epochs)
        best = _Choice(config=_with_schedule(base, model, trained, num_threads), speed=speed)
    assert best is not None
    return best


def _models(vocab_size: int) -> Iterator[TransformerConfig]:
    """Llama-shaped models, from small to large."""
    for width in _WIDTHS:
        head_dim = 32 if width < 256 else 64
        yield TransformerConfig(
            vocab_size=vocab_size,
            hidden_size=width,
            num_layers=2 + width // 64,
            num_heads=width // head_dim,
            num_kv_heads=width // head_dim,
            head_dim=head_dim,
            intermediate_size=-(-width * 8 // 3 // 64) * 64,
        )


def _with_schedule(
    base: TrainerConfig, model: TransformerConfig, num_tokens: float, num_threads: int
) -> TrainerConfig:
    """Config that trains on ``num_tokens``, doubling the batch size while enough steps remain."""
    batch_size = base.microbatch_size
    while num_tokens / (2 * batch_size * base.seq_len) > _MIN_STEPS * batch_size / base.microbatch_size:
        batch_size *= 2
    num_steps = max(int(num_tokens / (batch_size * base.seq_len)), 20)
    return replace(
        base,
        model=model,
        batch_size=batch_size,
        num_steps=num_steps,
        num_threads=num_threads,
        schedule=ScheduleConfig(
            peak_learning_rate=round(4e-3 * math.sqrt(64 / model.hidden_size), 6),
            warmup_steps=max(num_steps // 20, 5),
        ),
        heldout_every_steps=-(-num_steps // 10),
        checkpoint_every_steps=-(-num_steps // 5),
    )


def _fastest(config: TrainerConfig, shards: Sequence[TokenShard], device: torch.device) -> tuple[float, int]:
    """The best throughput in tokens per second, and the thread count that reaches it."""
    counts = {1} if device.type == "cuda" else {1, len(os.sched_getaffinity(0))}
    return max((_speed(replace(config, num_threads=count), shards, device), count) for count in counts)


def _speed(config: TrainerConfig, shards: Sequence[TokenShard], device: torch.device) -> float:
    """Tokens per second of real training steps, after one warm-up step."""
    assert config.model is not None
    stream = TokenStream(shards, seq_len=config.seq_len)
    mesh = config.parallel.mesh(1)
    with (
        compute_settings(device, num_threads=config.num_threads, products=config.products),
        World(rank=0, mesh=mesh, device=device, store=None, timeout_seconds=60) as world,
    ):
        loader = Loader({"tokens": stream}, weights={"tokens": 1.0}, seed=0, seq_len=config.seq_len)
        learner = build_learner(config, config.model, world, loader)
        learner.learn(1)
        began, done = time.perf_counter(), 0
        while done < _MAX_TIMED_STEPS and time.perf_counter() - began < _TIMED_SECONDS:
            done += 1
            learner.learn(1 + done)
        if device.type == "cuda":
            torch.cuda.synchronize()
        return done * config.microbatch_size * config.seq_len / (time.perf_counter() - began)


def _non_default_values(config: TrainerConfig) -> dict[str, Any]:
    defaults = plain(TrainerConfig())
    return {key: value for key, value in plain(config).items() if value != defaults[key]}
