"""An analytical model of the time of a training step, from a description of the hardware.

``tokenmill plan`` and the search for a parallel layout use it. The time is built up in four levels:

    block      matmuls and attention at fractions of peak FLOP/s, other operations at memory bandwidth, and
               at least the kernel launch time; plus the exposed share of tensor and expert parallel traffic
    stage      its blocks, embedding and output layer; plus gathering and reducing sharded parameters, where
               the computation of a block does not hide that
    passes     the pipeline schedule, simulated with the time of each stage
    step       passes, gradient reduction not hidden by the last backward pass, update, parameter all-gather

Communication is *exposed* if it does not overlap with computation. For n bytes over g ranks, a ring sends
n (g - 1) / g to gather or scatter, and twice that to all-reduce.
"""

import functools
import itertools
import math
from collections import defaultdict
from collections.abc import Mapping
from dataclasses import dataclass, replace

from tokenmill.models.dtypes import dtype_name
from tokenmill.models.transformer_config import TransformerConfig
from tokenmill.parallel.mesh import Mesh
from tokenmill.parallel.parts import Chunk
from tokenmill.parallel.schedule import ideal_bubble, simulate
from tokenmill.run_folder.jobs.hardware import Hardware
from tokenmill.training.parallel_config import Recompute, ShardingKind
from tokenmill.training.planning.memory import TrainingLayout
from tokenmill.training.planning.model_states import (
    ModelStates,
    StateOptions,
    count_expert_states,
    count_states,
)

_LAUNCHES = 24  # kernels of a block's forward pass, fused; twice as many in the backward pass
_BACKWARD_RATIO = 2.0  # a matmul's backward pass is two matmuls, for the gradients of input and weight
# The efficiencies in hardware files come from published training runs. These four factors give the share of
# that time that remains with our GPU optimizations. They are fitted to the traces of tools.bench.gpu_step.
_FUSED_MATMULS = 0.95  # gradients and gathered weights are not copied
_FAST_ATTENTION = 0.8  # attention runs on cuDNN, or on FlashAttention in a ring
_EXPOSED_TP = 0.75  # the all-reduce of the input gradient overlaps with the matmuls of the weight gradients
_EXPOSED_EP = 0.6  # one half of the tokens is sent while the other is computed, which slows that a little
_BUCKET_BYTES = 200_000_000
_REPLICA_AXES = {"dp": "replicas", "expert_dp": "expert_replicas"}
"""For each sharding axis, the axis across the groups that hold the same shards (HSDP)."""


@dataclass(frozen=True, kw_only=True)
class Speed:
    """The estimated speed of a layout. The times are None if the hardware is unknown."""

    bubble: float
    """Idle share of the pipeline's ranks, simulated with the cost of each stage."""
    ideal_bubble: float
    """The idle share that the formula for equally long stages gives."""
    sent_bytes: Mapping[str, float]
    """The bytes that a rank sends per step, by mesh axis."""
    step_seconds: float | None
    tokens_per_second: float | None
    """The tokens per second of all ranks together."""
    parts: Mapping[str, float]
    """Seconds of a step by category, on the slowest rank."""


def can_estimate(hardware: Hardware, dtype: str) -> bool:
    """Return whether the hardware description suffices to estimate times."""
    return bool(hardware.peak_flops.get(dtype) and hardware.memory_bandwidth)


