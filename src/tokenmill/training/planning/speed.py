"""Analytical model of the step time, from a description of the hardware.

    block      matmuls and attention at fractions of peak FLOP/s, the rest at memory bandwidth, bounded by
               kernel launch time; tensor and expert parallel communication is not overlapped
    stage      its blocks, embedding, output layer; gathering and reducing sharded units, where a block's
               computing does not hide it
    passes     the pipeline schedule, simulated with the time of each stage
    step       passes, gradient reduction not hidden by the last backward pass, update, parameter all-gather

For n bytes over g ranks, a ring sends n (g - 1) / g to gather or scatter, and twice that to all-reduce.
"""

import functools
from collections import defaultdict
from collections.abc import Mapping
from dataclasses import dataclass, replace

from tokenmill.executors.planning.hardware import Hardware
from tokenmill.models.dtypes import dtype_name
from tokenmill.models.transformer_config import TransformerConfig
from tokenmill.parallel.parts import Chunk
from tokenmill.parallel.schedule import ideal_bubble, simulate
from tokenmill.training.planning.activations import rule_values
from tokenmill.training.planning.memory import TrainingLayout
from tokenmill.training.planning.model_states import chunk_states, sharded_states

_LAUNCHES = 24  # kernels of a block's forward pass, fused; twice as many in the backward pass
_BACKWARD_RATIO = 2.0
_BUCKET_BYTES = 200_000_000
_RING_SLOWDOWN = 1.5  # ring attention runs Triton kernels on tiles instead of the vendor's


@dataclass(frozen=True, kw_only=True)
class Speed:
    """Estimated speed of a layout; times are None if the hardware is unknown."""

    bubble: float
    """Idle share of the pipeline's ranks, simulated with the cost of each stage."""
    ideal_bubble: float
    """The same for equal stages, by the formula."""
    sent_bytes: Mapping[str, float]
    """Axis -> bytes that a rank sends per step."""
    step_seconds: float | None
    tokens_per_second: float | None
    """Over all ranks."""
    parts: Mapping[str, float]
    """Seconds of a step by category, on the slowest rank."""


def can_estimate(hardware: Hardware, dtype: str) -> bool:
    """Whether the hardware description suffices to estimate times."""
    return bool(hardware.peak_flops.get(dtype) and hardware.memory_bandwidth)


