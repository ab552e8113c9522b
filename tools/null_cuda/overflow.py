"""A callback that makes one rank run out of memory; it is apart since the ranks import it."""

from dataclasses import dataclass
from pathlib import Path
from typing import Any

import torch

__all__ = ["Overflow"]

_BYTES = 81_500_000_000
"""The stub would give so much, but only out of the reserve of CUDA and NCCL."""


@dataclass(frozen=True, kw_only=True)
class Overflow:
    """Allocates too much on the second GPU, once."""

    mark: str
    """A file that says that it has."""

    def after_step(self, step: Any, state: dict[str, Any]) -> None:
        """As ``Callback.after_step``."""
        if step.number == 2 and torch.cuda.current_device() == 1 and not Path(self.mark).exists():
            Path(self.mark).touch()
            torch.cuda.caching_allocator_alloc(_BYTES)
