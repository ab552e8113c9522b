"""Plain mode, which turns off all fast paths, changes no result.

It overlaps no communication and fuses no gradient accumulation. ``tools/null_gpu plain/`` covers the GPU
code.
"""

from dataclasses import replace
from typing import get_args
from unittest import mock

import pytest
import torch
from plain_mode_ranks import flipped_steps, scores_of_an_engine
from tools.lib.parity_runs import FOUR_RANKS, MODELS, SIX_RANKS, TWO_RANKS, make_learner
from tools.lib.ranks import pool, succeeded
from training_programs import one_world

from tokenmill.executors.references.named_files import load_hardware
from tokenmill.inference.configs import EngineConfig
from tokenmill.inference.engine import task_engine
from tokenmill.kernels.checking import fast_paths
from tokenmill.kernels.checking.fast_paths import FAST_PATHS, job_scope, off_now, turned_off
from tokenmill.kernels.jit import triton_kernels
from tokenmill.models.presets import preset
from tokenmill.recipes import load_recipe
from tokenmill.run_folder.graph import lay_out
from tokenmill.training.parallel_config import ParallelConfig
from tokenmill.training.planning.spec import build_spec
from tokenmill.training.planning.speed import speed_of
from tokenmill.training.trainer_config import TrainerConfig

LAYOUTS = TWO_RANKS | FOUR_RANKS | SIX_RANKS
QUICK = ("fsdp", "pp-1f1b")
PLAIN = tuple(FAST_PATHS)


def flip(layout, flips):
    case = LAYOUTS[layout]
    return succeeded(pool(case.mesh.world_size).run(flipped_steps, case.parallel, flips, mesh=case.mesh))


def test_nested_scope_cannot_reenable_a_fast_path_that_was_turned_off():
    assert get_args(fast_paths.FastPath) == PLAIN
    with job_scope(plain=True), triton_kernels(is_on=True):
        with turned_off(["norm"]):
            fast_paths.turn_off(["rope"])
        assert fast_paths.in_plain_mode()
        fast_paths.set_plain(plain=False)
        assert off_now() == {"rope"}
    assert not off_now()


def test_multi_rank_job_does_not_inherit_fast_paths_disabled_by_earlier_job_of_one_rank():
    """Under torchrun, rank 0 runs the arrays alone, and then joins the gangs."""
    with job_scope():
        fast_paths.turn_off(PLAIN)
        with job_scope():
            assert not off_now()
        for world_size, expected in [(1, set(PLAIN)), (2, set())]:
            task = mock.Mock(world_size=world_size, local_rank=0)
            task.job.resources.threads = 0
            task_engine(EngineConfig(device="cpu"), task)
            assert off_now() == expected


@pytest.mark.not_quick
@pytest.mark.parametrize(
    "layout", [pytest.param(name, marks=() if name in QUICK else pytest.mark.slow) for name in LAYOUTS]
)
def test_sharded_model_can_turn_off_all_fast_paths_between_steps(layout):
    for error, seen in flip(layout, [(), PLAIN]):
        assert error < 1e-12
        assert seen["started"] == seen["awaited"] > 0
        assert seen["overlapped"] == seen["accumulated"] == 0


@pytest.mark.slow
@pytest.mark.parametrize("layout", ["dp+zero1", "fsdp", "tp+sp", "pp-interleaved", "cp-zigzag", "ep"])
def test_each_fast_path_can_be_turned_off_and_on_without_changing_results(layout):
    alone = ["overlap", "fused_accumulation", "direct_gather", "batched_collectives", "cpu_kernels"]
    for error, seen in flip(layout, [PLAIN, *([name] for name in alone), ()]):
        assert error < 1e-12
        assert seen["overlapped"]
        assert seen["accumulated"]


@pytest.mark.slow
@pytest.mark.parametrize("layout", ["tp", "pp-1f1b"])
def test_sharded_engine_gives_same_scores_with_fast_paths_off(layout, trained_model):
    usual, plain = (
        succeeded(pool(2).run(scores_of_an_engine, trained_model.checkpoint, each, mesh=LAYOUTS[layout].mesh))
        for each in (False, True)
    )
    for (expected, _), (scores, seen) in zip(usual, plain, strict=True):
        assert scores == pytest.approx(expected, abs=1e-10)
        assert seen["started"]
        assert not seen["overlapped"]


@pytest.mark.slow
def test_compiled_model_runs_eagerly_with_fast_paths_off_and_later_reuses_its_graph(monkeypatch):
    graphs, runs = [], []

    def backend(graph, _):
        graphs.append(graph)
        return lambda *inputs: runs.append(1) or graph(*inputs)

    compile_module = torch.nn.Module.compile
    monkeypatch.setattr(torch.nn.Module, "compile", lambda module: compile_module(module, backend=backend))
    model = replace(MODELS["llama tied"], num_layers=1)
    learner = make_learner(one_world(), model, ParallelConfig(compile=True))
    for step, off in enumerate([(), PLAIN, ["rope"]], start=1):
        runs.clear()
        with turned_off(off):
            learner.learn(step)
        assert bool(runs) == ("compile" not in off)
    learner.model.evaluate([learner.read_first_microbatch(1)])
    assert len(graphs) == 1


@pytest.mark.parametrize("sharding", ["optimizer", "parameters"])
def test_speed_estimate_assumes_no_communication_overlap_with_fast_paths_off(sharding):
    parallel = ParallelConfig(sharding=sharding, cp=2)
    config = TrainerConfig(seq_len=16_384, batch_size=4, microbatch_size=1, parallel=parallel, plain=True)
    layout = build_spec(config, preset("llama-8b", 128_256), is_gpu=True).layout(8, is_gpu=True)
    hardware = replace(load_hardware("h100"), latency_seconds=0)
    speed = speed_of(layout, hardware)
    computing = sum(speed.parts[name] for name in ("products, attention", "output layer", "update"))
    sending = sum(speed.sent_bytes.values()) / hardware.node_bandwidth
    assert speed.step_seconds - computing == pytest.approx(sending, rel=0.05)
    assert not layout.load.is_fused


def test_plain_option_does_not_change_job_folders_of_rlhf_recipe(tmp_path):
    def folders(*options):
        overrides = [f"jobs.policy.config.{each}" for each in ("rollouts.sampler=vllm", *options)]
        nodes = lay_out(load_recipe("rlhf", overrides, need_inputs=False), str(tmp_path))
        assert any("definition" in node.job.config for node in nodes.values())
        return [node.folder_name for node in nodes.values()]

    assert folders("plain=true", "check_first_step=false") == folders() != folders("triton=false")
