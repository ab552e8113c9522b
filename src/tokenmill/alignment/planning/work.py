"""Describe the models that an alignment job holds and the batches that they read.

Each job's config builds a ``Work`` from its options, and ``planning.memory`` predicts the memory from it.
"""

from dataclasses import dataclass

PART_EXAMPLES = 256
"""Number of examples that are processed and saved together by a job that rewrites examples."""


@dataclass(frozen=True, kw_only=True)
class HeldModel:
    """A model in a job's memory."""

    label: str
    """The model's name in the tables of a plan."""
    input: str = "checkpoint"
    """The name of the job input that has the model's weights."""
    learns: bool = False
    """Whether the job trains this model."""
    has_score: bool = False
    """Whether the model outputs one score per token instead of logits."""
    can_offload: bool = False
    """Whether ``offload`` keeps the model in memory only while it scores."""


@dataclass(frozen=True)
class Sampled:
    """The size of one sampling request: a number of prompts, and the answers for each."""

    num_prompts: int
    num_samples: int


@dataclass(frozen=True, kw_only=True)
class Work:
    """The models and batches of a method, which decide its memory."""

    models: tuple[HeldModel, ...]
    """The models that the job holds. If the job samples, it samples from the first."""
    num_learnt: int = 0
    """Number of examples per update, summed over all ranks."""
    batch_tokens: int = 0
    """Tokens per update, from which ``setup_of`` derives ``num_learnt``. 0: not used."""
    batch_sequences: int = 0
    """Packed sequences per update. ``setup_of`` derives ``batch_tokens`` from it if that field is 0."""
    num_scored: int = 0
    """Number of examples in the largest batch that is run without gradients."""
    num_answers: int = 1
    """Number of answers per example."""
    max_new_tokens: int = 0
    """Maximum tokens of a sampled answer. 0 means that the answers are stored."""
    sampled: tuple[Sampled, ...] = ()
    """The sampling requests that the job's own ranks serve."""
    lora_rank: int = 0
    """LoRA rank of the trained models. 0 means that all their weights are trained."""
    lora_layers: tuple[str, ...] = ()
    """The layers that get adapters, as in ``LoraConfig.layers``."""
    lora_target_modules: tuple[str, ...] = ()
    """The modules that get adapters, as in ``LoraConfig.target_modules``."""
    lora_saved: tuple[str, ...] = ()
    """The modules that are trained in full, as in ``LoraConfig.modules_to_save``."""
    lora_experts: bool = False
    """Whether routed experts get adapters, as in ``LoraConfig.experts``."""
    has_fused_loss: bool = False
    """Whether all tokens have the same weight, so that a GPU can use the fused loss of pretraining."""
    mtp_depth: int = 0
    """Number of MTP layers that are trained. A job that trains none does not load any."""
    offloads: tuple[bool, ...] = (False,)
    """The values of the job's option ``offload`` that the memory planner may choose from."""
