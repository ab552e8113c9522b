"""Trace a step of one rank on the stand-in: python -m tools.bench.gpu_step.trace RECIPE [KEY=VALUE ...]."""

import contextlib
import importlib
import os
import sys
from collections.abc import Callable, Sequence
from typing import Any
from unittest import mock

import torch
from tools.bench.gpu_step.record import recording
from tools.null_cuda import cases_alignment, one_rank
from torch import Tensor

from tokenmill import recipes
from tokenmill.alignment.model import ExampleModel
from tokenmill.alignment.updater import Updater
from tokenmill.api.estimates import estimate_jobs
from tokenmill.config import values
from tokenmill.kernels import flash
from tokenmill.models.presets import preset
from tokenmill.training.learner import Learner, build_learner
from tokenmill.training.loader import Batch
from tokenmill.training.trainer_config import TrainerConfig

_DOCUMENT_TOKENS = 1024
"""With context parallelism a document is a whole sequence."""
_SFT_ROW_TOKENS = 2048
_SFT_GPUS = 8


def _trace_pretraining(name: str, overrides: Sequence[str], build: Callable[..., Learner]) -> None:
    recipe = recipes.load_recipe(name, overrides, need_inputs=False)
    [job] = [each for each in recipe.jobs if each.name == "train"]
    others = {each.name for each in recipe.jobs} - {"train"}
    plan = estimate_jobs(recipe, skipped=others)["train"].values["asked"]
    config = values.build(TrainerConfig, {**job.config, **plan["config"], "dtype": "bfloat16"}, name)
    model = config.model or preset(config.preset, config.vocab_size)
    num_gpus = job.resources.tasks
    world = one_rank.world_of(num_gpus - 1 if config.parallel.pp > 1 else 0, config.parallel.mesh(num_gpus))
    ids = torch.zeros(config.microbatch_size, config.seq_len, dtype=torch.int64)
    documents = ids if config.parallel.cp > 1 else ids + torch.arange(config.seq_len) // _DOCUMENT_TOKENS
    loader = one_rank.loader(config.seq_len)
    loader.batch = lambda _: Batch(
        inputs=ids, labels=ids, documents=documents if config.mask_documents else None
    )
    learner = build(config, model, world, loader, initialise=False)
    learner.learn(config.num_steps - 1, overlap=True)
    facts = {
        "tokens": config.batches.step(config.num_steps).batch_size * config.seq_len / num_gpus,
        "planned": plan["tokens_per_second"] / num_gpus,
        "bubble": plan["parts"].get("waiting in the pipeline", 0) / plan["step_seconds"],
        "layout": plan["config"],
    }
    with recording(facts):
        learner.learn(config.num_steps, overlap=True)


def _trace_sft(overrides: Sequence[str]) -> None:
    """Trace the second step of the manual's SFT, so that what the first update has left to it counts."""
    run = ExampleModel.run
    update = Updater.update
    stack = contextlib.ExitStack()
    facts: dict[str, Any] = {}

    def run_examples(self: ExampleModel, examples: Any, loss: Any, *, learn: bool) -> Any:
        if learn and "tokens" in facts:
            stack.enter_context(recording(facts))
            stack.callback(facts.update, is_traced=True)
        if learn:
            facts["tokens"] = len(examples) * _SFT_ROW_TOKENS / _SFT_GPUS
            facts["planned"] = facts["tokens"] / planned_seconds
        return run(self, examples, loss, learn=learn)

    def update_weights(self: Updater, *arguments: Any) -> Any:
        result = update(self, *arguments)
        stack.close()
        return os._exit(0) if "is_traced" in facts else result

    settings = ["inputs.model=LLAMA_8B", "inputs.conversations=chats.jsonl", *overrides]
    recipe, sizes = cases_alignment.load(
        "sft", [f"jobs.sft.resources+={{tasks: {_SFT_GPUS}, gpus: 1}}", *settings]
    )
    planned_seconds = estimate_jobs(recipe)["sft"].values["update_seconds"]
    with (
        mock.patch.object(ExampleModel, "run", run_examples),
        mock.patch.object(Updater, "update", update_weights),
    ):
        list(cases_alignment.run_steps(recipe, sizes, "sft", num_steps=3))


def _use_stock(name: str) -> None:
    """Let the step do the work that a kernel of torch would do in place of ours."""
    if name == "RMSNorm":
        mock.patch("tokenmill.kernels.norm.MIN_TORCH_WIDTH", 0).start()
        return

    # FlexAttention has the same nine matmuls as our kernels, and is taken to be as fast. But its backward
    # pass is reached through autograd, so a ring that has passed its keys on must repeat the forward pass.
    def backward(grad: Tensor, inputs: Any, result: Any, spans: Any, *, dtype: Any, **options: Any) -> Any:
        query, key, value = inputs
        flash.flash_forward(query, key, value, spans, **options)
        return flash.flash_backward(grad, inputs, result, spans, dtype=dtype, **options)

    mock.patch("tokenmill.kernels.attention.flash_backward", backward).start()


def main(recipe: str, overrides: Sequence[str]) -> None:
    """Write the trace into the file that ``NULL_GPU_TRACE`` names."""
    mock.patch("tokenmill.parallel.gpu_check.check_matmul").start()
    if stock := os.environ.get("NULL_GPU_STOCK"):
        _use_stock(stock)
    one_rank.load_experts_evenly()
    checks = importlib.import_module("tools.bench.gpu_step.check") if "NULL_GPU_CHECK" in os.environ else None
    with checks.tracing_check() if checks else contextlib.nullcontext():
        if recipe == "sft":
            _trace_sft(overrides)
        else:
            _trace_pretraining(recipe, overrides, checks.build_checked_learner if checks else build_learner)
    os._exit(0)  # torch's threads would wait for ranks that do not exist


if __name__ == "__main__":
    main(sys.argv[1], sys.argv[2:])
