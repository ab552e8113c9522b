"""Memory and speed estimates for training, checked against hand calculations and real ranks."""

import weakref
from dataclasses import replace

import pytest
import torch
from tools.compare.plan.measure import Setting, compare
from tools.lib.parity_runs import MODELS, MTP_MODELS, TWO_RANKS
from tools.lib.ranks import pool, succeeded

from tokenmill.executors.planning.estimate import EstimateRequest, JobEstimate
from tokenmill.executors.references.named_files import load_hardware, named_files
from tokenmill.models.layers.sizes import LocalMicrobatch
from tokenmill.models.presets import preset
from tokenmill.models.transformer_config import TransformerConfig
from tokenmill.parallel.collectives import World
from tokenmill.parallel.mesh import Mesh
from tokenmill.parallel.parts import Chunk
from tokenmill.parallel.schedule import make, simulate
from tokenmill.training.monitoring.metrics import PEAK_FLOPS
from tokenmill.training.optimization.guard import GuardConfig
from tokenmill.training.parallel_config import ParallelConfig, Recompute, ShardingKind
from tokenmill.training.planning.activations import block_bytes
from tokenmill.training.planning.estimate import estimate_training
from tokenmill.training.planning.fitting import MAX_SHARE
from tokenmill.training.planning.layout_search import (
    Pipeline,
    estimate_layout,
    layout_error,
    propose,
    remedies,
)
from tokenmill.training.planning.memory import TrainingLayout, memory_of, worst
from tokenmill.training.planning.model_states import chunk_states
from tokenmill.training.planning.speed import speed_of, strides
from tokenmill.training.schedules.lr import ScheduleConfig, Shape
from tokenmill.training.trainer_config import TrainerConfig

LLAMA_8B = preset("llama-8b", 128_256)
ASKED = TrainingLayout(
    model=LLAMA_8B,
    parallel=ParallelConfig(),
    world_size=8,
    seq_len=8192,
    batch_size=128,
    microbatch_size=1,
)
CARD = 80e9


def test_zero1_memory_estimate_matches_hand_calculation() -> None:
    """bfloat16, eight ranks, ZeRO-1: weights 2 bytes, gradients 4 and an eighth of them, states 12 / 8."""
    model = replace(LLAMA_8B, num_layers=1)
    held = chunk_states(model, Chunk.whole(1), Mesh(dp=8), torch.bfloat16, shard=True)
    numbers = 2 * 128_256 * 4096 + 4096 * (4096 * 2 + 2 * 1024 + 3 * 14_336) + 3 * 4096
    assert numbers == model.num_parameters
    assert (held.parameters, held.gradients, held.optimizer) == (2 * numbers, 4.5 * numbers, 1.5 * numbers)


def test_activation_memory_of_gpt_block_matches_published_formula() -> None:
    """34 s b h bytes less 2 of dropout's masks (arXiv:2205.05198, section 4.1), and a number a row."""
    width, seq_len, batch = 768, 512, 2
    model = TransformerConfig(
        vocab_size=512,
        hidden_size=width,
        num_layers=1,
        num_heads=12,
        num_kv_heads=12,
        head_dim=64,
        intermediate_size=8 * width // 3,
    )
    load = LocalMicrobatch(mesh=Mesh(), batch=batch, seq_len=seq_len, dtype=torch.bfloat16)
    rows = seq_len * batch
    assert block_bytes(model, 0, load, "none").kept == 32 * rows * width + 4 * rows * (2 + 12)
    assert block_bytes(model, 0, load, "full").kept == 2 * rows * width
    # with sequence parallelism all is divided but the inputs of the two regions, which are gathered and kept
    divided = replace(load, mesh=Mesh(tp=4), sequence_parallel=True)
    kept = block_bytes(model, 0, divided, "none").kept
    assert kept == (28 / 4 + 4) * rows * width + 4 * rows * (2 + 12) / 4


ONE_RANK: list[tuple[str, str, Recompute]] = [
    ("llama tied", "float32", "none"),
    ("llama untied", "bfloat16", "selective"),
    ("moe", "float32", "full"),
    ("moe", "bfloat16", "none"),
    ("hybrid", "float32", "selective"),
    ("mamba", "bfloat16", "none"),
    ("delta net", "float32", "none"),
    ("delta net", "bfloat16", "none"),
    ("delta net", "float32", "selective"),
    ("mtp tied", "float32", "none"),
    ("mtp hybrid", "float32", "full"),
]


