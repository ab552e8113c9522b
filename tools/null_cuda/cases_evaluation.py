"""The evaluation job against the CPU; scoring and generation of Llama 8B; gangs without hangs."""

import functools
import json
import random
from collections.abc import Mapping
from dataclasses import replace
from pathlib import Path
from typing import Any

import torch
from tools.lib.program import new_row
from tools.null_cuda.cases import EIGHT_H100, Rows, case, command, planned_model, same_as_cpu
from tools.null_cuda.device import counting
from tools.null_cuda.one_rank import world_of
from tools.null_cuda.replay import replay_rows

from tokenmill import recipes
from tokenmill.config import values
from tokenmill.config.values import plain
from tokenmill.evaluation import runner
from tokenmill.evaluation.evaluate_config import EvaluateConfig, GenerativeConfig
from tokenmill.inference import requests
from tokenmill.inference.configs import EngineConfig, GenerateConfig
from tokenmill.inference.engine import Engine
from tokenmill.inference.generation.decoding import Prompt
from tokenmill.inference.generation.sampling import SamplingConfig
from tokenmill.inference.requests import ScoreRequest
from tokenmill.inference.stored_weights import load_part
from tokenmill.models.checkpoint.tensor_files import Box, write_index, write_shard
from tokenmill.models.huggingface.convert import shapes_of
from tokenmill.models.layers.mamba import MambaConfig
from tokenmill.models.presets import preset
from tokenmill.models.transformer import Transformer
from tokenmill.models.transformer_config import TransformerConfig
from tokenmill.parallel.mesh import Mesh
from tokenmill.run_folder.files.checkpoint_index import State
from tokenmill.run_folder.jobs.job import Job, Piece, Shard, Sharding, Task
from tokenmill.tokens.shards import ShardWriter
from tokenmill.tokens.tokenizer import train

TEXT = "the cat sat on the mat, the dog on the log. Question: why? Answer: because! "
MODELS: Mapping[str, Mapping[str, Any]] = {
    "dense": {},
    "window": {"sliding_window": 5},
    "soft cap and sinks": {"attention_soft_cap": 2.0, "attention_sinks": True},
    "Mamba": {"mamba": MambaConfig(num_heads=4, head_dim=16, state_size=4), "attention_layers": (0,)},
}
LLAMA = preset("llama-8b", 128_256)
WRITING = GenerativeConfig(num_samples=2, sampling=SamplingConfig(temperature=1.0, top_p=0.9))


def _write_inputs(folder: Path, options: Mapping[str, Any]) -> None:
    """A tiny model, its tokenizer, held-out text, and items and problems with and without a shared prefix."""
    (folder / "checkpoint").mkdir(parents=True)
    tokenizer = train([TEXT], vocab_size=290)
    (folder / "tokenizer.json").write_bytes(tokenizer.data)
    config = replace(preset("test", tokenizer.vocab_size), head_dim=16, **options)
    boxes = {
        f"model.{name}": Box.whole(3 * value) for name, value in Transformer(config).state_dict().items()
    }
    state = State(step=1, consumed_tokens=1, model=plain(config), extra={"config": {"seq_len": 64}})
    write_index(str(folder / "checkpoint"), state, [write_shard(str(folder / "checkpoint"), 0, boxes)])
    writer = ShardWriter(
        vocab_size=tokenizer.vocab_size, tokenizer_sha256=tokenizer.sha256, end_id=tokenizer.end_id
    )
    writer.add(tokenizer.encode(TEXT * 3))
    with (folder / "heldout.tokens").open("wb") as file:
        writer.write(file)
    kinds = (
        {"task": "choices", "choices": [" sat", " on the mat", " why? because!"], "gold": 1},
        {"task": "answers", "answers": ["mat"], "judge": "text", "max_new_tokens": 3},
    )
    rows = [
        {**kind, "id": str(number), "prefix": TEXT * (number > 0), "query": "the cat " * (number + 1)}
        for kind in kinds
        for number in range(3)
    ]
    (folder / "items.jsonl").write_text("".join(json.dumps(row) + "\n" for row in rows))


def _numbers(details: Path) -> list[float]:
    """Log-probabilities of choices and texts, and the characters of the answers."""
    numbers: list[float] = []
    for record in map(json.loads, details.read_text().splitlines()):
        numbers += [*record.get("logprobs", ()), *record.get("greedy", ()), record.get("logprob", 0)]
        numbers += map(ord, "|".join(record.get("written", ())))
    return numbers


def _piece(path: Path, index: int) -> Piece:
    size = path.stat().st_size
    return Piece(url=str(path), name=f"port/{path.name}", file_index=index, start=0, end=size, num_bytes=size)


