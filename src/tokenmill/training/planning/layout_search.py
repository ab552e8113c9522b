"""Search for parallel layouts that are valid, fit into memory and are fast.

``tokenmill plan`` lists the result of ``propose``, and out-of-memory messages suggest the ``remedies``. The
search narrows down in steps, since simulating a pipeline is slow:

    all layouts ──► divisibility rules ──► sort by a rough speed estimate ──► take the first that fit
                ──► sort by simulated speed ──► the best few
"""

import itertools
import math
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from typing import Literal

from tokenmill.errors import ConfigError
from tokenmill.run_folder.jobs.hardware import Hardware
from tokenmill.training.parallel_config import ParallelConfig, Recompute, ShardingKind, check
from tokenmill.training.planning.memory import StageMemory, TrainingLayout, memory_of, worst
from tokenmill.training.planning.speed import Speed, speed_of
from tokenmill.training.schedules.batch import BatchSchedule
from tokenmill.training.schedules.microbatches import select_efficient_sizes

Pipeline = Literal["1f1b", "afab", "interleaved", "breadth-first"]

_MAX_MICROBATCHES = 512  # per rank and step; the time to simulate a schedule grows with their number
_MIN_LOCAL_POSITIONS = 8192  # context parallelism is proposed only if a rank keeps this many positions
_MICROBATCH_SIZES = (1, 2, 4, 8, 16, 32)
_RECOMPUTES: tuple[Recompute, ...] = ("none", "selective", "full")
_SHARDINGS: tuple[ShardingKind, ...] = ("none", "optimizer", "gradients", "parameters")
_PIPELINES: tuple[tuple[Pipeline, int], ...] = (
    ("1f1b", 1),
    ("interleaved", 2),
    ("interleaved", 4),
    ("breadth-first", 2),
)
_MAX_SIMULATED = 24  # layouts whose pipeline is simulated; the others are ranked by a formula alone


@dataclass(frozen=True, kw_only=True)
class LayoutEstimate:
    """A layout with its estimated memory and speed."""

    division: TrainingLayout
    """The model, the batch size and the parallel layout that were estimated."""
    stages: tuple[StageMemory, ...]
    """Memory of each pipeline rank."""
    speed: Speed

    @property
    def total_bytes(self) -> int:
        """Highest peak memory of any rank."""
        return worst(self.stages).memory.total


def layout_error(division: TrainingLayout) -> ConfigError | None:
    """Return the error for the divisibility rule that a layout violates, or None if it is valid."""
    try:
        _check_mesh(division)
        batches = BatchSchedule.parse(division.batch_size, seq_len=division.seq_len)
        batches.check_division(microbatch_size=division.microbatch_size)
        assert division.schedule.num_ranks == division.parallel.pp  # building the schedule checks it
    except ConfigError as error:
        return error
    return None


def _check_mesh(layout: TrainingLayout) -> int:
    """Check the rules that do not depend on microbatches, and return rank 0's bytes of model state."""
    check(layout.parallel, layout.model, seq_len=layout.seq_len, num_microbatches=[])
    return layout.states(0).total


def estimate_layout(division: TrainingLayout, hardware: Hardware) -> LayoutEstimate:
    """Estimate the memory and speed of a layout. Raises ConfigError if it is invalid."""
    return LayoutEstimate(division=division, stages=memory_of(division), speed=speed_of(division, hardware))


def propose(
    asked: TrainingLayout, hardware: Hardware, most_bytes: float, *, number: int = 5
) -> list[LayoutEstimate]:
    """Return the fastest layouts of the same world size that fit into memory.

    Tensor parallelism stays within a node and implies sequence parallelism. Context parallelism is tried for
    long sequences, or as requested. Sharded gradients and parameters are tried without a pipeline, over
    all data parallel ranks and within a node. If the hardware's speed is unknown, the smallest bubble comes
    first, then the simplest layout.

    Args:
        asked: the requested layout; the proposals share its model, world size and batch size.
        hardware: the target hardware.
        most_bytes: memory limit per rank.
        number: maximum number of proposals.
    """
    # Rank all candidates by a speed estimate that needs no simulation of the pipeline.
    ranked = []
    for layout in candidates(asked, hardware, most_bytes):
        speed = speed_of(layout, hardware, simulated=False)
        ranked.append((_slowness(layout, speed), _complexity(layout), layout))
    ranked.sort(key=lambda entry: entry[:2])  # layouts themselves cannot be compared

    # Simulate the best ones that fit, and rank them again.
    fitting: list[LayoutEstimate] = []
    for _, _, layout in ranked:
        if worst(memory_of(layout)).memory.total <= most_bytes:
            fitting.append(estimate_layout(layout, hardware))
        if len(fitting) >= _MAX_SIMULATED:
            break
    fitting.sort(
        key=lambda estimate: (_slowness(estimate.division, estimate.speed), _complexity(estimate.division))
    )
    return _best_per_mesh(fitting)[:number]


