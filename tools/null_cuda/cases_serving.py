"""Generate, serve, batch, GPTQ and Medusa: as on the CPU at tiny sizes, and their needs at real ones."""

import contextlib
import functools
import json
import os
import re
import subprocess
import sys
import types
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any
from unittest import mock
from urllib.request import ProxyHandler, Request, build_opener

import numpy as np
import torch
from tools.lib.program import Row, new_row
from tools.null_cuda.cases import Rows, case, command, same_as_cpu
from tools.null_cuda.device import counting, triton_launches
from tools.null_cuda.one_rank import source, world_of

from tokenmill import storage
from tokenmill.data.readers import read_documents
from tokenmill.errors import ConfigError
from tokenmill.inference.batch import job as batch
from tokenmill.inference.batch.config import BatchConfig
from tokenmill.inference.configs import EngineConfig
from tokenmill.inference.engine import Engine, resolve_engine
from tokenmill.inference.generation.batching import Batcher
from tokenmill.inference.generation.sampling import SamplingConfig
from tokenmill.inference.generation.sequences import TextRequest
from tokenmill.inference.loading import checkpoint_engine
from tokenmill.inference.quantization import gptq
from tokenmill.inference.speculative import medusa_training
from tokenmill.kernels.jit import triton_kernels
from tokenmill.kernels.packed_products import KINDS, pack, product, unpacked
from tokenmill.models.checkpoint import tensor_files
from tokenmill.models.checkpoint.tensor_files import Box
from tokenmill.models.huggingface.convert import hf_files, shapes_of
from tokenmill.models.presets import preset
from tokenmill.models.transformer import Transformer
from tokenmill.models.transformer_config import TransformerConfig
from tokenmill.parallel.collectives import World
from tokenmill.parallel.mesh import Mesh
from tokenmill.run_folder.files.checkpoint_index import State
from tokenmill.run_folder.jobs.job import Job, Piece, Shard, Task, TaskStopped
from tokenmill.serving import job as serve_job
from tokenmill.tokens.shards import ShardWriter
from tokenmill.tokens.tokenizer import TrainOptions, train

TEXT = "the cat sat on the mat"
TEMPLATE = "{% for m in messages %}{{ m['content'] }}{% endfor %}"
SMALL_CACHE = ("--cache-tokens", "256")
ON_GPU = "device cuda:0 "
LLAMA_8B, LLAMA_70B = preset("llama-8b", 128_256), preset("llama-70b", 128_256)


def _write_inputs() -> None:
    """A tiny model as ``hf/`` and as ``checkpoint/`` with ``tokenizer/``, ``tokens/`` and ``documents/``."""
    tokenizer = train([TEXT] * 9, options=TrainOptions(vocab_size=290))
    model = Transformer(preset("test", 290))
    for number, parameter in enumerate(model.parameters()):
        torch.nn.init.normal_(parameter, 0.0, 0.3, generator=torch.Generator().manual_seed(number))
    vocabulary = {"tokenizer.json": tokenizer.data, **tokenizer.companions()}
    options = json.loads(vocabulary.get("tokenizer_config.json", "{}")) | {"chat_template": TEMPLATE}
    vocabulary["tokenizer_config.json"] = json.dumps(options).encode()
    weights = dict(hf_files(model.config, model.state_dict().__getitem__, seq_len=48, dtype=torch.float32))
    rows = "".join(json.dumps({"id": str(number), "text": TEXT[number:]}) + "\n" for number in range(3))
    folders = {"hf": weights | vocabulary, "tokenizer": vocabulary, "documents": {"a.jsonl": rows.encode()}}
    for folder, files in {**folders, "tokens": {}}.items():
        Path(folder).mkdir()
        for name, data in files.items():
            Path(folder, name).write_bytes(data)
    boxes = {f"model.{name}": Box.whole(value) for name, value in model.state_dict().items()}
    state = State(step=1, consumed_tokens=1, model=vars(model.config), extra={"config": {"seq_len": 48}})
    url = storage.absolute("checkpoint")
    tensor_files.write_index(url, state, [tensor_files.write_shard(url, 0, boxes)])
    writer = ShardWriter(vocab_size=290, tokenizer_sha256=tokenizer.sha256, end_id=tokenizer.end_id)
    writer.add(np.random.default_rng(0).integers(256, size=2048).tolist())
    with Path("tokens/a.tokens").open("wb") as file:
        writer.write(file)


