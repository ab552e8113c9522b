"""The prompts, stopping criteria and results of ``Engine.generate`` and ``Engine.texts``.

The module does not import torch.
"""

import sys
from collections.abc import Callable, Sequence
from dataclasses import dataclass

StopCondition = Callable[[Sequence[int]], bool]
"""A function of a sequence's generated ids that returns True when the sequence should stop."""


@dataclass(frozen=True, kw_only=True)
class Prompt:
    """Prompt to continue."""

    name: str
    """A unique name for the prompt, which seeds the sampling."""
    ids: tuple[int, ...]
    """Token ids, at least one."""
    num_shared: int = 0
    """Length of a prefix shared with other prompts.

    Prompts with the same prefix are run together, while the prefix is cached.
    """

    @property
    def prefix(self) -> tuple[int, ...]:
        """The tokens shared with other prompts. The last token is never part of the prefix."""
        return self.ids[: min(self.num_shared, len(self.ids) - 1)]


@dataclass(frozen=True, kw_only=True)
class Generated:
    """A generated continuation."""

    ids: tuple[int, ...]
    """New token ids, the stopping token not included."""
    finish_reason: str
    """The reason why generation ended: ``eos_token``, ``stop`` or ``length``."""


@dataclass(frozen=True, kw_only=True)
class StoppingCriteria:
    """Conditions that end a sequence."""

    max_new_tokens: int
    stop_id: int | None = None
    """Token that ends a sequence."""
    stop_ids: tuple[int, ...] = ()
    """Further stop tokens. Chat models end a turn and a document with different tokens."""
    max_positions: int = sys.maxsize
    """Maximum length of a sequence, prompt included."""
    is_over: StopCondition | None = None
    """Stop condition, checked after every token."""