def link_bandwidth(hardware: Hardware, size: int, stride: int) -> float:
    """Bytes per second that one rank can send in a group whose ranks are ``stride`` apart.

    Within a node this is the fast interconnect; across nodes, a node's group members pool their links.
    """
    if size * stride <= hardware.devices_per_node:
        return hardware.node_bandwidth
    together = max(1, hardware.devices_per_node // stride)
    return min(hardware.node_bandwidth or hardware.network_bandwidth, hardware.network_bandwidth * together)


def strides(division: TrainingLayout) -> dict[str, tuple[int, int]]:
    """Axis -> group size and stride between its ranks; with sharding groups, ``dp`` is one of those."""
    mesh = division.mesh
    data = mesh.dp * mesh.cp
    size = division.parallel.shard_group_size or data
    return {
        "tp": (mesh.tp, 1),
        "cp": (mesh.cp, mesh.tp),
        "ep": (mesh.ep, mesh.tp),
        "dp": (size, mesh.tp),
        **({"replicas": (data // size, mesh.tp * size)} if size < data else {}),
        "pp": (mesh.pp, mesh.tp * mesh.cp * mesh.dp),
    }


def _traffic(division: TrainingLayout, layer: int) -> dict[str, float]:
    """Axis -> bytes that a rank sends for one microbatch through one block, forward and backward."""
    model, load, mesh = division.model.of_layer(layer), division.load, division.mesh
    hidden = load.tokens * model.hidden_size * load.short
    regions = 1 + model.has_mlp(layer) + bool(model.per_layer_size) + model.experts_beside_mlp
    tp = 4.0 * regions * hidden * (mesh.tp - 1) / mesh.tp
    cp = ep = 0.0
    if mesh.cp > 1 and model.attends(layer):
        keys = 2 * load.tokens * max(1, model.num_kv_heads // mesh.tp) * model.head_dim
        cp = (mesh.cp - 1) * keys * 2.0 * load.short + mesh.cp * keys * load.exact
    elif mesh.cp > 1 and (net := model.delta_net) is not None:
        maps = load.batch * net.num_heads / mesh.tp * net.key_dim * (net.key_dim + net.value_dim)
        cp = 2.0 * (mesh.cp - 1) * load.num_context_chunks * maps * load.exact
    if mesh.ep > 1 and model.experts is not None and model.has_experts(layer):
        ep = 4.0 * hidden * model.experts.num_active * (mesh.ep - 1) / mesh.ep
    return {"tp": tp, "cp": cp, "ep": ep}


def _unit_traffic(division: TrainingLayout, chunk: Chunk) -> tuple[float, float]:
    """Bytes that a rank sends to gather a chunk's sharded parameters once, and to reduce its gradients."""
    if division.sharding in ("none", "optimizer"):
        return 0.0, 0.0
    size = division.parallel.shard_group_size
    whole, own = (
        sharded_states(division.model, chunk, division.mesh, division.dtype, sharding=kind, group_size=size)
        for kind in ("none", division.sharding)
    )
    return max(0.0, whole.parameters - own.parameters), max(0.0, whole.gradients - own.gradients)


def _work(division: TrainingLayout, layer: int) -> tuple[float, float, float]:
    """Matmul FLOPs, causal attention FLOPs and other memory traffic in bytes of a block's forward pass."""
    model, load, tp = division.model.of_layer(layer), division.load, division.mesh.tp
    tokens, short = load.tokens, load.short
    attention, moved = 0.0, 9.0 * load.stream * model.hidden_size
    if model.attends(layer):
        keys = min(division.seq_len, model.window(layer) or division.seq_len)
        uneven = _RING_SLOWDOWN if division.mesh.cp > 1 else 1.0
        if division.parallel.context_order == "contiguous":
            uneven *= 2 - 1 / division.mesh.cp
        attention = 2.0 * tokens * keys * model.num_heads * model.head_dim / tp * uneven
        moved += 2.0 * tokens * (model.num_heads + model.num_kv_heads) * model.head_dim / tp
    elif model.mamba is not None:
        # the scan moves a 64 x 64 float32 product per head, and 20 times its inner width
        moved += tokens * (20.0 * model.mamba.inner_size + 4 * 64 * model.mamba.num_heads) / tp
    elif (net := model.delta_net) is not None:
        # unfused, in float32, and again in the backward pass; not measured on a GPU
        moved += tokens * 6.0 * rule_values(net, division.mesh) * load.exact / short
    width = model.intermediate_size
    if model.experts is not None and model.has_experts(layer):
        width = model.experts.num_active * model.experts.intermediate_size
        moved += 6.0 * tokens * model.experts.num_active * model.hidden_size
    moved += 3.0 * tokens * width / tp
    matmuls = 2.0 * model.active_matrices(layer) / tp * tokens
    return matmuls, attention, moved * short * (1 if load.is_fused else 2)


@functools.lru_cache(maxsize=4096)
def _equal_layers(model: TransformerConfig, first: int, end: int) -> tuple[tuple[int, int], ...]:
    """One layer of each kind in a range, and the number of layers that cost the same."""
    kinds = defaultdict(list)
    for layer in range(first, end):
        kinds[model.block_kind(layer), model.window(layer), model.has_mlp(layer)].append(layer)
    return tuple((layers[0], len(layers)) for layers in kinds.values())


class _CostModel:
    """Converts the FLOPs and bytes of one layout to seconds."""

    def __init__(self, division: TrainingLayout, hardware: Hardware) -> None:
        self.division, self.hardware = division, hardware
        self._dtype = dtype_name(division.dtype)
        self._strides = strides(division)

    def compute(self, operations: float, *, attention: bool = False) -> float:
        hardware = self.hardware
        share = hardware.attention_efficiency if attention else hardware.efficiency
        return operations / (hardware.peak_flops[self._dtype] * share)

    def send(self, axis: str, num_bytes: float, messages: float = 1) -> float:
        size, stride = self._strides[axis]
        if size == 1 or not num_bytes:
            return 0.0
        bandwidth = link_bandwidth(self.hardware, size, stride)
        return num_bytes / bandwidth + messages * self.hardware.latency_seconds if bandwidth else 0.0

    def block(self, layer: int) -> dict[str, float]:
        """Forward and backward seconds of one microbatch through a block, by category."""
        matmul_flops, attention_flops, moved_bytes = _work(self.division, layer)
        traffic = _traffic(self.division, layer)
        matmuls, attention = self.compute(matmul_flops), self.compute(attention_flops, attention=True)
        moved = moved_bytes / self.hardware.memory_bandwidth
        recomputed = {"none": 0.0, "selective": moved, "full": matmuls + attention + moved}
        # attention's backward pass recomputes the scores: five matmuls instead of two
        passes = 3 * (matmuls + moved) + 3.5 * attention + recomputed[self.division.parallel.recompute_kind]
        launched = 3 * _LAUNCHES * self.hardware.launch_seconds
        is_full = self.division.parallel.recompute_kind == "full"
        regions = 1 + self.division.model.has_mlp(layer)
        tp = self.send("tp", traffic["tp"] * (1.25 if is_full else 1), 4 * regions)
        ring = self.send("cp", traffic["cp"], 2 * self.division.mesh.cp)
        return {
            "products, attention": max(passes, launched),
            "tp": tp,
            "ep": self.send("ep", traffic["ep"] * (1.5 if is_full else 1), 4),
            "cp": max(0.0, ring - 3.5 * attention),
        }

    def chunk(self, chunk: Chunk) -> dict[str, float]:
        """Forward and backward seconds of one microbatch through a chunk, by category."""
        model, load = self.division.model, self.division.load
        total = {"products, attention": 0.0, "tp": 0.0, "ep": 0.0, "cp": 0.0}
        for layer, count in _equal_layers(model, chunk.first_layer, chunk.end_layer):
            for name, seconds in self.block(layer).items():
                total[name] += count * seconds
        if chunk.has_head:
            scores = load.tokens * model.vocab_size / self.division.mesh.tp
            head = self.compute(6.0 * scores * model.hidden_size)
            total["output layer"] = head + 4 * scores * load.short / self.hardware.memory_bandwidth
        if self.division.sharding in ("gradients", "parameters"):
            total["gathering and reducing units"] = self._exposed(chunk, total["products, attention"])
        return total

    def _exposed(self, chunk: Chunk, computing: float) -> float:
        """Seconds that a microbatch waits for sharded units; nothing hides those of the embedding."""
        num_blocks = chunk.end_layer - chunk.first_layer
        gathered, reduced = _unit_traffic(self.division, replace(chunk, has_embedding=False))
        forward = self.send("dp", gathered, num_blocks)
        backward = forward + self.send("dp", reduced, num_blocks)
        first = replace(chunk, end_layer=chunk.first_layer, has_head=False)
        share = 1 / (1 + _BACKWARD_RATIO)
        hidden = min(forward, share * computing) + min(backward, (1 - share) * computing)
        return forward + backward - hidden + self.send("dp", sum(_unit_traffic(self.division, first)), 2)

    def stages(self) -> list[dict[str, float]]:
        """``chunk`` for every pipeline stage, in model order."""
        by_rank = [self.division.chunks(rank) for rank in range(self.division.parallel.pp)]
        return [self.chunk(chunk) for chunks in zip(*by_rank, strict=True) for chunk in chunks]


def speed_of(division: TrainingLayout, hardware: Hardware, *, simulated: bool = True) -> Speed:
    """Estimate the speed of a valid layout.

    With ``simulated``, simulate the pipeline schedule and count the bytes sent. Otherwise use the much faster
    formula for equal stages, each as slow as the slowest.
    """
    dtype = dtype_name(division.dtype)
    parallel, count = division.parallel, division.num_microbatches
    formula = ideal_bubble(parallel.pp, count, parallel.chunks_per_rank)
    sent = sent_bytes(division) if simulated else {}
    if not can_estimate(hardware, dtype):
        return Speed(
            bubble=_bubble(division) if simulated else formula,
            ideal_bubble=formula,
            sent_bytes=sent,
            step_seconds=None,
            tokens_per_second=None,
            parts={},
        )
    cost = _CostModel(division, hardware)
    stages = cost.stages()
    seconds = [sum(stage.values()) for stage in stages]
    load = division.load
    transfer = cost.send("pp", load.stream * division.model.boundary_size * load.short)
    if simulated:
        forward = [each / (1 + _BACKWARD_RATIO) for each in seconds]
        timeline = simulate(
            division.schedule, forward=forward, backward_ratio=_BACKWARD_RATIO, transfer=transfer
        )
        passes, bubble = timeline.duration, timeline.bubble
    else:
        slowest = max(sum(seconds[rank :: parallel.pp]) for rank in range(parallel.pp))
        passes, bubble = count * slowest / (1 - formula), formula
    after = _after_passes(cost, min(seconds))
    step = passes + sum(after.values())
    slow = max(range(parallel.pp), key=lambda rank: sum(seconds[rank :: parallel.pp]))
    parts: dict[str, float] = {}
    for stage in stages[slow :: parallel.pp]:
        for name, value in stage.items():
            parts[name] = parts.get(name, 0.0) + count * value
    parts["waiting in the pipeline"] = max(0.0, passes - sum(parts.values()))
    tokens = division.batch_size * division.seq_len
    return Speed(
        bubble=bubble,
        ideal_bubble=formula,
        sent_bytes=sent,
        step_seconds=step,
        tokens_per_second=tokens / step,
        parts={name: value for name, value in {**parts, **after}.items() if value},
    )


def _bubble(division: TrainingLayout) -> float:
    """Idle fraction if each stage's time is proportional to its FLOPs."""
    unit = Hardware(name="", peak_flops={dtype_name(division.dtype): 1.0}, memory_bandwidth=1e30)
    forward = [sum(stage.values()) / 3 for stage in _CostModel(division, unit).stages()]
    return simulate(division.schedule, forward=forward).bubble


def _after_passes(cost: _CostModel, shortest: float) -> dict[str, float]:
    """Seconds of exposed gradient reduction, parameter all-gather and optimizer update."""
    division, hardware = cost.division, cost.hardware
    gradients, updated, numel = max(_state_sizes(division, rank) for rank in range(division.parallel.pp))
    exact = division.load.exact
    axis, sum_bytes, gather_bytes = _step_traffic(division, gradients, numel)
    summed = cost.send(axis, sum_bytes, max(1, gradients / _BUCKET_BYTES))
    last = cost.send(axis, min(sum_bytes, _BUCKET_BYTES))
    gathered = cost.send("dp", gather_bytes)
    if division.is_gpu:  # the next forward pass hides all but the first unit
        gathered = max(gathered - shortest / 3, min(gathered, cost.send("dp", _BUCKET_BYTES)))
    if division.sharding in ("gradients", "parameters"):
        gradients = updated * exact
    # reads the gradient, both moments and the master weight; writes the last three and the parameter
    moved = updated * (7 * exact + division.load.short) + 2 * gradients
    return {
        "sum of gradients": max(summed - 2 / 3 * shortest, min(last, summed)),
        "gathering of parameters": gathered,
        "update": moved / hardware.memory_bandwidth,
    }


def _step_traffic(division: TrainingLayout, gradients: float, numel: float) -> tuple[str, float, float]:
    """The axis over which gradients are summed once a step, the bytes sent for it, and those for updates."""
    groups = strides(division)
    (size, _), (replicas, _) = groups["dp"], groups.get("replicas", (1, 1))
    others = (size - 1) / size
    gathered = numel * division.load.short * others * (division.sharding in ("optimizer", "gradients"))
    if replicas > 1:
        return "replicas", 2 * gradients / size * (replicas - 1) / replicas, gathered
    return "dp", {"none": 2, "optimizer": 1}.get(division.sharding, 0) * gradients * others, gathered


def _state_sizes(division: TrainingLayout, rank: int) -> tuple[float, float, float]:
    """A rank's gradient bytes, number of parameters it updates, and number it holds."""
    exact = division.load.exact
    whole = [
        chunk_states(division.model, chunk, division.mesh, division.dtype, shard=False)
        for chunk in division.chunks(rank)
    ]
    gradients = float(sum(part.gradients for part in whole))
    numel = gradients / exact
    return gradients, numel / division.parallel.shard_size(division.mesh), numel


def sent_bytes(division: TrainingLayout) -> dict[str, float]:
    """Axis -> bytes sent per step by the rank that sends the most."""
    model, mesh, load = division.model, division.mesh, division.load
    count = division.num_microbatches
    result = dict.fromkeys(("tp", "cp", "ep"), 0.0)
    for rank in range(mesh.pp):
        layers = [
            layer for chunk in division.chunks(rank) for layer in range(chunk.first_layer, chunk.end_layer)
        ]
        traffic = [_traffic(division, layer) for layer in layers]
        result = {
            axis: max(sent, count * sum(each[axis] for each in traffic)) for axis, sent in result.items()
        }
    boundary = load.stream * model.boundary_size * load.short
    result["pp"] = 2.0 * count * boundary * division.parallel.chunks_per_rank * (mesh.pp > 1)
    gradients, _, numel = max(_state_sizes(division, rank) for rank in range(mesh.pp))
    axis, summed, result["dp"] = _step_traffic(division, gradients, numel)
    result[axis] = result.get(axis, 0.0) + summed
    units = [[_unit_traffic(division, chunk) for chunk in division.chunks(rank)] for rank in range(mesh.pp)]
    result["dp"] += count * max(sum(2 * gathered + reduced for gathered, reduced in each) for each in units)
    return result
