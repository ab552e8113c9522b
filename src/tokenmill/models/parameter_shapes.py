"""Computes the names and shapes of a model's parameters from its config, without importing torch.

Planning needs them for memory estimates and checks, and torch takes seconds to import. The shapes are those
on the first tensor parallel rank, which has the largest vocabulary shard. A test compares them with the real
modules.
"""

import re
from collections.abc import Iterator
from dataclasses import replace

from tokenmill.models.layer_configs import ExpertsConfig
from tokenmill.models.layers.protocol import Layer, load_with_torch
from tokenmill.models.layers.sizes import ParameterShard, linear_shards, norm_shards
from tokenmill.models.transformer_config import TransformerConfig
from tokenmill.parallel.parts import (
    RankOf,
    Shape,
    equal_part,
    expert_part,
    vocabulary_part,
)

OUTSIDE_WIDTH = (
    r"(^|\.)(embed|mtp_embed|positions|head|router|conv_[xbcqkv])\.weight$|\.shared\.score$|^other\."
)
"""Matches the names of matrices in which at most one dim grows with the model's width.

muP treats all other matrices as hidden matrices.
"""


def is_hidden_matrix(name: str, shape: Shape) -> bool:
    """Return whether a parameter is a hidden matrix or a stack of them. Muon updates these."""
    # The biases of experts are stacked, so they have two dims as well.
    is_matrix = len(shape) > 1 and min(shape[-2:]) > 1 and not name.endswith("bias")
    return is_matrix and not re.search(OUTSIDE_WIDTH, name)


def block_pieces(config: TransformerConfig, layer: int, *, tp: int, ep: int) -> Iterator[ParameterShard]:
    """Yield the parameter shards of one block, with ``tp`` tensor and ``ep`` expert parallel ranks.

    Raises:
        ConfigError: the heads, channels, groups or experts cannot be divided among that many ranks.
    """
    # A custom torch module, or a model that transformers runs, lists the whole block through its mixer.
    if config.is_whole:
        yield from config.mixer_of(layer).parameter_shards(config, layer, tp)
        return
    hidden_size = config.hidden_size
    config = config.of_layer(layer)
    tp_ranks = RankOf(tp)
    has_pre_norm = config.norms != "after"
    has_post_norm = config.norms != "before"

    # The token mixer, with the norms before and after it.
    mixer = config.mixer_of(layer)
    yield from _stream_norm(mixer.pre_norm_name, config, tp, is_there=has_pre_norm)
    yield from _layer_shards(mixer.module_name, mixer, config, layer, tp)
    yield from _stream_norm("attention_end_norm", config, tp, is_there=has_post_norm)

    # The per-layer input, in models that have one.
    if channels := equal_part(config.per_layer_size, tp_ranks, what="per_layer_size").length:
        yield from linear_shards("per_layer.input_gate", channels, hidden_size)
        yield from linear_shards("per_layer.projection", hidden_size, channels)
        yield from norm_shards("per_layer.norm", hidden_size, is_there=True)

    # The feed-forward layer with its norms: a custom layer, a dense MLP, or experts.
    if not config.has_mlp(layer):
        return
    yield from _stream_norm("mlp_norm", config, tp, is_there=has_pre_norm)
    yield from _stream_norm("mlp_end_norm", config, tp, is_there=has_post_norm)
    if feed_forward := config.find_layer("feed_forward"):
        yield from _layer_shards("mlp", feed_forward, config, layer, tp)
        return
    if config.experts is None or not config.has_experts(layer):
        yield from _mlp("mlp", config, tp_ranks)
        return
    yield from _experts(hidden_size, config.experts, tp_ranks, ep)
    if config.experts_beside_mlp:
        yield from _mlp("dense_mlp", config, tp_ranks)
        for name in ("dense_end_norm", "router_norm", "experts_norm", "experts_end_norm"):
            yield from _stream_norm(name, config, tp, is_there=True)


def _mlp(name: str, config: TransformerConfig, ranks: RankOf) -> Iterator[ParameterShard]:
    hidden_size = config.hidden_size
    channels = equal_part(config.intermediate_size, ranks, what="intermediate_size").length
    if config.gated_mlp:
        yield from linear_shards(f"{name}.gate", channels, hidden_size, bias=config.mlp_bias)
    yield from linear_shards(f"{name}.up", channels, hidden_size, bias=config.mlp_bias)
    yield from linear_shards(f"{name}.down", hidden_size, channels, bias=config.mlp_bias)


