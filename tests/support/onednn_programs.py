"""A program for the ranks of a pool that trains with oneDNN on any processor."""

from unittest import mock

import torch
from tools.lib import parity_runs

from tokenmill.models.transformer_config import TransformerConfig
from tokenmill.parallel import onednn
from tokenmill.parallel.collectives import World
from tokenmill.training.parallel_config import ParallelConfig


def train_with_onednn(
    world: World, model: TransformerConfig, parallel: ParallelConfig
) -> tuple[parity_runs.Trace, int]:
    """Train one step in float32, and return its trace and the number of matmuls that oneDNN computed."""
    spy = mock.Mock(wraps=onednn._multiply_transposed)
    with mock.patch.multiple(
        onednn,
        suits_onednn=lambda *_: True,
        _MIN_ROWS=1,
        _MIN_MULTIPLICATIONS=0,
        _CACHE_LIMITS={},
        _multiply_transposed=spy,
    ):
        return parity_runs.train(world, model, parallel, 1, torch.float32), spy.call_count
