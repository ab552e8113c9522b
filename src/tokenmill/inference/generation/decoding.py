"""Prompts, stopping criteria and results of generation. Imports no torch."""

import sys
from collections.abc import Callable, Sequence
from dataclasses import dataclass

__all__ = ["Generated", "Prompt", "StopCondition", "StoppingCriteria"]

StopCondition = Callable[[Sequence[int]], bool]
"""Stop condition on a sequence's generated ids."""


@dataclass(frozen=True, kw_only=True)
class Prompt:
    """Prompt to continue."""

    name: str
    """Name that seeds the sampling; unique."""
    ids: tuple[int, ...]
    """Token ids, at least one."""
    num_shared: int = 0
    """Length of a prefix shared with other prompts; they run together, while the prefix is cached."""

    @property
    def prefix(self) -> tuple[int, ...]:
        """The shared tokens; one token is always the prompt's own."""
        return self.ids[: min(self.num_shared, len(self.ids) - 1)]


@dataclass(frozen=True, kw_only=True)
class Generated:
    """A generated continuation."""

    ids: tuple[int, ...]
    """New token ids, the stopping token not included."""
    finish_reason: str
    """eos_token, stop or length."""


@dataclass(frozen=True, kw_only=True)
class StoppingCriteria:
    """Conditions that end a sequence."""

    max_new_tokens: int
    stop_id: int | None = None
    """Token that ends a sequence."""
    stop_ids: tuple[int, ...] = ()
    """Further ones: chat models end a turn and a document with different tokens."""
    max_positions: int = sys.maxsize
    """Maximum length of a sequence, prompt included."""
    is_over: StopCondition | None = None
    """Stop condition, checked after every token."""
