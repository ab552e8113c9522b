"""Resolve a trainer config to a ``TrainingSpec``, the input of the memory and speed estimates.

A config may give its model as a preset, as sizes, or through an input checkpoint, and the vocabulary size may
depend on a job that has not run yet. Planning, sizing and the trainer use this module to arrive at the same
model.
"""

from collections.abc import Mapping
from dataclasses import dataclass, replace
from typing import Protocol

from tokenmill.config.values import plain
from tokenmill.executors.planning.estimate import EstimateRequest
from tokenmill.models.continued import changed_model, continued_model
from tokenmill.models.origins import model_at
from tokenmill.models.presets import PRESETS, preset
from tokenmill.models.transformer_config import TransformerConfig
from tokenmill.tokens.origins import Vocabulary, shards_at
from tokenmill.tokens.shards import read_vocab_size
from tokenmill.training.custom.interfaces import NO_COPIES, LossCopies
from tokenmill.training.custom.trial import measure_losses
from tokenmill.training.optimization.entry import OptimizerEntry
from tokenmill.training.optimization.table import entry_of
from tokenmill.training.parallel_config import ParallelConfig
from tokenmill.training.planning.memory import TrainingLayout
from tokenmill.training.schedules.batch import BatchSchedule
from tokenmill.training.schedules.mixture import Share
from tokenmill.training.trainer_config import TrainerConfig

MEASURED = "this"
"""Hardware name that means: measure the machine on which the plan is made."""


@dataclass(frozen=True, kw_only=True)
class TrainingSpec:
    """A training run with its model resolved. The fields are as in ``TrainingConfig``."""

    model: TransformerConfig
    parallel: ParallelConfig
    batches: BatchSchedule
    num_steps: int
    microbatch_size: int
    dtype: str
    num_threads: int = 1
    notes: tuple[str, ...] = ()
    """The assumptions that were made while resolving the config, as phrases for the user."""
    first_step: int = 0
    """The number of steps already done in the checkpoint that training resumes from."""
    triton: bool = True
    """Whether Triton kernels are used, as in ``TrainerConfig.triton``."""
    plain: bool = False
    """Whether all fast paths are off, as in ``TrainerConfig.plain``."""
    optimizer: OptimizerEntry | str = "adamw"
    """The optimizer's entry in the table of optimizers, or the name of its kind."""
    loss_copies: LossCopies = NO_COPIES
    """The tensors that custom losses keep for the backward pass."""

    def layout(self, world_size: int, *, is_gpu: bool) -> TrainingLayout:
        """Return the layout of this run on ``world_size`` ranks, at the schedule's last batch size."""
        return TrainingLayout(
            model=self.model,
            parallel=self.parallel,
            world_size=world_size,
            seq_len=self.batches.seq_len,
            batch_size=self.batches.stages[-1].batch_size,
            microbatch_size=self.microbatch_size,
            dtype=self.dtype,
            is_gpu=is_gpu,
            is_fused=self.triton,
            is_plain=self.plain,
            optimizer=self.optimizer,
            loss_copies=self.loss_copies,
        )


class TrainingConfig(Protocol):
    """The fields of a trainer's config that an estimate needs."""

    @property
    def model(self) -> TransformerConfig | None:
        """Sizes of the model, in place of a preset."""

    @property
    def preset(self) -> str:
        """The name of the model preset."""

    @property
    def vocab_size(self) -> int:
        """The vocabulary size for a preset. With 0, it is read from the token shards."""

    @property
    def mixture(self) -> Mapping[str, Share]:
        """The share of each input with token shards, by the input's name."""

    @property
    def parallel(self) -> ParallelConfig:
        """Parallelism options."""

    @property
    def batches(self) -> BatchSchedule:
        """Batch size schedule."""

    @property
    def num_steps(self) -> int:
        """Optimizer steps."""

    @property
    def microbatch_size(self) -> int:
        """Sequences per forward pass of a rank."""

    @property
    def dtype(self) -> str:
        """The dtype of parameters and activations."""

    @property
    def num_threads(self) -> int:
        """CPU threads per rank."""


def resolve_spec(
    config: TrainingConfig, request: EstimateRequest, *, tokenizer: Vocabulary | None = None
) -> TrainingSpec:
    """Resolve a config's model, and return its spec.

    The model of the input ``checkpoint`` takes precedence, if it is known. If the vocabulary size is not
    known yet, the preset's is assumed. ``tokenizer`` is the tokenizer of the shards, if the caller has found
    it.

    Raises:
        ConfigError: no such preset.
        FormatError: an input file is not a token shard.
    """
    # A custom trainer decides for itself what it takes from a checkpoint.
    if not isinstance(config, TrainerConfig):
        return _resolve_written(config, request, tokenizer)
    start = model_at(request.origins.get("checkpoint"))
    if start is not None and start.config is not None:
        model = continued_model(start.config, start.seq_len, plain(config))
        return build_spec(config, model, is_gpu=request.gpus > 0)
    spec = _resolve_written(config, request, tokenizer)
    if "checkpoint" not in request.origins:
        return replace(spec, model=changed_model(spec.model, plain(config)))
    if config.model is not None:
        return spec
    return replace(spec, notes=(*spec.notes, f"the preset {config.preset} for the checkpoint's model"))


def _resolve_written(
    config: TrainingConfig, request: EstimateRequest, tokenizer: Vocabulary | None
) -> TrainingSpec:
    """Resolve the ``model`` or the ``preset`` of a config."""
    model = config.model
    vocab_size = config.vocab_size or (tokenizer.size if tokenizer else request.vocab_size)
    if model is None:
        vocab_size = vocab_size or _find_shard_vocab_size(config, request)
        model = preset(config.preset, vocab_size or 1)  # this also rejects an unknown preset
        if not vocab_size:
            model = PRESETS[config.preset]
    spec = build_spec(config, model, is_gpu=request.gpus > 0)
    is_vocab_size_assumed = not vocab_size and config.model is None
    if is_vocab_size_assumed:
        return replace(spec, notes=(f"{model.vocab_size:,} token ids",))
    return spec


def _find_shard_vocab_size(config: TrainingConfig, request: EstimateRequest) -> int:
    """Return the vocabulary size of a config's token shards, or 0 if it is not known yet.

    It is taken from the jobs that will make the shards, or else from shards that exist.
    """
    future_inputs = (request.origins.get(name) for name in config.mixture if name not in request.inputs)
    sizes = (shard.size for origin in future_inputs for shard in shards_at(origin, max_read=1))
    if vocab_size := next(sizes, 0):
        return vocab_size
    return read_vocab_size([url for name in config.mixture for url in request.inputs.get(name, ())])


def build_spec(config: TrainingConfig, model: TransformerConfig, *, is_gpu: bool) -> TrainingSpec:
    """Return the spec for a config whose model is known. Planning, sizing and the trainer all use this."""
    default_dtype = "bfloat16" if is_gpu else "float32"
    spec = TrainingSpec(
        model=model,
        parallel=config.parallel,
        batches=config.batches,
        num_steps=config.num_steps,
        microbatch_size=config.microbatch_size,
        dtype=default_dtype if config.dtype == "auto" else config.dtype,
        num_threads=config.num_threads,
    )
    if isinstance(config, TrainerConfig):  # a custom trainer's config need not have these fields
        copies = measure_losses(config.losses, model, cp=config.parallel.cp)
        spec = replace(spec, triton=config.triton, plain=config.plain)
        optimizer = replace(entry_of(config.optimizer), has_ema=config.ema_decay > 0)
        return replace(spec, optimizer=optimizer, loss_copies=copies)
    return spec