def _evaluate(folder: Path, engine: EngineConfig, device: str) -> list[float]:
    """Run the job in this process."""
    names = {"checkpoint": "checkpoint/*", "tokenizer": "*.json", "items": "*.jsonl", "heldout": "*.tokens"}
    inputs = {
        name: tuple(_piece(path, index) for index, path in enumerate(sorted(folder.glob(pattern))))
        for name, pattern in names.items()
    }
    job = Job(name="job", entry="x.y", inputs=dict.fromkeys(inputs, ""), sharding=Sharding(mode="whole"))
    shard, output = Shard(index=0, inputs=inputs), folder / device
    task = Task(job=job, shard=shard, num_shards=1, attempt="0", job_url=str(output))
    runner.run(EvaluateConfig(engine=replace(engine, device=device), writing=WRITING), task)
    return _numbers(next(output.glob("data/details/*.jsonl")))


def _job(model: str, *, triton: bool = True) -> Rows:
    folder = Path(model).resolve()
    _write_inputs(folder, MODELS[model])
    work = functools.partial(_evaluate, folder, EngineConfig(dtype="float32", triton=triton))
    yield same_as_cpu("choices, perplexity and answers", work)


for _name in MODELS:
    case(f"job, {_name}", mode="compute")(functools.partial(_job, _name))
# Triton's interpreter takes a minute for a job
case("job without Triton", mode="compute", is_quick=True)(functools.partial(_job, "dense", triton=False))


def _run(name: str, engine: Mapping[str, Any], num_ranks: int = 1, *, on_cpu: bool = False) -> Path:
    """The job's folder after ``tokenmill run``, on the inputs in the working directory."""
    inputs = {"checkpoint": "checkpoint/*", "tokenizer": "tokenizer.json", "items": "items.jsonl"}
    job = {
        "entry": "tokenmill.evaluation.runner.run",
        "inputs": {port: port for port in inputs},
        "config": {"engine": engine, "writing": plain(WRITING)},
        "sharding": {"mode": "whole"},
        "layout": "gang" if num_ranks > 1 else "array",
        "resources": {"gpus": 0 if on_cpu else 1, "tasks": num_ranks},
    }
    Path("recipe.yaml").write_text(json.dumps({"name": name, "inputs": inputs, "jobs": {"evaluate": job}}))
    command(["run", "recipe.yaml", "--run-dir", name, "--executor", "processes"], on_cpu=on_cpu)
    return next(Path(name).glob("jobs/evaluate-*"))


@case(mode="compute", num_gpus=2)
def gangs() -> Rows:
    """The real command: by default each rank takes its GPU in bfloat16; float32 equals one CPU."""
    _write_inputs(Path(), {})
    folder = _run("auto", {"triton": False}, 2)
    results = json.loads(next(folder.glob("data/results/*.json")).read_text())
    assert (results["device"], results["config"]["engine"]["dtype"]) == ("cuda", "bfloat16"), results
    lines = [path.read_text().partition("\n")[0] for path in folder.glob("logs/*.log")]
    used = [any(f"device cuda:{index} " in line and "bfloat16" in line for line in lines) for index in (0, 1)]
    yield new_row("GPUs in the first lines of two ranks' logs", sum(used), "GPUs", at_least=2)
    expected = torch.tensor(_numbers(next(_run("cpu", {}, on_cpu=True).glob("data/details/*.jsonl"))))
    for axis in ("tp", "pp"):
        folder = _run(axis, {"dtype": "float32", "triton": False, axis: 2}, 2)
        found = torch.tensor(_numbers(next(folder.glob("data/details/*.jsonl"))))
        difference = float(((found - expected).abs() / expected.abs().clamp(min=1)).max())
        yield new_row(f"{axis} 2", float(f"{difference:.2g}"), "from the CPU", at_most=1e-5)


def _engine(config: TransformerConfig, mesh: Mesh | None = None, rank: int = 0, **options: Any) -> Engine:
    """A rank's engine with default options, and weights that are never written."""

    def read(offset: object, shape: tuple[int, ...]) -> torch.Tensor:
        return torch.empty(shape, dtype=torch.bfloat16, device="cuda")

    tensors = [(name, read) for name in shapes_of(config)]
    model = load_part(config, tensors, world_of(rank, mesh or Mesh()), torch.bfloat16)
    return Engine(model, EngineConfig(**{"seq_len": 131_072, **options}))


def _ids(length: int, seed: int) -> tuple[int, ...]:
    return tuple(random.Random(seed).choices(range(1, 256), k=length))


def _prompts(number: int, num_shared: int, length: int) -> list[Prompt]:
    shared = _ids(num_shared, -1000)
    return [
        Prompt(name=str(index), ids=shared + _ids(length - num_shared, index), num_shared=num_shared)
        for index in range(number)
    ]


