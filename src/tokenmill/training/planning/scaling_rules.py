"""Scaling rules that choose the model and the hyperparameters for a compute budget.

The sizing job (``size_choice``) and the scaling experiments call ``training_for``. Each quantity is a
piecewise power law of the compute, through a few points. The points up to 10^14 FLOPs were fitted with the
recipe ``scaling-ladder`` and with ablations (tools.bench.learning). Those at 10^18 are nanochat's model of
depth 12. The last ones give about 20 tokens per parameter (arXiv:2203.15556) and Llama 3's batch size.

The model has Qwen3's architecture, which transformers and llama.cpp can load.
"""

import functools
import math
from collections.abc import Sequence
from dataclasses import dataclass, replace
from typing import Any

import numpy as np

from tokenmill.config.values import plain
from tokenmill.models.transformer_config import TransformerConfig
from tokenmill.training.optimization.guard import GuardConfig
from tokenmill.training.optimization.optimizer_config import OptimizerConfig, ParameterRule
from tokenmill.training.schedules.lr import ScheduleConfig
from tokenmill.training.trainer_config import BIGRAM_ROWS, TrainerConfig

_Law = Sequence[tuple[float, float]]
"""A power law as points (x, value), where x is the compute in FLOPs unless stated otherwise."""
_WIDTH: _Law = ((1e10, 32), (2e12, 80), (3.5e13, 136), (1e18, 768), (8e21, 4096), (6e23, 8192))
_BATCH_TOKENS: _Law = ((1e10, 512), (2e12, 1024), (3.5e13, 2048), (1e18, 2**19), (8e21, 2**22))
_SEQ_LEN: _Law = ((3.5e13, 128), (1e18, 2048), (8e21, 4096))
_VOCAB_SIZE: _Law = ((1e11, 4096), (1e12, 8192), (1e13, 16_384), (1e18, 32_768), (8e21, 131_072))
_MATRIX_RATE: _Law = ((2e12, 0.08), (1e18, 0.1), (8e21, 0.04))
"""The learning rate of the matrices times √width, with Muon scaled to match AdamW."""
_EMBEDDING_RATE: _Law = ((1e12, 0.01), (3.5e12, 0.02), (3.5e13, 0.04), (1e18, 0.3))
_HEAD_RATE: _Law = ((1e12, 0.05), (3.5e12, 0.1), (3.5e13, 0.2), (1e18, 6.0))
"""The learning rate of the output layer times the width."""
_TOTAL_DECAY: _Law = ((3.5e12, 1.2), (1e18, 10.0))
"""Peak learning rate × weight decay × steps."""
_BIGRAM_STEPS: _Law = ((1e11, 50), (3.5e12, 300), (3.5e13, 700))
_LAYERS: _Law = ((64, 1), (96, 2), (160, 3), (256, 5), (768, 12), (4096, 36), (8192, 80))
"""The number of layers as a function of the width."""
_WIDTHS = (
    *range(32, 256, 32),
    *range(256, 1024, 64),
    1024,
    *range(1536, 4096, 512),
    *range(4096, 8193, 1024),
)
# Limits for initializing the embedding and the output layer from bigram counts: the largest budget that uses
# it, its largest share of that budget, and the most epochs with which it is used.
_MAX_BIGRAM_FLOPS = 1e15
_MAX_BIGRAM_SHARE = 0.3
_MAX_BIGRAM_EPOCHS = 3.0
_MAX_MICROBATCH_TOKENS = 2048
MIN_STEPS = 20


@dataclass(frozen=True, kw_only=True)
class TrainingBudget:
    """The compute and the data that are available for a training run."""

    flops: float
    """The compute in floating point operations, counting only the causal half of attention."""
    text_tokens: int
    """The number of tokens in the training data."""
    vocab_size: int
    num_ranks: int = 1
    """The number of ranks. The batch size is a multiple of it."""
    max_epochs: float = math.inf
    tokens_per_parameter: float = 0.0
    """The minimum training tokens per parameter. The model is made smaller until it gets that many."""
    model: TransformerConfig | None = None
    """A given model, for which only the other options are chosen."""
    seq_len: int = 0
    """A fixed sequence length, or 0 to choose one."""


@dataclass(frozen=True, kw_only=True)
class Factors:
    """Factors by which to scale the values that the rules choose."""

    learning_rate: float = 1.0
    batch_size: float = 1.0
    width: float = 1.0


def vocab_size_for(flops: float) -> int:
    """Return the vocabulary size for a compute budget.

    >>> vocab_size_for(2e12), vocab_size_for(1e18)
    (8192, 32768)
    """
    return _power_of_two(_evaluate_law(_VOCAB_SIZE, flops))


