"""The interface of ``Engine`` that continuous batching and GPU decoding depend on.

``Engine.texts`` itself calls continuous batching, so those modules use this protocol to avoid an import
cycle.
"""

from typing import Protocol

from tokenmill.inference.configs import EngineConfig
from tokenmill.inference.requests import Ids
from tokenmill.inference.stage import Stage
from tokenmill.models.transformer import Transformer


class EngineLike(Protocol):
    """A model on its device, with the attributes of ``Engine``."""

    config: EngineConfig
    model: Transformer
    stage: Stage
    seq_len: int
    vocab_size: int
    batch_tokens: int
    cache_tokens: int

    def check_first_step(self) -> None:
        """Turn off the fast paths whose results differ from those of plain mode."""

    def check_prompt(self, name: str, ids: Ids) -> None:
        """Raise InputError if a prompt is empty, too long, or has an id outside the vocabulary."""