def _pieces(paths: Sequence[Path]) -> tuple[Piece, ...]:
    return tuple(
        Piece(
            url=str(path.resolve()), name=f"x/{path.name}", file_index=at, start=0, end=size, num_bytes=size
        )
        for at, path in enumerate(paths)
        for size in [path.stat().st_size]
    )


def _task(name: str) -> Task:
    """A task that has the folders of ``_write_inputs`` as inputs."""
    ports = ("checkpoint", "tokenizer", "tokens", "documents")
    shard = Shard(index=0, inputs={port: _pieces(sorted(Path(port).glob("*"))) for port in ports})
    job = Job(name="job", entry="x.y")
    return Task(job=job, shard=shard, num_shards=1, attempt="a0", job_url=storage.absolute(name))


def _outputs(task: Task, port: str) -> tuple[Piece, ...]:
    return _pieces([Path(task.job_url, one["path"]) for one in task.outputs if one["name"].startswith(port)])


def _engine(device: str, **options: Any) -> EngineConfig:
    """In float32; the GPU is not named, since a job must take it by itself."""
    return EngineConfig(device="auto" if device == "cuda" else device, dtype="float32", **options)


@case(mode="compute", is_quick=True)
def job_batch() -> Rows:
    """The entry of the batch job."""
    _write_inputs()

    def answers(device: str) -> list[int]:
        task, sampling = _task(f"batch-{device}"), SamplingConfig(temperature=0.8, top_p=0.9)
        engine = _engine(device, cache_tokens=256)
        batch.run(BatchConfig(max_new_tokens=3, max_rows=4, sampling=sampling, engine=engine), task)
        texts = [row.metadata["answer"] for row in read_documents(_outputs(task, "documents"))]
        return [*"\0".join(texts).encode()]

    yield same_as_cpu("answers", answers)


def _saved(entry: Any, config: Any, port: str, device: str) -> torch.Tensor:
    """All values of the checkpoint that a job writes."""
    entry(replace(config, engine=_engine(device)), task := _task(f"{port}-{device}"))
    saved = tensor_files.open_pieces(_outputs(task, port))
    return torch.cat([saved.read(name).flatten() for name in sorted(saved.names)])


@case(mode="compute")
def job_gptq() -> Rows:
    """The entry of GPTQ."""
    _write_inputs()
    config = gptq.GptqConfig(seq_len=16, num_sequences=8)
    yield same_as_cpu("weights and scales", functools.partial(_saved, gptq.run, config, "checkpoint"))


@case(mode="compute")
def job_medusa() -> Rows:
    """The entry that trains Medusa heads."""
    _write_inputs()
    config = medusa_training.MedusaConfig(seq_len=8, num_steps=2, batch_size=1, num_heads=2)
    yield same_as_cpu("heads", functools.partial(_saved, medusa_training.run, config, "heads"))


@case(mode="compute")
def quantised_matmuls() -> Rows:
    """Every kind and tile, with and without Triton; a width that does not fill its last block."""

    def work(kind: str, device: str) -> torch.Tensor:
        generator = torch.Generator().manual_seed(0)
        packed = pack(torch.randn(40, 200, generator=generator).div(16).to(device), kind)
        inputs = torch.randn(70, 200, generator=generator).to(device)
        parts = [unpacked(packed), *(product(inputs[:count], packed) for count in (1, 3, 17, 70))]
        return torch.cat([part.flatten().cpu() for part in parts])

    for kind in KINDS:
        for has_triton in (True, False):
            with triton_kernels(is_on=has_triton):
                name = f"{kind} {'with' if has_triton else 'without'} Triton"
                yield same_as_cpu(name, functools.partial(work, kind))


@case(mode="compute")
def generate() -> Rows:
    """The real command."""
    _write_inputs()
    for options in ((), ("--weights", "int8", "--temperature", "0.8")):
        words = ["generate", "hf", "the cat", "--max-new-tokens", 4, "--dtype", "float32", *options]
        is_same = command([*words, *SMALL_CACHE]) == command(words, on_cpu=True)
        yield new_row(" ".join(["generate", *options, "prints the CPU's text"]), int(is_same), "", at_least=1)


