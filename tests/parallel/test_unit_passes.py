"""Sharded model states: few FSDP units are gathered at a time, and readers get the current weights."""

import pytest
import torch
from sharding_programs import FSDP, collectives_of_a_step, gathered_weights, short_training
from tools.lib.ranks import pool, succeeded

from tokenmill.errors import ConfigError
from tokenmill.training.parallel_config import ParallelConfig

MICROBATCH = [
    ("gather", []),  # the embedding
    ("gather", ["embed"]),  # from here on, the unit after the one that is in use
    ("gather", ["layers.0"]),
    ("gather", ["layers.1"]),
    ("gather", ["layers.2"]),
    ("gather", ["layers.2"]),  # the backward pass: the last block has stayed, and the head is done
    ("reduce", ["layers.2"]),
    ("gather", ["layers.1"]),
    ("reduce", ["layers.1"]),
    ("reduce", ["layers.0"]),
    ("reduce", []),
    ("reduce", []),
]


@pytest.mark.parametrize("recompute", ["none", "full"])
def test_fsdp_unit_is_prefetched_used_and_freed_in_every_microbatch(recompute: str) -> None:
    for events, left in succeeded(pool(2).run(collectives_of_a_step, recompute)):
        assert events == 2 * MICROBATCH
        assert left == []


def test_gathered_full_weights_are_current_and_stay_valid_in_every_sharding_mode() -> None:
    want, *_ = succeeded(pool(2).run(gathered_weights, ParallelConfig(sharding="none")))[0]
    for sharding in ("optimizer", "gradients", "parameters"):
        for at_once, in_turn, is_absent, is_freed in succeeded(
            pool(2).run(gathered_weights, ParallelConfig(sharding=sharding))
        ):
            torch.testing.assert_close(at_once, want, rtol=0, atol=1e-12)
            torch.testing.assert_close(in_turn, want, rtol=0, atol=1e-12)
            assert is_absent == (sharding == "parameters")
            assert is_freed


@pytest.mark.slow
def test_bfloat16_training_is_bitwise_unchanged_by_overlap_or_parameter_sharding() -> None:
    def run(parallel: ParallelConfig, *, overlap: bool) -> tuple[list[float], dict[str, torch.Tensor]]:
        return succeeded(pool(2).run(short_training, parallel, overlap))[1]

    for sharding in ("optimizer", "gradients"):
        at_once, later = (run(ParallelConfig(sharding=sharding), overlap=each) for each in (False, True))
        assert later[0] == at_once[0]
        torch.testing.assert_close(later[1], at_once[1], rtol=0, atol=0)
    losses, held = run(FSDP, overlap=False)
    assert losses == at_once[0]
    assert held["model.embed.weight"].dtype == torch.bfloat16
    masters = [name for name in held if name.startswith("optimizer.master.")]
    assert masters
    assert all(torch.equal(held[name], at_once[1][name]) for name in masters)


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"sharding": "optimizer", "shard_group_size": 2}, "invalid size"),
        ({"sharding": "none", "shard_group_size": 2}, "invalid size"),
        ({"sharding": "parameters", "shard_group_size": -2}, "invalid size"),
        ({"sharding": "parameters", "shard_group_size": 8, "tp": 2}, "a divisor of dp × cp = 4"),
    ],
)
def test_invalid_parallel_config_raises_config_error(options: dict, message: str) -> None:
    with pytest.raises(ConfigError, match=message):
        ParallelConfig(**options).mesh(8)