def assert_near(model: str, parallel: ParallelConfig, mesh: Mesh, dtype: str = "float32") -> None:
    setting = Setting(model=(MODELS | MTP_MODELS)[model], parallel=parallel, dtype=dtype)
    if mesh.world_size == 1:
        world = World(rank=0, mesh=mesh, device=torch.device("cpu"), store=None, timeout_seconds=1)
        found = [compare(world, setting)]
    else:
        found = succeeded(pool(mesh.world_size).run(compare, setting, mesh=mesh))
    ranks = [rank for rank in found if rank is not None]
    assert ranks
    for rank in ranks:
        assert rank.measured == rank.estimated
        assert all(measured > 0 for measured, _ in rank.activations)
    most = max(ranks, key=lambda rank: sum(measured for measured, _ in rank.activations))
    for measured, estimated in most.activations:
        assert estimated == pytest.approx(measured, rel=0.1)


@pytest.mark.not_quick
@pytest.mark.slow_except("moe-float32-full")
@pytest.mark.parametrize(("model", "dtype", "recompute"), ONE_RANK)
def test_memory_estimate_matches_measured_memory_on_one_rank(
    model: str, dtype: str, recompute: Recompute
) -> None:
    _dead_proxy = weakref.proxy(set())  # as other tests leave them in the memory that is searched
    assert_near(model, ParallelConfig(recompute=recompute), Mesh(), dtype)


@pytest.mark.not_quick
@pytest.mark.slow_except("llama tied-zero2", "moe-ep")
@pytest.mark.parametrize(
    ("model", "layout"),
    [
        ("llama tied", "dp+zero1"),
        ("llama tied", "zero2"),
        ("llama tied", "fsdp"),
        ("llama untied", "tp+sp"),
        ("moe", "ep"),
        ("hybrid", "pp-interleaved"),
        ("llama tied", "cp-zigzag"),
        ("delta net", "cp-zigzag"),
        ("delta net", "tp+sp"),
        ("mtp tied", "tp+sp"),
        ("mtp hybrid", "ep"),
        ("mtp hybrid", "fsdp"),
        ("mtp hybrid", "pp-1f1b"),
    ],
)
def test_memory_estimate_matches_measured_memory_on_two_ranks(model: str, layout: str) -> None:
    assert_near(model, TWO_RANKS[layout].parallel, TWO_RANKS[layout].mesh)


@pytest.mark.parametrize(
    ("pipeline", "chunks"), [("1f1b", 1), ("afab", 1), ("interleaved", 2), ("breadth-first", 2)]
)
def test_estimated_in_flight_microbatches_match_pipeline_simulator(pipeline: Pipeline, chunks: int) -> None:
    parallel = replace(ParallelConfig(pp=4, chunks_per_rank=chunks), pipeline=pipeline)
    stages = memory_of(
        replace(ASKED, parallel=parallel, batch_size=32, model=replace(LLAMA_8B, num_layers=8))
    )
    peaks = simulate(make(pipeline, num_ranks=4, num_microbatches=16, num_chunks=chunks)).peak_activations
    assert tuple(stage.peak_microbatches for stage in stages) == peaks


@pytest.mark.not_quick
def test_llama_8b_on_eight_gpus_needs_recomputation_or_tensor_parallelism() -> None:
    hardware = load_hardware("h100")
    judged = estimate_layout(ASKED, hardware)
    assert judged.total_bytes > CARD
    changes = {change.text for change in remedies(ASKED, hardware, CARD)}
    assert {"parallel.recompute=full", "parallel.tp=2"} <= changes
    best = propose(ASKED, hardware, CARD)
    assert best
    assert all(each.total_bytes <= CARD for each in best)
    speeds = [each.speed.tokens_per_second or 0.0 for each in best]
    assert speeds == sorted(speeds, reverse=True)
    assert all(layout_error(each.division) is None for each in best)


@pytest.mark.parametrize(
    "wrong",
    [
        replace(ASKED, world_size=6, parallel=ParallelConfig(tp=4)),
        replace(ASKED, parallel=ParallelConfig(pp=8, pipeline="interleaved", chunks_per_rank=8)),
        replace(ASKED, microbatch_size=3),
        replace(ASKED, seq_len=8194, parallel=ParallelConfig(cp=2)),
        replace(ASKED, parallel=ParallelConfig(ep=2)),
    ],
)
def test_layout_with_indivisible_sizes_is_refused(wrong: TrainingLayout) -> None:
    assert layout_error(ASKED) is None
    assert layout_error(wrong) is not None


def test_uneven_layout_is_planned_with_the_microbatches_of_its_busiest_rank() -> None:
    uneven = replace(ASKED, world_size=56, batch_size=512)
    full = replace(uneven, batch_size=560)
    assert layout_error(uneven) is None
    assert memory_of(uneven) == memory_of(full)
    uneven_speed, full_speed = (speed_of(layout, load_hardware("h100")) for layout in (uneven, full))
    assert uneven_speed.step_seconds == full_speed.step_seconds
    assert uneven_speed.tokens_per_second == pytest.approx(full_speed.tokens_per_second * 512 / 560)