def _slowness(layout: TrainingLayout, speed: Speed) -> float:
    """Return a sort key that puts faster layouts first.

    If speed is unknown, it is the share of time that is lost to the bubble and to padding.
    """
    if speed.tokens_per_second is None:
        return speed.bubble + (1 - speed.bubble) * layout.padding_share
    return -speed.tokens_per_second


def _complexity(layout: TrainingLayout) -> tuple[float, ...]:
    """Return the key that puts the simpler one of two equally fast layouts first."""
    parallel = layout.parallel
    axes = math.log2(parallel.pp) + math.log2(parallel.tp) + math.log2(parallel.cp) + math.log2(parallel.ep)
    return (
        axes,
        parallel.chunks_per_rank,
        _SHARDINGS.index(layout.sharding),
        _RECOMPUTES.index(parallel.recompute_kind),
        -layout.microbatch_size,
    )


def _best_per_mesh(estimates: Sequence[LayoutEstimate]) -> list[LayoutEstimate]:
    """Keep the first layout of each mesh, so that the proposals differ in more than details."""
    best: dict[tuple[int, ...], LayoutEstimate] = {}
    for estimate in estimates:
        parallel = estimate.division.parallel
        best.setdefault((parallel.tp, parallel.pp, parallel.cp, parallel.ep), estimate)
    return list(best.values())


def candidates(asked: TrainingLayout, hardware: Hardware, most_bytes: float) -> Iterator[TrainingLayout]:
    """Yield the valid layouts whose model states alone fit into memory. See ``propose`` for the arguments."""
    usual_sizes = (size for size in _MICROBATCH_SIZES if size <= asked.batch_size)
    microbatch_sizes = sorted({*usual_sizes, asked.microbatch_size})
    for parallel in _meshes(asked, hardware):
        pipelines = _PIPELINES if parallel.pp > 1 else _PIPELINES[:1]  # one stage needs only one schedule
        for pipeline, chunks_per_rank in pipelines:
            pipelined = replace(parallel, pipeline=pipeline, chunks_per_rank=chunks_per_rank)
            layout = replace(asked, parallel=pipelined, microbatch_size=1)
            try:
                state_bytes = _check_mesh(layout)
            except ConfigError:
                continue
            if state_bytes <= most_bytes:
                yield from _variants(layout, microbatch_sizes)


def _variants(layout: TrainingLayout, sizes: Sequence[int]) -> Iterator[TrainingLayout]:
    """Yield the layout with every efficient microbatch size and every recomputation mode."""
    parallel = layout.parallel
    recomputes = ("none", "full") if parallel.compile or layout.model.is_whole else _RECOMPUTES
    for size in select_efficient_sizes(parallel, [layout.batch_size], sizes, dp=layout.mesh.dp):
        sized = replace(layout, microbatch_size=size)
        # The layout that is chosen for a budget enters the identity of jobs, and has never had padding.
        if sized.num_microbatches > _MAX_MICROBATCHES or (layout.is_budgeted and sized.padding_share):
            continue
        for recompute in recomputes:
            yield replace(sized, parallel=replace(parallel, recompute=recompute, recompute_layers=0))


