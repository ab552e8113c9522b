"""Unset sharding and recomputation options are chosen to fit in memory. Explicit values are kept."""

from dataclasses import replace

import pytest

from tokenmill.models.presets import preset
from tokenmill.training.parallel_config import ParallelConfig
from tokenmill.training.planning.fitting import fitted
from tokenmill.training.planning.memory import TrainingLayout, memory_of, worst

LIMIT = 81e9


def layout_of(name: str, seq_len: int, **options: object) -> TrainingLayout:
    return TrainingLayout(
        model=preset(name, 128_256),
        parallel=ParallelConfig(**options),
        world_size=64,
        seq_len=seq_len,
        batch_size=128,
        microbatch_size=1,
    )


@pytest.mark.parametrize(
    ("name", "seq_len", "options", "chosen"),
    [
        ("llama-1b", 2048, {}, ("optimizer", "none")),
        ("llama-8b", 8192, {}, ("gradients", "none")),
        ("llama-8b", 8192, {"sharding": "optimizer"}, ("optimizer", "full")),
        ("llama-8b", 8192, {"sharding": "none", "tp": 4}, ("none", "none")),
        ("llama-32b", 2048, {}, ("parameters", "none")),
        ("llama-32b", 4096, {}, ("parameters", "selective")),
        ("llama-32b", 4096, {"compile": True}, ("parameters", "full")),
        ("llama-32b", 8192, {"shard_group_size": 16}, ("parameters", "full")),
    ],
)
def test_auto_chooses_cheapest_sharding_and_recomputation_that_fit_in_memory(
    name: str, seq_len: int, options: dict, chosen: tuple
) -> None:
    layout = fitted(layout_of(name, seq_len, **options), LIMIT)
    assert (layout.sharding, layout.parallel.recompute_kind) == chosen
    assert worst(memory_of(layout)).memory.total <= LIMIT


def test_explicit_or_cpu_layout_is_kept_even_if_it_exceeds_memory() -> None:
    fixed = layout_of("llama-32b", 8192, sharding="gradients", recompute="none")
    assert fitted(fixed, LIMIT) == fixed
    on_cpu = replace(layout_of("llama-32b", 8192), is_gpu=False)
    assert fitted(on_cpu, LIMIT) == on_cpu


def test_auto_chooses_full_sharding_and_recomputation_when_nothing_fits() -> None:
    parallel = fitted(layout_of("llama-32b", 8192), 1e9).parallel
    assert (parallel.sharding, parallel.recompute) == ("parameters", "full")
