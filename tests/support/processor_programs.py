"""Rank programs for tests of compiled chunks."""

import warnings

from tools.lib import parity_runs

from tokenmill.parallel.collectives import World
from tokenmill.training.parallel_config import ParallelConfig


def losses_of(world: World, parallel: ParallelConfig) -> list[float]:
    """Losses of a few steps."""
    with warnings.catch_warnings():
        warnings.simplefilter("ignore")  # torch's compiler has its own
        return parity_runs.train(world, parity_runs.MODELS["llama untied"], parallel, 1).losses