def _meshes(asked: TrainingLayout, hardware: Hardware) -> Iterator[ParallelConfig]:
    """Yield a parallel config for each combination of tp, pp, cp, ep and sharding that is worth trying."""
    world_size = asked.world_size
    model = asked.model
    node_size = min(world_size, max(hardware.devices_per_node, asked.parallel.tp))
    tp_sizes = [size for size in _divisors(world_size) if size <= node_size]
    pp_sizes = [size for size in _divisors(world_size) if size <= model.num_layers]
    long_context_sizes = [
        size for size in _divisors(world_size) if asked.seq_len // size >= _MIN_LOCAL_POSITIONS
    ]
    cp_sizes = dict.fromkeys([1, *long_context_sizes, asked.parallel.cp])
    ep_sizes = _divisors(model.experts.num_experts) if model.experts else [1]
    for tp, pp, cp, ep in itertools.product(tp_sizes, pp_sizes, cp_sizes, ep_sizes):
        num_data_ranks, remainder = divmod(world_size, tp * pp)  # dp · cp
        if remainder or num_data_ranks % cp or num_data_ranks % ep:
            continue
        parallel = replace(asked.parallel, tp=tp, pp=pp, cp=cp, ep=ep, sequence_parallel=tp > 1)
        other_shardings = _shardings(parallel, num_data_ranks, max(1, node_size // tp))
        yield from dict.fromkeys([parallel, *other_shardings])


def _shardings(parallel: ParallelConfig, num_data_ranks: int, num_in_node: int) -> Iterator[ParallelConfig]:
    """Yield other shardings over ``num_data_ranks`` ranks, of which ``num_in_node`` share a node."""
    if parallel.sharding_kind in ("gradients", "parameters"):
        yield replace(parallel, sharding="optimizer", shard_group_size=0)
    if parallel.sharding_kind == "none" or parallel.pp > 1 or num_data_ranks == 1:
        return
    group_sizes = (0, num_in_node) if 1 < num_in_node < num_data_ranks else (0,)  # 0 shards over all ranks
    for size in group_sizes:
        for kind in _SHARDINGS[2:]:  # gradients and parameters
            yield replace(parallel, sharding=kind, shard_group_size=size)


def _divisors(number: int) -> list[int]:
    return [size for size in range(1, number + 1) if number % size == 0]


@dataclass(frozen=True, kw_only=True)
class LayoutChange:
    """A single change that makes a layout fit into memory."""

    text: str
    """The change as config overrides."""
    judged: LayoutEstimate
    """The changed layout, with its estimated memory and speed."""


def remedies(asked: TrainingLayout, hardware: Hardware, most_bytes: float) -> list[LayoutChange]:
    """Return the single changes that make a layout fit into memory, fastest first."""
    parallel = asked.parallel
    size = asked.microbatch_size
    candidate_by_overrides: dict[str, TrainingLayout] = {}

    def add_candidate(text: str, *, microbatch_size: int = size, **values: object) -> None:
        """Add the layout with these parallel options changed. ``text`` has the matching overrides."""
        if "recompute" in values and parallel.recompute_layers:
            values["recompute_layers"] = 0
            text += ", parallel.recompute_layers=0"
        changed = replace(parallel, **values)  # type: ignore[arg-type]  # each value is of its field's type
        candidate_by_overrides[text] = replace(asked, microbatch_size=microbatch_size, parallel=changed)

    # Fewer saved activations: recomputation, smaller microbatches, or both.
    for kind in _RECOMPUTES:
        add_candidate(f"parallel.recompute={kind}", recompute=kind)
    for smaller in (size // 2, 1):
        if smaller:
            add_candidate(f"microbatch_size={smaller}", microbatch_size=smaller)
            add_candidate(
                f"microbatch_size={smaller}, parallel.recompute=full",
                microbatch_size=smaller,
                recompute="full",
            )

    # More sharding of the model states.
    stronger_shardings = _SHARDINGS[_SHARDINGS.index(parallel.sharding_kind) + 1 :]
    for sharding in stronger_shardings:
        add_candidate(f"parallel.sharding={sharding}", sharding=sharding)
    add_candidate("parallel.shard_group_size=0", shard_group_size=0)

    # Twice the ranks along one axis.
    add_candidate(f"parallel.tp={2 * parallel.tp}", tp=2 * parallel.tp, sequence_parallel=True)
    add_candidate(f"parallel.pp={2 * parallel.pp}", pp=2 * parallel.pp)
    add_candidate(f"parallel.cp={2 * parallel.cp}", cp=2 * parallel.cp)

    changes = []
    for text, layout in candidate_by_overrides.items():
        if layout == asked or layout_error(layout) is not None:
            continue
        estimate = estimate_layout(layout, hardware)
        if estimate.total_bytes <= most_bytes:
            changes.append(LayoutChange(text=text, judged=estimate))
    return sorted(changes, key=lambda remedy: _slowness(remedy.judged.division, remedy.judged.speed))
