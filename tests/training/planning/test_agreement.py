"""The plan and the trainer choose the same options, from one description of the GPUs."""

import itertools
import json
from dataclasses import replace

import pytest
import torch
from reported_gpu import REPORTED, world_on
from tools.lib.parity_runs import MODELS
from training_programs import changed, learner, one_world, task_for
from training_runs import metrics, one

from tokenmill import recipes
from tokenmill.api.estimates import fit_recipe
from tokenmill.config import values
from tokenmill.executors.attempt import TaskPosition, run_attempt
from tokenmill.executors.planning.estimate import EstimateRequest
from tokenmill.executors.references.named_files import load_hardware
from tokenmill.models.presets import preset
from tokenmill.run_folder.graph import lay_out, write_run
from tokenmill.run_folder.jobs.job import Job, Recipe, Resources
from tokenmill.run_folder.reading import read_run
from tokenmill.training import training_loop
from tokenmill.training.checkpointing.checkpointer import RunIdentity
from tokenmill.training.monitoring.metrics import peak_flops
from tokenmill.training.optimization.guard import GuardConfig
from tokenmill.training.optimization.optimizer_config import OptimizerConfig
from tokenmill.training.parallel_config import ParallelConfig
from tokenmill.training.planning import estimate
from tokenmill.training.planning.auto_options import resolve_auto
from tokenmill.training.trainer_config import TrainerConfig

TRAININGS = {"llama-1b": (8192, 4, 1), "llama-8b": (8192, 1, 8), "llama-32b": (4096, 1, 64)}
"""Preset -> sequence length, microbatch size and ranks with which it nearly fills a GPU."""
H100 = load_hardware("h100")


def config_of(name, **options):
    seq_len, microbatch_size, _ = TRAININGS[name]
    model = preset(name, 128_256)
    return TrainerConfig(
        model=model, seq_len=seq_len, batch_size=128, microbatch_size=microbatch_size, **options
    )


@pytest.fixture
def plan(monkeypatch):
    """Return the plan's values of the layout that is asked for, without the slow search for others."""
    monkeypatch.setattr(estimate, "propose", lambda *_: [])
    monkeypatch.setattr(estimate, "remedies", lambda *_: [])

    def planned(config, num_ranks, hardware=H100):
        request = EstimateRequest(num_tasks=num_ranks, gpus=1, hardware=hardware)
        return estimate.estimate_training(config, request).values["asked"]

    return planned


@pytest.fixture
def start(monkeypatch, tmp_path):
    """Return the parallel options with which the trainer starts."""

    def started(config, num_ranks, hardware=H100, gpu=None, obstacle=""):
        task = task_for(str(tmp_path), {}, world_size=num_ranks)
        task.hardware = hardware
        mesh = config.parallel.mesh(num_ranks)
        world = world_on(monkeypatch, *(gpu or REPORTED[hardware.name]), mesh, obstacle=obstacle)
        identity = RunIdentity(model=values.plain(config.model), config={}, tokenizer_sha256="")
        return resolve_auto(replace(config, dtype="bfloat16"), task, world, identity).parallel

    return started


@pytest.mark.not_quick
@pytest.mark.parametrize("reserved_bytes", [0, 4e9, 20e9])
@pytest.mark.parametrize("gpu", REPORTED)
def test_plan_and_trainer_choose_same_parallel_options_and_memory_estimate(
    plan, start, caplog, gpu, reserved_bytes
):
    caplog.set_level("INFO")
    hardware = replace(load_hardware(gpu), reserved_bytes=reserved_bytes)
    for name, triton, kind in itertools.product(TRAININGS, (True, False), ("adamw", "muon")):
        config = config_of(name, triton=triton, optimizer=OptimizerConfig(kind=kind))
        num_ranks = TRAININGS[name][2]
        planned = plan(config, num_ranks, hardware)
        case = (name, triton, kind)
        assert start(config, num_ranks, hardware) == ParallelConfig(**planned["config"]["parallel"]), case
        total, limit = (planned[key] / 2**30 for key in ("total_bytes", "limit_bytes"))
        assert caplog.messages[-1].endswith(f"use {total:.1f} GiB, of {limit:.1f} available"), case


def test_plan_and_trainer_choose_same_parallel_options_with_optimizations_off(plan, start):
    config = config_of("llama-8b", plain=True)
    planned = ParallelConfig(**plan(config, 8)["config"]["parallel"])
    assert start(config, 8) == planned != start(config_of("llama-8b"), 8)


