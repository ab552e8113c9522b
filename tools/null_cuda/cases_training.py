"""Pretraining: the shipped recipes at their real size, deadlocks of its layouts, and its values."""

import functools
import json
import os
import random
import resource
import types
from collections.abc import Mapping
from dataclasses import replace
from pathlib import Path
from typing import Any
from unittest import mock

import torch
import yaml
from tools.lib.program import ROOT, new_row, timed_row
from tools.null_cuda import one_rank
from tools.null_cuda.cases import EIGHT_H100, Rows, case, command, same_as_cpu, within_plan
from tools.null_cuda.device import counting
from tools.null_cuda.replay import replay_rows

from tokenmill import recipes
from tokenmill.api.estimates import estimate_jobs
from tokenmill.config import values
from tokenmill.errors import ConfigError
from tokenmill.kernels.jit import triton_kernels
from tokenmill.models.layer_configs import ExpertsConfig
from tokenmill.models.layers.mamba import MambaConfig
from tokenmill.models.presets import preset
from tokenmill.models.transformer_config import TransformerConfig
from tokenmill.parallel.collectives import World
from tokenmill.parallel.mesh import Mesh
from tokenmill.training.bigram_init import Bigrams, fit_bigrams
from tokenmill.training.learner import Learner, build_learner
from tokenmill.training.loader import Batch
from tokenmill.training.optimization.optimizer_config import OptimizerConfig
from tokenmill.training.parallel_config import ParallelConfig
from tokenmill.training.planning.activations import MEAN_EXPERT_LOAD
from tokenmill.training.trainer_config import TrainerConfig

_TRAINER = "tokenmill.training.trainer.run"
_IMPORT_SECONDS = sum(resource.getrusage(resource.RUSAGE_SELF)[:2])
"""CPU time of this process so far; a fork counts from zero."""


# Recipes


def _planned(name: str, job: str) -> tuple[TrainerConfig, int, Mapping[str, Any]]:
    """Config of a recipe's training on GPUs as ``plan`` completes it, its ranks, and the plan's values."""
    overrides = EIGHT_H100 if name == "chat-model" else [f"jobs.{job}.resources.gpus=1"]
    recipe = recipes.load_recipe(name, overrides, need_inputs=False)
    found = min(  # of a sweep, its first member
        (each for each in recipe.jobs if each.entry == _TRAINER), key=lambda each: each.name != job
    )
    job = found.name
    planned = estimate_jobs(recipe, skipped={each.name for each in recipe.jobs} - {job})[job].values
    asked = planned["asked"]
    config = values.build(
        TrainerConfig, {**found.config, **planned.get("chosen", {}), **asked["config"]}, name
    )
    dtype = "bfloat16" if config.dtype == "auto" else config.dtype
    return replace(config, dtype=dtype), max(found.resources.tasks, 1), asked


def _learner(config: TrainerConfig, rank: int, world_size: int, expert_load: float = 1) -> Learner:
    model = config.model or preset(config.preset, config.vocab_size or 32_000)
    one_rank.load_experts_evenly(expert_load)
    world = one_rank.world_of(rank, config.parallel.mesh(world_size))
    return build_learner(
        config, model, world, one_rank.loader(config.seq_len, mask_documents=config.mask_documents)
    )


def _recipe(name: str, job: str, *, is_last: bool = False) -> Rows:
    """Two steps of one rank. Memory is held against the plan where it matters: from 10 GB on."""
    config, world_size, asked = _planned(name, job)
    learner = _learner(config, world_size - 1 if is_last else 0, world_size, MEAN_EXPERT_LOAD)
    learner.learn(1)
    with counting() as counts:
        learner.learn(2)
    stage = asked["memory"][-1 if is_last else 0]
    planned = sum(
        value for key, value in stage.items() if key not in ("pp_rank", "layers", "peak_microbatches")
    )
    work = f"{config.dtype}, {counts.launches + counts.triton:,} launches and {counts.syncs} syncs a step"
    if planned > 10e9:
        yield within_plan(work, counts.peak_bytes, planned)
    else:
        yield new_row(work, counts.peak_bytes / 1e9, "GB", 2, at_most=10.5)


