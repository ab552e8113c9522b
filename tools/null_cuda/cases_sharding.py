"""Sharded gradients and parameters: memory against the plan at real sizes, and deadlocks; document masks."""

import functools
import logging
import tempfile
import types
from collections.abc import Mapping
from dataclasses import replace
from typing import Any

import torch
from tools.lib.program import new_row
from tools.null_cuda import one_rank
from tools.null_cuda.cases import Rows, case, same_as_cpu, within_plan
from tools.null_cuda.device import counting
from tools.null_cuda.replay import replay_rows

from tokenmill import recipes
from tokenmill.api.estimates import estimate_jobs
from tokenmill.config import values
from tokenmill.kernels.checking.fast_paths import job_scope
from tokenmill.models.presets import preset
from tokenmill.models.transformer_config import TransformerConfig
from tokenmill.parallel.collectives import World
from tokenmill.parallel.mesh import Mesh
from tokenmill.training.checkpointing.checkpointer import RunIdentity
from tokenmill.training.learner import build_learner
from tokenmill.training.loader import Batch
from tokenmill.training.optimization.optimizer_config import OptimizerConfig
from tokenmill.training.parallel_config import ParallelConfig
from tokenmill.training.parallel_model import ParallelModel
from tokenmill.training.planning.auto_options import resolve_auto
from tokenmill.training.planning.memory import TrainingLayout, memory_of
from tokenmill.training.trainer_config import TrainerConfig

_VOCAB_SIZE = 128_256


@case("llama-32b as the trainer chooses", mode="count")
def chosen() -> Rows:
    """The recipe names no dtype and no layout; two microbatches a step take what sixteen do."""
    recipe = recipes.load_recipe("llama-32b", ["jobs.train.config.batch_size=128"], need_inputs=False)
    asked = estimate_jobs(recipe)["train"].values["asked"]
    config = values.build(TrainerConfig, recipe.jobs[0].config, "llama-32b")
    assert (config.dtype, config.parallel) == ("auto", ParallelConfig())
    model, world = preset(config.preset, config.vocab_size), one_rank.world_of(0, config.parallel.mesh(64))
    log = logging.getLogger("sharding")
    identity = RunIdentity(model=values.plain(model), config=config.learned(), tokenizer_sha256="")
    with tempfile.TemporaryDirectory() as folder:
        task: Any = types.SimpleNamespace(rank=0, log=log, progress_url=folder, job_url="job", hardware=None)
        config = resolve_auto(config, task, world, identity)
    assert config.parallel == ParallelConfig(**asked["config"]["parallel"]), "the plan chooses otherwise"
    with counting() as start:
        learner = build_learner(config, model, world, one_rank.loader(config.seq_len))
    yield new_row("memory while the model is made", start.peak_bytes / 1e9, "GB", 1, at_most=10)
    learner.learn(1, overlap=True)
    with counting() as counts:
        learner.learn(2, overlap=True)
    work = f"{config.dtype}, sharding {config.parallel.sharding}, recompute {config.parallel.recompute_kind}"
    work += f", {counts.syncs} syncs a step, {counts.reserved_bytes / 1e9:.1f} GB reserved"
    yield within_plan(work, counts.peak_bytes, asked["total_bytes"])


_ZERO2: dict[str, Any] = {"sharding": "gradients"}
_FSDP: dict[str, Any] = {"sharding": "parameters"}
_INTERLEAVED = {"pipeline": "interleaved", "chunks_per_rank": 2}
_SIZES: Mapping[str, tuple[str, int, int, int, dict[str, Any]]] = {
    "8B on 8, parameters": ("llama-8b", 8, 0, 4096, _FSDP),
    "8B on 8, gradients, selective": ("llama-8b", 8, 0, 4096, _ZERO2 | {"recompute": "selective"}),
    "8B on 64, groups of 8": ("llama-8b", 64, 0, 1024, _FSDP | {"shard_group_size": 8}),
    "8B on 16, pp 2, first": ("llama-8b", 16, 0, 4096, _FSDP | {"pp": 2}),
    "8B on 16, pp 2, last": ("llama-8b", 16, 15, 4096, _FSDP | {"pp": 2, **_INTERLEAVED}),
    "32B on 64, selective": ("llama-32b", 64, 0, 4096, _FSDP | {"recompute": "selective"}),
    "8B on 16, cp 2, selective": ("llama-8b", 16, 0, 16_384, _FSDP | {"cp": 2, "recompute": "selective"}),
    "8B on 16, tp 2, selective": ("llama-8b", 16, 0, 8192, _ZERO2 | {"tp": 2, "recompute": "selective"}),
    "70B on 64, tp 2": (
        "llama-70b",
        64,
        0,
        8192,
        _FSDP | {"tp": 2, "sequence_parallel": True, "recompute": "full"},
    ),
}
"""Name -> preset, ranks, the rank that is measured, tokens of a sequence, options."""
_WITH_MTP = {"model": replace(preset("llama-8b", _VOCAB_SIZE), num_mtp_layers=1)}
_VARIANTS: Mapping[str, tuple[str, dict[str, Any]]] = {
    "without Triton, 8B on 8, parameters": ("8B on 8, parameters", {"is_fused": False}),
    "without Triton, 8B on 8, selective": ("8B on 8, gradients, selective", {"is_fused": False}),
    "without Triton, 70B on 64, tp 2": ("70B on 64, tp 2", {"is_fused": False}),
    "plain mode, 8B on 8, parameters": ("8B on 8, parameters", {"is_plain": True}),
    "plain mode, 8B on 16, tp 2": ("8B on 16, tp 2, selective", {"is_plain": True}),
    "Muon, 8B on 8, parameters": ("8B on 8, parameters", {"optimizer": "muon"}),
    "Muon, 8B on 8, selective": ("8B on 8, gradients, selective", {"optimizer": "muon"}),
    "MTP, 8B on 8, parameters": ("8B on 8, parameters", _WITH_MTP),
    "MTP, 8B on 8, selective": ("8B on 8, gradients, selective", _WITH_MTP),
    "MTP, 8B on 16, pp 2, last": ("8B on 16, pp 2, last", _WITH_MTP),
}
"""Name -> one of ``_SIZES``, and changes to its layout."""