def test_step_time_estimate_on_ideal_hardware_is_flops_over_peak() -> None:
    hardware = replace(
        load_hardware("h100"),
        efficiency=1.0,
        attention_efficiency=1.0,
        memory_bandwidth=1e30,
        launch_seconds=0.0,
    )
    one = replace(ASKED, world_size=1, batch_size=1, model=replace(LLAMA_8B, num_layers=2))
    speed = speed_of(one, hardware)
    flops = one.model.flops_per_token(one.seq_len, is_causal=True)
    attention = flops - one.model.flops_per_token(0)
    # attention's backward pass makes the scores again: 3.5 forward passes in place of 3
    wanted = one.seq_len * (flops + attention / 6) / hardware.peak_flops["bfloat16"]
    assert speed.step_seconds == pytest.approx(wanted, rel=1e-6)
    assert speed.bubble == 0.0


def test_output_head_makes_pipeline_bubble_exceed_ideal_formula() -> None:
    parallel = ParallelConfig(pp=4)
    plain = speed_of(replace(ASKED, parallel=parallel), load_hardware("h100"))
    better = speed_of(replace(ASKED, parallel=replace(parallel, head_cost=2.5)), load_hardware("h100"))
    assert plain.ideal_bubble == pytest.approx(3 / (64 + 3))
    assert plain.bubble > better.bubble >= plain.ideal_bubble


def test_tensor_and_data_parallel_traffic_estimates_match_hand_calculation() -> None:
    """A block has two regions, with a sum there and one back; gradients are sent, rows gathered."""
    division = replace(ASKED, parallel=ParallelConfig(tp=2), batch_size=8)
    sent = speed_of(division, load_hardware("h100")).sent_bytes
    activations = 8192 * 4096 * 2
    assert sent["tp"] == 2 * 32 * 4 * activations
    held = chunk_states(LLAMA_8B, Chunk.whole(32), division.mesh, torch.bfloat16, shard=False)
    assert sent["dp"] == pytest.approx((held.gradients + held.parameters) * 3 / 4)


def test_sharded_memory_and_traffic_estimates_match_hand_calculation() -> None:
    """Groups of four in eight ranks: two gatherings and a reduction a microbatch, replicas once a step."""
    numbers = LLAMA_8B.num_parameters
    division = replace(ASKED, parallel=ParallelConfig(sharding="parameters", shard_group_size=4))
    held = division.states(0)
    assert (held.parameters, held.gradients, held.optimizer) == (numbers / 2, numbers, 3 * numbers)
    sent = speed_of(division, load_hardware("h100")).sent_bytes
    assert sent["dp"] == 16 * (2 + 2 + 4) * numbers * 3 / 4
    assert sent["replicas"] == 2 * numbers / 2
    division = replace(ASKED, parallel=ParallelConfig(sharding="gradients"))
    assert division.states(0).total == 2 * numbers + 16 * numbers / 8
    assert speed_of(division, load_hardware("h100")).sent_bytes["dp"] == (16 * 4 + 2) * numbers * 7 / 8


MOE = replace(
    ASKED, model=replace(preset("qwen3-30b-a3b", 151_936), num_layers=2), world_size=32, batch_size=32
)
EXPERT_VALUES = 2 * 128 * 3 * 2048 * 768
"""Layers, experts, matrices of an expert, and their shape."""


@pytest.mark.parametrize(("tp", "ep", "size"), [(1, 8, 0), (2, 4, 0), (1, 4, 8), (1, 8, 8), (1, 8, 4)])
def test_estimated_expert_rank_groups_match_the_device_mesh(tp: int, ep: int, size: int) -> None:
    layout = replace(MOE, parallel=ParallelConfig(tp=tp, ep=ep, sharding="parameters", shard_group_size=size))
    ranks = layout.mesh.expert_data_groups()[0]
    sharding = [rank for rank in ranks if rank < (size or 32) * tp]
    groups = strides(layout)
    for axis, wanted in (("expert_dp", sharding), ("expert_replicas", ranks[:: len(sharding)])):
        count, stride = groups.get(axis, (1, 1))
        assert list(range(0, count * stride, stride)) == list(wanted)


@pytest.mark.parametrize(("sharding", "num_bytes"), [("none", 8), ("optimizer", 6), ("parameters", 8)])
def test_expert_gradient_traffic_is_estimated_over_expert_replicas_only(
    sharding: ShardingKind, num_bytes: int
) -> None:
    """A rank has an eighth of the experts, and so has one rank on each of the three other nodes."""
    layout = replace(MOE, parallel=ParallelConfig(ep=8, sharding=sharding))
    sent = speed_of(layout, load_hardware("h100")).sent_bytes
    assert sent["expert_dp"] == num_bytes * EXPERT_VALUES / 8 * 3 / 4
    others = MOE.model.num_parameters - EXPERT_VALUES
    assert sent["dp"] == pytest.approx(num_bytes * others * 31 / 32, rel=1e-3)  # routers are in float32


