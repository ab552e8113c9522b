"""Estimate the peak memory of a rank during a training step, by category.

Plans, the layout search and the automatic choice of options all call ``memory_of``. A rank holds:

    between steps      model states: parameters, gradients, optimizer (``model_states``)
    during the passes  plus, at the peak of the pipeline schedule: activations of in-flight microbatches,
                       loss, recomputed activations, temporary gradients, communication buffers, units
    after the passes   plus the temporaries and buffers of the parameter update

A *chunk* is a run of consecutive layers on one pipeline rank. A *unit* is a group of parameters, such as one
block, that ZeRO gathers and reduces together. The pipeline rank with the highest peak decides whether a
layout fits.
"""

import functools
import math
from collections import Counter
from collections.abc import Iterable, Sequence
from dataclasses import asdict, dataclass, fields, replace

from tokenmill.models.dtypes import Dtype, bytes_of, dtype_name
from tokenmill.models.layers.sizes import LocalMicrobatch
from tokenmill.models.transformer_config import TransformerConfig
from tokenmill.parallel.mesh import Mesh
from tokenmill.parallel.parts import Chunk, has_own_bucket
from tokenmill.parallel.schedule import FORWARD, PipelineSchedule, make, stage_chunks, stages_of
from tokenmill.training.custom.interfaces import NO_COPIES, LossCopies
from tokenmill.training.optimization.entry import OptimizerEntry
from tokenmill.training.optimization.table import entry_of
from tokenmill.training.parallel_config import ParallelConfig, ShardingKind
from tokenmill.training.planning.activations import (
    PEAK_EXPERT_LOAD,
    HeadBytes,
    block_bytes,
    expert_rows,
    head_bytes,
    mtp_bytes,
    table_bytes,
    working_bytes,
)
from tokenmill.training.planning.model_states import (
    ModelStates,
    StateOptions,
    UnitBytes,
    class_update_bytes,
    count_expert_states,
    count_states,
    muon_update_bytes,
    unit_bytes,
)
from tokenmill.training.schedules.microbatches import count_passes, padding_share

MAX_TAPE_SHARE = 0.75
"""Share of the host's free memory that the tensors recorded by the first-step check may take.

The check's sketches need some of the rest.
"""