def _requests(number: int, num_shared: int, length: int, choices: tuple[int, int]) -> list[ScoreRequest]:
    """Requests whose ``choices`` have a number and a length."""
    continuations = tuple(_ids(choices[1], 1000 + choice) for choice in range(choices[0]))
    return [
        ScoreRequest(context=prompt.ids, continuations=continuations, num_shared=num_shared)
        for prompt in _prompts(number, num_shared, length)
    ]


@case(mode="count", is_quick=True)
def generation() -> Rows:
    """Llama 8B; weights take 16.1 GB, and 112,000 tokens 14.7 GB."""
    engine = _engine(LLAMA)
    before = torch.cuda.memory_allocated()
    for num_shared in (0, 6000):
        with counting() as counts:
            engine.generate(_prompts(16, num_shared, 7000), max_new_tokens=4, sampling=SamplingConfig())
        yield new_row(f"16 x 7,000 tokens, {num_shared} shared", counts.peak_bytes / 1e9, "GB", 1, at_most=33)
    yield new_row("kept afterwards", (torch.cuda.memory_allocated() - before) / 1e9, "GB", 2, at_most=0.1)


SCORING = {
    "16 x 7,000 tokens, 4 choices": (16, 0, 7000, (4, 12)),
    "200 x 7,000 tokens, 6,900 shared": (200, 6900, 7000, (4, 12)),
    "4 x 7,000 tokens, 100 choices": (4, 0, 7000, (100, 3)),
    "100,000 shared tokens": (8, 100_000, 100_100, (4, 12)),
    "perplexity of 32,000 tokens": (1, 0, 1, (1, 32_000)),
}
"""Name -> arguments of ``_requests``."""


def _scoring(config: TransformerConfig, names: tuple[str, ...], **options: Any) -> Rows:
    engine = _engine(config, **options)
    engine.loglikelihood(_requests(1, 8, 16, (2, 2)))  # Triton's autotuner synchronises once
    for name in names:
        asked = _requests(*SCORING[name])
        num_batches = sum(len(packs) for _, packs in requests.plan(asked, engine.batch_tokens))
        with counting() as counts:
            engine.loglikelihood(asked)
        yield new_row(name, counts.peak_bytes / 1e9, "GB", 1, at_most=40)
        yield new_row(f"{name}, syncs", counts.syncs / num_batches, "a batch", 1, at_most=1)


case("scoring", mode="count", is_quick=True)(functools.partial(_scoring, LLAMA, tuple(SCORING)))
for _name, _options in {"window": {"sliding_window": 4096}, "soft cap": MODELS["soft cap and sinks"]}.items():
    _config = replace(LLAMA, **_options)
    case(f"scoring, {_name}", mode="count")(functools.partial(_scoring, _config, tuple(SCORING)[:1]))
    case(f"scoring, {_name}, without Triton", mode="count")(
        functools.partial(_scoring, replace(_config, num_layers=2), tuple(SCORING)[:1], triton=False)
    )


@case("chat-model", mode="count", is_quick=True)
def chat_model() -> Rows:
    """The engine's work in the three evaluations and in the job answers, at the planned sizes."""
    recipe = recipes.load_recipe("chat-model", EIGHT_H100, need_inputs=False)
    configs = {job.name: job.config for job in recipe.jobs}
    seq_len, answers = configs["size"]["seq_len"], values.build(GenerateConfig, configs["answers"], "answers")
    engine = _engine(planned_model(recipe), seq_len=seq_len)
    for name, asked in {
        "held-out text": _requests(32, 0, 1, (1, seq_len - 1)),
        "multiple choice": _requests(200, 0, 100, (4, 12)),
    }.items():
        with counting() as counts:
            engine.loglikelihood(asked)
        yield new_row(name, counts.peak_bytes / 1e9, "GB", 1, at_most=10)
    with counting() as counts:
        engine.generate(_prompts(len(answers.prompts), 0, 20), max_new_tokens=4, sampling=answers.sampling)
    yield new_row("answers", counts.peak_bytes / 1e9, "GB", 1, at_most=10)


def _answer(mesh: Mesh, rank: int) -> None:
    """Scoring in more batches than stages, generation in chunks, and scoring again."""
    engine = _engine(replace(preset("pico", 256), tied_embeddings=False), mesh, rank, batch_tokens=32)
    asked = [*_requests(8, 100, 120, (3, 3)), *_requests(2, 0, 20, (3, 3))]
    engine.loglikelihood(asked)
    engine.generate(_prompts(2, 40, 200), max_new_tokens=2, sampling=WRITING.sampling, num_samples=2)
    engine.loglikelihood(asked[-1:])


@case(mode="count", is_quick=True)
def pipelines() -> Rows:
    """Stages never wait for each other in a circle, whatever synchronises their GPUs."""
    for mesh in (Mesh(pp=4), Mesh(pp=2, tp=2)):
        yield from replay_rows(
            f"pp {mesh.pp}, tp {mesh.tp}", functools.partial(_answer, mesh), mesh.world_size
        )
