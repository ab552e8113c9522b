"""The models that a job holds, and the batches that they read. Every config derives it from its options."""

from dataclasses import dataclass

__all__ = ["PART_EXAMPLES", "HeldModel", "Sampled", "Work"]

PART_EXAMPLES = 256
"""Examples that a job which rewrites examples handles and saves together."""


@dataclass(frozen=True, kw_only=True)
class HeldModel:
    """A model in a job's memory."""

    label: str
    """Name in tables."""
    input: str = "checkpoint"
    """Input with its weights."""
    learns: bool = False
    has_score: bool = False
    """Its output is one number, not the logits."""
    can_offload: bool = False
    """With ``offload`` it is held only while it scores."""


@dataclass(frozen=True)
class Sampled:
    """A request for answers."""

    num_prompts: int
    num_samples: int


@dataclass(frozen=True, kw_only=True)
class Work:
    """The models and batches of a method, which decide its memory."""

    models: tuple[HeldModel, ...]
    """The first one samples, if any does."""
    num_learnt: int = 0
    """Examples of an update, over all ranks."""
    batch_tokens: int = 0
    """Unless 0, the tokens of an update, from which ``setup_of`` derives ``num_learnt``."""
    batch_sequences: int = 0
    """The packed sequences of an update, from which ``setup_of`` derives ``batch_tokens`` if that is 0."""
    num_scored: int = 0
    """Examples of the largest batch that is read without gradients."""
    num_answers: int = 1
    """Answers of an example."""
    max_new_tokens: int = 0
    """Tokens of a sampled answer; 0: the answers are stored."""
    sampled: tuple[Sampled, ...] = ()
    """Requests that the ranks answer themselves."""
    lora_rank: int = 0
    """Rank of the adapters of models that learn; 0: all their weights learn."""
    lora_layers: tuple[str, ...] = ()
    """As ``LoraConfig.layers``."""
    lora_saved: tuple[str, ...] = ()
    """As ``LoraConfig.modules_to_save``."""
    has_fused_loss: bool = False
    """True if all tokens weigh the same, so that a GPU computes the loss as in pretraining."""
    offloads: tuple[bool, ...] = (False,)
    """Values of ``offload`` to choose from."""