def test_chosen_parallel_options_change_when_triton_is_disabled_or_unavailable(start):
    config = config_of("llama-8b")
    without = start(replace(config, triton=False), 8)
    assert without != start(config, 8)
    assert without == start(config, 8, obstacle="there is no C compiler")


@pytest.mark.parametrize(
    "written",
    [{"sharding": "optimizer"}, {"sharding": "none"}, {"recompute": "none"}],
)
def test_explicit_parallel_option_is_kept_even_if_it_does_not_fit_in_memory(start, written):
    chosen = start(config_of("llama-32b", parallel=ParallelConfig(**written)), 8)
    assert chosen != ParallelConfig(**written), "the other option is chosen"
    assert chosen == replace(chosen, **written)


@pytest.mark.not_quick
@pytest.mark.parametrize("family", ["llama tied", "llama untied", "moe", "hybrid", "delta net"])
def test_planned_muon_state_memory_equals_allocated_memory(plan, inputs, family):
    model = replace(MODELS[family], vocab_size=61)
    config = changed(model=model, dtype="bfloat16", optimizer=OptimizerConfig(kind="muon"))
    states = learner(one_world(), inputs["tokens"], config).optimizer.state().values()
    held = sum(tensor.nbytes for kinds in states for tensor in kinds.values())
    assert plan(config, 1)["memory"][0]["optimizer"] == held


def test_trainer_ignores_hardware_description_of_a_different_gpu_with_warning(start, caplog):
    config = config_of("llama-8b")
    tight = replace(H100, reserved_bytes=20e9)
    assert start(config, 8, tight) != start(config, 8)
    assert not caplog.text
    assert start(config, 8, tight, gpu=REPORTED["a100"]) == start(config, 8)
    assert "this GPU is 'NVIDIA A100-SXM4-80GB'" in caplog.text
    assert peak_flops(torch.device("cuda"), torch.bfloat16, tight) == 989e12


def test_resumed_training_warns_when_auto_chosen_parallel_options_change(start, tmp_path, inputs, caplog):
    one(tmp_path, inputs, stop_after=2)  # it leaves checkpoints and no record
    config = config_of("llama-8b")
    caplog.clear()
    start(config, 8)
    assert not caplog.text
    start(config, 8, load_hardware("h200"))
    assert "parallel.sharding was gradients and is optimizer" in caplog.text
    caplog.clear()
    start(config, 8, load_hardware("h200"))
    assert not caplog.text


def test_mfu_uses_peak_flops_from_user_hardware_file(tmp_path, inputs, monkeypatch):
    hardware = replace(H100, device_name="Own GPU", peak_flops={"float64": 1e12})
    gpu = world_on(monkeypatch, "Own GPU", 80e9, None).device
    monkeypatch.setattr(
        "tokenmill.training.monitoring.step_log.peak_flops", lambda _, *rest: peak_flops(gpu, *rest)
    )
    task = task_for(str(tmp_path), inputs)
    task.hardware = hardware
    config = changed(num_steps=2)
    training_loop.train(config, task)
    record = metrics(task, tmp_path)[-1]
    flops = record["tokens_per_second"] * config.model.flops_per_token(config.seq_len)
    assert record["mfu"] == pytest.approx(flops / 1e12)


def write_hardware(config: GuardConfig, task):
    with task.output("seen/hardware.json") as file:
        file.write(json.dumps(values.plain(task.hardware)).encode())


def test_tasks_receive_the_hardware_description_even_after_resume(tmp_path):
    file = tmp_path / "own.yaml"
    file.write_text("{name: own, reserved_bytes: 9_000_000_000, peak_flops: {bfloat16: 1.0e+14}}")
    job = Job(name="a", entry=f"{__name__}.write_hardware", resources=Resources(gpus=1))
    loaded = Recipe(name="r", inputs={}, jobs=(job,))
    run = str(tmp_path / "run")
    recipe, _ = fit_recipe(loaded, "", run, str(file))
    write_run(recipe, run, lay_out(recipe, run))
    resumed = recipes.recipe_of_run(read_run(run)["recipe"], run)
    nodes = lay_out(resumed, run)
    write_run(resumed, run, nodes)
    assert nodes["a"].identity == lay_out(loaded, run)["a"].identity
    folder = nodes["a"].folder
    place = TaskPosition(launch="0" * 8)
    assert run_attempt(folder, folder.ensure_plan()[0], place, lambda: False) == "done"
    [seen] = (tmp_path / "run").rglob("hardware.*.json")
    assert json.loads(seen.read_text()) == values.plain(load_hardware(str(file)))