@contextlib.contextmanager
def _server(*options: object) -> Iterator[tuple[str, str]]:
    """The first line of ``tokenmill serve``, and its address."""
    words = [sys.executable, "-m", "tokenmill.cli", "serve", "hf", "--port", "0", *map(str, options)]
    with subprocess.Popen(words, stdout=subprocess.DEVNULL, stderr=subprocess.PIPE, text=True) as server:
        assert server.stderr
        lines = [""]
        try:
            while not (found := re.search(r" at (http://\S+);", lines[-1])):
                lines.append(server.stderr.readline())
                assert lines[-1], "".join(lines)[-3000:]
            yield lines[1], found[1]
        finally:
            server.terminate()
            server.communicate()


def _scores(url: str, headers: Mapping[str, str] | None = None) -> list[float]:
    """Log-probabilities of a scored prompt and of an answer under a grammar."""
    body = {"prompt": "the cat sat", "max_tokens": 3, "seed": 1, "echo": True, "logprobs": 1}
    data = json.dumps(body | {"guided_regex": "[a-z]{30}"}).encode()
    request = Request(f"{url}/v1/completions", data, {"Content-Type": "application/json", **(headers or {})})  # noqa: S310
    with build_opener(ProxyHandler({})).open(request, timeout=600) as answer:
        return list(json.load(answer)["choices"][0]["logprobs"]["token_logprobs"][1:])


def _served(tp: int) -> Rows:
    _write_inputs()
    with _server("--device", "cpu") as (_, url):
        expected = np.array(_scores(url))
    with _server("--tp", tp, "--dtype", "float32", *SMALL_CACHE) as (first, url):
        assert first.startswith(ON_GPU), first
        difference = float((abs(_scores(url) - expected) / np.maximum(abs(expected), 1)).max())
    yield new_row(f"serve --tp {tp}, a request", float(f"{difference:.2g}"), "from the CPU", at_most=1e-5)


case("serve", mode="compute")(functools.partial(_served, 1))
case("serve_tp", mode="compute", num_gpus=4)(functools.partial(_served, 4))


@case(mode="compute", num_gpus=2)
def serve_as_job() -> Rows:
    """The job that ``serve --tp N --executor slurm`` submits, in the default dtype."""
    _write_inputs()
    task, lines, scores = _task("serve"), list[str](), list[float]()
    task.log = types.SimpleNamespace(info=lambda _, line: lines.append(line))  # type: ignore[assignment]
    address = Path(task.job_url, serve_job.ADDRESS_NAME)

    def is_answered() -> bool:
        if address.exists() and not scores:
            port = json.loads(address.read_text())["url"].rpartition(":")[2]
            scores.extend(_scores(f"http://127.0.0.1:{port}"))
        return bool(scores)

    task.stop_requested = is_answered
    with contextlib.suppress(TaskStopped):
        serve_job.run(
            serve_job.ServeConfig(words=("hf", "--tp", "2", "--host", "127.0.0.1", *SMALL_CACHE)), task
        )
    assert np.isfinite(scores).all(), scores
    yield new_row(lines[0], len(scores), "scores", ok=lines[0].startswith(ON_GPU) and "bfloat16" in lines[0])


def _run(recipe: str, job: str, values: Mapping[str, object], dtype: str = "bfloat16") -> Row:
    """Run a recipe by the real command; the row has the end of the first line of a job's log."""
    folder = f"run-{len(os.listdir())}"
    sets = [word for key, value in values.items() for word in ("--set", f"{key}={value}")]
    command(["run", recipe, "--run-dir", folder, *sets])
    first = next(Path(folder).glob(f"jobs/{job}-*/logs/*.log")).read_text().splitlines()[0]
    name = f"run {recipe}: {first[first.find('device ') :]}"
    return new_row(name, 1, "", ok=ON_GPU in first and f"dtype {dtype}" in first)


def _batch_recipe(tp: int) -> Rows:
    _write_inputs()
    values: dict[str, object] = {"inputs.documents": "documents/a.jsonl", "inputs.model": "hf"}
    own = {"resources.gpus": tp, "config.engine.tp": tp, "config.max_new_tokens": 3, "config.max_rows": 4}
    yield _run("batch", "answer", values | {f"jobs.answer.{key}": value for key, value in own.items()})


case("batch_recipe", mode="compute")(functools.partial(_batch_recipe, 1))
case("batch_recipe_tp", mode="compute", num_gpus=4)(functools.partial(_batch_recipe, 4))


@case(mode="compute")
def medusa_recipe() -> Rows:
    """With the GPU that its header names."""
    _write_inputs()
    values: dict[str, object] = {"inputs.documents": "documents/a.jsonl", "inputs.checkpoint": "hf"}
    own = {"resources.gpus": 1, "config.num_steps": 2, "config.batch_size": 1, "config.seq_len": 8}
    yield _run("medusa", "heads", values | {f"jobs.heads.{key}": value for key, value in own.items()})


