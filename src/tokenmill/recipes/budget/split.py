"""Divide a budget's time among the stages that make a chat model, for ``budget.section``.

SFT, DPO and the evaluations get fixed shares. Data preparation gets as much time as its text needs, and
pretraining gets the remainder. So a change of conversations, preferences or benchmarks never repeats the
pretraining. A stage that has less work than time ends early.
"""

from collections.abc import Mapping
from dataclasses import dataclass, replace
from typing import Any

from tokenmill.config import values
from tokenmill.recipes.budget.config import BudgetConfig
from tokenmill.recipes.budget.text import TextAmount, rounded
from tokenmill.tokens.usual_sizes import BUDGET_BYTES_PER_TOKEN
from tokenmill.training.planning.scaling_rules import seq_len_for, vocab_size_for
from tokenmill.training.planning.size_choice import ExpectedTraining, expected_training, guess_flops
from tokenmill.training.planning.sizing_config import SizingConfig

_SHARES = {"SFT": 0.06, "DPO": 0.04, "evaluation": 0.03, "export": 0.0}
"""The fixed share of the total time that each stage after pretraining gets."""
_MAX_DATA_SHARE = 0.2
_MAX_TOKENIZER_SHARE = 0.02
_MIN_PRETRAINING_SHARE = 0.25
"""The share of the time that pretraining gets even if starting the jobs uses up a small budget."""
_CPU_OVERHEAD_SECONDS = {"data": 30, "pretraining": 20, "SFT": 15, "DPO": 15, "evaluation": 25, "export": 10}
"""Seconds that the jobs of a stage take to start, to load and to save."""
_GPU_OVERHEAD_FACTOR = 4.0
_TOKENIZER_SECONDS_PER_BYTE = 4e-7
_MIN_TOKENIZER_BYTES = 5e6
_MAX_TOKENIZER_BYTES = 1e9
_CPU_TEXT_MARGIN = 2.0
_GPU_TEXT_MARGIN = 1.25
"""The tokens of text that are prepared for each token of training.

The margin is larger on a CPU, whose speed is not known before it is measured.
"""
_MIN_TEXT_TOKENS = 1e6
_SMALL_FLOPS = 1e13
_MIN_SMALL_SEQ_LEN = 256
_MIN_SEQ_LEN = 512
"""The shortest context, since conversations need more than is optimal for the smallest budgets."""
_MAX_THREADS = 16
_TUNING_SPEED = 0.6
"""The speed of SFT and DPO in tokens a second, as a share of that of pretraining."""
_FORWARD_COST = 1 / 3
"""The share of a training step that the forward pass takes; the backward pass takes twice as long."""


@dataclass(frozen=True, kw_only=True)
class StageSizes:
    """The time and the amount of work that a budget gives to each stage."""

    seconds: Mapping[str, float]
    """The wall-clock time of each stage in seconds, by the stage's name."""
    text_share: float
    """Share of the documents that is read."""
    text_tokens: int
    """Tokens that this share of the documents should give."""
    is_short_of_cores: bool
    """Whether more text would be read with more cores."""
    tokenizer_bytes: int
    vocab_size: int
    sizing: SizingConfig
    training: ExpectedTraining
    sft_tokens: int
    """The maximum number of tokens that SFT trains on, over all epochs."""
    dpo_tokens: int
    scored_tokens: int
    """Tokens that each of the three evaluations scores."""


