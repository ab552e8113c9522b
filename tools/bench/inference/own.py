"""tokenmill's side of tools.bench.inference."""

import time
from pathlib import Path
from typing import Any

import torch
from tools.bench.inference.bandwidth import read_bandwidth
from tools.lib.program import peak_bytes

from tokenmill.inference.configs import EngineConfig
from tokenmill.inference.engine import DTYPES
from tokenmill.inference.generation.batching import Batcher
from tokenmill.inference.generation.sequences import TextRequest
from tokenmill.inference.loading import load_model
from tokenmill.inference.quantization.quantised import kept_bytes
from tokenmill.models.gguf.writer import write_gguf
from tokenmill.tokens.gguf_vocabulary import vocabulary

NUM_PROMPT, NUM_NEW, NUM_TEXTS = 512, 64, 16


def write_file(source: str, path: Path, form: Any) -> None:
    """Write the model for llama.cpp."""
    loaded = load_model(source, EngineConfig())
    weights = dict(loaded.engine.model.named_parameters())
    write_gguf(
        path,
        loaded.engine.model.config,
        lambda name: weights[name].detach(),
        seq_len=loaded.engine.seq_len,
        dtype=DTYPES.get(form, form),
        vocabulary=vocabulary(loaded.tokenizer, loaded.engine.vocab_size, where=source),
    )


def speeds(model: str, engine: dict[str, Any], threads: int) -> dict[str, float]:
    """Tokens per second of one text, of several at once and of a prompt, after warming up."""
    torch.set_num_threads(threads)
    loaded = load_model(model, EngineConfig(**engine, cache_tokens=1 << 12))
    ids = [number * 7 % loaded.engine.vocab_size for number in range(100, 100 + 2 * NUM_PROMPT)]
    metrics = {}
    for name, count in (("warm", 2), ("one text", 1), ("sixteen texts", NUM_TEXTS)):
        batcher = Batcher(loaded.engine)
        texts = []
        for number in range(count):
            prompt = tuple(ids[16 * number : 16 * (number + 1)])
            texts.append(batcher.add(TextRequest(name=str(number), ids=prompt, max_new_tokens=NUM_NEW)))
        while not all(text.ids for text in texts):
            batcher.step()
        began, num_before = time.perf_counter(), sum(len(text.ids) for text in texts)
        while batcher.num_growing:
            batcher.step()
        metrics[name] = (sum(len(text.ids) for text in texts) - num_before) / (time.perf_counter() - began)
        batcher.close()
    batcher = Batcher(loaded.engine)
    text = batcher.add(TextRequest(name="prompt", ids=tuple(ids[:NUM_PROMPT]), max_new_tokens=1))
    began = time.perf_counter()
    while not text.ids:
        batcher.step()
    metrics["first_token_seconds"] = time.perf_counter() - began
    metrics["prompt"] = NUM_PROMPT / metrics["first_token_seconds"]
    metrics["peak_rss_bytes"] = peak_bytes()  # before the measurement of the bandwidth takes its memory
    decoder = loaded.engine.model
    # a pass reads the embedding only where it is the output layer too
    is_tied = "weights" not in engine and decoder.config.tied_embeddings
    num_bytes = kept_bytes(decoder) - (0 if is_tied else kept_bytes(decoder.embed))
    return metrics | {"bandwidth": read_bandwidth(threads), "pass_bytes": num_bytes}
