"""The table of optimizers: how each is built, and what a plan needs to know of it. Does not import torch.

AdamW and Muon are listed here. The entry of a class that a recipe names is measured by ``probe``.
"""

import math
from collections.abc import Mapping
from dataclasses import dataclass

from tokenmill.models.parameter_shapes import is_hidden_matrix
from tokenmill.parallel.parts import Shape
from tokenmill.training.optimization.optimizer_config import OptimizerConfig

__all__ = ["OPTIMIZERS", "OptimizerEntry", "check_optimizer", "entry_of"]

PROBE_SHAPES: tuple[Shape, ...] = ((7,), (7, 11), (13, 7, 11))
"""Parameters of one, two and three dims. Their sizes are primes, which can be recognised in their state."""
_LARGE_MATRIX = (4096, 4096)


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

    def updates(self, name: str, shape: Shape) -> bool:
        """Return whether it updates a parameter itself."""
        return not self.hidden_only or is_hidden_matrix(name, shape)

    def state_values(self, name: str, shape: Shape, *, is_expert: bool = False) -> int:
        """Return the number of values that are kept for a parameter, without master weights."""
        if not self.updates(name, shape):
            return OPTIMIZERS["adamw"].state_values(name, shape)
        if len(shape) > 3 or (is_expert and len(shape) == 3):
            return shape[0] * self.state_values(name, shape[1:])
        sizes = dict(zip(PROBE_SHAPES[len(shape) - 1], shape, strict=True))
        return sum(math.prod(_scaled(size, sizes) for size in each) for each in self.state[len(shape) - 1])

    @property
    def max_moments(self) -> int:
        """Values that are kept for each weight of a large matrix; at least AdamW's if that has a part."""
        own = round(self.state_values("", _LARGE_MATRIX) / math.prod(_LARGE_MATRIX))
        return max(own, 2 if self.hidden_only else 0)


def _scaled(size: int, sizes: Mapping[int, int]) -> int:
    """Return a size of a probe's state with the parameter's sizes in place of the probe's primes."""
    primes = [prime for prime in sizes if size % prime == 0]
    return size // math.prod(primes) * math.prod(sizes[prime] for prime in primes)


OPTIMIZERS: Mapping[str, OptimizerEntry] = {
    "adamw": OptimizerEntry(
        name="AdamW",
        builder="tokenmill.training.optimization.optimizer:AdamW.of_rows",
        state=tuple((shape, shape) for shape in PROBE_SHAPES),
    ),
    "muon": OptimizerEntry(
        name="Muon",
        builder="tokenmill.training.optimization.muon:Muon",
        state=tuple((shape,) for shape in PROBE_SHAPES),
        hidden_only=True,
        needs_whole=True,
    ),
}


def entry_of(optimizer: OptimizerConfig | OptimizerEntry | str) -> OptimizerEntry:
    """Return the entry of a config or of a kind.

    Raises:
        ConfigError: a custom class is missing, fails, or could not be sharded or resumed.
    """
    if isinstance(optimizer, OptimizerEntry):
        return optimizer
    kind = optimizer if isinstance(optimizer, str) else optimizer.kind
    if kind in OPTIMIZERS:
        return OPTIMIZERS[kind]
    from tokenmill.training.optimization.probe import probe_optimizer  # deferred: it imports torch

    return probe_optimizer(OptimizerConfig(kind=kind) if isinstance(optimizer, str) else optimizer)


def check_optimizer(config: OptimizerConfig) -> tuple[str, ...]:
    """Raise what ``entry_of`` raises, and return a warning for each option that has no effect."""
    entry_of(config)
    return tuple(
        f"optimizer.{name} has no effect on {config.kind}, whose arguments are in optimizer.options; "
        f"tokenmill fields {config.kind} lists them"
        for name in config.unused_options()
    )
