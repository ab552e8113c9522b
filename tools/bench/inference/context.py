"""Rows of tools.bench.inference: a Q4_0 token at 8,000 positions, over llama.cpp with the same cache dtype.

Neither side prefills: both attend to a cache of zeros. llama.cpp runs with and without flash attention, and
the faster counts. Its side is a small program, which is built here with the compiler and the headers of its
own build. Logits are compared without the zeros, after which even llama.cpp's two settings disagree.
"""

import argparse
import functools
import itertools
import re
import statistics
import subprocess
from collections.abc import Sequence
from pathlib import Path
from typing import NamedTuple

import numpy as np
import torch
from tools.bench.data.frame import Bench, Stopwatch
from tools.lib.program import Row, new_row

from tokenmill.inference.configs import EngineConfig
from tokenmill.inference.engine import threads
from tokenmill.inference.generation.paged_model import PagedModel, SequenceInput
from tokenmill.inference.generation.pages import PAGE_SIZE
from tokenmill.inference.loading import load_model
from tokenmill.models.gguf.writer import write_gguf
from tokenmill.tokens.gguf_vocabulary import vocabulary

DEPTH = 8000
NUM_TOKENS = 12
MIN_CORRELATION = 0.99
"""Minimum correlation of two programs' logits; each rounds the inputs of quantized layers in its own way."""


class Decoded(NamedTuple):
    """The median time of a token, and the logits of the last one."""

    seconds: float
    logits: np.ndarray


def rows(bench: Bench, options: argparse.Namespace) -> list[Row]:
    """Return a row for each dtype of the cache."""
    file = bench.folder / "context.gguf"
    _write_q4_0(options.model, file)
    peer = _build_peer(options.llama_cpp.resolve(), bench.folder)
    found = [_row(file, peer, dtype, options) for dtype in ("float32", "bfloat16")]
    file.unlink()
    return found


def _row(file: Path, peer: Path, dtype: str, options: argparse.Namespace) -> Row:
    config = EngineConfig(device="cpu", packed_gguf=True, cache_dtype="auto" if dtype == "float32" else dtype)
    model = PagedModel(load_model(str(file), config).engine, (DEPTH + NUM_TOKENS) // PAGE_SIZE + 1)
    sizes = model.engine.model.config
    zeros = torch.zeros(1, sizes.num_kv_heads, DEPTH, sizes.head_dim)
    for layer in range(sizes.num_layers):
        model.settled_memory().write(layer, torch.arange(DEPTH), zeros, zeros)
    run_peer = functools.partial(_run_peer, peer, file, options.threads, dtype)
    ours, theirs = [], []
    for _ in range(options.rounds):
        ours += decode([model], DEPTH, options.threads)
        theirs += [run_peer(flash, DEPTH) for flash in ("on", "off")]
    own, other = (min(each.seconds for each in side) for side in (ours, theirs))
    logits = decode([model], 0, options.threads)[0].logits
    work = f"a token at {DEPTH:,} positions, cache in {dtype}"
    return compare(
        work, Decoded(own, logits), Decoded(other, run_peer("off", 0).logits), at_most=1.0, aim=0.67
    )


def compare(work: str, ours: Decoded, theirs: Decoded, *, at_most: float, aim: float) -> Row:
    """Return a row, which fails if the logits disagree."""
    ratio = ours.seconds / theirs.seconds
    correlation = float(np.corrcoef(ours.logits, theirs.logits)[0, 1])
    row = new_row(work, 1000 * ours.seconds, "ms", 2, ratio=ratio, at_most=at_most, aim=aim)
    row |= {"peer": round(1000 * theirs.seconds, 2), "ratio": round(ratio, 2)}
    row |= {"ok": row["ok"] and correlation >= MIN_CORRELATION, "logit_correlation": round(correlation, 5)}
    return row


@torch.inference_mode()
def decode(models: Sequence[PagedModel], depth: int, num_threads: int) -> list[Decoded]:
    """Time the tokens 100, 101, … after ``depth`` cached positions; the models take turns at each."""
    pages = list(range(-(-(depth + NUM_TOKENS) // PAGE_SIZE)))
    times: dict[PagedModel, list[tuple[float, float]]] = {model: [] for model in models}
    logits = {}
    with threads(num_threads):
        for number, model in itertools.product(range(NUM_TOKENS), models):
            token = SequenceInput(pages=pages, start=depth + number, ids=[100 + number], num_scored=1)
            with Stopwatch() as watch:
                logits[model] = model.forward([token]).logits
            times[model].append((watch.wall_seconds, watch.cpu_seconds))
    return [Decoded(_median(times[model], num_threads), logits[model][0].numpy()) for model in models]


def _median(times: Sequence[Sequence[float]], num_threads: int) -> float:
    """One thread never waits, so its CPU time counts, which other programs disturb less."""
    return statistics.median(cpu if num_threads == 1 else wall for wall, cpu in times)


def _write_q4_0(source: str, path: Path) -> None:
    loaded = load_model(source, EngineConfig(device="cpu", dtype="float32"))
    weights = loaded.engine.model.state_dict()
    words = vocabulary(loaded.tokenizer, loaded.engine.vocab_size, where=source)
    config = loaded.engine.model.config
    write_gguf(path, config, weights.__getitem__, seq_len=2 * DEPTH, dtype="q4_0", vocabulary=words)


def _build_peer(binaries: Path, folder: Path) -> Path:
    settings = dict(
        re.findall(r"^([\w.]+):\w+=(.*)$", (binaries.parent / "CMakeCache.txt").read_text(), re.MULTILINE)
    )
    source = settings["llama.cpp_SOURCE_DIR"]
    program = folder / "context_peer"
    command = [
        settings["CMAKE_CXX_COMPILER"],
        "-std=c++17",
        str(Path(__file__).with_name(f"{program.name}.cpp")),
    ]
    command += [f"-I{source}/include", f"-I{source}/ggml/include", f"-L{binaries}", f"-Wl,-rpath,{binaries}"]
    subprocess.run([*command, "-lllama", "-lggml", "-o", str(program)], check=True)
    return program


def _run_peer(program: Path, file: Path, num_threads: int, dtype: str, flash: str, depth: int) -> Decoded:
    command = list(map(str, (program, file, num_threads, dtype, flash, depth, NUM_TOKENS)))
    done = subprocess.run(command, capture_output=True, text=True, errors="replace", check=False)
    if done.returncode:
        raise RuntimeError(f"{program} failed ({done.returncode}): {done.stderr[-1000:]}")
    *times, logits = (list(map(float, line.split())) for line in done.stdout.splitlines())
    return Decoded(_median(times, num_threads), np.array(logits))
