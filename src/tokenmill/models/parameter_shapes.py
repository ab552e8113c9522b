"""Parameter shapes on the first tensor parallel rank, which has the largest vocabulary shard.

Computed without torch, which takes seconds to import, for planning. A test compares them with the modules.
"""

import math
import re
from collections.abc import Iterator
from dataclasses import dataclass

from tokenmill.models.layer_configs import DeltaNetConfig, ExpertsConfig, MambaConfig
from tokenmill.models.transformer_config import TransformerConfig
from tokenmill.parallel.parts import (
    DimSlice,
    RankOf,
    Ranks,
    Shape,
    equal_part,
    expert_part,
    group_part,
    key_part,
    shared_part,
    vocabulary_part,
)

__all__ = [
    "OUTSIDE_WIDTH",
    "ParameterShard",
    "block_pieces",
    "delta_net_parts",
    "end_pieces",
    "is_hidden_matrix",
]

EXACT_IN_MAMBA = ("a_log", "d", "dt_bias")
"""Parameters of Mamba-2 that stay in at least float32."""
EXACT_IN_DELTA_NET = ("a_log", "dt_bias")
"""The same of Gated DeltaNet."""
OUTSIDE_WIDTH = r"(^|\.)(embed|positions|head|router|conv_[xbcqkv])\.weight$|\.shared\.score$"
"""Matrices with at most one dim that grows with the width of a model; to muP all others are hidden ones."""


def is_hidden_matrix(name: str, shape: Shape) -> bool:
    """Return whether a parameter is a hidden matrix or a stack of them, which are those that Muon updates."""
    is_matrix = len(shape) > 1 and min(shape[-2:]) > 1 and not name.endswith("bias")  # experts stack theirs
    return is_matrix and not re.search(OUTSIDE_WIDTH, name)


@dataclass(frozen=True, kw_only=True)
class ParameterShard:
    """Part of a parameter that a rank holds."""

    name: str
    shape: Shape
    """Local shape."""
    is_exact: bool = False
    """It stays in at least float32."""
    is_expert: bool = False
    """Its data parallel ranks are those with the same experts."""
    is_tied: bool = False
    """It is a copy of the embedding."""

    @property
    def size(self) -> int:
        """Number of local elements."""
        return math.prod(self.shape)


def block_pieces(config: TransformerConfig, layer: int, *, tp: int, ep: int) -> Iterator[ParameterShard]:
    """Parameters of a block, with ``tp`` tensor parallel and ``ep`` expert parallel ranks.

    Raises:
        ConfigError: heads, channels, groups or experts cannot be divided so.
    """
    config, width, ranks = config.of_layer(layer), config.hidden_size, RankOf(tp)
    has_first, has_last = config.norms != "after", config.norms != "before"
    if config.mamba is not None and not config.attends(layer):
        yield from _stream_norm("mamba_norm", config, is_there=True)
        yield from _mamba(width, config.mamba, ranks)
    else:
        yield from _stream_norm("attention_norm", config, is_there=has_first)
        if config.delta_net is not None and not config.attends(layer):
            yield from _delta_net(width, config.delta_net, ranks)
        else:
            yield from _attention(config, layer, ranks) if config.latent is None else _latent(config, ranks)
        yield from _stream_norm("attention_end_norm", config, is_there=has_last)
    if channels := equal_part(config.per_layer_size, ranks, what="per_layer_size").length:
        yield from _linear("per_layer.input_gate", channels, width)
        yield from _linear("per_layer.projection", width, channels)
        yield from _norm("per_layer.norm", width, is_there=True)
    if not config.has_mlp(layer):
        return
    yield from _stream_norm("mlp_norm", config, is_there=has_first)
    yield from _stream_norm("mlp_end_norm", config, is_there=has_last)
    if config.experts is None or not config.has_experts(layer):
        yield from _mlp("mlp", config, ranks)
        return
    yield from _experts(width, config.experts, ranks, ep)
    if config.experts_beside_mlp:
        yield from _mlp("dense_mlp", config, ranks)
        for name in ("dense_end_norm", "router_norm", "experts_norm", "experts_end_norm"):
            yield from _stream_norm(name, config, is_there=True)


