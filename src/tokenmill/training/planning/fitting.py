"""The rule for how full a GPU may be, and the choice of sharding and recomputation that follows from it.

    usable memory = the GPU's memory, rounded down to whole GiB, minus a reserve
    an automatic choice may fill MAX_SHARE of the usable memory

Plans, the sizing job, the trainer and alignment all use this rule. A plan takes the GPU's memory from the
hardware file, and a job from its real GPU. Both take the reserve from the hardware file.
"""

import bisect
from dataclasses import replace

from tokenmill.training.parallel_config import ParallelConfig, Recompute, ShardingKind
from tokenmill.training.planning.memory import TrainingLayout, memory_of, worst

MAX_SHARE = 0.92
"""Share of the usable GPU memory that an automatic choice may fill. The rest is for fragmentation."""
_RESERVED_BYTES = 4_000_000_000
"""Default reserve for CUDA's context and NCCL's buffers, which are outside torch's allocator."""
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
"""The combinations of sharding and recomputation that ``auto`` tries, fastest first.

Selective recomputation repeats no matmul, and the communication of sharding overlaps with compute. Full
recomputation adds a third to the compute, so it comes last.
"""


def usable_bytes(device_bytes: float, reserved_bytes: float = 0.0) -> int:
    """Return the bytes of a GPU's memory that tensors may take.

    The memory is rounded down to whole GiB, because drivers and data sheets differ by less than that and must
    lead to the same choice. ``reserved_bytes`` comes from a hardware file. 0 means 4 GB, but at most an
    eighth of the memory.

    >>> usable_bytes(85_520_000_000) == usable_bytes(84_929_347_584) == 79 * 2**30 - 4e9
    True
    """
    rounded_bytes = int(device_bytes) // 2**30 * 2**30
    return rounded_bytes - (int(reserved_bytes) or min(_RESERVED_BYTES, rounded_bytes // 8))


def fitted(layout: TrainingLayout, limit_bytes: float) -> TrainingLayout:
    """Resolve ``auto`` in a valid layout to the fastest choice that fits, or else the smallest one.

    ``limit_bytes`` is the result of ``usable_bytes``. The layout is unchanged on CPUs, and if it fits as it
    is.
    """
    if not layout.is_gpu or limit_bytes <= 0:
        return layout
    max_bytes = MAX_SHARE * limit_bytes

    # Try the choices until one fits. The smallest one tried is then that choice, or else the best fallback.
    peak_bytes: dict[ParallelConfig, int] = {}
    for parallel in _choices(layout):
        peak_bytes[parallel] = worst(memory_of(replace(layout, parallel=parallel))).memory.total
        if peak_bytes[parallel] <= max_bytes:
            break
    chosen = replace(layout, parallel=min(peak_bytes, key=peak_bytes.__getitem__))
    has_automatic_recompute = layout.parallel.recompute == "auto" and chosen.parallel.recompute_kind != "none"
    if not has_automatic_recompute:
        return chosen

    # Recomputation was chosen automatically, so apply it to as few blocks as possible.
    candidates = [chosen]
    if chosen.parallel.recompute == "full" and layout.parallel.pp == 1:
        # With the most sharding, many blocks may need no recomputation. This is not tried with a pipeline,
        # which would gather the parameters too often.
        most_sharded = _choices(layout)[-1]
        candidates.append(replace(layout, parallel=most_sharded))
    reduced = (_with_fewest_layers(candidate, max_bytes) for candidate in candidates)
    # A `recompute_layers` of 0 means all layers.
    return min(reduced, key=lambda candidate: candidate.parallel.recompute_layers or layout.model.num_layers)


def _with_fewest_layers(layout: TrainingLayout, max_bytes: float) -> TrainingLayout:
    """Return the layout that recomputes the fewest blocks per stage while fitting into ``max_bytes``.

    Returns ``layout`` itself, which recomputes all blocks, if no smaller number fits.
    """
    chunks = (chunk for rank in range(layout.parallel.pp) for chunk in layout.chunks(rank))
    max_layers = max(chunk.end_layer - chunk.first_layer for chunk in chunks)
    candidates = [
        replace(layout, parallel=replace(layout.parallel, recompute_layers=count))
        for count in range(1, max_layers)
    ]
    # Memory falls as more blocks are recomputed, so a binary search finds the first candidate that fits.
    first_fitting = bisect.bisect_left(
        candidates, True, key=lambda candidate: worst(memory_of(candidate)).memory.total <= max_bytes
    )
    return candidates[first_fitting] if first_fitting < len(candidates) else layout


def _choices(layout: TrainingLayout) -> list[ParallelConfig]:
    """Return the parallel configs that ``auto`` may resolve to, fastest first. Explicit options stay."""
    asked = layout.parallel
    choices = [asked]
    for sharding, recompute in _CHOICES:
        parallel = asked
        if asked.sharding == "auto" and sharding != "optimizer":
            parallel = replace(parallel, sharding=sharding)
        if asked.recompute == "auto" and recompute != "none":
            parallel = replace(parallel, recompute=recompute)
        supports_selective = not (parallel.compile or layout.model.is_whole)
        if parallel.recompute != "selective" or supports_selective:
            choices.append(parallel)
    return list(dict.fromkeys(choices))
