"""Ablations of bench/learning: the rules of ``sizing`` with one thing changed, and Muon beside AdamW."""

import math
import statistics
from collections.abc import Callable, Mapping
from dataclasses import replace
from pathlib import Path
from typing import Any

from tools.bench.learning.texts import Shards
from tools.lib.program import Row, new_row

from tokenmill.tokens.shards import TokenShard
from tokenmill.training.optimization.optimizer_config import OptimizerConfig
from tokenmill.training.planning.scaling_rules import Factors, TrainingBudget, training_for, with_tokens
from tokenmill.training.schedules.lr import ScheduleConfig
from tokenmill.training.trainer_config import TrainerConfig
from tokenmill.training.trial import run_trial

__all__ = ["ABLATIONS", "OPTIMIZER_SIZES", "OPTIMIZER_VOCAB_SIZE", "VOCAB_SIZES", "ablation", "optimizers"]

_HELDOUT_TOKENS = 100_000
VOCAB_SIZES = {"2,048 ids": 2048, "16,384 ids": 16_384}
OPTIMIZER_VOCAB_SIZE = 2048
OPTIMIZER_SIZES = ((64, 1, 200_000), (96, 2, 300_000), (160, 3, 400_000))
"""Width, layers and tokens."""


def _steps(config: TrainerConfig, budget: TrainingBudget, **changes: Any) -> TrainerConfig:
    """A changed config without the bigram initialisation, and with as many steps as the budget pays for."""
    config = replace(config, bigram_init_steps=0, **changes)
    assert config.model is not None
    return with_tokens(
        config, budget.flops / config.model.flops_per_token(config.seq_len, is_causal=True), budget
    )


def _model(config: TrainerConfig, **changes: Any) -> Any:
    assert config.model is not None
    return replace(config.model, **changes)


def _optimizer(config: TrainerConfig, **changes: Any) -> TrainerConfig:
    return replace(config, optimizer=replace(config.optimizer, **changes))


def _matrix_rate(config: TrainerConfig, kind: str, factor: float) -> TrainerConfig:
    """The blocks' matrices with another optimizer and rate; the rules of the tables come first."""
    *tables, matrices, vectors = config.optimizer.rules
    return _optimizer(
        config, kind=kind, rules=(*tables, replace(matrices, learning_rate_factor=factor), vectors)
    )


def _conventional(config: TrainerConfig, budget: TrainingBudget) -> TrainerConfig:
    config = _steps(config, budget, model=_model(config, init="gpt2", tied_embeddings=True, qk_norm="none"))
    schedule = ScheduleConfig(peak_learning_rate=3e-3, warmup_steps=config.num_steps // 20)
    return replace(config, optimizer=OptimizerConfig(), schedule=schedule)


ABLATIONS: Mapping[str, Callable[[TrainerConfig, TrainingBudget], TrainerConfig]] = {
    "the rules": lambda config, _: config,
    "no bigram initialisation": _steps,
    "nor zero outputs; tied embeddings": lambda config, budget: _steps(
        config, budget, model=_model(config, init="gpt2", tied_embeddings=True)
    ),
    "nor QK-norm; AdamW, one rate, cosine": _conventional,
    "one rate for all parameters": lambda config, _: _optimizer(config, rules=OptimizerConfig().rules),
    "AdamW at half the rate": lambda config, _: _matrix_rate(config, "adamw", 0.5),
    "no QK-norm": lambda config, _: replace(config, model=_model(config, qk_norm="none")),
    "cosine decay to 10 %": lambda config, _: replace(
        config, schedule=replace(config.schedule, shape="cosine", min_ratio=0.1)
    ),
    "four times the batch": lambda _, budget: training_for(budget, Factors(batch_size=4)),
    "one sequence a step": lambda config, _: replace(
        config, seq_len=config.consumed_tokens(1), batch_size=1, microbatch_size=1
    ),
    "width 64, 4 layers": lambda config, budget: training_for(
        replace(
            budget,
            model=_model(
                config, hidden_size=64, num_layers=4, num_heads=2, num_kv_heads=2, intermediate_size=128
            ),
        )
    ),
    **dict.fromkeys(VOCAB_SIZES, lambda config, _: config),
}


def _budget(shards: Shards, flops: float) -> TrainingBudget:
    shard = TokenShard(str(shards.train))
    return TrainingBudget(flops=flops, text_tokens=shard.num_tokens, vocab_size=shard.vocab_size)


def _measure(config: TrainerConfig, shards: Shards, work: Path) -> tuple[float, float]:
    """Bits per byte and CPU seconds."""
    trial = run_trial(
        replace(config, last_heldout_sequences=_HELDOUT_TOKENS // config.seq_len), shards.task(work)
    )
    return shards.bits_per_byte(trial.loss), trial.cpu_seconds


def ablation(name: str, shards: Shards, flops: float, work: Path) -> list[Row]:
    """Mean of two seeds, and half their difference."""
    budget = _budget(shards, flops)
    config = ABLATIONS[name](training_for(budget), budget)
    bits, seconds = zip(*(_measure(replace(config, seed=seed), shards, work) for seed in (0, 1)), strict=True)
    more = {"spread": round(abs(bits[0] - bits[1]) / 2, 3), "seconds": round(statistics.fmean(seconds))}
    return [new_row(name, statistics.fmean(bits), "bits per byte", 3, ok=math.isfinite(sum(bits)), **more)]


def optimizers(size: tuple[int, int, int], shards: Shards, work: Path) -> list[Row]:
    """Muon beside AdamW on equal tokens, each at a rate that is better than its half and its double."""
    width, num_layers, num_tokens = size
    budget = _budget(shards, 1e12)
    config = training_for(budget)
    heads = {"num_heads": width // 32, "num_kv_heads": width // 32, "head_dim": 32}
    model = _model(config, hidden_size=width, num_layers=num_layers, intermediate_size=2 * width, **heads)
    config = with_tokens(replace(config, model=model), num_tokens, budget)
    best = {}
    for kind in ("muon", "adamw"):
        first = 1.0 if kind == "muon" else 0.5
        results: dict[float, tuple[float, float]] = {}
        while missing := {first / 2, first, first * 2} - results.keys():
            results |= {
                factor: _measure(_matrix_rate(config, kind, factor), shards, work) for factor in missing
            }
            first = min(results, key=results.__getitem__)
        best[kind] = (*results[first], first * config.schedule.peak_learning_rate)
    (bits, seconds, rate), (peer, peer_seconds, peer_rate) = best["muon"], best["adamw"]
    name = f"Muon at {rate:.2g} beside AdamW at {peer_rate:.2g}, width {width}, {num_tokens:,} tokens"
    more = {
        "peer": round(peer, 3),
        "ratio": round(bits / peer, 4),
        "time_ratio": round(seconds / peer_seconds, 2),
    }
    return [new_row(name, bits, "bits per byte", 3, ok=math.isfinite(bits), **more)]
