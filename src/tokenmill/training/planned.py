"""A training as its config has it: what an outlook begins with."""

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Protocol

from tokenmill.executors.estimate import Request
from tokenmill.models.presets import PRESETS, preset
from tokenmill.models.transformer_config import TransformerConfig
from tokenmill.tokens.shards import open_shards
from tokenmill.training.batch_schedule import BatchSchedule
from tokenmill.training.mixture_schedule import Share
from tokenmill.training.parallel_config import ParallelConfig

MEASURED = "this"
"""Name of the hardware that is measured where the plan is made."""


@dataclass(frozen=True, kw_only=True)
class Planned:
    """A training as its config has it."""

    model: TransformerConfig
    """Sizes of the model."""
    parallel: ParallelConfig
    """The layout."""
    batches: BatchSchedule
    """Sizes of all steps."""
    num_steps: int
    """Optimizer steps."""
    microbatch_size: int
    """Sequences per forward pass of a rank."""
    dtype: str
    """Of parameters and activations."""
    num_threads: int = 1
    """CPU threads per rank."""
    notes: tuple[str, ...] = ()
    """What was assumed."""


class TrainingConfig(Protocol):
    """What of a trainer's config counts here; its fields say what they are."""

    @property
    def model(self) -> TransformerConfig | None:
        """Sizes of the model, in place of a preset."""

    @property
    def preset(self) -> str:
        """Name of the model's sizes."""

    @property
    def vocab_size(self) -> int:
        """Token ids of a preset; 0: of the shards."""

    @property
    def mixture(self) -> Mapping[str, Share]:
        """Names of inputs with token shards."""

    @property
    def parallel(self) -> ParallelConfig:
        """The layout."""

    @property
    def batches(self) -> BatchSchedule:
        """Sizes of all steps."""

    @property
    def num_steps(self) -> int:
        """Optimizer steps."""

    @property
    def microbatch_size(self) -> int:
        """Sequences per forward pass of a rank."""

    @property
    def dtype(self) -> str:
        """Of parameters and activations."""

    @property
    def num_threads(self) -> int:
        """CPU threads per rank."""


def planned_of(config: TrainingConfig, request: Request) -> Planned:
    """The training of a config; a vocabulary that nobody knows yet is taken to be the preset's.

    Raises:
        ConfigError: no such preset.
        FormatError: an input's file is no token shard.
    """
    sizes, known = config.model, config.vocab_size or request.vocab_size
    if sizes is None:
        found = [url for name in config.mixture for url in request.inputs.get(name, ())]
        shards = open_shards(found[:1]) if found and not known else []
        known = shards[0].vocab_size if shards else known
        sizes = preset(config.preset, known or 1)
        if not known:
            sizes = PRESETS[config.preset]
    is_known = known or config.model is not None
    return Planned(
        model=sizes,
        parallel=config.parallel,
        batches=config.batches,
        num_steps=config.num_steps,
        microbatch_size=config.microbatch_size,
        dtype=config.dtype,
        num_threads=config.num_threads,
        notes=() if is_known else (f"{sizes.vocab_size:,} token ids",),
    )