@dataclass(frozen=True, kw_only=True)
class TrainingLayout:
    """A model, a batch size and a parallel layout, which together determine memory and speed."""

    model: TransformerConfig
    parallel: ParallelConfig
    world_size: int
    seq_len: int
    batch_size: int
    """Sequences per step, over all ranks."""
    microbatch_size: int
    """Sequences per forward pass of a rank."""
    dtype: Dtype = "bfloat16"
    """Dtype of parameters and activations."""
    is_gpu: bool = True
    """Whether each rank has a GPU."""
    is_fused: bool = True
    """Whether Triton's kernels may run, which save fewer activations. They need a GPU, and no float64."""
    is_plain: bool = False
    """Plain mode: no fused kernels, no gradients that matmuls accumulate, and no overlap."""
    optimizer: OptimizerEntry | str = "adamw"
    """The optimizer's entry in the table of optimizers, or its kind."""
    loss_copies: LossCopies = NO_COPIES
    """The tensors that custom losses keep for the backward pass."""
    is_budgeted: bool = False
    """Whether this estimate is used to choose a model for a compute budget.

    Such an estimate assumes none of the savings that only a simulated GPU has shown. Its result enters the
    identity of jobs, so it must never change.
    """

    @property
    def has_gpu_savings(self) -> bool:
        """Whether the estimate assumes fused gradients, overlapped communication and the faster attention."""
        return self.is_gpu and not self.is_budgeted and not self.is_plain

    @functools.cached_property
    def mesh(self) -> Mesh:
        """The mesh of ranks. Raises ConfigError if the parallel sizes do not divide the number of ranks."""
        return self.parallel.mesh(self.world_size)

    @property
    def num_microbatches(self) -> int:
        """Microbatches per rank and step, including padding."""
        return count_passes(self.parallel, self.batch_size, self.microbatch_size, dp=self.mesh.dp)

    @property
    def padding_share(self) -> float:
        """The share of all ranks' microbatches that are padding."""
        return padding_share(self.parallel, self.batch_size, self.microbatch_size, dp=self.mesh.dp)

    @functools.cached_property
    def load(self) -> LocalMicrobatch:
        """A microbatch as one rank sees it."""
        has_kernels = self.is_fused and self.is_gpu and not self.is_plain
        return LocalMicrobatch(
            mesh=self.mesh,
            batch=self.microbatch_size,
            seq_len=self.seq_len,
            dtype=self.dtype,
            sequence_parallel=self.parallel.sequence_parallel,
            context_order=self.parallel.context_order,
            is_fused=has_kernels and dtype_name(self.dtype) != "float64",
            is_gpu=self.is_gpu,
        )

    @property
    def schedule(self) -> PipelineSchedule:
        """The pipeline schedule. Raises ConfigError if none exists for these sizes."""
        parallel = self.parallel
        return cached_schedule(
            parallel.pipeline, parallel.pp, self.num_microbatches, parallel.chunks_per_rank
        )

    def chunks(self, rank: int) -> tuple[Chunk, ...]:
        """Return the chunks of layers of a pipeline rank."""
        stages = stages_of(rank, self.parallel.pp, self.parallel.chunks_per_rank)
        return tuple(self._all_chunks[stage] for stage in stages)

    def check_bytes(self, rank: int, *, learns: bool = True) -> int:
        """Return the free host memory that a pipeline rank's first-step check needs at full length."""
        num_parts = self.parallel.cp * (self.parallel.tp if self.parallel.sequence_parallel else 1)
        num_values = self.microbatch_size * self.seq_len // num_parts * self.model.hidden_size
        num_layers = sum(chunk.end_layer - chunk.first_layer for chunk in self.chunks(rank))
        # One tensor per block and two for the ends of the model, and as many gradients if it learns.
        num_tensors = (2 + num_layers) * (2 if learns else 1)
        if learns and rank == self.parallel.pp - 1:  # an MTP block's output, and two gradients
            num_tensors += 3 * self.model.num_mtp_layers
        return math.ceil(num_tensors * num_values * bytes_of(self.dtype) / MAX_TAPE_SHARE)

    @property
    def sharding(self) -> ShardingKind:
        """The sharding in effect."""
        return self.parallel.sharding_on(self.mesh)

    def units(self, chunk: Chunk, *, learns: bool = True) -> UnitBytes:
        """Return the bytes that sharding adds to a chunk's passes. ``learns`` is False for a frozen model."""
        gpus = self.parallel.shard_size(self.mesh) if self.has_gpu_savings else 0
        return unit_bytes(
            self.model, chunk, self.mesh, self.dtype, sharding=self.sharding, learns=learns, num_gpus=gpus
        )

    def fused_loss_bytes(self) -> HeadBytes:
        """Return the bytes of the last norm and the fused cross-entropy."""
        local_weight_shape = (-(-self.model.vocab_size // self.mesh.tp), self.model.hidden_size)
        is_direct = self.has_gpu_savings and has_own_bucket(
            local_weight_shape, self.parallel.shard_size(self.mesh)
        )
        head = head_bytes(self.model, self.load, is_direct=is_direct)
        # With sharded gradients, the output layer's bucket is allocated in its backward pass.
        if is_direct and self.sharding in ("gradients", "parameters"):
            return replace(head, backward=head.backward + math.prod(local_weight_shape) * self.load.exact)
        return head

    def mtp_bytes(self) -> HeadBytes:
        """Return the bytes of the MTP layers and their losses, which are 0 without MTP."""
        return mtp_bytes(self.model, self.load, self.parallel.mtp_recompute, self.fused_loss_bytes())

    def states(self, rank: int) -> ModelStates:
        """Return the bytes of the model states of a pipeline rank."""
        return self.count_states(self.chunks(rank), self.sharding)

    def count_states(self, chunks: Iterable[Chunk], sharding: ShardingKind) -> ModelStates:
        """Return the bytes of the model states of some chunks under the given sharding."""
        options = self._state_options(sharding)
        parts = (count_states(self.model, chunk, self.mesh, options) for chunk in chunks)
        return sum(parts, ModelStates(parameters=0, gradients=0, optimizer=0))

    def count_expert_states(self, chunks: Iterable[Chunk], sharding: ShardingKind) -> ModelStates:
        """Return the part of ``count_states`` that belongs to experts under expert parallelism."""
        options = self._state_options(sharding)
        parts = (count_expert_states(self.model, chunk, self.mesh, options) for chunk in chunks)
        return sum(parts, ModelStates(parameters=0, gradients=0, optimizer=0))

    def _state_options(self, sharding: ShardingKind) -> StateOptions:
        group_size = self.parallel.shard_group_size
        return StateOptions(
            dtype=self.dtype, sharding=sharding, group_size=group_size, optimizer=self.optimizer
        )

    def update_bytes(self, rank: int) -> int:
        """Return the bytes of the optimizer's temporaries on a pipeline rank, which are 0 for AdamW."""
        entry = entry_of(self.optimizer)
        chunks = self.chunks(rank)
        if entry.is_custom:
            options = self._state_options(self.sharding)
            return max(class_update_bytes(self.model, chunk, self.mesh, options, entry) for chunk in chunks)
        if entry.needs_whole:
            return max(muon_update_bytes(self.model, chunk, self.mesh, self.dtype) for chunk in chunks)
        return 0

    @functools.cached_property
    def _all_chunks(self) -> tuple[Chunk, ...]:
        parallel = self.parallel
        num_stages = parallel.pp * parallel.chunks_per_rank
        return stage_chunks(self.model.num_layers, num_stages, parallel.embedding_cost, parallel.head_cost)


@functools.lru_cache(maxsize=1024)
def cached_schedule(name: str, num_ranks: int, num_microbatches: int, num_chunks: int) -> PipelineSchedule:
    """Return ``schedule.make``, cached because many layouts share a schedule."""
    return make(name, num_ranks=num_ranks, num_microbatches=num_microbatches, num_chunks=num_chunks)


@dataclass(frozen=True, kw_only=True)
class Memory:
    """Bytes of a rank at its peak, by category."""

    parameters: int
    gradients: int
    """Accumulated over microbatches, in at least float32."""
    optimizer: int
    """The optimizer's moments and the master weights."""
    activations: int
    """Activations that are saved for backward passes."""
    loss: int
    """Logits, the output layer's gradients before accumulation, and the activations of MTP layers."""
    recomputed: int
    """Recomputed activations of one block."""
    working: int
    """Temporary gradients in a block, or temporaries of the parameter update."""
    messages: int
    """Communication buffers."""
    units: int = 0
    """Gathered parameters, and whole gradients before they are reduced."""

    @property
    def total(self) -> int:
        """Sum of all categories."""
        return sum(asdict(self).values())


@dataclass(frozen=True, kw_only=True)
class StageMemory:
    """Peak memory of one pipeline rank."""

    rank: int
    layers: str
    """The rank's layer ranges, as text for display."""
    peak_microbatches: float
    """Maximum number of in-flight microbatches, averaged over its chunks."""
    memory: Memory


def memory_of(division: TrainingLayout) -> tuple[StageMemory, ...]:
    """Return the peak memory of each pipeline rank, for the fullest rank of its stage.

    Raises:
        ConfigError: the model cannot be sharded this way.
    """
    return tuple(_stage(division, rank) for rank in range(division.parallel.pp))


def chunk_activations(division: TrainingLayout, chunk: Chunk) -> int:
    """Return the bytes that one microbatch saves in a chunk for its backward pass."""
    sizes = _chunk_bytes(division, chunk)
    return sizes.kept + sizes.head.kept


def worst(stages: Sequence[StageMemory]) -> StageMemory:
    """Return the memory of the pipeline rank with the highest peak."""
    return max(stages, key=lambda stage: stage.memory.total)


@dataclass(frozen=True, kw_only=True)
class _ChunkBytes:
    """Bytes of one microbatch in a chunk. ``head`` is zero except in the model's last chunk."""

    kept: int
    recomputed: int
    working: int
    head: HeadBytes
    units: UnitBytes


def _stage(layout: TrainingLayout, rank: int) -> StageMemory:
    """Return a pipeline rank's peak over all steps of its schedule and the optimizer update."""
    chunks = layout.chunks(rank)
    chunk_sizes = [_chunk_bytes(layout, chunk) for chunk in chunks]
    model_states = vars(layout.states(rank))

    # The possible peaks during the forward and backward passes.
    peaks = [
        peak
        for in_flight, kind, chunk_index in schedule_states(layout.schedule, rank)
        for peak in _transient_bytes(layout, chunk_sizes, in_flight, kind, chunk_index)
    ]

    # The peak during the optimizer update, with its temporaries and the buffer of its all-gather.
    all_gather_bytes = model_states["parameters"] // (layout.mesh.dp * layout.mesh.cp)
    update_bytes = layout.update_bytes(rank)
    entry = entry_of(layout.optimizer)
    has_adamw = entry.hidden_only or entry.is_8bit or not entry.is_custom
    if has_adamw and not layout.is_gpu:  # AdamW's temporary is as large as one of its state tensors
        num_state_tensors = 3 if bytes_of(layout.dtype) < 4 else 2  # two moments, and any master weights
        update_bytes = max(update_bytes, model_states["optimizer"] // num_state_tensors)
    peaks.append(dict.fromkeys(_TRANSIENT, 0) | {"messages": all_gather_bytes, "working": update_bytes})

    highest_peak = max(peaks, key=lambda peak: sum(peak.values()))
    max_in_flight = max(sum(in_flight) for in_flight, _, _ in schedule_states(layout.schedule, rank))
    return StageMemory(
        rank=rank,
        layers=", ".join(f"{chunk.first_layer}-{chunk.end_layer - 1}" for chunk in chunks),
        peak_microbatches=max_in_flight / len(chunks),
        memory=Memory(**model_states, **highest_peak),
    )


_TRANSIENT = tuple(field.name for field in fields(Memory))[3:]
"""The categories of ``Memory`` other than the model states."""


def _transient_bytes(
    layout: TrainingLayout,
    sizes: Sequence[_ChunkBytes],
    in_flight: Sequence[int],
    kind: str,
    chunk_index: int,
) -> list[dict[str, int]]:
    """Return the bytes beyond the model states at each possible peak within one step of the schedule.

    Args:
        layout: the layout to estimate.
        sizes: the bytes of one microbatch in each of the rank's chunks.
        in_flight: the number of in-flight microbatches of each chunk.
        kind: whether the step is a forward or a backward pass.
        chunk_index: the chunk that the step runs.
    """
    current = sizes[chunk_index]
    is_forward = kind == FORWARD
    saved_by_loss = sum(count * size.head.kept for count, size in zip(in_flight, sizes, strict=True))
    base = {
        "activations": sum(count * size.kept for count, size in zip(in_flight, sizes, strict=True)),
        "loss": saved_by_loss + (current.head.forward if is_forward else current.head.backward),
        "recomputed": 0 if is_forward else current.recomputed,
        "working": current.working,
        "messages": message_bytes(layout),
    }
    if current.units == UnitBytes():  # sharding adds nothing to the passes
        return [base]

    # The last units stay gathered while a microbatch waits for its backward pass through them.
    is_last_chunk = chunk_index == len(sizes) - 1
    num_waiting = in_flight[-1] - 1 if is_last_chunk else in_flight[-1]
    still_gathered = sizes[-1].units.loss if sizes[-1].head.kept and num_waiting > 0 else 0

    # With sharding the peak may be in the loss, in the blocks, or in the embedding and output layer.
    in_loss = base | {"recomputed": 0, "working": 0, "units": max(current.units.loss, still_gathered)}
    in_blocks = base | {"loss": saved_by_loss - current.head.kept}
    if is_forward:
        return [in_loss, in_blocks | {"units": current.units.forward + still_gathered}]
    if is_last_chunk:
        still_gathered = 0
    in_ends = in_blocks | {"recomputed": 0, "working": 0, "units": current.units.ends + still_gathered}
    if not current.head.kept:  # the backward pass reaches the embedding after the activations are freed
        in_ends["activations"] -= current.kept
    return [in_loss, in_blocks | {"units": current.units.blocks + still_gathered}, in_ends]


@functools.lru_cache(maxsize=4096)
def schedule_states(schedule: PipelineSchedule, rank: int) -> tuple[tuple[tuple[int, ...], str, int], ...]:
    """Return the distinct states of a pipeline rank during a schedule.

    A state is the number of in-flight microbatches per chunk, the kind of step, and that step's chunk.
    """
    in_flight = [0] * schedule.num_chunks
    states: dict[tuple[tuple[int, ...], str, int], None] = {}
    for step in schedule.plans[rank]:
        # A microbatch is in flight from the start of its forward pass to the end of its backward pass.
        if step.kind == FORWARD:
            in_flight[step.chunk] += 1
        states[tuple(in_flight), step.kind, step.chunk] = None
        if step.kind != FORWARD:
            in_flight[step.chunk] -= 1
    return tuple(states)


def _chunk_bytes(layout: TrainingLayout, chunk: Chunk) -> _ChunkBytes:
    model = layout.model
    load = layout.load
    layers = range(chunk.first_layer, chunk.end_layer)
    # Blocks of the same kind take the same memory, so compute each kind once, for one of its layers.
    layer_of_kind = {model.block_kind(layer): layer for layer in layers}
    # A variant is such a layer together with a recomputation mode.
    count_by_variant = Counter(
        (layer_of_kind[model.block_kind(layer)], layout.parallel.recompute_of(position))
        for position, layer in enumerate(layers)
    )
    blocks = {
        (layer, recompute): block_bytes(model, layer, load, recompute)
        for layer, recompute in count_by_variant
    }
    kept = sum(count * blocks[variant].kept for variant, count in count_by_variant.items())
    # The later blocks have freed their activations by the time that the first ones are recomputed.
    freed = sum(
        count * blocks[layer, recompute].kept
        for (layer, recompute), count in count_by_variant.items()
        if recompute == "none"
    )
    return _ChunkBytes(
        kept=kept + table_bytes(model, load),
        recomputed=max([0, *(block.again - freed for block in blocks.values())]),
        working=max((working_bytes(model, layer, load) for layer in layer_of_kind.values()), default=0),
        head=_head_bytes(layout) if chunk.has_head else HeadBytes(kept=0, forward=0, backward=0),
        units=layout.units(chunk),
    )


def _head_bytes(layout: TrainingLayout) -> HeadBytes:
    """Return the bytes of the cross-entropy, of MTP, and of custom losses, which get all logits at once."""
    load = layout.load
    cross_entropy = layout.fused_loss_bytes()
    mtp = layout.mtp_bytes()
    logit_bytes = load.tokens * layout.model.vocab_size * load.exact
    hidden_bytes = load.tokens * layout.model.hidden_size * load.exact
    copies = layout.loss_copies
    # The temporaries are an operation's input and output, or their gradients.
    temporary_bytes = 2 * logit_bytes if copies.logits else 0
    return HeadBytes(
        kept=cross_entropy.kept
        + mtp.kept
        + round(copies.logits * logit_bytes + copies.hidden * hidden_bytes),
        forward=max(cross_entropy.forward, temporary_bytes),
        backward=max(cross_entropy.backward, mtp.backward, temporary_bytes),
    )


def message_bytes(division: TrainingLayout) -> int:
    """Return the bytes of the buffers of pipeline, tensor, context and expert parallelism."""
    load = division.load
    model = division.model
    mesh = division.mesh
    stage_boundary_bytes = load.stream * model.boundary_size * load.short
    total = 0
    if mesh.pp > 1:
        total += 4 * stage_boundary_bytes * (1 if division.parallel.chunks_per_rank == 1 else 2)
    if mesh.tp > 1:
        total += 2 * load.tokens * model.hidden_size * load.short
    if mesh.cp > 1:
        num_kv_values = 2 * load.tokens * max(1, model.num_kv_heads // mesh.tp) * model.head_dim
        total += 2 * num_kv_values * (load.short + load.exact)
    if model.experts is not None:  # the tokens are held in two orders, even if they stay on this rank
        total += 2 * expert_rows(model, load, PEAK_EXPERT_LOAD) * model.hidden_size * load.short
    return total
