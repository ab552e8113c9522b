"""One rank of a tiny pretraining, SFT or serving: the entries of the jobs, and the batcher of the server."""

import contextlib
import functools
import logging
import logging.handlers
import sys
from collections.abc import Iterator
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any
from unittest import mock

import numpy as np
import torch
from tools.lib.alignment_jobs import Files, files, metrics_of, run_task, task_of
from tools.lib.tasks import piece_of
from tools.null_cuda import compute
from tools.null_cuda.trials.catalogue import SETUPS
from tools.null_cuda.trials.injection import Fault, Injector

from tokenmill.alignment.examples import SPLITS, Answer, Example, open_output
from tokenmill.config import values
from tokenmill.inference.configs import EngineConfig
from tokenmill.inference.engine import resolve_engine
from tokenmill.inference.generation.batching import Batcher
from tokenmill.inference.generation.sequences import TextRequest
from tokenmill.inference.loading import checkpoint_engine
from tokenmill.kernels.checking.fast_paths import job_scope, turned_off
from tokenmill.kernels.checking.verdicts import CheckVerdict
from tokenmill.models.checkpoint import tensor_files
from tokenmill.models.checkpoint.tensor_files import Box
from tokenmill.models.transformer import Transformer
from tokenmill.models.transformer_config import TransformerConfig
from tokenmill.parallel.mesh import Mesh
from tokenmill.run_folder.files.checkpoint_index import State
from tokenmill.run_folder.jobs.job import Task, TaskStopped
from tokenmill.tokens.shards import ShardWriter
from tokenmill.tokens.tokenizer import Tokenizer, train
from tokenmill.training.gang import connect

__all__ = ["Outcome", "Run", "run_rank", "write_inputs"]

_SIZES = {"hidden_size": 32, "num_heads": 2, "num_kv_heads": 2, "head_dim": 16, "intermediate_size": 64}
_TIMEOUT_SECONDS = 60


@dataclass(frozen=True, kw_only=True)
class Run:
    """A job of a trial."""

    job: str
    setup: str
    dtype: str
    num_ranks: int = 1
    num_layers: int = 1
    seed: int = 0
    fault: Fault | None = None
    is_from_scratch: bool = False
    is_plain: bool = False
    is_checked: bool = True
    stops_at_verdict: bool = False


@dataclass(kw_only=True)
class Outcome:
    """The results and reports of a rank."""

    result: list[float] = field(default_factory=list)
    """Loss and gradient norm of each step, or generated tokens with their log-probabilities."""
    verdicts: list[CheckVerdict] = field(default_factory=list)
    warnings: list[str] = field(default_factory=list)
    launched: set[tuple[str, str]] = field(default_factory=set)
    """Kernels, with their directions, that ran after the first verdict; all if there is none."""


@functools.cache
def _tokenizer() -> Tokenizer:
    return train(["river stone light garden window paper summer"] * 9, vocab_size=272)


def _model_sizes(run: Run) -> dict[str, Any]:
    own = {"vocab_size": _tokenizer().vocab_size, "num_layers": run.num_layers}
    return {**_SIZES, **own, **SETUPS[run.setup].model}


def write_inputs(run: Run, folder: Path) -> dict[str, Files]:
    """Write the inputs of a job, drawn from its seed."""
    tokenizer = _tokenizer()
    rows = np.random.default_rng(run.seed).integers(8, 256, (8, SETUPS[run.setup].seq_len + 1)).tolist()
    inputs = {} if run.is_from_scratch else {"checkpoint": _write_model(run, folder / "model")}
    if run.job == "pretraining":
        writer = ShardWriter(
            vocab_size=tokenizer.vocab_size, tokenizer_sha256=tokenizer.sha256, end_id=tokenizer.end_id
        )
        writer.add(np.concatenate(rows).tolist())
        with (folder / "a.tokens").open("wb") as file:
            writer.write(file)
        return inputs | {"tokens": files(folder / "a.tokens")}
    if run.job == "serving":
        return inputs
    (folder / "tokenizer.json").write_bytes(tokenizer.data)
    task = task_of(folder / "examples", {})
    for split in SPLITS:
        with open_output(task, split, "conversations", tokenizer.sha256, len(rows[0])) as output:
            output.write(b"".join(Example(row[:3], [Answer(row[3:])]).line() for row in rows))
    examples = tuple(piece_of(Path(task.job_url, each["path"]), name=each["name"]) for each in task.outputs)
    return inputs | {"tokenizer": files(folder / "tokenizer.json"), "examples": examples}