def _register_recipes() -> None:
    for path in sorted((ROOT / "configs/recipes").glob("*.yaml")):
        jobs = yaml.safe_load(path.read_text())["jobs"]
        trainings = [name for name, job in jobs.items() if job.get("entry") == _TRAINER]
        for job in trainings[:1]:
            case(path.stem, mode="count", is_quick=path.stem == "llama-1.2b")(
                functools.partial(_recipe, path.stem, job)
            )
    for job in ("decay", "long"):
        case(f"smollm3, {job}", mode="count")(functools.partial(_recipe, "smollm3", job))
    case("llama-70b, last rank", mode="count")(functools.partial(_recipe, "llama-70b", "train", is_last=True))


_register_recipes()


@case("start of llama-70b", mode="count")
def start() -> Rows:
    """Imports, groups, weights and optimizer of a rank; the stub's communicators take no time."""
    config, world_size, _ = _planned("llama-70b", "train")
    with counting() as counts:
        _learner(config, 0, world_size)
    seconds = _IMPORT_SECONDS + sum(resource.getrusage(resource.RUSAGE_SELF)[:2])
    yield timed_row(f"host time, {_IMPORT_SECONDS:.0f} s of it imports", seconds, "s", 1, at_most=30)
    yield new_row("calls of ncclCommSplit", counts.splits, "calls", at_most=13)


@case(mode="count", is_quick=True)
def long_sequences() -> Rows:
    """float32, a window shorter than the sequence, and no Triton: each once built all scores."""
    model = replace(preset("llama-1b", 32_000), num_layers=2)
    for dtype, window, has_triton in (("float32", 0, True), ("bfloat16", 4096, True), ("bfloat16", 0, False)):
        sizes = replace(model, sliding_window=window)
        config = TrainerConfig(model=sizes, seq_len=32_768, batch_size=1, microbatch_size=1)
        with triton_kernels(is_on=has_triton), counting() as counts:
            _learner(values.build(TrainerConfig, values.plain(config) | {"dtype": dtype}, ""), 0, 1).learn(1)
        work = f"32,768 tokens, {dtype}, window {window}, {counts.triton} launches of Triton"
        assert bool(counts.triton) == has_triton
        yield new_row(work, counts.peak_bytes / 1e9, "GB", 1, at_most=25)


@case(mode="count", is_quick=True)
def mamba_launches() -> Rows:
    """The scan's launches must not grow with every chunk of a sequence."""
    model = preset("mamba2-130m", 50_288)
    learner = _learner(
        TrainerConfig(model=model, dtype="bfloat16", seq_len=2048, batch_size=1, microbatch_size=1), 0, 1
    )
    with counting() as counts:
        learner.learn(1)
    yield new_row("Mamba-2 130M, 2,048 tokens", counts.launches + counts.triton, "launches", at_most=10_000)


# Deadlocks

_INTERLEAVED = {"pipeline": "interleaved", "chunks_per_rank": 2}
LAYOUTS: Mapping[str, tuple[int, dict[str, Any]]] = {
    "pp 3, dp 2": (6, {"pp": 3}),
    "pp 4, interleaved": (4, {"pp": 4, **_INTERLEAVED}),
    "pp 2, afab": (2, {"pp": 2, "pipeline": "afab"}),
    "pp 3, breadth-first": (3, {"pp": 3, "pipeline": "breadth-first", "chunks_per_rank": 2}),
    "pp 2, cp 2": (4, {"pp": 2, "cp": 2}),
    "pp 2, dp 2, Muon": (4, {"pp": 2, "optimizer": "muon"}),
    "ep 2, dp 4": (4, {"ep": 2, "sharding": "gradients", "recompute": "selective"}),
    "ep 2, pp 2": (4, {"ep": 2, "pp": 2, "recompute": "full"}),
    "ep 2, tp 2, FSDP": (4, {"ep": 2, "tp": 2, "sequence_parallel": True, "sharding": "parameters"}),
    "cp 4": (4, {"cp": 4}),
    "pp 2, tp 2, dp 2, interleaved": (8, {"pp": 2, "tp": 2, "sequence_parallel": True, **_INTERLEAVED}),
}


