"""The table of optimizers: how each is built, and what a plan needs to know of it. Does not import torch.

AdamW and Muon are listed here. The entry of a class that a recipe names is measured by ``probe``.
"""

from collections.abc import Mapping

from tokenmill.training.optimization.entry import ADAMW_MOMENTS, PROBE_SHAPES, OptimizerEntry
from tokenmill.training.optimization.optimizer_config import OptimizerConfig

__all__ = ["OPTIMIZERS", "check_optimizer", "entry_of"]

OPTIMIZERS: Mapping[str, OptimizerEntry] = {
    "adamw": OptimizerEntry(
        name="AdamW",
        builder="tokenmill.training.optimization.optimizer:AdamW.of_rows",
        state=tuple((shape,) * ADAMW_MOMENTS for shape in PROBE_SHAPES),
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