def split_budget(
    budget: BudgetConfig, text: TextAmount, given: Mapping[str, Any] | None = None
) -> StageSizes:
    """Divide a budget among the stages, for the given amount of text.

    ``given`` holds the options that are already set on the job ``size``.

    Raises:
        ConfigError: the hardware is unknown, or the model for the budget fits no layout of the GPUs.
    """
    total = budget.seconds
    factor = _GPU_OVERHEAD_FACTOR if budget.gpus else 1.0
    overhead_seconds = {stage: factor * seconds for stage, seconds in _CPU_OVERHEAD_SECONDS.items()}
    # This time is shared by data preparation and pretraining.
    remaining_seconds = total * (1 - sum(_SHARES.values())) - sum(overhead_seconds.values())

    def sizing_for(seconds: float, num_tokens: float) -> SizingConfig:
        return _sizing(budget, max(seconds, _MIN_PRETRAINING_SHARE * total), num_tokens, given or {})

    # The text that is needed depends on the training run, whose time depends on that text. So first size a
    # training run as if preparing the data took no time.
    first_sizing = sizing_for(remaining_seconds, 0)
    vocab_size = vocab_size_for(guess_flops(first_sizing))
    config = expected_training(first_sizing, vocab_size).config
    margin = _GPU_TEXT_MARGIN if budget.gpus else _CPU_TEXT_MARGIN
    # Read the share of the text that this run needs, as far as the cores can prepare it in time.
    wanted_tokens = max(_MIN_TEXT_TOKENS, margin * config.consumed_tokens(config.num_steps))
    wanted_share = wanted_tokens / max(1, text.num_tokens)
    affordable_share = _MAX_DATA_SHARE * total * budget.num_cpus / max(1e-9, text.cpu_seconds)
    share = min(1.0, wanted_share, affordable_share)
    affordable_bytes = _MAX_TOKENIZER_SHARE * total / _TOKENIZER_SECONDS_PER_BYTE
    tokenizer_bytes = rounded(min(max(affordable_bytes, _MIN_TOKENIZER_BYTES), _MAX_TOKENIZER_BYTES))
    trained_bytes = min(tokenizer_bytes, BUDGET_BYTES_PER_TOKEN * share * text.num_tokens)
    data_seconds = share * text.cpu_seconds / budget.num_cpus + _TOKENIZER_SECONDS_PER_BYTE * trained_bytes
    # Size the training run again, with the time that is left after preparing the data.
    sizing = sizing_for(remaining_seconds - data_seconds, share * text.num_tokens)
    training = expected_training(sizing, vocab_size)
    work_seconds = {stage: total * stage_share for stage, stage_share in _SHARES.items()}
    work_seconds |= {"data": data_seconds, "pretraining": training.seconds}
    tokens_per_second = training.tokens_per_second
    return StageSizes(
        seconds={stage: overhead + work_seconds[stage] for stage, overhead in overhead_seconds.items()},
        text_share=share,
        text_tokens=sizing.expected_tokens,
        is_short_of_cores=affordable_share < min(1.0, wanted_share / margin),
        tokenizer_bytes=int(tokenizer_bytes),
        vocab_size=vocab_size,
        sizing=sizing,
        training=training,
        sft_tokens=int(rounded(work_seconds["SFT"] * tokens_per_second * _TUNING_SPEED)),
        # DPO also needs a forward pass of the reference model.
        dpo_tokens=int(
            rounded(work_seconds["DPO"] * tokens_per_second * _TUNING_SPEED / (1 + _FORWARD_COST))
        ),
        # There are three evaluations, and each runs only forward passes, on one device.
        scored_tokens=int(
            rounded(work_seconds["evaluation"] / 3 * tokens_per_second / max(1, budget.gpus) / _FORWARD_COST)
        ),
    )


def _sizing(
    budget: BudgetConfig, seconds: float, num_tokens: float, given: Mapping[str, Any]
) -> SizingConfig:
    """Return the config of the job ``size`` for ``seconds`` of pretraining on ``num_tokens`` of text."""
    if budget.gpus:
        hours = rounded(budget.gpus * seconds / 3600, 3)
        sizing = SizingConfig(gpu_hours=hours, num_ranks=budget.gpus, hardware=budget.gpu_kind)
    else:
        threads = min(budget.num_cpus, _MAX_THREADS)
        sizing = SizingConfig(minutes=rounded(seconds / 60, 3), num_threads=threads, device="cpu")
    flops = guess_flops(sizing)
    seq_len = max(seq_len_for(flops), _MIN_SEQ_LEN if flops >= _SMALL_FLOPS else _MIN_SMALL_SEQ_LEN)
    sizing = replace(sizing, seq_len=seq_len, expected_tokens=int(rounded(num_tokens)))
    return values.build(SizingConfig, {**values.plain(sizing), **given}, "the config of the sizing job")