def _two_steps(layout: TrainingLayout, rank: int) -> None:
    config = TrainerConfig(
        dtype="bfloat16",
        optimizer=OptimizerConfig(kind="muon" if layout.optimizer == "muon" else "adamw"),
        parallel=layout.parallel,
        seq_len=layout.seq_len,
        batch_size=layout.batch_size,
        microbatch_size=1,
    )
    learner = build_learner(
        config, layout.model, one_rank.world_of(rank, layout.mesh), one_rank.loader(layout.seq_len)
    )
    for step in (1, 2):
        learner.learn(step, overlap=True)


def _layout(
    model: TransformerConfig, world_size: int, seq_len: int, options: Mapping[str, Any]
) -> TrainingLayout:
    parallel = ParallelConfig(**options)
    return TrainingLayout(
        model=model,
        parallel=parallel,
        world_size=world_size,
        seq_len=seq_len,
        batch_size=2 * parallel.pp * parallel.mesh(world_size).dp,
        microbatch_size=1,
    )


def _memory(name: str) -> Rows:
    size, changes = _VARIANTS.get(name, (name, {}))
    model, world_size, rank, seq_len, options = _SIZES[size]
    layout = replace(_layout(preset(model, _VOCAB_SIZE), world_size, seq_len, options), **changes)
    with job_scope(plain=layout.is_plain, triton=layout.is_fused), counting() as counts:
        _two_steps(layout, rank)
    planned = memory_of(layout)[layout.mesh.coordinate(rank)["pp"]].memory.total
    yield within_plan(f"{counts.reserved_bytes / 1e9:.1f} GB reserved", counts.peak_bytes, planned)


_LAYOUTS: Mapping[str, tuple[int, dict[str, Any]]] = {
    "parameters, pp 2": (4, _FSDP | {"pp": 2}),
    "parameters, pp 3, recomputation": (6, _FSDP | {"pp": 3, "recompute": "full"}),
    "parameters, replicas, pp 2, interleaved": (8, _FSDP | {"pp": 2, "shard_group_size": 2, **_INTERLEAVED}),
    "parameters, cp 2, tp 2": (4, _FSDP | {"cp": 2, "tp": 2, "sequence_parallel": True}),
    "gradients, pp 2": (4, _ZERO2 | {"pp": 2}),
    "optimizer, overlapped, pp 2": (4, {"pp": 2, **_INTERLEAVED}),
}


def _no_hang(name: str) -> Rows:
    world_size, options = _LAYOUTS[name]
    model = replace(preset("llama-10m", 512), num_layers=6, attention_soft_cap=30.0)  # which Triton tunes
    layout = _layout(model, world_size, 256, options)
    return replay_rows("two steps", functools.partial(_two_steps, layout), world_size)


def _masked(
    model: TransformerConfig, world: World, parallel: ParallelConfig, seq_len: int, dtype: torch.dtype
) -> list[float]:
    """Loss and a gradient's norm of two sequences, of four documents each."""
    ids = torch.randint(320, (2, seq_len + 1), generator=torch.Generator().manual_seed(0))
    documents = (torch.arange(seq_len) + torch.tensor([[1], [3]])) * 3 // seq_len
    part = ParallelModel(model, world, parallel, microbatch_size=2, seq_len=seq_len, dtype=dtype)
    loss = part.backward([part.local(Batch(inputs=ids[:, :-1], labels=ids[:, 1:], documents=documents))], 1)
    part.buckets[0].finish_step()
    return [loss.item(), part.buckets[0].gradients["embed.weight"].norm().item()]


@case("document masks", mode="compute")
def masked_values() -> Rows:
    """With a sliding window in one of two layers."""
    model = replace(preset("test", 320), sliding_window=3, full_layers=(1,))

    def work(device: str) -> list[float]:
        world = World(rank=0, mesh=Mesh(), device=torch.device(device), store=None, timeout_seconds=1)
        return _masked(model, world, ParallelConfig(recompute="selective"), 16, torch.float32)

    yield same_as_cpu("loss and norm", work)


def _masked_memory(cp: int) -> Rows:
    """A mask of bools alone would take 8.6 GB."""
    model = replace(preset("llama-10m", 320), num_layers=2)
    parallel = ParallelConfig(cp=cp, sharding="parameters", recompute="selective")
    with counting() as counts:
        _masked(model, one_rank.world_of(0, parallel.mesh(2)), parallel, 65_536, torch.bfloat16)
    yield new_row("two sequences of 65,536 tokens", counts.peak_bytes / 1e9, "GB", 1, at_most=5)


for _cp in (1, 2):
    case(f"document masks, cp {_cp}", mode="count")(functools.partial(_masked_memory, _cp))
for _name in (*_SIZES, *_VARIANTS):
    case(_name, mode="count", is_quick=_name == "8B on 8, parameters")(functools.partial(_memory, _name))
for _name in _LAYOUTS:
    case(_name, mode="count", is_quick=_name == "parameters, pp 2")(functools.partial(_no_hang, _name))