def _mlp(name: str, config: TransformerConfig, ranks: RankOf) -> Iterator[ParameterShard]:
    width = config.hidden_size
    channels = equal_part(config.intermediate_size, ranks, what="intermediate_size").length
    if config.gated_mlp:
        yield from _linear(f"{name}.gate", channels, width, bias=config.mlp_bias)
    yield from _linear(f"{name}.up", channels, width, bias=config.mlp_bias)
    yield from _linear(f"{name}.down", width, channels, bias=config.mlp_bias)


def end_pieces(
    config: TransformerConfig, *, tp: int, has_embedding: bool, has_head: bool
) -> Iterator[ParameterShard]:
    """Embedding, final norm and output layer, if present; arguments and errors as in ``block_pieces``."""
    shape = (vocabulary_part(config.vocab_size, RankOf(tp)).length, config.hidden_size)
    if has_embedding:
        yield ParameterShard(name="embed.weight", shape=shape)
    if has_embedding and config.learned_positions:
        rows = vocabulary_part(config.learned_positions, RankOf(tp)).length
        yield ParameterShard(name="embed.positions.weight", shape=(rows, config.hidden_size))
    if has_embedding and config.per_layer_size:
        width = config.num_layers * config.per_layer_size
        yield from _linear("embed.per_layer.embed", shape[0], width)
        yield from _linear("embed.per_layer.projection", width, config.hidden_size)
        yield from _norm("embed.per_layer.norm", config.per_layer_size, is_there=True)
    if has_head:
        yield from _stream_norm("norm", config, is_there=True)
        yield ParameterShard(name="head.weight", shape=shape, is_tied=config.tied_embeddings)


def _stream_norm(name: str, config: TransformerConfig, *, is_there: bool) -> Iterator[ParameterShard]:
    yield from _norm(name, config.hidden_size, is_there=is_there)
    if is_there and config.norm_kind == "layer":
        yield ParameterShard(name=f"{name}.bias", shape=(config.hidden_size,))


def _norm(name: str, width: int, *, is_there: bool) -> Iterator[ParameterShard]:
    if is_there:
        yield ParameterShard(name=f"{name}.weight", shape=(width,))


def _linear(name: str, rows: int, columns: int, *, bias: bool = False) -> Iterator[ParameterShard]:
    yield ParameterShard(name=f"{name}.weight", shape=(rows, columns))
    if bias:
        yield ParameterShard(name=f"{name}.bias", shape=(rows,))


def _attention(config: TransformerConfig, layer: int, ranks: RankOf) -> Iterator[ParameterShard]:
    width = config.hidden_size
    queries = equal_part(config.num_heads, ranks, unit=config.head_dim, what="num_heads").length
    keys = key_part(config.num_kv_heads, config.head_dim, ranks).length
    own = [(name, keys) for name in config.kv_matrices(layer)]
    for name, rows in (("query", (1 + config.attention_gate) * queries), *own):
        yield from _linear(f"attention.{name}", rows, width, bias=config.qkv_bias)
    yield from _linear("attention.output", width, queries, bias=config.output_bias)
    for name, rows in (("query", queries), *own[:1]):
        norm_width = rows if config.qk_norm == "all" else config.head_dim
        yield from _norm(f"attention.{name}_norm", norm_width, is_there=config.qk_norm != "none")

    if config.attention_sinks:
        heads = equal_part(config.num_heads, ranks, what="num_heads").length
        yield ParameterShard(name="attention.sinks", shape=(heads,))


def _latent(config: TransformerConfig, ranks: RankOf) -> Iterator[ParameterShard]:
    """Latent attention; the down projections are replicated."""
    latent, width = config.latent, config.hidden_size
    assert latent is not None
    heads = equal_part(config.num_heads, ranks, what="num_heads").length
    queries = heads * config.head_dim
    if latent.query_rank:
        yield from _linear("attention.query_down", latent.query_rank, width)
        yield from _norm("attention.query_down_norm", latent.query_rank, is_there=True)
        yield from _linear("attention.query_up", queries, latent.query_rank)
    else:
        yield from _linear("attention.query", queries, width)
    yield from _linear("attention.latent", latent.rank + config.rope_dim, width)
    yield from _norm("attention.latent_norm", latent.rank, is_there=True)
    pair = config.head_dim - config.rope_dim + latent.value_dim
    yield from _linear("attention.key_value", heads * pair, latent.rank)
    yield from _linear("attention.output", width, heads * latent.value_dim)


