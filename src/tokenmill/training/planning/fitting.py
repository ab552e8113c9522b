"""Choice of the sharding and recomputation that a training leaves open, so that it fits its GPUs.

``tokenmill plan`` and the trainer make the same choice: one from the hardware file, one from the GPU itself.
"""

from dataclasses import replace

from tokenmill.training.parallel_config import ParallelConfig, Recompute, ShardingKind
from tokenmill.training.planning.memory import TrainingLayout, memory_of, worst

__all__ = ["fitted"]

MAX_SHARE = 0.93
"""Share of the available memory that a choice may fill; the allocator's fragments need the rest."""
_CHOICES: tuple[tuple[ShardingKind, Recompute], ...] = (
    ("optimizer", "none"),
    ("optimizer", "selective"),
    ("gradients", "none"),
    ("gradients", "selective"),
    ("parameters", "none"),
    ("parameters", "selective"),
    ("optimizer", "full"),
    ("gradients", "full"),
    ("parameters", "full"),
)
"""Cheapest first: selective recomputation repeats no matmul, messages overlap with computing, and full
recomputation adds a third."""


def fitted(layout: TrainingLayout, limit_bytes: float) -> TrainingLayout:
    """A valid layout with the cheapest choice for ``auto`` that fits a GPU, or else with the smallest.

    On CPUs, and if it fits as it is, the layout stays unchanged.
    """
    if not layout.is_gpu or limit_bytes <= 0:
        return layout
    sizes: dict[ParallelConfig, int] = {}
    for parallel in _choices(layout.parallel):
        sizes[parallel] = worst(memory_of(replace(layout, parallel=parallel))).memory.total
        if sizes[parallel] <= MAX_SHARE * limit_bytes:
            break
    return replace(layout, parallel=min(sizes, key=sizes.__getitem__))


def _choices(asked: ParallelConfig) -> list[ParallelConfig]:
    choices = [asked]
    for sharding, recompute in _CHOICES:
        parallel = asked
        if asked.sharding == "auto" and asked.shard_optimizer and sharding != "optimizer":
            parallel = replace(parallel, sharding=sharding)
        if asked.recompute == "auto" and recompute != "none":
            parallel = replace(parallel, recompute=recompute)
        if not (parallel.compile and parallel.recompute == "selective"):
            choices.append(parallel)
    return list(dict.fromkeys(choices))