def _write_model(run: Run, folder: Path) -> Files:
    """Its matrices keep the size of their inputs, so that every layer matters, as in a trained model."""
    torch.default_generator.manual_seed(run.seed)
    model = Transformer(TransformerConfig(**_model_sizes(run))).requires_grad_(False)
    for weight in model.parameters():
        noise = torch.randn(weight.shape)
        weight.copy_(noise * weight.shape[-1] ** -0.5 if weight.dim() > 1 else weight + 0.1 * noise)
    boxes = {f"model.{name}": Box.whole(value) for name, value in model.state_dict().items()}
    extra = {"tokenizer_sha256": _tokenizer().sha256, "config": {"seq_len": 128}}
    state = State(step=0, consumed_tokens=0, model=values.plain(model.config), extra=extra)
    tensor_files.write_index(str(folder), state, [tensor_files.write_shard(str(folder), 0, boxes)])
    return files(folder)


def _learn(run: Run, task: Task, options: dict[str, Any]) -> list[float]:
    setup = SETUPS[run.setup]
    config = options | {"num_steps": 2, "batch_size": run.num_ranks // setup.min_ranks, "seed": run.seed}
    config["gang_timeout_seconds"] = _TIMEOUT_SECONDS
    if run.job == "sft":
        outputs = run_task("sft", config | {"heldout_examples": 0, "learning_rate": 1e-3}, task)
    else:
        config |= {"model": _model_sizes(run), "seq_len": setup.seq_len, "microbatch_size": 1}
        config |= {"schedule": {"warmup_steps": 1}, "save_in_background": False}
        outputs = run_task("tokenmill.training.trainer.run", config, task)
    records = metrics_of(outputs) if task.rank == 0 else []
    return [each[key] for each in records for key in ("loss", "gradient_norm")]


def _serve(run: Run, task: Task, options: dict[str, Any]) -> list[float]:
    config = EngineConfig(seq_len=24, cache_tokens=128, tp=run.num_ranks, **options)
    config = resolve_engine(config, task.local_rank)
    device = torch.device(config.device)
    with connect(task, Mesh(tp=run.num_ranks), device, timeout_seconds=_TIMEOUT_SECONDS) as world:
        engine = checkpoint_engine(
            tensor_files.open_pieces(task.inputs("checkpoint")), config, world, where=""
        )
        with Batcher(engine) as batcher:
            prompts = tuple(range(5, 17)), (20, 10)  # paged attention would take a short prompt too
            texts = [batcher.add(TextRequest(name="", ids=x, max_new_tokens=3, num_top=0)) for x in prompts]
            while not all(text.finish_reason for text in texts):
                batcher.step()
    return [number for text in texts for number in (*text.ids, *(each.logprob for each in text.scores))]


@contextlib.contextmanager
def _observing(run: Run, injector: Injector) -> Iterator[Outcome]:
    outcome = Outcome()
    build = CheckVerdict.__init__

    def note(verdict: CheckVerdict, **fields: Any) -> None:
        build(verdict, **fields)
        if not outcome.verdicts:
            injector.launches.clear()
        outcome.verdicts.append(verdict)
        if run.stops_at_verdict:
            raise TaskStopped

    handler = logging.handlers.BufferingHandler(sys.maxsize)
    handler.setLevel(logging.WARNING)
    with (
        mock.patch.object(logging.getLogger("tokenmill"), "handlers", [handler]),
        mock.patch.object(CheckVerdict, "__init__", note),
        contextlib.suppress(TaskStopped),
    ):
        yield outcome
    outcome.warnings = [record.getMessage() for record in handler.buffer]
    outcome.launched = set(injector.launches)


def run_rank(run: Run, folder: Path, inputs: dict[str, Files], rank: int) -> Outcome:
    """Run one rank of a job, in a process that has the stand-in."""
    task = replace(
        task_of(folder / "jobs/trial", inputs), rank=rank, local_rank=rank, world_size=run.num_ranks
    )
    is_spared = run.fault is not None and run.fault.extent == "one rank" and rank == 0
    injector = Injector(None if is_spared else run.fault)
    options = {
        "device": "cuda",
        "dtype": run.dtype,
        "plain": run.is_plain,
        "check_first_step": run.is_checked,
    }
    work = _serve if run.job == "serving" else _learn
    with (
        job_scope(),
        turned_off(["fla"]),  # where it is installed, it would take the place of our scan
        mock.patch.object(compute, "interpret", injector),
        _observing(run, injector) as outcome,
    ):
        outcome.result = work(run, task, {**options, **SETUPS[run.setup].options})
    return outcome