def end_pieces(
    config: TransformerConfig, *, tp: int, has_embedding: bool, has_head: bool, ep: int = 1
) -> Iterator[ParameterShard]:
    """Yield the parameter shards outside the blocks: embeddings, final norm, output layer and MTP layers.

    ``has_embedding`` and ``has_head`` select the ends of the model that a pipeline stage holds. ``tp``,
    ``ep`` and the errors are as in ``block_pieces``.
    """
    if config.is_whole:
        end_shards = load_with_torch("whole.trace").list_shapes(config).ends
        for shard in end_shards:
            is_included = has_head if shard.name == "head.weight" else has_embedding
            if is_included:
                yield shard
        return
    local_vocab_size = vocabulary_part(config.vocab_size, RankOf(tp)).length
    embedding_shape = (local_vocab_size, config.hidden_size)
    if has_embedding:
        yield ParameterShard(name="embed.weight", shape=embedding_shape)
    if has_embedding and config.learned_positions:
        local_positions = vocabulary_part(config.learned_positions, RankOf(tp)).length
        yield ParameterShard(name="embed.positions.weight", shape=(local_positions, config.hidden_size))
    if has_embedding and config.per_layer_size:
        per_layer_width = config.num_layers * config.per_layer_size
        yield from linear_shards("embed.per_layer.embed", local_vocab_size, per_layer_width)
        yield from linear_shards("embed.per_layer.projection", per_layer_width, config.hidden_size)
        yield from norm_shards("embed.per_layer.norm", config.per_layer_size, is_there=True)
    if has_head:
        yield from _stream_norm("norm", config, tp, is_there=True)
        yield ParameterShard(name="head.weight", shape=embedding_shape, is_tied=config.tied_embeddings)
        yield from mtp_pieces(config, tp=tp, ep=ep)
    if has_head and config.tied_copy == "mtp_embed.weight":
        yield ParameterShard(name="mtp_embed.weight", shape=embedding_shape, is_tied=True)


def mtp_pieces(config: TransformerConfig, *, tp: int, ep: int) -> Iterator[ParameterShard]:
    """Yield the parameter shards of all MTP layers, with their full names. See ``block_pieces``."""
    hidden_size = config.hidden_size
    for depth, layer in enumerate(config.mtp_layers):
        prefix = f"mtp.{depth}"
        yield from _stream_norm(f"{prefix}.embed_norm", config, tp, is_there=True)
        yield from _stream_norm(f"{prefix}.hidden_norm", config, tp, is_there=True)
        yield from linear_shards(f"{prefix}.projection", hidden_size, 2 * hidden_size)
        for shard in block_pieces(config.with_mtp_blocks, layer, tp=tp, ep=ep):
            yield replace(shard, name=f"{prefix}.block.{shard.name}")
        yield from _stream_norm(f"{prefix}.norm", config, tp, is_there=True)


def _layer_shards(
    name: str, kind: Layer, config: TransformerConfig, layer: int, tp: int
) -> Iterator[ParameterShard]:
    """Yield the parameter shards of a mixer, feed-forward or norm, with ``name`` as their prefix."""
    for shard in kind.parameter_shards(config, layer, tp):
        yield replace(shard, name=f"{name}.{shard.name}")


def _stream_norm(
    name: str, config: TransformerConfig, tp: int, *, is_there: bool
) -> Iterator[ParameterShard]:
    """Yield the parameter shards of a norm of the residual stream, or nothing unless ``is_there``."""
    custom_norm = config.find_layer("norm") if is_there else None
    if custom_norm:
        yield from _layer_shards(name, custom_norm, config, 0, tp)
        return
    yield from norm_shards(name, config.hidden_size, is_there=is_there)
    if is_there and config.norm_kind == "layer":
        yield ParameterShard(name=f"{name}.bias", shape=(config.hidden_size,))


def _experts(width: int, config: ExpertsConfig, ranks: RankOf, ep: int) -> Iterator[ParameterShard]:
    num_local = expert_part(config.num_experts, RankOf(ep)).length
    expert_width = equal_part(config.intermediate_size, ranks, what="intermediate_size of experts").length
    yield ParameterShard(name="mlp.router.weight", shape=(config.num_experts, width))
    if config.has_biases:
        yield ParameterShard(name="mlp.router.score_bias", shape=(config.num_experts,))
    if config.has_gate_scales:
        yield ParameterShard(name="mlp.router.gate_scales", shape=(config.num_experts,))
    for name, rows, columns in (
        ("gate", expert_width, width),
        ("up", expert_width, width),
        ("down", width, expert_width),
    ):
        yield ParameterShard(name=f"mlp.{name}", shape=(num_local, rows, columns), is_expert=ep > 1)
        if config.has_biases:
            yield ParameterShard(name=f"mlp.{name}_bias", shape=(num_local, rows), is_expert=ep > 1)
    if config.shared_intermediate_size:
        shared_width = equal_part(
            config.shared_intermediate_size, ranks, what="shared_intermediate_size"
        ).length
        yield from linear_shards("mlp.shared.gate", shared_width, width)
        yield from linear_shards("mlp.shared.up", shared_width, width)
        yield ParameterShard(name="mlp.shared.down", shape=(width, shared_width))
    if config.has_shared_gate:
        yield ParameterShard(name="mlp.shared.score", shape=(1, width))
