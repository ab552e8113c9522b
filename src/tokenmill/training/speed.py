"""How long a step takes, from a description of the hardware: a model of what takes time, not a measurement.

    block      products and attention at shares of the peak, the rest at the speed of memory, and no faster
               than its kernels are launched; messages of tensor and expert parallelism wait for nobody
    stage      its blocks, embedding, output layer
    passes     the pipeline's schedule, simulated with the time of each stage
    step       passes, what the last backward pass does not hide of the gradients' sum, update, gathering

A message of n bytes among g ranks: a ring sends n (g - 1) / g to gather or scatter, twice that to sum.
"""

from collections.abc import Mapping
from dataclasses import dataclass

from tokenmill.executors.estimate import Hardware
from tokenmill.models.dtypes import dtype_name
from tokenmill.parallel.parts import Chunk
from tokenmill.parallel.schedule import ideal_bubble, simulate
from tokenmill.training.memory import Division
from tokenmill.training.rank_shapes import chunk_states

_LAUNCHES = 24  # kernels of a block's forward pass, fused; twice as many in the backward pass
_BACKWARD = 2.0
_BUCKET_BYTES = 200_000_000
_RING = 1.5  # times that attention takes in parts, by Triton's kernels in place of the vendor's


@dataclass(frozen=True, kw_only=True)
class Speed:
    """What a layout comes to; times are None where the hardware is not known."""

    bubble: float
    """Idle share of the pipeline's ranks, simulated with the cost of each stage."""
    ideal_bubble: float
    """The same for equal stages, by the formula."""
    sent_bytes: Mapping[str, float]
    """Axis -> bytes that a rank sends per step."""
    step_seconds: float | None
    """Time of a step."""
    tokens_per_second: float | None
    """Over all ranks."""
    parts: Mapping[str, float]
    """Where the time of a step goes, of the rank that works longest: seconds."""


def can_tell(hardware: Hardware, dtype: str) -> bool:
    """Whether the description says enough for a time."""
    return bool(hardware.peak_flops.get(dtype) and hardware.memory_bandwidth)