def test_expert_gradient_reduction_is_estimated_with_one_network_link_per_rank() -> None:
    """In plain mode nothing overlaps. The ranks of a node pool their links only for the other weights."""
    hardware = replace(load_hardware("h100"), latency_seconds=0.0)
    speed = speed_of(replace(MOE, parallel=ParallelConfig(ep=8, sharding="none"), is_plain=True), hardware)
    sent = speed.sent_bytes
    assert speed.parts["sum of gradients"] == pytest.approx(sent["expert_dp"] / 40e9 + sent["dp"] / 320e9)


def test_proposed_layouts_keep_memory_headroom_but_explicit_layout_may_use_all() -> None:
    parallel = ParallelConfig(recompute="none")
    config = TrainerConfig(
        model=replace(LLAMA_8B, num_layers=2),
        seq_len=8192,
        batch_size=2,
        microbatch_size=2,
        parallel=parallel,
    )

    def estimate(limit_bytes: float) -> JobEstimate:
        hardware = replace(load_hardware("h100"), memory_bytes=2**40, reserved_bytes=2**40 - limit_bytes)
        return estimate_training(config, EstimateRequest(num_tasks=1, gpus=1, hardware=hardware))

    roomy = estimate(CARD).values
    for peak in (roomy["proposed"][0]["total_bytes"], roomy["asked"]["total_bytes"] - 2):
        values = estimate(peak + 1).values
        assert all(each["total_bytes"] <= MAX_SHARE * (peak + 1) for each in values["proposed"])
        assert all(each["total_bytes"] <= MAX_SHARE * (peak + 1) for each in values["changes"])
    full = estimate(roomy["asked"]["total_bytes"])
    assert not full.problem, "the user's own layout may take all"


@pytest.mark.parametrize(("shape", "num_permanent"), [("cosine", 4), ("wsd", 5)])
def test_checkpoint_disk_and_file_count_estimates_match_hand_calculation(
    shape: Shape, num_permanent: int
) -> None:
    config = TrainerConfig(
        vocab_size=256,
        num_steps=450,
        keep_checkpoints_every_steps=100,
        checkpoint_every_seconds=0,
        keep_initial=True,
        schedule=ScheduleConfig(shape=shape),
        guard=GuardConfig(spike_factor=0),
    )
    estimate = estimate_training(
        config, EstimateRequest(num_tasks=2, hardware=load_hardware("cpu"), memory_bytes=1e9)
    )
    num_checkpoints = 2 + num_permanent + 1
    assert estimate.disk_bytes == num_checkpoints * estimate.values["checkpoints"]["num_bytes"]
    # A folder has two shards, the index and five files of the tokenizer. Then two markers, and the metrics.
    assert estimate.num_files == (num_checkpoints + 1) * 8 + 2 + 5


@pytest.mark.not_quick
def test_sharded_parameters_are_proposed_and_cost_time_on_a_slow_network() -> None:
    hardware = load_hardware("h100")
    large = replace(ASKED, model=preset("llama-32b", 128_256), world_size=64, seq_len=2048, batch_size=64)
    assert "parallel.sharding=parameters" in {change.text for change in remedies(large, hardware, CARD)}
    plain = [each for each in propose(large, hardware, CARD, number=99) if each.division.mesh.dp == 64]
    assert [each.division.sharding for each in plain] == ["parameters"]
    slow = speed_of(plain[0].division, replace(hardware, network_bandwidth=hardware.network_bandwidth / 10))
    assert slow.parts["gathering and reducing units"] > slow.parts["products, attention"]


def test_layouts_are_proposed_even_when_hardware_speed_is_unknown() -> None:
    small = replace(ASKED, model=preset("llama-10m", 4096), world_size=2, seq_len=256, is_gpu=False)
    found = propose(small, load_hardware("cpu"), 4e9)
    assert found
    assert all(each.speed.tokens_per_second is None for each in found)


def test_hardware_files_and_trainer_agree_on_peak_flops() -> None:
    for name in named_files("configs/hardware").keys() - {"cpu"}:
        hardware = load_hardware(name)
        assert hardware.peak_flops["bfloat16"] == PEAK_FLOPS[hardware.device_name, torch.bfloat16]


def test_worst_pipeline_stage_is_the_one_with_most_memory() -> None:
    stages = memory_of(replace(ASKED, parallel=ParallelConfig(pp=4)))
    assert worst(stages).memory.total == max(stage.memory.total for stage in stages)
    assert stages[0].memory.activations > stages[-1].memory.activations