def _two_steps(options: Mapping[str, Any], world_size: int, rank: int) -> None:
    parallel = ParallelConfig(**{key: value for key, value in options.items() if key != "optimizer"})
    model = replace(preset("llama-10m", 512), num_layers=8, attention_soft_cap=30.0)  # which Triton tunes
    model = replace(model, experts=_EXPERTS) if parallel.ep > 1 else model
    batch_size = 4 * parallel.pp * parallel.mesh(world_size).dp // 2
    config = TrainerConfig(
        model=model, dtype="bfloat16", parallel=parallel, microbatch_size=1, batch_size=batch_size
    )
    config = replace(config, optimizer=OptimizerConfig(kind=options.get("optimizer", "adamw")))
    learner = _learner(config, rank, world_size)
    for step in (1, 2):
        learner.learn(step)


def _no_hang(name: str) -> Rows:
    world_size, options = LAYOUTS[name]
    return replay_rows("two steps", functools.partial(_two_steps, options, world_size), world_size)


for _name in LAYOUTS:
    case(_name, mode="count", is_quick=_name in ("pp 3, dp 2", "pp 4, interleaved"))(
        functools.partial(_no_hang, _name)
    )


# Values

_BASE = preset("test", 320)
_EXPERTS = ExpertsConfig(num_experts=4, num_active=2, intermediate_size=32, balance_loss=0.01)
MODELS: Mapping[str, TransformerConfig] = {
    "dense": _BASE,
    "window": replace(_BASE, sliding_window=4),
    "soft cap and sinks": replace(_BASE, attention_soft_cap=5.0, attention_sinks=True, logit_soft_cap=10.0),
    "experts": replace(_BASE, experts=_EXPERTS),
    "Mamba-2": replace(
        _BASE, intermediate_size=0, mamba=MambaConfig(num_heads=4, head_dim=16, state_size=16)
    ),
}