def _stored(sizes: TransformerConfig) -> Any:
    stored = source(sizes)
    stored.names = [f"model.{name}" for name in shapes_of(sizes)]
    return stored


def _loaded(sizes: TransformerConfig, world: World | None = None, **options: Any) -> Engine:
    """Engine as the commands load it, with the default device and dtype."""
    config = resolve_engine(EngineConfig(seq_len=8192, **options))
    # The stored tensors are never written, so they may hold anything.
    with mock.patch("tokenmill.inference.stored_weights.check_finite", lambda weight, **_: weight):
        return checkpoint_engine(_stored(sizes), config, world, where="model")


def _decoding(batcher: Batcher, count: int, length: int) -> None:
    """Run ``count`` prompts until all decode."""
    sampling = SamplingConfig(temperature=0.8, top_p=0.9)
    request = functools.partial(TextRequest, name="", max_new_tokens=500, sampling=sampling)
    texts = [batcher.add(request(ids=(number + 1,) * length)) for number in range(count)]
    while not all(text.ids for text in texts):
        batcher.step()
    batcher.step()


def _step_launches(engine: Engine, count: int, *, has_triton: bool) -> int:
    with Batcher(engine) as batcher:
        _decoding(batcher, count, 8)
        triton_launches.clear()
        with counting() as counts:
            batcher.step()
    num_matmuls = 7 * engine.model.config.num_layers + 1 if has_triton else 0
    assert triton_launches["packed_triton.matmul_kernel"] == num_matmuls, triton_launches
    return counts.launches + counts.triton


@case(mode="count", is_quick=True)
def int4_launches() -> Rows:
    """Launches of a layer of Llama 8B in an eager decode step: two layers less one."""
    engines = [_loaded(replace(LLAMA_8B, num_layers=n), weights="int4", cuda_graphs=False) for n in (1, 2)]
    for count, has_triton in ((17, True), (256, True), (17, False)):
        with triton_kernels(is_on=has_triton):
            launches = [_step_launches(engine, count, has_triton=has_triton) for engine in engines]
        name = f"int4, {count} sequences, {'with' if has_triton else 'without'} Triton"
        yield new_row(name, launches[1] - launches[0], "launches a layer", at_most=20 if has_triton else 160)


def _large(tp: int, weights: str = "") -> Rows:
    name, world = f"Llama 70B, tp {tp} {weights}".strip(), world_of(0, Mesh(tp=tp)) if tp > 1 else None
    with counting() as loading:
        engine = _loaded(LLAMA_70B, world, tp=tp, weights=weights)
    kept = torch.cuda.memory_allocated()
    yield new_row(f"{name}: weights of a rank", kept / 1e9, "GB", 1, at_most=(48 if weights else 142) / tp)
    yield new_row(f"{name}: more while it loads", (loading.peak_bytes - kept) / 1e9, "GB", 1, at_most=4)
    with Batcher(engine) as batcher:
        with counting() as whole:
            _decoding(batcher, 256, 24)
        with counting() as step:
            batcher.step()
    yield new_row(f"{name}: KV cache", batcher.cache_tokens, "tokens", at_least=65_536)
    yield new_row(f"{name}: peak with 256 sequences", whole.peak_bytes / 2**30, "GiB", 1, at_most=78)
    is_replayed = (step.replays, step.graphs) == (1, 0) and step.syncs <= 2
    yield new_row(f"{name}: a decode step, one replayed graph", step.syncs, "syncs", ok=is_replayed)


case("llama_70b_tp4", mode="count", is_quick=True)(functools.partial(_large, 4))
case("llama_70b_tp8", mode="count")(functools.partial(_large, 8))
case("llama_70b_int4", mode="count")(functools.partial(_large, 1, "int4"))
case("llama_70b_tp2_nf4", mode="count")(functools.partial(_large, 2, "nf4"))


@case(mode="count", is_quick=True)
def too_large() -> Rows:
    """Llama 70B on one GPU is refused before it loads, with the ranks that it needs."""
    try:
        _loaded(LLAMA_70B)
    except ConfigError as error:
        yield new_row(f"refused: {error.fix}", 1, "", ok=error.fix.startswith("--tp 4"))
    else:
        yield new_row("refused", 0, "", at_least=1)