def _experts(width: int, config: ExpertsConfig, ranks: RankOf, ep: int) -> Iterator[ParameterShard]:
    number = expert_part(config.num_experts, RankOf(ep)).length
    inner = equal_part(config.intermediate_size, ranks, what="intermediate_size of experts").length
    yield ParameterShard(name="mlp.router.weight", shape=(config.num_experts, width))
    if config.has_biases:
        yield ParameterShard(name="mlp.router.score_bias", shape=(config.num_experts,))
    if config.has_gate_scales:
        yield ParameterShard(name="mlp.router.gate_scales", shape=(config.num_experts,))
    for name, rows, columns in (("gate", inner, width), ("up", inner, width), ("down", width, inner)):
        yield ParameterShard(name=f"mlp.{name}", shape=(number, rows, columns), is_expert=ep > 1)
        if config.has_biases:
            yield ParameterShard(name=f"mlp.{name}_bias", shape=(number, rows), is_expert=ep > 1)
    if config.shared_intermediate_size:
        shared = equal_part(config.shared_intermediate_size, ranks, what="shared_intermediate_size").length
        yield from _linear("mlp.shared.gate", shared, width)
        yield from _linear("mlp.shared.up", shared, width)
        yield ParameterShard(name="mlp.shared.down", shape=(width, shared))
    if config.has_shared_gate:
        yield ParameterShard(name="mlp.shared.score", shape=(1, width))


def _mamba(width: int, config: MambaConfig, ranks: RankOf) -> Iterator[ParameterShard]:
    groups = group_part(config.num_groups, config.state_size, ranks).length
    heads = equal_part(config.num_heads, ranks, what="num_heads of Mamba").length
    inner = heads * config.head_dim
    yield ParameterShard(name="mamba.norm", shape=(inner,))
    for name in EXACT_IN_MAMBA:
        yield ParameterShard(name=f"mamba.{name}", shape=(heads,), is_exact=True)
    for name, rows in (("z", inner), ("x", inner), ("b", groups), ("c", groups), ("dt", heads)):
        yield from _linear(f"mamba.{name}", rows, width)
    for name, channels in (("conv_x", inner), ("conv_b", groups), ("conv_c", groups)):
        yield ParameterShard(name=f"mamba.{name}.weight", shape=(channels, 1, config.conv_size))
        yield ParameterShard(name=f"mamba.{name}.bias", shape=(channels,))
    yield from _linear("mamba.output", width, inner)


def delta_net_parts(config: DeltaNetConfig, ranks: Ranks) -> tuple[DimSlice, DimSlice, DimSlice]:
    """A tensor parallel rank's key channels, value channels and value heads of Gated DeltaNet.

    Raises:
        ConfigError: the ranks cannot divide the heads.
    """
    what = "delta_net.num_key_heads"
    keys = shared_part(config.num_key_heads, ranks, unit=config.key_dim, what=what, sums="delta_net")
    values, heads = (
        equal_part(config.num_heads, ranks, unit=unit, what="delta_net.num_heads")
        for unit in (config.value_dim, 1)
    )
    return keys, values, heads


def _delta_net(width: int, config: DeltaNetConfig, ranks: RankOf) -> Iterator[ParameterShard]:
    keys, values, heads = (part.length for part in delta_net_parts(config, ranks))
    for name in EXACT_IN_DELTA_NET:
        yield ParameterShard(name=f"delta_net.{name}", shape=(heads,), is_exact=True)
    for name, rows in {
        "query": keys,
        "key": keys,
        "value": values,
        "z": values,
        "a": heads,
        "b": heads,
    }.items():
        yield from _linear(f"delta_net.{name}", rows, width)
    for name, channels in (("conv_q", keys), ("conv_k", keys), ("conv_v", values)):
        yield ParameterShard(name=f"delta_net.{name}.weight", shape=(channels, 1, config.conv_size))
    yield ParameterShard(name="delta_net.norm.weight", shape=(config.value_dim,))
    yield from _linear("delta_net.output", width, values)