def link_bandwidth(hardware: Hardware, size: int, stride: int) -> float:
    """Bytes per second that a rank of a group sends, the group's ranks being some ranks apart.

    Within a node the fast links; between nodes all devices of the group in one node share their network.
    """
    if size * stride <= hardware.devices_per_node:
        return hardware.node_bandwidth
    together = max(1, hardware.devices_per_node // stride)
    return min(hardware.node_bandwidth or hardware.network_bandwidth, hardware.network_bandwidth * together)


def strides(division: Division) -> dict[str, tuple[int, int]]:
    """Axis -> number of ranks and how far they are apart."""
    mesh = division.mesh
    return {
        "tp": (mesh.tp, 1),
        "cp": (mesh.cp, mesh.tp),
        "ep": (mesh.ep, mesh.tp),
        "dp": (mesh.dp * mesh.cp, mesh.tp),
        "pp": (mesh.pp, mesh.tp * mesh.cp * mesh.dp),
    }


@dataclass(frozen=True, kw_only=True)
class _Traffic:
    """Bytes that a rank sends for one microbatch through one block, forward and backward."""

    tp: float
    cp: float
    ep: float


def _traffic(division: Division, layer: int) -> _Traffic:
    model, load, mesh = division.model, division.load, division.mesh
    hidden = load.tokens * model.hidden_size * load.short
    regions = 1 + model.has_mlp(layer)
    tp = 4.0 * regions * hidden * (mesh.tp - 1) / mesh.tp
    cp = ep = 0.0
    if mesh.cp > 1 and model.attends(layer):
        keys = 2 * load.tokens * max(1, model.num_kv_heads // mesh.tp) * model.head_dim
        cp = (mesh.cp - 1) * keys * 2.0 * load.short + mesh.cp * keys * load.exact
    if mesh.ep > 1 and model.experts is not None and model.has_experts(layer):
        ep = 4.0 * hidden * model.experts.num_active * (mesh.ep - 1) / mesh.ep
    return _Traffic(tp=tp, cp=cp, ep=ep)


@dataclass(frozen=True, kw_only=True)
class _Work:
    """What a block computes for one microbatch in its forward pass."""

    products: float
    """Operations of products with weights."""
    attention: float
    """Operations of scores and values, the half that a causal mask leaves."""
    moved: float
    """Bytes that other operations read and write."""


def _work(division: Division, layer: int) -> _Work:
    model, load, tp = division.model, division.load, division.mesh.tp
    tokens, short = load.tokens, load.short
    attention, moved = 0.0, 9.0 * load.stream * model.hidden_size
    if model.attends(layer):
        keys = min(division.seq_len, model.window(layer) or division.seq_len)
        uneven = _RING if division.mesh.cp > 1 else 1.0
        if division.parallel.context_order == "contiguous":
            uneven *= 2 - 1 / division.mesh.cp
        attention = 2.0 * tokens * keys * model.num_heads * model.head_dim / tp * uneven
        moved += 2.0 * tokens * (model.num_heads + model.num_kv_heads) * model.head_dim / tp
    elif model.mamba is not None:
        # the scan moves its products of 64 x 64 of every head, in float32, and 20 times its inner width
        moved += tokens * (20.0 * model.mamba.inner_size + 4 * 64 * model.mamba.num_heads) / tp
    width = model.intermediate_size
    if model.experts is not None and model.has_experts(layer):
        width = model.experts.num_active * model.experts.intermediate_size
        moved += 6.0 * tokens * model.experts.num_active * model.hidden_size
    moved += 3.0 * tokens * width / tp
    return _Work(
        products=2.0 * model.active_matrices(layer) / tp * tokens,
        attention=attention,
        moved=moved * short * (1 if load.is_fused else 2),
    )


class _Clock:
    """Times of one layout."""

    def __init__(self, division: Division, hardware: Hardware) -> None:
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
        """Seconds of forward and backward pass of one microbatch, by what they are spent on."""
        work, traffic = _work(self.division, layer), _traffic(self.division, layer)
        products, attention = self.compute(work.products), self.compute(work.attention, attention=True)
        moved = work.moved / self.hardware.memory_bandwidth
        again = {"none": 0.0, "selective": moved, "full": products + attention + moved}
        # the backward pass of attention makes the scores again: five products in place of two
        passes = 3 * (products + moved) + 3.5 * attention + again[self.division.parallel.recompute]
        launched = 3 * _LAUNCHES * self.hardware.launch_seconds
        is_twice = self.division.parallel.recompute == "full"
        regions = 1 + self.division.model.has_mlp(layer)
        tp = self.send("tp", traffic.tp * (1.25 if is_twice else 1), 4 * regions)
        hidden = self.send("cp", traffic.cp, 2 * self.division.mesh.cp)
        return {
            "products, attention": max(passes, launched),
            "tp": tp,
            "ep": self.send("ep", traffic.ep * (1.5 if is_twice else 1), 4),
            "cp": max(0.0, hidden - 3.5 * attention),
        }

    def chunk(self, chunk: Chunk) -> dict[str, float]:
        """Seconds of forward and backward pass of one microbatch through a chunk."""
        model, load = self.division.model, self.division.load
        total = {"products, attention": 0.0, "tp": 0.0, "ep": 0.0, "cp": 0.0}
        kinds: dict[tuple[bool, bool, int], dict[str, float]] = {}
        for layer in range(chunk.first_layer, chunk.end_layer):
            kind = model.attends(layer), model.has_experts(layer), model.window(layer)
            kinds.setdefault(kind, self.block(layer))
            for name, seconds in kinds[kind].items():
                total[name] += seconds
        if chunk.has_head:
            scores = load.tokens * model.vocab_size / self.division.mesh.tp
            head = self.compute(6.0 * scores * model.hidden_size)
            total["output layer"] = head + 4 * scores * load.short / self.hardware.memory_bandwidth
        return total


def speed_of(division: Division, hardware: Hardware, *, simulated: bool = True) -> Speed:
    """How fast a layout is.

    Args:
        division: a layout that can be.
        hardware: what it runs on.
        simulated: play the pipeline's schedule and count messages; else take the formula for equal stages
            as slow as the slowest, which is quick.
    """
    dtype = dtype_name(division.dtype)
    parallel, count = division.parallel, division.num_microbatches
    formula = ideal_bubble(parallel.pp, count, parallel.chunks_per_rank)
    sent = sent_bytes(division) if simulated else {}
    if not can_tell(hardware, dtype):
        return Speed(
            bubble=_bubble(division) if simulated else formula,
            ideal_bubble=formula,
            sent_bytes=sent,
            step_seconds=None,
            tokens_per_second=None,
            parts={},
        )
    clock = _Clock(division, hardware)
    costs = {
        (rank, number): clock.chunk(chunk)
        for rank in range(parallel.pp)
        for number, chunk in enumerate(division.chunks(rank))
    }
    seconds = [sum(costs[stage % parallel.pp, stage // parallel.pp].values()) for stage in range(len(costs))]
    load = division.load
    transfer = clock.send("pp", load.stream * division.model.hidden_size * load.short)
    if simulated:
        forward = [each / (1 + _BACKWARD) for each in seconds]
        timeline = simulate(division.schedule, forward=forward, backward_ratio=_BACKWARD, transfer=transfer)
        passes, bubble = timeline.duration, timeline.bubble
    else:
        slowest = max(sum(seconds[rank :: parallel.pp]) for rank in range(parallel.pp))
        passes, bubble = count * slowest / (1 - formula), formula
    after = _after_passes(clock, min(seconds))
    step = passes + sum(after.values())
    slow = max(range(parallel.pp), key=lambda rank: sum(seconds[rank :: parallel.pp]))
    parts: dict[str, float] = {}
    for number in range(parallel.chunks_per_rank):
        for name, value in costs[slow, number].items():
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


def _bubble(division: Division) -> float:
    """Idle share with stages as long as their operations."""
    unit = Hardware(name="", peak_flops={dtype_name(division.dtype): 1.0}, memory_bandwidth=1e30)
    clock = _Clock(division, unit)
    parallel = division.parallel
    chunks = [division.chunks(rank) for rank in range(parallel.pp)]
    stages = range(parallel.pp * parallel.chunks_per_rank)
    forward = [
        sum(clock.chunk(chunks[each % parallel.pp][each // parallel.pp]).values()) / 3 for each in stages
    ]
    return simulate(division.schedule, forward=forward).bubble


def _after_passes(clock: _Clock, shortest: float) -> dict[str, float]:
    """What the gradients' sum adds to the passes, the update, and the gathering of parameters."""
    division, hardware = clock.division, clock.hardware
    gradients, rows, numbers = max(_numbers(division, rank) for rank in range(division.parallel.pp))
    exact = division.load.exact
    size, _ = clock._strides["dp"]
    is_sharded = division.parallel.shard_optimizer
    sum_bytes = (1 if is_sharded else 2) * gradients * (size - 1) / size
    summed = clock.send("dp", sum_bytes, max(1, gradients / _BUCKET_BYTES))
    last = clock.send("dp", min(sum_bytes, _BUCKET_BYTES))
    gathered = clock.send("dp", numbers * division.load.short * (size - 1) / size) if is_sharded else 0.0
    # reads gradient, mean, square and master, writes all but the gradient and the short parameter
    moved = rows * (7 * exact + division.load.short) + 2 * gradients
    return {
        "sum of gradients": max(summed - 2 / 3 * shortest, min(last, summed)),
        "gathering of parameters": gathered,
        "update": moved / hardware.memory_bandwidth,
    }


def _numbers(division: Division, rank: int) -> tuple[float, float, float]:
    """Of a rank: bytes of summed gradients, rows it updates, parameters it holds."""
    exact = division.load.exact
    size = division.mesh.dp * division.mesh.cp
    whole = [
        chunk_states(division.model, chunk, division.mesh, division.dtype, shard=False)
        for chunk in division.chunks(rank)
    ]
    gradients = float(sum(part.gradients for part in whole))
    numbers = gradients / exact
    return gradients, numbers / (size if division.parallel.shard_optimizer else 1), numbers


def sent_bytes(division: Division) -> dict[str, float]:
    """Bytes that a rank sends per step, by axis: of the rank that sends most."""
    model, mesh, load = division.model, division.mesh, division.load
    count = division.num_microbatches
    per_rank: list[dict[str, float]] = []
    for rank in range(mesh.pp):
        layers = [
            layer for chunk in division.chunks(rank) for layer in range(chunk.first_layer, chunk.end_layer)
        ]
        traffic = [_traffic(division, layer) for layer in layers]
        per_rank.append(
            {
                "tp": count * sum(each.tp for each in traffic),
                "cp": count * sum(each.cp for each in traffic),
                "ep": count * sum(each.ep for each in traffic),
            }
        )
    result = {axis: max(found[axis] for found in per_rank) for axis in ("tp", "cp", "ep")}
    boundary = load.stream * model.hidden_size * load.short
    result["pp"] = 2.0 * count * boundary * division.parallel.chunks_per_rank * (mesh.pp > 1)
    size = mesh.dp * mesh.cp
    gradients, _, numbers = max(_numbers(division, rank) for rank in range(mesh.pp))
    if division.parallel.shard_optimizer:
        result["dp"] = (gradients + numbers * load.short) * (size - 1) / size
    else:
        result["dp"] = 2 * gradients * (size - 1) / size
    return result
