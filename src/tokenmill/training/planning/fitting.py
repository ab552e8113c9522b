"""The rule for how full a GPU may be, and the choice of sharding and recomputation that follows from it.

    memory of the GPU ──► whole GiB ──► less the reserve: usable ──► times MAX_SHARE: what a choice fills

Plans, the sizing job, the trainer and alignment all use this rule. A plan takes the memory from the hardware
file, and a job from its GPU; both take the reserved bytes from the file.
"""

import bisect
from dataclasses import replace

from tokenmill.training.parallel_config import ParallelConfig, Recompute, ShardingKind
from tokenmill.training.planning.memory import TrainingLayout, memory_of, worst

__all__ = ["MAX_SHARE", "fitted", "usable_bytes"]

MAX_SHARE = 0.92
"""Share of the usable memory that a choice may fill; the allocator's fragments need the rest."""
_RESERVED_BYTES = 4_000_000_000
"""Allowance for CUDA's context and NCCL's buffers, which torch's allocator does not get."""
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


def usable_bytes(device_bytes: float, reserved_bytes: float = 0.0) -> int:
    """Return the bytes of a GPU that tensors may take.

    The memory counts in whole GiB: drivers and data sheets differ by less, and must lead to the same choice.
    ``reserved_bytes`` is that of a hardware file; 0 means 4 GB, but at most an eighth of the memory.

    >>> usable_bytes(85_520_000_000) == usable_bytes(84_929_347_584) == 79 * 2**30 - 4e9
    True
    """
    whole = int(device_bytes) // 2**30 * 2**30
    return whole - (int(reserved_bytes) or min(_RESERVED_BYTES, whole // 8))


def fitted(layout: TrainingLayout, limit_bytes: float) -> TrainingLayout:
    """Return a valid layout with the cheapest choice for ``auto`` that fits, or else with the smallest.

    ``limit_bytes`` is the result of ``usable_bytes``. On CPUs, and if it fits as it is, the layout stays.
    """
    if not layout.is_gpu or limit_bytes <= 0:
        return layout
    sizes: dict[ParallelConfig, int] = {}
    for parallel in _choices(layout):
        sizes[parallel] = worst(memory_of(replace(layout, parallel=parallel))).memory.total
        if sizes[parallel] <= MAX_SHARE * limit_bytes:
            break
    chosen = replace(layout, parallel=min(sizes, key=sizes.__getitem__))
    is_open = layout.parallel.recompute == "auto" and chosen.parallel.recompute_kind != "none"
    if not is_open:
        return chosen
    options = [chosen]
    if chosen.parallel.recompute == "full" and layout.parallel.pp == 1:
        # The most sharding may spare many blocks a second pass. A pipeline would gather too often.
        options.append(replace(layout, parallel=_choices(layout)[-1]))
    partial = (_with_fewest_layers(each, MAX_SHARE * limit_bytes) for each in options)
    return min(partial, key=lambda each: each.parallel.recompute_layers or layout.model.num_layers)


def _with_fewest_layers(layout: TrainingLayout, max_bytes: float) -> TrainingLayout:
    """Return the layout in which only as many blocks of each stage are recomputed as must be."""
    chunks = (chunk for rank in range(layout.parallel.pp) for chunk in layout.chunks(rank))
    counts = range(1, max(chunk.end_layer - chunk.first_layer for chunk in chunks))
    partial = [replace(layout, parallel=replace(layout.parallel, recompute_layers=count)) for count in counts]
    first = bisect.bisect_left(
        partial, True, key=lambda each: worst(memory_of(each)).memory.total <= max_bytes
    )
    return [*partial, layout][first]


def _choices(layout: TrainingLayout) -> list[ParallelConfig]:
    """Return the options with each choice in place of ``auto``, cheapest first; what is set stays."""
    asked = layout.parallel
    choices = [asked]
    for sharding, recompute in _CHOICES:
        parallel = asked
        if asked.sharding == "auto" and asked.shard_optimizer and sharding != "optimizer":
            parallel = replace(parallel, sharding=sharding)
        if asked.recompute == "auto" and recompute != "none":
            parallel = replace(parallel, recompute=recompute)
        if parallel.recompute != "selective" or not (parallel.compile or layout.model.is_whole):
            choices.append(parallel)
    return list(dict.fromkeys(choices))
