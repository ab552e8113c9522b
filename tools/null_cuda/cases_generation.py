"""Continuous batching: syncs, copies and memory at real size, and the CPU's tokens with graphs replayed."""

import functools
import threading
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from typing import Any
from unittest import mock

import numpy as np
import torch
from tools.lib.program import new_row
from tools.null_cuda.cases import Rows, case, same_as_cpu
from tools.null_cuda.device import counting
from tools.null_cuda.one_rank import world_of

from tokenmill.errors import ConfigError
from tokenmill.inference.api.scores import score_between_steps
from tokenmill.inference.configs import EngineConfig
from tokenmill.inference.engine import Engine
from tokenmill.inference.generation.batching import Batcher, Draft
from tokenmill.inference.generation.sampling import SamplingConfig
from tokenmill.inference.generation.sequences import SequenceState, TextRequest
from tokenmill.inference.gpu.cache import token_bytes
from tokenmill.inference.gpu.first_step import compare_with_plain
from tokenmill.inference.gpu.graphs import Graphs
from tokenmill.inference.gpu.probe import run_probe
from tokenmill.inference.gpu.sizes import pass_tokens, step_bytes
from tokenmill.inference.speculative.drafts import ModelDraft, NgramDraft
from tokenmill.inference.speculative.medusa import MedusaDraft, MedusaHeads
from tokenmill.inference.speculative.mtp import MtpDraft
from tokenmill.inference.stored_weights import load_mtp_layers, whole_tensors
from tokenmill.kernels.checking.fast_paths import FAST_PATHS, turned_off
from tokenmill.kernels.jit import triton_kernels
from tokenmill.models.presets import preset
from tokenmill.models.transformer import Transformer
from tokenmill.parallel.layout import Layout
from tokenmill.parallel.mesh import Mesh

TOP_P = SamplingConfig(temperature=0.8, top_p=0.9)
LLAMA = preset("llama-8b", 128_256)


def _real(layout: Layout | None = None, sizes: Mapping[str, Any] | None = None, **options: Any) -> Engine:
    """Llama 8B with default options, or a model with other sizes."""
    with torch.device("meta"):
        model = Transformer(replace(LLAMA, **(sizes or {})), layout).to(torch.bfloat16)
    config = EngineConfig(device="cuda", dtype="bfloat16", seq_len=131_072, **options)
    return Engine(model.to_empty(device="cuda"), config)


def _prefill(
    batcher: Batcher, lengths: Sequence[int], shared: int = 0, **options: Any
) -> list[SequenceState]:
    """Add prompts that have ``shared`` tokens in common, and run until all decode."""
    prompts = [(0,) * shared + (number + 1,) * (length - shared) for number, length in enumerate(lengths)]
    texts = [batcher.add(TextRequest(name="", ids=ids, max_new_tokens=500, **options)) for ids in prompts]
    while not all(text.ids for text in texts):
        batcher.step()
    return texts


def _steps(name: str, batcher: Batcher, *, num_steps: int = 20) -> Rows:
    """Rows for decode steps, over which the sequences get new pages."""
    batcher.step()
    with counting() as counts:
        for _ in range(num_steps):
            batcher.step()
    yield new_row(f"{name}: syncs a step", counts.syncs / num_steps, "syncs", at_most=2)
    yield new_row(f"{name}: to the host a step", counts.download_bytes / num_steps / 1e3, "kB", 1, at_most=64)
    # a sync within a capture is an error, and a new shape would need another graph; logits follow it
    is_replayed = (counts.replays, counts.graphs) == (
        num_steps,
        0,
    ) and counts.triton + counts.matmuls == num_steps
    yield new_row(f"{name}: launches beside the graph", counts.launches / num_steps, "a step", ok=is_replayed)


@case(mode="count", is_quick=True)
def step() -> Rows:
    """Llama 8B, 256 sequences with temperature and top-p."""
    engine, mask = _real(), np.ones(LLAMA.vocab_size, bool)
    more: dict[str, Any] = {"num_top": 5, "allowed": lambda _: mask}
    for name, options in (("256 sequences", {}), ("with masks and 5 log-probabilities", more)):
        with Batcher(engine) as batcher:
            _prefill(batcher, [40 - number % 7 for number in range(256)], sampling=TOP_P, **options)
            yield from _steps(name, batcher)


@case(mode="count", is_quick=True)
def other_models() -> Rows:
    """Graphs of experts, of quantised weights, of RoPE that copies from the host, and of a rank."""
    experts = {"experts": {"num_experts": 32, "num_active": 4, "intermediate_size": 1024}}
    yarn = {"rope_scaling": "yarn", "rope_factor": 4.0, "rope_original_seq_len": 4096}
    engines: dict[str, Callable[[], Engine]] = {
        "experts": lambda: _real(sizes={"num_layers": 2, **experts}),
        "nf4 with YaRN": lambda: _real(sizes={"num_layers": 2, **yarn}, weights="nf4"),
        "rank 0 of tp 2": lambda: _real(Layout.of(world_of(0, Mesh(tp=2))), {"num_layers": 2}),
    }
    for name, make in engines.items():
        with Batcher(make()) as batcher:
            _prefill(batcher, [30] * 40, sampling=TOP_P)
            yield from _steps(name, batcher, num_steps=4)