def seq_len_for(flops: float) -> int:
    """Return the sequence length for a compute budget."""
    return _power_of_two(_evaluate_law(_SEQ_LEN, flops))


def training_for(budget: TrainingBudget, factors: Factors | None = None) -> TrainerConfig:
    """Return the trainer config that makes the best use of a budget.

    It uses less compute if ``max_epochs`` limits the data, and more if the budget is too small for
    ``MIN_STEPS``.
    """
    factors = factors or Factors()
    model = budget.model or _model(budget, factors.width)
    flops = min(budget.flops, _usable_flops(budget, model))

    # Choose the sequence length, the batch size and the largest microbatch size that divides it.
    seq_len = budget.seq_len or seq_len_for(flops)
    ideal_per_rank = _evaluate_law(_BATCH_TOKENS, flops) * factors.batch_size / seq_len / budget.num_ranks
    sequences_per_rank = (
        max(1, round(ideal_per_rank)) if ideal_per_rank < 16 else _power_of_two(ideal_per_rank)
    )
    max_microbatch_size = max(1, _MAX_MICROBATCH_TOKENS // seq_len)
    config = TrainerConfig(
        model=model,
        seq_len=seq_len,
        batch_size=sequences_per_rank * budget.num_ranks,
        microbatch_size=max(
            size for size in range(1, max_microbatch_size + 1) if sequences_per_rank % size == 0
        ),
        guard=GuardConfig(outlier_deviations=6.0),
    )

    # A small run starts from bigram statistics, and pays for that out of its budget.
    flops_per_token = model.flops_per_token(seq_len, is_causal=True)
    is_short = (
        flops <= _MAX_BIGRAM_FLOPS and flops / flops_per_token < _MAX_BIGRAM_EPOCHS * budget.text_tokens
    )
    if model.init == "zero_outputs" and is_short:
        max_bigram_steps = int(_MAX_BIGRAM_SHARE * flops / _bigram_step_flops(model))
        config = replace(
            config, bigram_init_steps=min(round(_evaluate_law(_BIGRAM_STEPS, flops)), max_bigram_steps)
        )

    # The remaining compute decides the number of steps.
    num_tokens = (flops - config.bigram_init_steps * _bigram_step_flops(model)) / flops_per_token
    return with_tokens(config, num_tokens, budget, factors)


def with_tokens(
    config: TrainerConfig, num_tokens: float, budget: TrainingBudget, factors: Factors | None = None
) -> TrainerConfig:
    """Return a config with the steps, schedule and optimizer for training on ``num_tokens`` tokens.

    The model and the batch size of ``config`` stay the same.
    """
    model = config.model
    assert model is not None
    num_tokens = min(num_tokens, budget.max_epochs * budget.text_tokens)
    num_steps = max(MIN_STEPS, int(num_tokens / config.consumed_tokens(1)))
    config = replace(config, num_steps=num_steps, schedule=ScheduleConfig())
    flops = flops_of(config)
    matrix_rate = _evaluate_law(_MATRIX_RATE, flops) / math.sqrt(model.hidden_size)
    epochs = config.consumed_tokens(num_steps) / budget.text_tokens
    optimizer = _optimizer(config, matrix_rate, epochs)
    schedule = ScheduleConfig(
        shape="wsd",
        peak_learning_rate=_rounded(matrix_rate * (factors or Factors()).learning_rate),
        warmup_steps=min(max(num_steps // 60, 8), 2000),
        min_ratio=0.02,
        decay_fraction=0.7,
        decay_shape="linear",
    )
    return replace(
        config,
        schedule=schedule,
        optimizer=optimizer,
        heldout_every_steps=min(-(-num_steps // 10), 1000),  # ten times in a short run
        heldout_sequences=32,
        # The final loss is measured on a fiftieth of the training tokens, between 1e5 and 1e7 tokens.
        last_heldout_sequences=int(max(100_000, min(num_tokens / 50, 1e7))) // config.seq_len,
        checkpoint_every_steps=min(-(-num_steps // 5), 1000),  # five times in a short run
    )


def flops_of(config: TrainerConfig) -> float:
    """Return the FLOPs of a training run, counted as in ``TrainingBudget``."""
    assert config.model is not None
    per_token = config.model.flops_per_token(config.seq_len, is_causal=True)
    bigram_flops = config.bigram_init_steps * _bigram_step_flops(config.model)
    return per_token * config.consumed_tokens(config.num_steps) + bigram_flops


def size_values(config: TrainerConfig) -> dict[str, Any]:
    """Return the trainer options that differ from the defaults, for the file ``size.json``."""
    defaults = plain(TrainerConfig())
    return {key: value for key, value in plain(config).items() if value != defaults.get(key)}


def _model(budget: TrainingBudget, width_factor: float) -> TransformerConfig:
    """Return the model that suits the budget, or a smaller one if there is too little text for it."""
    models = [_model_of_width(width, budget.vocab_size) for width in _WIDTHS]

    def is_too_large(model: TransformerConfig) -> bool:
        usable_flops = _usable_flops(budget, model)
        # Allow four times the usable compute: a larger model learns more from repeated text, if weight decay
        # regularizes it.
        ideal_width = width_factor * _evaluate_law(_WIDTH, min(budget.flops, 4 * usable_flops))
        nearest_width = min(_WIDTHS, key=lambda width: abs(math.log(width / ideal_width)))
        num_tokens = min(budget.flops, usable_flops) / model.flops_per_token(128, is_causal=True)
        has_too_few_tokens = num_tokens < budget.tokens_per_parameter * model.num_parameters
        return model.hidden_size > nearest_width or has_too_few_tokens

    return next((model for model in reversed(models) if not is_too_large(model)), models[0])


@functools.lru_cache(maxsize=256)  # every revision of a choice goes through all widths again
def _model_of_width(width: int, vocab_size: int) -> TransformerConfig:
    if width < 96:
        head_dim = 16
    elif width < 256:
        head_dim = 32
    elif width < 1024:
        head_dim = 64
    else:
        head_dim = 128
    return TransformerConfig(
        vocab_size=vocab_size,
        hidden_size=width,
        num_layers=round(_evaluate_law(_LAYERS, width)),
        num_heads=width // head_dim,
        num_kv_heads=width // head_dim // (4 if width > 1024 else 1),
        head_dim=head_dim,
        intermediate_size=width * (2 if width < 256 else 3),
        tied_embeddings=False,
        qk_norm="head",
        init="zero_outputs",
    )


def _optimizer(config: TrainerConfig, matrix_rate: float, epochs: float) -> OptimizerConfig:
    """Configure Muon, with a learning rate for each kind of parameter.

    ``matrix_rate`` is the learning rate of the hidden matrices. The weight decay grows with the number of
    epochs.
    """
    assert config.model is not None
    flops = flops_of(config)
    repeats = max(1.0, epochs)
    weight_decay = _evaluate_law(_TOTAL_DECAY, flops) * repeats**1.3 / (matrix_rate * config.num_steps)
    max_weight_decay = 0.05 / matrix_rate  # so that one step shrinks the weights by at most 5%
    optimizer = OptimizerConfig(kind="muon", muon_momentum=0.9 if config.num_steps < 2000 else 0.95)
    optimizer = replace(
        optimizer,
        beta1=0.8,
        beta2=0.98,
        eps=1e-10,
        weight_decay=_rounded(min(weight_decay, max_weight_decay)),
    )
    if config.model.init != "zero_outputs":  # small initial weights need small steps
        return optimizer

    # Embedding and output layer that were fitted to bigram counts need a low learning rate, unless there are
    # enough epochs to learn them again. Neither rate exceeds the last point of its law.
    boost = min(repeats, 5.0) if config.bigram_init_steps else 5.0
    table_rates = {
        "embed": min(_evaluate_law(_EMBEDDING_RATE, flops) * boost, _EMBEDDING_RATE[-1][1]),
        "head": min(_evaluate_law(_HEAD_RATE, flops) * boost, _HEAD_RATE[-1][1]) / config.model.hidden_size,
    }
    table_rules = (
        ParameterRule(
            names=rf"^{name}\.weight$",
            learning_rate_factor=_rounded(table_rate / matrix_rate),
            weight_decay_factor=_rounded(min(1.0, (repeats - 1) / 4)),  # none for one epoch, full from five
        )
        for name, table_rate in table_rates.items()
    )
    return replace(optimizer, rules=(*table_rules, *optimizer.rules))


def _usable_flops(budget: TrainingBudget, model: TransformerConfig) -> float:
    """Return the compute that a model spends on reading the text ``max_epochs`` times."""
    return budget.max_epochs * budget.text_tokens * model.flops_per_token(128, is_causal=True)


def _bigram_step_flops(model: TransformerConfig) -> float:
    """Return the FLOPs of one step of the bigram initialisation."""
    return 6.0 * min(BIGRAM_ROWS, model.vocab_size) * model.vocab_size * model.hidden_size


def _evaluate_law(law: _Law, x: float) -> float:
    """Evaluate a law at x: linear between its points on log-log axes, and constant beyond them."""
    xs, ys = np.log(np.array(law, float)).T
    return math.exp(np.interp(math.log(x), xs, ys))


def _power_of_two(value: float) -> int:
    return 1 << round(math.log2(value))


def _rounded(value: float) -> float:
    """Round a number to three significant digits."""
    return float(f"{value:.3g}")
