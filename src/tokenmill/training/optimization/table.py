"""The table of optimizers, which says how each is built and how much state it has.

The trainer builds its optimizer from this table, and plans use it for memory estimates, so it does not import
torch. The built-in optimizers are listed here. The entry of a class that a recipe names is measured by
the module ``probe``, which tries the class out.
"""

import importlib.util
from collections.abc import Mapping

from tokenmill.base.installer import install_hint
from tokenmill.errors import ConfigError
from tokenmill.training.optimization.entry import ADAMW_MOMENTS, PROBE_SHAPES, OptimizerEntry
from tokenmill.training.optimization.optimizer_config import OptimizerConfig

OPTIMIZERS: Mapping[str, OptimizerEntry] = {
    "adamw": OptimizerEntry(
        name="AdamW",
        builder="tokenmill.training.optimization.optimizer:AdamW.of_rows",
        state=tuple((shape,) * ADAMW_MOMENTS for shape in PROBE_SHAPES),
    ),
    "adamw_8bit": OptimizerEntry(
        name="AdamW8bit",
        builder="tokenmill.training.optimization.torch_optimizer:TorchOptimizer",
        state=tuple((shape,) * ADAMW_MOMENTS for shape in PROBE_SHAPES),
        needs_whole=True,  # so that the blocks that share a scale are the same in every layout
        is_custom=True,
        scales_decay=True,
        is_8bit=True,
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
    """Return the ``OptimizerEntry`` for an optimizer config or kind. An entry is returned as it is.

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
    """Check that an optimizer can run, and return a warning for each option that has no effect.

    Raises ConfigError if it cannot run.
    """
    if entry_of(config).is_8bit and importlib.util.find_spec("bitsandbytes") is None:
        raise ConfigError(
            f"{config.kind} needs bitsandbytes, which is not installed",
            where="optimizer.kind",
            fix=f"{install_hint('bitsandbytes')}; or --set jobs.JOB.config.optimizer.kind=adamw",
        )
    return tuple(
        f"optimizer.{name} has no effect on {config.kind}, whose arguments are in optimizer.options; "
        f"tokenmill fields {config.kind} lists them"
        for name in config.unused_options()
    )
