"""Describe an optimizer: how it is built, which parameters it updates, and the size of its state.

``table`` holds an ``OptimizerEntry`` for each optimizer, and the memory estimates of plans read it, so this
module does not import torch. The state is described by the shapes that the optimizer keeps for three small
probe parameters, and is scaled from those to any real parameter.
"""

import math
import re
from collections.abc import Mapping
from dataclasses import dataclass

from tokenmill.models.parameter_shapes import is_hidden_matrix
from tokenmill.parallel.parts import Shape

PROBE_SHAPES: tuple[Shape, ...] = ((7,), (7, 11), (13, 7, 11))
"""Shapes of probe parameters with one, two and three dims.

Their sizes are primes, so that each dim can be recognised in the shapes of the optimizer's state.
"""
ADAMW_MOMENTS = 2
_LARGE_MATRIX = (4096, 4096)
_EMBEDDINGS = r"(^|\.)(embed|positions)\.weight$"
_BYTE_SHARE = 1 / 4 + 1 / 256
"""Size of an 8-bit moment relative to a float32 one, including bitsandbytes's scale for each block."""


@dataclass(frozen=True, kw_only=True)
class OptimizerEntry:
    """The properties of one optimizer that the trainer and the memory estimates need."""

    name: str
    builder: str
    """``module:function`` that builds the optimizer from a rank's parameter rows, the config and all ranks.
    """
    state: tuple[tuple[Shape, ...], ...]
    """Shapes of the optimizer's state tensors for a small parameter with one, two and three dims.

    These parameters have the shapes ``PROBE_SHAPES``.
    """
    hidden_only: bool = False
    """Whether the optimizer updates only the hidden matrices, leaving all other parameters to AdamW."""
    needs_whole: bool = False
    """Whether the optimizer needs unsharded matrices, so that each is gathered on one rank for its update."""
    is_custom: bool = False
    """Whether a ``torch.optim.Optimizer`` class does the update.

    That holds for a class that the recipe names, and for ``adamw_8bit``.
    """
    scales_decay: bool = False
    """Whether the class multiplies its weight decay by the learning rate, as AdamW does and Adam does not."""
    has_modes: bool = False
    """Whether the class has ``train()`` and ``eval()``, and so a second set of weights."""
    has_ema: bool = False
    """Whether the run keeps a moving average of the weights in addition to the optimizer's state."""
    is_8bit: bool = False
    """Whether the optimizer stores its moments in 8 bits.

    AdamW then updates the embeddings, whose rarely used rows 8-bit moments would make unstable
    (arXiv:2110.02861).
    """

    def updates(self, name: str, shape: Shape) -> bool:
        """Return whether this optimizer updates a parameter itself, and does not leave it to AdamW."""
        if self.is_8bit:
            return not re.search(_EMBEDDINGS, name)
        return not self.hidden_only or is_hidden_matrix(name, shape)

    def state_values(self, name: str, shape: Shape) -> int:
        """Return the number of optimizer state values for a parameter, not counting master weights."""
        num_copies = 1 if self.has_ema else 0
        if self.has_modes and self.updates(name, shape):
            num_copies += 1
        return self._own_values(name, shape) + num_copies * math.prod(shape)

    def _own_values(self, name: str, shape: Shape) -> int:
        """Return the number of values in a parameter's moments and other per-parameter state.

        Copies of the weights are not counted.
        """
        if not self.updates(name, shape):
            return ADAMW_MOMENTS * math.prod(shape)
        if self.is_8bit:
            return math.ceil(ADAMW_MOMENTS * _BYTE_SHARE * math.prod(shape))
        if len(shape) > 3 or is_expert_stack(name, shape):
            return shape[0] * self._own_values(name, shape[1:])
        # Take the state of the probe with as many dims, and replace the probe's sizes by the real ones.
        real_size_by_prime = dict(zip(PROBE_SHAPES[len(shape) - 1], shape, strict=True))
        return sum(
            math.prod(_scaled(size, real_size_by_prime) for size in state_shape)
            for state_shape in self.state[len(shape) - 1]
        )

    @property
    def max_moments(self) -> int:
        """Number of optimizer state values per weight, for estimates of memory and checkpoint size.

        It is that of a large matrix, but at least AdamW's if AdamW updates the other weights.
        """
        per_weight = round(self.state_values("", _LARGE_MATRIX) / math.prod(_LARGE_MATRIX))
        if self.hidden_only and self.has_modes:
            per_weight += 1
        return max(per_weight, ADAMW_MOMENTS if self.hidden_only else 0)


def is_expert_stack(name: str, shape: Shape) -> bool:
    """Return whether a parameter stacks one matrix per expert, each of which is updated separately."""
    return len(shape) == 3 and name.endswith(("mlp.gate", "mlp.up", "mlp.down", ".lora_a", ".lora_b"))


def _scaled(size: int, real_size_by_prime: Mapping[int, int]) -> int:
    """Scale a dim of a probe's state to a real parameter, replacing each prime factor by the real size."""
    primes = [prime for prime in real_size_by_prime if size % prime == 0]
    return size // math.prod(primes) * math.prod(real_size_by_prime[prime] for prime in primes)