@case(mode="count")
def mamba() -> Rows:
    """Two blocks of Mamba-2, which has no graphs."""
    engine = _real(sizes={"num_layers": 2, "mamba": {"num_heads": 64}})
    with Batcher(engine) as batcher:
        _prefill(batcher, [20] * 256)
        with counting() as counts:
            batcher.step()
    yield new_row("256 sequences: syncs a step", counts.syncs, "syncs", at_most=2)
    yield new_row("256 sequences: launches a block", counts.launches / 2, "launches", at_most=400)


@case(mode="count", is_quick=True)
def memory() -> Rows:
    """Peaks from the first prefill to the first decode steps, beyond weights and KV cache."""
    engine = _real()
    weights = torch.cuda.memory_allocated()
    for name, lengths in (
        ("255 short sequences and one of 30,000 tokens", [30_000] + [100] * 255),
        ("a prompt of 100,000 tokens", [100_000]),
        ("the same behind a cached prefix", [48, 100_000]),
    ):
        with Batcher(engine) as batcher, counting() as counts:
            _prefill(batcher, lengths, shared=32, sampling=TOP_P)
            batcher.step()
            assert not batcher.num_preempted
        beyond = counts.peak_bytes - weights - batcher.cache_tokens * token_bytes(engine)
        sizes = {"num_tokens": pass_tokens(LLAMA, 2), "num_rows": len(lengths), "seq_len": max(lengths)}
        estimate = round(step_bytes(LLAMA, 2, **sizes) / 1e9, 2)
        yield new_row(name, beyond / 1e9, "GB beyond weights and cache", 2, peer=estimate, at_most=1)
    yield new_row(
        "all memory of that prompt, of 80 GiB", counts.peak_bytes / 2**30, "GiB", 1, at_least=70, at_most=80
    )
    left = torch.cuda.memory_allocated() - weights
    yield new_row("memory that closed batchers leave: cuBLAS's workspaces", left / 1e9, "GB", 2, at_most=0.1)


@case(mode="count")
def without_triton() -> Rows:
    """The same peaks with torch's operations."""
    with triton_kernels(is_on=False):
        yield from memory()


@case(mode="count")
def scored_prompt() -> Rows:
    """The server scores a prompt in the pages of its KV cache, which has left no room for another."""
    with Batcher(_real()) as batcher:
        before = torch.cuda.memory_allocated()
        with counting() as counts:
            score_between_steps(batcher, [1] * 60_000, 1)
    yield new_row(
        "60,000 tokens", (counts.peak_bytes - before) / 1e9, "GB beyond weights and cache", 2, at_most=1
    )


@case(mode="count", is_quick=True)
def cache_size() -> Rows:
    """The KV cache beside a draft model and within bounds, and the errors where it does not fit."""
    engine, smaller = _real(), _real(sizes={"num_layers": 8})
    with Batcher(engine, draft=ModelDraft(smaller, 4)) as batcher, counting() as counts:
        _prefill(batcher, [20] * 256, sampling=TOP_P)
        batcher.step()
    yield new_row(
        "256 sequences with a draft model", counts.peak_bytes / 2**30, "GiB", 1, at_least=70, at_most=78
    )
    with Batcher(engine, cache_range=(0, 4096)) as batcher:
        yield new_row("a bounded cache", batcher.cache_tokens, "tokens", ok=batcher.cache_tokens == 4096)
    with Batcher(engine):
        for bounds, words in ((None, "no GPU memory is left"), ((1 << 18, 0), "does not fit")):
            try:
                Batcher(engine, cache_range=bounds)
            except ConfigError as error:
                yield new_row(f"a second cache is refused: {words}", 1, "", ok=words in str(error))
            else:
                yield new_row("a second cache is refused", 0, "", at_least=1)


@case(mode="count")
def first_step_memory() -> Rows:
    """The passes of the first-step check of Llama 8B take less than a step, and leave nothing behind."""
    for weights in ("", "int4"):
        engine = _real(weights=weights)
        run_probe(engine)  # cuBLAS keeps its workspaces
        before = torch.cuda.memory_allocated()
        torch.cuda.reset_peak_memory_stats()
        for off in (FAST_PATHS, ()):
            with turned_off(off):
                run_probe(engine)
        name = weights or "bfloat16"
        step = step_bytes(LLAMA, 2, num_tokens=pass_tokens(LLAMA, 2), num_rows=1, seq_len=2048)
        peak = torch.cuda.max_memory_allocated() - before
        yield new_row(f"{name}: peak beyond the weights", peak / 1e6, "MB", at_most=step / 1e6)
        yield new_row(f"{name}: left behind", torch.cuda.memory_allocated() - before, "bytes", at_most=0)


