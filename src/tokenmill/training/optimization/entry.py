"""An entry of the table of optimizers, and the size of its state. Does not import torch."""

import math
import re
from collections.abc import Mapping
from dataclasses import dataclass

from tokenmill.models.parameter_shapes import is_hidden_matrix
from tokenmill.parallel.parts import Shape

__all__ = ["OptimizerEntry"]

PROBE_SHAPES: tuple[Shape, ...] = ((7,), (7, 11), (13, 7, 11))
"""Parameters of one, two and three dims. Their sizes are primes, which can be recognised in their state."""
ADAMW_MOMENTS = 2
_LARGE_MATRIX = (4096, 4096)
_EMBEDDINGS = r"(^|\.)(embed|positions)\.weight$"
_BYTE_SHARE = 1 / 4 + 1 / 256
"""Size of an 8-bit moment over that of a float32 one: bitsandbytes adds a scale to each block."""


@dataclass(frozen=True, kw_only=True)
class OptimizerEntry:
    """An optimizer."""

    name: str
    builder: str
    """``module:function`` of a rank's rows, the config and all ranks, which returns the optimizer."""
    state: tuple[tuple[Shape, ...], ...]
    """For each of ``PROBE_SHAPES``, the shapes of the tensors that it keeps for such a parameter."""
    hidden_only: bool = False
    """It updates the hidden matrices, and AdamW all other parameters."""
    needs_whole: bool = False
    """It cannot work on a part of a matrix, so each is gathered on one rank for its update."""
    is_custom: bool = False
    """It is a ``torch.optim.Optimizer``."""
    scales_decay: bool = False
    """The class multiplies its weight decay by its learning rate, as AdamW does and Adam does not."""
    has_modes: bool = False
    """The class has ``train()`` and ``eval()``, so that it has a second set of weights."""
    has_ema: bool = False
    """The training keeps a moving average of the weights beside the optimizer's state."""
    is_8bit: bool = False
    """Its moments are bytes. AdamW updates the embeddings, whose rare rows they would make unstable
    (arXiv:2110.02861)."""

    def updates(self, name: str, shape: Shape) -> bool:
        """Return whether it updates a parameter itself."""
        if self.is_8bit:
            return not re.search(_EMBEDDINGS, name)
        return not self.hidden_only or is_hidden_matrix(name, shape)

    def state_values(self, name: str, shape: Shape) -> int:
        """Return the number of values that are kept for a parameter, without master weights."""
        num_copies = self.has_ema + (self.has_modes and self.updates(name, shape))
        return self._own_values(name, shape) + num_copies * math.prod(shape)

    def _own_values(self, name: str, shape: Shape) -> int:
        if not self.updates(name, shape):
            return ADAMW_MOMENTS * math.prod(shape)
        if self.is_8bit:
            return math.ceil(ADAMW_MOMENTS * _BYTE_SHARE * math.prod(shape))
        if len(shape) > 3 or is_expert_stack(name, shape):
            return shape[0] * self._own_values(name, shape[1:])
        sizes = dict(zip(PROBE_SHAPES[len(shape) - 1], shape, strict=True))
        return sum(math.prod(_scaled(size, sizes) for size in each) for each in self.state[len(shape) - 1])

    @property
    def max_moments(self) -> int:
        """Values that are kept for each weight of a large matrix; at least AdamW's if that has a part."""
        own = round(self.state_values("", _LARGE_MATRIX) / math.prod(_LARGE_MATRIX))
        if self.hidden_only and self.has_modes:
            own += 1
        return max(own, ADAMW_MOMENTS if self.hidden_only else 0)


def is_expert_stack(name: str, shape: Shape) -> bool:
    """Return whether a parameter holds a matrix for each expert, each of which is updated by itself."""
    return len(shape) == 3 and name.endswith(("mlp.gate", "mlp.up", "mlp.down"))


def _scaled(size: int, sizes: Mapping[int, int]) -> int:
    """Return a size of a probe's state with the parameter's sizes in place of the probe's primes."""
    primes = [prime for prime in sizes if size % prime == 0]
    return size // math.prod(primes) * math.prod(sizes[prime] for prime in primes)
