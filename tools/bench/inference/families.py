"""Rows of tools.bench.inference: a token of each dense family in 4 bits, over a Llama of its size.

A model has the published options of its family, random weights, and about fifty million of them: at that size
the steps between the matmuls weigh more than in any published model. Its Llama has the same blocks and heads,
and as many weights that multiply a token. The logits are compared with those of torch's modules.
"""

import argparse
import functools
from dataclasses import replace
from typing import Any

import torch
from tools.bench.data.frame import Bench
from tools.bench.inference.context import NUM_TOKENS, Decoded, compare, decode
from tools.lib.program import Row
from tools.lib.published_configs import list_published, read_published

from tokenmill.inference.configs import EngineConfig
from tokenmill.inference.engine import Engine
from tokenmill.inference.generation.paged_model import PagedModel, SequenceInput
from tokenmill.inference.generation.pages import PAGE_SIZE
from tokenmill.inference.quantization.quantised import QuantisedLinear, linear_layers
from tokenmill.kernels.cpu.panels import PanelWeight
from tokenmill.models.huggingface.families import read_config
from tokenmill.models.huggingface.family_table import FAMILIES
from tokenmill.models.huggingface.variants import decoder_config
from tokenmill.models.layers.delta_net import DeltaNetConfig
from tokenmill.models.layers.mamba import MambaConfig
from tokenmill.models.parameters import fill_buffers
from tokenmill.models.transformer import Transformer
from tokenmill.models.transformer_config import TransformerConfig

SIZES: dict[str, Any] = {
    "vocab_size": 4096,
    "hidden_size": 1024,
    "num_heads": 16,
    "num_kv_heads": 4,
    "head_dim": 64,
}
MIN_LAYERS = 4
DEPTH = 32


def rows(bench: Bench, options: argparse.Namespace) -> list[Row]:
    """Return a row for each family without experts."""
    families: dict[str, TransformerConfig] = {}
    for name in list_published():
        content = decoder_config(read_published(name, SIZES["vocab_size"]), where=name)
        if content["model_type"] in FAMILIES and content["model_type"] != "llama":
            config = read_config(content, where=name)[0]
            if config.experts is None:
                families.setdefault(content["model_type"], config)
    return [_row(name, _enlarge(config), options) for name, config in sorted(families.items())]


@torch.inference_mode()
def _row(name: str, config: TransformerConfig, options: argparse.Namespace) -> Row:
    model = _build(config)
    llama = _build(_llama_like(config))
    rounds = [_measure([model, llama], options.threads) for _ in range(options.rounds)]
    ours, theirs = sorted(rounds, key=lambda pair: pair[0].seconds / pair[1].seconds)[len(rounds) // 2]
    plain = model.engine.model
    wanted = plain.logits(plain(torch.arange(100 - DEPTH, 100 + NUM_TOKENS)[None])[0, -1]).numpy()
    return compare(
        f"a token of {name}, over Llama", ours, Decoded(theirs.seconds, wanted), at_most=1.3, aim=1.1
    )


def _measure(models: list[PagedModel], num_threads: int) -> list[Decoded]:
    pages = range(DEPTH // PAGE_SIZE)
    for model in models:
        model.forget(pages)
        model.forward([SequenceInput(pages=pages, start=0, ids=range(100 - DEPTH, 100), num_scored=0)])
    return decode(models, DEPTH, num_threads)


def _enlarge(small: TransformerConfig) -> TransformerConfig:
    """Give a small config real widths. Windows are not reached, so that they save no work."""
    growth = SIZES["head_dim"] // small.head_dim
    return replace(
        small,
        **SIZES,
        num_layers=max(small.num_layers, MIN_LAYERS),
        intermediate_size=small.intermediate_size and 3072,
        sliding_window=small.sliding_window and 512,
        per_layer_size=small.per_layer_size and 160,
        full_head_dim=small.full_head_dim * growth,
        rope_dim=small.rope_dim * growth,
        rope_short_factors=small.rope_short_factors * growth,
        rope_long_factors=small.rope_long_factors * growth,
        rope_original_seq_len=small.rope_original_seq_len and 4096,
        mamba=small.mamba and MambaConfig(num_heads=32),
        delta_net=small.delta_net and DeltaNetConfig(num_heads=16, num_key_heads=16),
    )


def _llama_like(config: TransformerConfig) -> TransformerConfig:
    llama = TransformerConfig(**SIZES, num_layers=config.num_layers, intermediate_size=32)
    missing = config.num_active_parameters - llama.num_active_parameters
    return replace(
        llama, intermediate_size=32 + 32 * round(missing / (32 * 3 * llama.hidden_size * llama.num_layers))
    )


def _build(config: TransformerConfig) -> PagedModel:
    torch.manual_seed(0)
    with torch.device("meta"):
        model = Transformer(replace(config, tied_embeddings=False))
    for parent, name, layer in linear_layers(model):
        drawn = _draw(layer.weight.shape)
        weight = PanelWeight.empty(drawn.format, *layer.weight.shape)
        weight.data.view("uint8")[:] = drawn.data.view("uint8")
        setattr(parent, name, QuantisedLinear(weight, layer.bias, "int4"))
    model.to_empty(device="cpu")
    fill_buffers(model, torch.device("cpu"))
    for parameter in model.parameters():
        parameter.uniform_(-0.5, 0.5)
    engine = Engine(model, EngineConfig(device="cpu", seq_len=DEPTH + NUM_TOKENS))
    return PagedModel(engine, (DEPTH + NUM_TOKENS) // PAGE_SIZE + 1)


@functools.cache
def _draw(shape: torch.Size) -> Any:
    """Quantizing takes longer than the measurement, so matrices of one shape are copies."""
    return QuantisedLinear(torch.randn(shape) * shape[1] ** -0.5, None, "int4").stored