def _losses(model: TransformerConfig, options: Mapping[str, Any], device: str) -> list[float]:
    ids = torch.randint(320, (1, 17), generator=torch.Generator().manual_seed(0))
    batch = Batch(inputs=ids[:, :-1], labels=ids[:, 1:])
    if options.get("mask_documents"):
        batch = replace(batch, documents=torch.arange(16)[None] // 6)
    loader: Any = types.SimpleNamespace(batch=lambda _: batch, expect=lambda _: None)
    sizes = {"model": values.plain(model), "seq_len": 16, "batch_size": 1, "microbatch_size": 1}
    config = values.build(TrainerConfig, {"dtype": "float32", **sizes, **options}, "config")
    world = World(rank=0, mesh=Mesh(), device=torch.device(device), store=None, timeout_seconds=1)
    learner = build_learner(config, model, world, loader)
    return [
        number
        for step in (1, 2)
        for result in [learner.learn(step)]
        for number in (result.loss, result.gradient_norm)
    ]


def _same(name: str, options: Mapping[str, Any], at_most: float = 1e-5, *, has_triton: bool = True) -> Rows:
    with triton_kernels(is_on=has_triton):
        yield same_as_cpu("loss and norm", functools.partial(_losses, MODELS[name], options), at_most=at_most)


for _name in MODELS:
    case(_name, mode="compute", is_quick=_name == "window")(functools.partial(_same, _name, {}))
    case(f"{_name}, without Triton", mode="compute")(functools.partial(_same, _name, {}, has_triton=False))
for _name in ("full", "selective"):
    _options = {"parallel": {"recompute": _name}}
    case(f"recompute {_name}", mode="compute")(functools.partial(_same, "dense", _options))
case("Muon", mode="compute")(functools.partial(_same, "experts", {"optimizer": {"kind": "muon"}}))
case("Mamba-2 within documents", mode="compute")(
    functools.partial(_same, "Mamba-2", {"mask_documents": True})
)
case("bfloat16", mode="compute")(functools.partial(_same, "dense", {"dtype": "bfloat16"}, 2e-2))


@case(mode="compute")
def accumulation_in_matmuls() -> Rows:
    """Matmuls of bfloat16 that write float32: gradients into their buckets, and the router's logits."""
    with mock.patch("tokenmill.parallel.parts.MIN_OWN_BUCKET_VALUES", 1):
        yield from _same("experts", {"dtype": "bfloat16"}, 2e-2)


@case("FP8", mode="compute")
def fp8() -> Rows:
    """Without Triton, whose interpreter rounds to FP8 wrongly; a GPU before Ada must be refused."""
    options = {"fp8": True, "parallel": {"recompute": "selective"}}
    try:
        yield from _same("dense", options, 2e-2, has_triton=False)
    except ConfigError as error:
        yield new_row(error.what, int(os.environ["NULL_GPU_ARCH"]), "as its architecture", at_most=86)


@case(mode="compute", is_quick=True)
def initial_weights() -> Rows:
    """A matrix that is too large to be drawn whole gets the CPU's bits."""

    def embedding(device: str) -> torch.Tensor:
        world = World(rank=0, mesh=Mesh(), device=torch.device(device), store=None, timeout_seconds=1)
        model = replace(_BASE, vocab_size=40_000, num_layers=1)
        learner = build_learner(TrainerConfig(model=model, dtype="float32"), model, world, one_rank.loader(8))
        return learner.model.chunks[0].embed.weight.detach().cpu()

    yield same_as_cpu("embedding of 40,000 ids", embedding, at_most=0)


@case(mode="compute")
def bigram_initialisation() -> Rows:
    """Embedding and output layer after a few steps."""
    ids = torch.randint(64, (2000,), generator=torch.Generator().manual_seed(0)).numpy()

    def tables(device: str) -> torch.Tensor:
        bigrams = Bigrams([(ids[:-1], ids[1:])], 64)
        return torch.stack(fit_bigrams(bigrams, 16, num_steps=3, seed=0, device=device)).cpu()

    yield same_as_cpu("64 ids", tables, at_most=1e-4)


def _command_losses(parallel: str, device: str) -> list[float]:
    words = ("river", "stone", "light", "garden", "window", "paper", "summer")
    texts = [" ".join(random.Random(number).choices(words, k=30)) for number in range(300)]
    if not os.path.exists("documents.jsonl"):
        Path("documents.jsonl").write_text("".join(json.dumps({"text": text}) + "\n" for text in texts))
    model = json.dumps(
        values.plain(replace(MODELS["experts" if "ep" in parallel else "dense"], vocab_size=280))
    )
    sizes = f"preset: test, model: {model}, seq_len: 16, batch_size: 2, microbatch_size: 1"
    sizes += ", num_steps: 2, heldout_sequences: 2"
    layout = parallel if "ep" in parallel else f"ep: 1, {parallel}"
    train = f"{{{sizes}, dtype: float32, parallel: {{{layout}}}, schedule: {{warmup_steps: 1}}}}"
    settings = ["inputs.documents=documents.jsonl", "jobs.tokenizer.config.vocab_size=280"]
    settings += ["jobs.tokens.config.heldout_share=0.1", f"jobs.train.config={train}"]
    settings += [f"jobs.train.resources.gpus={int(device == 'cuda')}"]
    command(
        ["run", "moe", "--run-dir", device, *(f"--set={each}" for each in settings)], on_cpu=device == "cpu"
    )
    first_lines = [
        path.read_text().partition("\n")[0] for path in Path(device).glob("jobs/train-*/logs/*.log")
    ]
    devices = {"cuda": {"cuda:0", "cuda:1"}, "cpu": {"cpu"}}[device]
    assert all(any(f"device {each}" in line for line in first_lines) for each in devices), first_lines
    torch.zeros(1, device=device)
    [metrics] = Path(device, "latest/train/metrics").iterdir()
    return [json.loads(line)["loss"] for line in metrics.read_text().splitlines()]


def _command(parallel: str) -> Rows:
    yield same_as_cpu("losses", functools.partial(_command_losses, parallel))


for _name in ("cp: 2", "pp: 2", "tp: 2", "ep: 2", "sharding: gradients", "sharding: parameters"):
    case(f"tokenmill run, {_name}", mode="compute", num_gpus=2)(functools.partial(_command, _name))
