"""Choose the size of the KV cache on a GPU, and allocate it.

By default ``Batcher`` gives the cache whatever the GPU's memory has left:

    │ weights │ KV cache, also of a draft model │ largest step │ margin │
"""

import math
from collections.abc import Sequence

import torch

from tokenmill.errors import ConfigError
from tokenmill.inference.engine_protocol import EngineLike
from tokenmill.inference.generation.paged_cache import PageMemory
from tokenmill.inference.generation.pages import PAGE_SIZE
from tokenmill.inference.gpu.sizes import state_bytes, step_bytes
from tokenmill.models.layers.protocol import load_with_torch
from tokenmill.parallel.collectives import gather_objects
from tokenmill.parallel.devices import free_bytes

_MARGIN = 0.05
"""Share of a GPU's memory left for fragmentation, kernels, graphs, RoPE tables and NCCL."""


def token_bytes(engine: EngineLike) -> int:
    """Return the bytes that one token takes in this rank's KV cache."""
    config = engine.model.config
    # A custom recurrent model keeps its own cache outside the pages, but that memory is counted all the same.
    if config.is_whole and config.recurrent is not None:
        return int(load_with_torch("whole.trace").count_state(config)[1]) * engine.stage.dtype.itemsize
    return 2 * sum(map(math.prod, _kv_shapes(engine).values())) * engine.stage.dtype.itemsize


def fitting_tokens(
    engines: Sequence[EngineLike],
    *,
    num_tokens: int,
    num_rows: int,
    num_drafts: int,
    minimum: int = 0,
    extra_token_bytes: int = 0,
) -> int:
    """Return the KV cache size, in tokens, that fits into the free memory of every rank of a model.

    The result is no larger than ``num_rows`` sequences of full length can use. This is a collective call.

    Args:
        engines: the model, and any draft model or MTP layers.
        num_tokens: tokens of the largest pass.
        num_rows: maximum running sequences.
        num_drafts: maximum draft tokens of a sequence.
        minimum: a lower bound of the result, which applies even if that many tokens may not fit.
        extra_token_bytes: memory that a cached token takes outside the engines' KV caches.

    Raises:
        ConfigError: not even one page fits.
    """
    engine = engines[0]
    device = engine.stage.device
    torch.cuda.empty_cache()
    free = free_bytes(device)
    total = torch.cuda.mem_get_info(device)[1]
    num_scored = num_rows * (1 + num_drafts)
    sizes = {"num_tokens": max(num_tokens, num_scored), "num_rows": num_scored, "seq_len": engine.seq_len}
    # Reserve memory for the largest step, for recurrent states, and for the margin.
    reserved = max(
        step_bytes(model_engine.model.config, model_engine.stage.dtype.itemsize, **sizes)
        for model_engine in engines
    )
    reserved += num_rows * state_bytes(engine.model.config, engine.seq_len) + int(_MARGIN * total)
    if len(engines) > 1:  # the distributions that the draft tokens were sampled from
        reserved += 4 * num_scored * engine.vocab_size
    max_pages = num_rows * -(-engine.seq_len // PAGE_SIZE)
    page_bytes = PAGE_SIZE * (sum(map(token_bytes, engines)) + extra_token_bytes)
    local_pages = min((free - reserved) // page_bytes, max_pages) if page_bytes else max_pages
    # The rank with the fewest pages decides. Its free memory goes into the error.
    num_pages, free = min(gather_objects((local_pages, free), engine.model.layout.model))
    if num_pages < 1 and not minimum:
        raise ConfigError(
            "no GPU memory is left for the KV cache",
            where=str(device) if local_pages == num_pages else "another rank",
            expected=f"more than {reserved / 1e9:.3g} GB free after the weights, for {num_rows} sequences",
            got=f"{free / 1e9:.3g} GB",
            fix="set a size, such as --cache-tokens 4096, or free memory with --weights int8 or more GPUs",
        )
    return max(int(num_pages) * PAGE_SIZE, minimum)


def allocate_cache(engine: EngineLike, memory: PageMemory) -> None:
    """Allocate the KV cache of all layers now, so that no request or CUDA graph capture has to.

    Raises:
        ConfigError: the cache does not fit into the GPU's memory.
    """
    stage = engine.stage
    try:
        for layer, shape in _kv_shapes(engine).items():
            template = torch.empty(0, *shape, dtype=stage.dtype, device=stage.device)
            memory.of(layer, template, template)
    except torch.OutOfMemoryError as error:
        memory.clear()
        torch.cuda.empty_cache()
        num_tokens = memory.num_slots - PAGE_SIZE
        raise ConfigError(
            "the KV cache does not fit into the GPU's memory",
            where="cache_tokens",
            expected=f"less than the {torch.cuda.mem_get_info(stage.device)[0] / 1e9:.3g} GB that are free",
            got=f"{num_tokens * token_bytes(engine) / 1e9:.3g} GB for {num_tokens:,} tokens",
            fix="use --cache-tokens 0 (engine.cache_tokens in a recipe), which sizes it to the free memory",
        ) from error


def _kv_shapes(engine: EngineLike) -> dict[int, tuple[int, int]]:
    """Return this rank's number of KV heads and their head_dim, for each cache layer that it uses."""
    if engine.model.config.is_whole:
        return dict(enumerate(load_with_torch("whole.trace").list_cached_heads(engine.model.config)))
    modules = (getattr(block, "attention", None) for block in engine.model.layers.values())
    return {module.layer: (module.num_kv_heads, module.head_dim) for module in modules if module is not None}