VOCAB = 64
MODELS: Mapping[str, Mapping[str, Any]] = {
    "dense": {},
    "window": {"sliding_window": 4, "full_layers": (0,)},
    "soft cap and sinks": {"attention_soft_cap": 5.0, "attention_sinks": True, "logit_soft_cap": 10.0},
    "latent attention": {"latent": {"rank": 8, "value_dim": 6}, "rope_dim": 4, "num_kv_heads": 4},
    "experts": {"experts": {"num_experts": 4, "num_active": 2, "intermediate_size": 32}},
    "Mamba": {"mamba": {"num_heads": 4, "head_dim": 16, "state_size": 16}, "attention_layers": (1,)},
}


def _mtp_draft(engine: Engine) -> Draft:
    """Two MTP layers with their initial weights."""
    tensors = Transformer(replace(engine.model.config, num_mtp_layers=2)).state_dict()
    return MtpDraft(engine, load_mtp_layers(engine.model, 2, whole_tensors(tensors.items())), 3)


DRAFTS: Mapping[str, Callable[[Engine], Draft]] = {
    "ngram": lambda _: NgramDraft(2),
    "model": lambda engine: ModelDraft(_tiny("window", engine.config.device), 2),
    "MTP": _mtp_draft,
    "Medusa": lambda engine: MedusaDraft(
        engine, MedusaHeads(2, engine.model.config.hidden_size).to(engine.stage.device), 3
    ),
}


def _tiny(model: str, device: str, **options: Any) -> Engine:
    torch.manual_seed(0)
    made = Transformer(replace(preset("test", VOCAB), **MODELS[model])).requires_grad_(False)
    for value in made.parameters():
        value.add_(0.1 * torch.randn(value.shape))
    config = EngineConfig(device=device, dtype="float32", cache_tokens=128, seq_len=64, **options)
    return Engine(made, config)


def _generated(
    model: str, draft: str, device: str, *, has_graphs: bool = True, **options: Any
) -> list[float]:
    """Tokens and log-probabilities of three sequences, generated in another thread as in the server."""
    engine = _tiny(model, device, **options)
    batcher = Batcher(engine, draft=DRAFTS[draft](engine) if draft else None, clock=None)
    requests = [
        TextRequest(name="a", ids=(5, 6, 7) * 5, max_new_tokens=5, num_top=2),
        TextRequest(name="b", ids=(5, 6, 5, 6), max_new_tokens=4, num_top=0, sampling=TOP_P),
        TextRequest(
            name="c",
            ids=(9, 8),
            max_new_tokens=3,
            num_top=1,
            sampling=SamplingConfig(temperature=1.5, top_k=9),
            allowed=lambda ids: np.arange(VOCAB) % 3 == len(ids),
        ),
    ]
    texts = [batcher.add(request) for request in requests]
    thread = threading.Thread(target=lambda: [batcher.step() for _ in range(5)])
    with counting() as counts:
        thread.start()
        thread.join()
    assert all(text.finish_reason == "length" for text in texts)
    assert device == "cpu" or bool(counts.replays) == has_graphs, f"{counts.replays} replays"
    scores = [score for text in texts for score in text.scores]
    tops = [value for score in scores for pair in score.top for value in pair]
    return [*(id for text in texts for id in text.ids), *(each.logprob for each in scores), *tops]


@case(mode="compute", is_quick=True)
def dense() -> Rows:
    """With graphs, without them, and without Triton."""
    work = functools.partial(_generated, "dense", "")
    yield same_as_cpu("with graphs", work)
    yield same_as_cpu("without graphs", functools.partial(work, has_graphs=False, cuda_graphs=False))
    with triton_kernels(is_on=False):
        yield same_as_cpu("without Triton", functools.partial(work, has_graphs=False))


@case(mode="compute")
def models() -> Rows:
    """Every other kind of model."""
    for name in [*MODELS][1:]:
        yield same_as_cpu(name, functools.partial(_generated, name, "", has_graphs=name != "Mamba"))


@case(mode="compute")
def drafts() -> Rows:
    """Every kind of draft."""
    for name in DRAFTS:
        yield same_as_cpu(name, functools.partial(_generated, "dense", name))


@case(mode="compute")
def first_step() -> Rows:
    """An engine's check passes with sound kernels, and finds a graph that keeps its first inputs."""
    for name in ("experts", "Mamba"):
        engine = _tiny(name, "cuda", batch_tokens=24)
        verdict = compare_with_plain(engine, engine.model.layout.model)
        what = f"{name}, with {', '.join(verdict.used)}"
        yield new_row(what, verdict.excess or 0, "of the tolerance", 3, ok=verdict.outcome == "passed")
    run = Graphs.run
    first: dict[int, Any] = {}

    def stale(graphs: Graphs, size: int, inputs: Any, forward: Any) -> torch.Tensor:
        return run(graphs, size, first.setdefault(size, inputs), forward)

    engine = _tiny("dense", "cuda", batch_tokens=24)
    with mock.patch.object(Graphs, "run", stale), turned_off(["norm", "rope", "swiglu"]):  # slow to interpret
        off = compare_with_plain(engine, engine.model.layout.model).off
    yield new_row(f"stale inputs: {', '.join(off)}", len(off), "fast paths", ok=off == ("cuda_graphs",))