def link_bandwidth(hardware: Hardware, size: int, stride: int) -> float:
    """Return the bytes per second that one rank can send in a group whose ranks are ``stride`` apart.

    Within a node this is the fast interconnect; across nodes, a node's group members pool their links.
    """
    if size * stride <= hardware.devices_per_node:
        return hardware.node_bandwidth
    num_members_in_node = max(1, hardware.devices_per_node // stride)
    return min(
        hardware.node_bandwidth or hardware.network_bandwidth,
        hardware.network_bandwidth * num_members_in_node,
    )


def strides(division: TrainingLayout) -> dict[str, tuple[int, int]]:
    """Return the group size and the rank stride of each axis. ``dp`` is one sharding group.

    With expert parallelism, only every ``ep``-th data parallel rank has the same experts. Their gradients are
    reduced on the axis ``expert_dp``, which crosses node borders sooner than ``dp`` and pools fewer links.
    """
    mesh = division.mesh
    num_data_ranks = mesh.dp * mesh.cp
    group_size = division.parallel.shard_group_size or num_data_ranks
    groups = {"tp": (mesh.tp, 1), "cp": (mesh.cp, mesh.tp), "ep": (mesh.ep, mesh.tp)}
    groups |= _sharding_groups("dp", num_data_ranks, group_size, mesh.tp)
    if mesh.ep > 1:
        expert_size = group_size // math.gcd(group_size, mesh.ep)
        groups |= _sharding_groups("expert_dp", num_data_ranks // mesh.ep, expert_size, mesh.tp * mesh.ep)
    return {**groups, "pp": (mesh.pp, mesh.tp * num_data_ranks)}


def _sharding_groups(axis: str, num_ranks: int, size: int, stride: int) -> dict[str, tuple[int, int]]:
    """Return the ``strides`` entries for ``num_ranks`` replicas that shard in groups of ``size``."""
    groups = {axis: (size, stride)}
    if size < num_ranks:
        groups[_REPLICA_AXES[axis]] = (num_ranks // size, stride * size)
    return groups


def _data_axes(layout: TrainingLayout) -> tuple[str, ...]:
    """Return the axes over which gradients are reduced."""
    return ("dp", "expert_dp") if layout.mesh.ep > 1 else ("dp",)


def _states_on(layout: TrainingLayout, chunk: Chunk, axis: str, sharding: ShardingKind) -> ModelStates:
    """Return the model states of those parameters of a chunk whose gradients an axis reduces."""
    options = StateOptions(dtype=layout.dtype, sharding=sharding, group_size=layout.parallel.shard_group_size)
    if layout.mesh.ep == 1:
        return count_states(layout.model, chunk, layout.mesh, options)
    return _states_by_axis(layout.model, chunk, layout.mesh, options)[axis]


@functools.lru_cache(maxsize=4096)  # a search of layouts asks again for every schedule and microbatch size
def _states_by_axis(
    model: TransformerConfig, chunk: Chunk, mesh: Mesh, options: StateOptions
) -> Mapping[str, ModelStates]:
    experts = count_expert_states(model, chunk, mesh, options)
    return {"dp": count_states(model, chunk, mesh, options) + -1 * experts, "expert_dp": experts}


def _traffic(layout: TrainingLayout, layer: int) -> dict[str, float]:
    """Return the bytes that a rank sends on each axis for both passes of a microbatch through a block."""
    model = layout.model.of_layer(layer)
    load = layout.load
    mesh = layout.mesh
    hidden_bytes = load.tokens * model.hidden_size * load.short
    # A region is the computation between two tensor parallel collectives: the mixer, and each further part.
    further_parts = (model.has_mlp(layer), bool(model.per_layer_size), model.experts_beside_mlp)
    num_regions = 1 + sum(further_parts)
    # Each region has one all-reduce in each of the two passes.
    tp_bytes = 4.0 * num_regions * hidden_bytes * (mesh.tp - 1) / mesh.tp
    cp_bytes = model.mixer_of(layer).context_bytes(model, load) if mesh.cp > 1 else 0.0
    ep_bytes = 0.0
    if mesh.ep > 1 and model.experts is not None and model.has_experts(layer):
        # The tokens go to their experts and back, in each of the two passes.
        ep_bytes = 4.0 * hidden_bytes * model.experts.num_active * (mesh.ep - 1) / mesh.ep
    return {"tp": tp_bytes, "cp": cp_bytes, "ep": ep_bytes}


def _unit_traffic(layout: TrainingLayout, chunk: Chunk, axis: str) -> tuple[float, float]:
    """Return the bytes that a rank sends on an axis to gather a chunk, and to reduce its gradients."""
    if layout.sharding in ("none", "optimizer"):
        return 0.0, 0.0
    unsharded = _states_on(layout, chunk, axis, "none")
    sharded = _states_on(layout, chunk, axis, layout.sharding)
    return max(0.0, unsharded.parameters - sharded.parameters), max(
        0.0, unsharded.gradients - sharded.gradients
    )


def _work(layout: TrainingLayout, layer: int) -> tuple[float, float, float]:
    """Return the matmul FLOPs, attention FLOPs and other moved bytes of a block's forward pass."""
    model = layout.model.of_layer(layer)
    load = layout.load
    tp = layout.mesh.tp
    tokens = load.tokens
    attention_flops, moved_values = model.mixer_of(layer).forward_work(model, layer, load)
    moved_values += 9.0 * load.stream * model.hidden_size  # elementwise work on the residual stream
    mlp_width = model.intermediate_size
    if model.experts is not None and model.has_experts(layer):
        mlp_width = model.experts.num_active * model.experts.intermediate_size
        # Each gather reads and writes all rows: two of them, or four with an exchange; then they are summed.
        accesses_per_row = 10.0 if layout.mesh.ep > 1 else 6.0
        moved_values += accesses_per_row * tokens * model.experts.num_active * model.hidden_size
    moved_values += 3.0 * tokens * mlp_width / tp  # the activation reads two values and writes one
    matmul_flops = 2.0 * model.active_matrices(layer) / tp * tokens
    moved_bytes = moved_values * load.short * (1 if load.is_fused else 2)
    return matmul_flops, attention_flops, moved_bytes


def _last_matmul_flops(layout: TrainingLayout, layer: int) -> float:
    """Return the FLOPs of a dense MLP's last matmul if full recomputation can skip it, or else 0.

    It is skipped when the backward pass needs nothing that is computed from its result.
    """
    model = layout.model.of_layer(layer)
    if (
        layout.is_budgeted
        or model.norms != "before"
        or model.has_experts(layer)
        or model.feed_forward
        or model.is_whole
    ):
        return 0.0
    return 2.0 * layout.load.tokens * model.hidden_size * model.intermediate_size / layout.mesh.tp


@functools.lru_cache(maxsize=64)
def _layer_kinds(model: TransformerConfig) -> tuple[object, ...]:
    """Return a key for each layer, which is equal for layers that cost the same."""
    layers = range(model.num_layers)
    return tuple((model.block_kind(layer), model.window(layer), model.has_mlp(layer)) for layer in layers)


@functools.lru_cache(maxsize=4096)
def _equal_layers(model: TransformerConfig, first: int, end: int) -> tuple[tuple[int, int], ...]:
    """Return one layer of each kind in a range of layers, with the number of layers of that kind."""
    kinds = defaultdict(list)
    for layer, kind in enumerate(_layer_kinds(model)[first:end], first):
        kinds[kind].append(layer)
    return tuple((layers[0], len(layers)) for layers in kinds.values())


def _with_mtp_blocks(layout: TrainingLayout) -> TrainingLayout:
    """Return a layout for estimating the costs of the MTP blocks, which are its model's last blocks."""
    return replace(layout, model=layout.model.with_mtp_blocks)


class _CostModel:
    """Converts the FLOPs and bytes of one layout to seconds."""

    def __init__(self, layout: TrainingLayout, hardware: Hardware) -> None:
        self.layout = layout
        self.hardware = hardware
        self._dtype = dtype_name(layout.dtype)
        self._strides = strides(layout)

    def compute(self, operations: float, *, attention: bool = False) -> float:
        """Return the seconds that this many FLOPs of matmuls, or of attention, take."""
        hardware = self.hardware
        share = hardware.attention_efficiency if attention else hardware.efficiency
        if self.layout.has_gpu_savings and share < 1:
            share = min(1.0, share / (_FAST_ATTENTION if attention else _FUSED_MATMULS))
        return operations / (hardware.peak_flops[self._dtype] * share)

    def send(self, axis: str, num_bytes: float, messages: float = 1) -> float:
        """Return the seconds to send ``num_bytes`` in ``messages`` messages over a mesh axis."""
        size, stride = self._strides[axis]
        if size == 1 or not num_bytes:
            return 0.0
        bandwidth = link_bandwidth(self.hardware, size, stride)
        if axis == "ep" and size * stride > self.hardware.devices_per_node:
            # Unlike a ring, an all-to-all sends each rank's rows for other nodes over that rank's own link.
            remote_share = (size - max(1, self.hardware.devices_per_node // stride)) / (size - 1)
            bandwidth = min(bandwidth, self.hardware.network_bandwidth / remote_share)
        return num_bytes / bandwidth + messages * self.hardware.latency_seconds if bandwidth else 0.0

    def hiding(self, seconds: float) -> float:
        """Return the seconds of communication that this much computation hides. Plain mode hides none."""
        return 0.0 if self.layout.is_plain else seconds

    def block(self, layer: int, recompute: Recompute) -> dict[str, float]:
        """Return the forward and backward seconds of one microbatch through a block, by category."""
        matmul_flops, attention_flops, moved_bytes = _work(self.layout, layer)
        traffic = _traffic(self.layout, layer)

        # The seconds of the forward pass's computation, and of what recomputation repeats.
        matmuls = self.compute(matmul_flops)
        attention = self.compute(attention_flops, attention=True)
        memory_bound = moved_bytes / self.hardware.memory_bandwidth
        repeated_matmuls = self.compute(matmul_flops - _last_matmul_flops(self.layout, layer))
        recomputed = {
            "none": 0.0,
            "selective": memory_bound,
            "full": repeated_matmuls + attention + memory_bound,
        }

        # The backward pass costs twice the forward pass. That of attention recomputes the scores, so it costs
        # five matmuls to the forward pass's two.
        compute_seconds = 3 * (matmuls + memory_bound) + 3.5 * attention + recomputed[recompute]
        launch_seconds = 3 * _LAUNCHES * self.hardware.launch_seconds

        # Communication. The shares are those of the traffic of both passes without recomputation.
        num_regions = 2 if self.layout.model.has_mlp(layer) else 1
        resent_share = 0.25 if recompute == "full" else 0.0
        overlaps = self.layout.has_gpu_savings
        tp_share = resent_share + (_EXPOSED_TP if overlaps else 1)
        ep_share = 1.5 * resent_share + (_EXPOSED_EP if overlaps else 1)
        ring_seconds = self.send("cp", traffic["cp"], 2 * self.layout.mesh.cp)
        return {
            "products, attention": max(compute_seconds, launch_seconds),
            "tp": self.send("tp", traffic["tp"] * tp_share, 4 * num_regions),
            "ep": self.send("ep", traffic["ep"] * ep_share, 4),
            "cp": max(0.0, ring_seconds - self.hiding(3.5 * attention)),
        }

    def chunk(self, chunk: Chunk) -> dict[str, float]:
        """Return the forward and backward seconds of one microbatch through a chunk, by category."""
        model = self.layout.model
        load = self.layout.load
        total = {"products, attention": 0.0, "tp": 0.0, "ep": 0.0, "cp": 0.0}
        parallel = self.layout.parallel
        # Only the first layers may be recomputed, so they are grouped separately from the later ones.
        end_of_recomputed = min(
            chunk.end_layer, chunk.first_layer + (parallel.recompute_layers or model.num_layers)
        )
        first_groups = _equal_layers(model, chunk.first_layer, end_of_recomputed)
        later_groups = _equal_layers(model, end_of_recomputed, chunk.end_layer)
        for layer, count in first_groups + later_groups:
            for name, seconds in self.block(layer, parallel.recompute_of(layer - chunk.first_layer)).items():
                total[name] += count * seconds
        if chunk.has_head:
            num_logits = load.tokens * model.vocab_size / self.layout.mesh.tp
            head_seconds = self.compute(6.0 * num_logits * model.hidden_size)
            total["output layer"] = (
                head_seconds + 4 * num_logits * load.short / self.hardware.memory_bandwidth
            )
        if chunk.has_head and model.num_mtp_layers:
            total["multi-token prediction"] = model.num_mtp_layers * (
                self._mtp_layer() + total["output layer"]
            )
        if self.layout.sharding in ("gradients", "parameters"):
            total["gathering and reducing units"] = self._exposed(chunk, total["products, attention"])
        return total

    def _mtp_layer(self) -> float:
        """Return the seconds of one microbatch through the projection and the block of one MTP layer."""
        layout = self.layout
        blocks = _CostModel(_with_mtp_blocks(layout), self.hardware)
        block_seconds = blocks.block(layout.model.num_layers, layout.parallel.mtp_recompute)
        projection_weights = 2 * layout.model.hidden_size**2
        return sum(block_seconds.values()) + self.compute(6.0 * layout.load.stream * projection_weights)

    def _exposed(self, chunk: Chunk, compute_seconds: float) -> float:
        """Return the seconds that a microbatch waits for gathering and reducing sharded parameters.

        The embedding's traffic is never hidden by computation.
        """
        num_blocks = chunk.end_layer - chunk.first_layer
        gather_seconds = 0.0
        reduce_seconds = 0.0
        for axis in _data_axes(self.layout):
            gathered, reduced = _unit_traffic(self.layout, replace(chunk, has_embedding=False), axis)
            gather_seconds += self.send(axis, gathered, num_blocks)
            reduce_seconds += self.send(axis, reduced, num_blocks)

        # The forward pass gathers, and the backward pass gathers and reduces. Each hides its own traffic.
        forward = gather_seconds
        backward = gather_seconds + reduce_seconds
        forward_share = 1 / (1 + _BACKWARD_RATIO)
        overlapped = min(forward, forward_share * compute_seconds) + min(
            backward, (1 - forward_share) * compute_seconds
        )

        embedding_only = replace(chunk, end_layer=chunk.first_layer, has_head=False)
        embedding_seconds = self.send("dp", sum(_unit_traffic(self.layout, embedding_only, "dp")), 2)
        return forward + backward - self.hiding(overlapped) + embedding_seconds

    def stages(self) -> list[dict[str, float]]:
        """Return the result of ``chunk`` for every pipeline stage, in model order."""
        by_rank = [self.layout.chunks(rank) for rank in range(self.layout.parallel.pp)]
        kinds = _layer_kinds(self.layout.model)
        cache: dict[object, dict[str, float]] = {}  # most stages of a long pipeline are alike
        stages = []
        for chunk in itertools.chain(*zip(*by_rank, strict=True)):
            key = (kinds[chunk.first_layer : chunk.end_layer], chunk.has_embedding, chunk.has_head)
            if key not in cache:
                cache[key] = self.chunk(chunk)
            stages.append(cache[key])
        return stages


def speed_of(division: TrainingLayout, hardware: Hardware, *, simulated: bool = True) -> Speed:
    """Estimate the speed of a valid layout.

    With ``simulated``, the pipeline schedule is simulated and the bytes sent are counted. Otherwise a much
    faster formula is used, which takes every stage to be as slow as the slowest.
    """
    dtype = dtype_name(division.dtype)
    parallel = division.parallel
    num_microbatches = division.num_microbatches
    formula_bubble = ideal_bubble(parallel.pp, num_microbatches, parallel.chunks_per_rank)
    sent = sent_bytes(division) if simulated else {}
    if not can_estimate(hardware, dtype):
        return Speed(
            bubble=_bubble(division) if simulated else formula_bubble,
            ideal_bubble=formula_bubble,
            sent_bytes=sent,
            step_seconds=None,
            tokens_per_second=None,
            parts={},
        )

    # The time of one microbatch in each stage. Rank r has the stages r, r + pp, r + 2 pp, and so on.
    cost = _CostModel(division, hardware)
    stages = cost.stages()
    stage_seconds = [sum(stage.values()) for stage in stages]
    rank_seconds = [sum(stage_seconds[rank :: parallel.pp]) for rank in range(parallel.pp)]

    # The time of all forward and backward passes of a step.
    load = division.load
    transfer = cost.send("pp", load.stream * division.model.boundary_size * load.short)
    if simulated:
        forward = [seconds / (1 + _BACKWARD_RATIO) for seconds in stage_seconds]
        timeline = simulate(
            division.schedule, forward=forward, backward_ratio=_BACKWARD_RATIO, transfer=transfer
        )
        pass_seconds = timeline.duration
        bubble = timeline.bubble
    else:
        pass_seconds = num_microbatches * max(rank_seconds) / (1 - formula_bubble)
        bubble = formula_bubble
    after_passes = _after_passes(cost, cost.hiding(min(stage_seconds)))
    step_seconds = pass_seconds + sum(after_passes.values())

    # Break the step time down by category, for the slowest pipeline rank.
    slowest_rank = max(range(parallel.pp), key=rank_seconds.__getitem__)
    parts: dict[str, float] = {}
    for stage in stages[slowest_rank :: parallel.pp]:
        for name, value in stage.items():
            parts[name] = parts.get(name, 0.0) + num_microbatches * value
    if parallel.pp > 1:
        parts["waiting in the pipeline"] = max(0.0, pass_seconds - sum(parts.values()))
    tokens = division.batch_size * division.seq_len
    return Speed(
        bubble=bubble,
        ideal_bubble=formula_bubble,
        sent_bytes=sent,
        step_seconds=step_seconds,
        tokens_per_second=tokens / step_seconds,
        parts={name: value for name, value in {**parts, **after_passes}.items() if value},
    )


def _bubble(layout: TrainingLayout) -> float:
    """Return the idle fraction if each stage's time is proportional to its FLOPs."""
    compute_only = Hardware(name="", peak_flops={dtype_name(layout.dtype): 1.0}, memory_bandwidth=1e30)
    forward = [sum(stage.values()) / 3 for stage in _CostModel(layout, compute_only).stages()]
    return simulate(layout.schedule, forward=forward).bubble


def _after_passes(cost: _CostModel, hiding_seconds: float) -> dict[str, float]:
    """Return the seconds of exposed gradient reduction, parameter all-gather and optimizer update.

    ``hiding_seconds`` is the time of one microbatch's computation that can overlap with communication. A
    third of it is the forward pass, and two thirds the backward pass.
    """
    layout = cost.layout
    hardware = cost.hardware
    exact = layout.load.exact
    gradient_bytes_by_axis = _gradient_bytes(layout)
    num_updated = 0.0  # values that this rank updates
    reduce_seconds = 0.0
    last_bucket_seconds = 0.0
    gather_seconds = 0.0
    for axis, num_bytes in gradient_bytes_by_axis.items():
        sum_axis, sum_bytes, gather_bytes = _step_traffic(layout, axis, num_bytes)
        reduce_seconds += cost.send(sum_axis, sum_bytes, max(1, num_bytes / _BUCKET_BYTES))
        last_bucket_seconds = max(last_bucket_seconds, cost.send(sum_axis, min(sum_bytes, _BUCKET_BYTES)))
        gather_seconds += cost.send(axis, gather_bytes)
        num_shards = 1 if layout.sharding == "none" else strides(layout)[axis][0]
        num_updated += num_bytes / exact / num_shards

    # The last backward pass hides the reduction, except for that of the last bucket.
    exposed_reduce_seconds = max(
        reduce_seconds - 2 / 3 * hiding_seconds, min(last_bucket_seconds, reduce_seconds)
    )
    if layout.is_gpu:  # the next forward pass hides all but the first unit
        first_unit_seconds = min(gather_seconds, cost.send("dp", _BUCKET_BYTES))
        gather_seconds = max(gather_seconds - hiding_seconds / 3, first_unit_seconds)

    has_sharded_gradients = layout.sharding in ("gradients", "parameters")
    gradient_bytes = num_updated * exact if has_sharded_gradients else sum(gradient_bytes_by_axis.values())
    # The update reads the gradient, both moments and the master weight. It writes the last three and the
    # parameter.
    moved_bytes = num_updated * (7 * exact + layout.load.short) + 2 * gradient_bytes
    return {
        "sum of gradients": exposed_reduce_seconds,
        "gathering of parameters": gather_seconds,
        "update": moved_bytes / hardware.memory_bandwidth,
    }


def _step_traffic(layout: TrainingLayout, axis: str, gradient_bytes: float) -> tuple[str, float, float]:
    """Return the traffic that happens once per step for the gradients of one axis.

    Returns:
        The axis over which the gradients are summed, the bytes sent for that sum, and the bytes sent to
        all-gather the updated parameters.
    """
    groups = strides(layout)
    size, _ = groups[axis]
    num_replicas, _ = groups.get(_REPLICA_AXES[axis], (1, 1))
    ring_share = (size - 1) / size
    num_values = gradient_bytes / layout.load.exact
    gathers_parameters = layout.sharding in ("optimizer", "gradients")
    gather_bytes = num_values * layout.load.short * ring_share if gathers_parameters else 0.0
    if num_replicas > 1:  # with HSDP, each shard is all-reduced across the groups
        return (
            _REPLICA_AXES[axis],
            2 * gradient_bytes / size * (num_replicas - 1) / num_replicas,
            gather_bytes,
        )
    # An all-reduce goes round the ring twice, and a reduce-scatter once. Sharded gradients were already
    # reduced during the passes.
    num_rounds = {"none": 2, "optimizer": 1}.get(layout.sharding, 0)
    return axis, num_rounds * gradient_bytes * ring_share, gather_bytes


def _gradient_bytes(layout: TrainingLayout) -> dict[str, float]:
    """Return the unsharded gradient bytes of the pipeline rank with the most, by the reducing axis."""
    by_rank = [
        {
            axis: float(
                sum(_states_on(layout, chunk, axis, "none").gradients for chunk in layout.chunks(rank))
            )
            for axis in _data_axes(layout)
        }
        for rank in range(layout.parallel.pp)
    ]
    return max(by_rank, key=lambda by_axis: sum(by_axis.values()))


def sent_bytes(division: TrainingLayout) -> dict[str, float]:
    """Return, for each mesh axis, the largest number of bytes that any rank sends in a step."""
    model = division.model
    mesh = division.mesh
    load = division.load
    num_microbatches = division.num_microbatches

    # The traffic within the blocks, of the pipeline rank that sends the most.
    bytes_by_axis = dict.fromkeys(("tp", "cp", "ep"), 0.0)
    for rank in range(mesh.pp):
        layers = [
            layer for chunk in division.chunks(rank) for layer in range(chunk.first_layer, chunk.end_layer)
        ]
        traffic = [_traffic(division, layer) for layer in layers]
        if rank == mesh.pp - 1:
            traffic += [_traffic(_with_mtp_blocks(division), layer) for layer in model.mtp_layers]
        bytes_by_axis = {
            axis: max(sent, num_microbatches * sum(block[axis] for block in traffic))
            for axis, sent in bytes_by_axis.items()
        }

    # Between pipeline stages, activations go forward and their gradients go back.
    boundary_bytes = load.stream * model.boundary_size * load.short
    chunks_per_rank = division.parallel.chunks_per_rank
    bytes_by_axis["pp"] = 2.0 * num_microbatches * boundary_bytes * chunks_per_rank if mesh.pp > 1 else 0.0

    # The data parallel axes: the traffic once per step, plus that of sharded units for each microbatch.
    for axis, gradient_bytes in _gradient_bytes(division).items():
        sum_axis, sum_bytes, gather_bytes = _step_traffic(division, axis, gradient_bytes)
        bytes_by_axis[axis] = gather_bytes
        bytes_by_axis[sum_axis] = bytes_by_axis.get(sum_axis, 0.0) + sum_bytes
        units_by_rank = [
            [_unit_traffic(division, chunk, axis) for chunk in division.chunks(rank)]
            for rank in range(mesh.pp)
        ]
        bytes_by_axis[axis] += num_microbatches * max(
            sum(2 * gathered + reduced for gathered, reduced in units) for units in units_by_rank
        )
    return bytes_by_axis
