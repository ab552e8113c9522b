"""The parameter shapes, memory and FLOPs of attention and of multi-head latent attention.

``TransformerConfig.mixer_of`` returns these mixers, and the planner estimates a model's costs from them. This
module does not import torch. In the estimates, ``load.short`` is the bytes per value in the compute dtype,
and ``load.exact`` the bytes per value that stays in at least float32.
"""

from collections.abc import Iterator
from dataclasses import dataclass
from typing import TYPE_CHECKING, ClassVar

from tokenmill.models.layer_configs import LatentConfig
from tokenmill.models.layers.protocol import BuiltInMixer, ModelConfig, PassContext, load_with_torch
from tokenmill.models.layers.sizes import (
    LocalMicrobatch,
    ParameterShard,
    SavedBytes,
    linear_shards,
    norm_bytes,
    norm_shards,
)
from tokenmill.parallel.parts import RankOf, equal_part, key_part

if TYPE_CHECKING:
    from torch import Tensor, nn

    from tokenmill.parallel.layout import Layout


_RING_SLOWDOWN = 1.5  # ring attention runs FlashAttention instead of cuDNN, and merges its parts
_NARROW_HEAD_DIM = 64
# Extra slowdown of ring attention with narrow heads, fitted to the steps that tools.bench.gpu_step traces.
_NARROW_SLOWDOWN = 1.15
_MAX_SHORT_KEYS = 128  # up to this many keys, the CPU kernel saves all attention weights


@dataclass(frozen=True, kw_only=True)
class AttentionMixer(BuiltInMixer):
    """The mixer for standard attention with a KV cache. Its options are fields of the model's config."""

    module_name: ClassVar[str] = "attention"
    is_quantisable: ClassVar[bool] = True

    def build(self, config: ModelConfig, layer: int, layout: "Layout") -> "nn.Module":
        """Build this rank's attention module."""
        module: nn.Module = load_with_torch("attention").Attention(config, layer, layout)
        return module

    def mix(self, module: "nn.Module", x_bsh: "Tensor", call: PassContext, layer: int) -> "Tensor":
        """Call the attention module with the pass's context, which has the KV cache and the kernel."""
        mixed: Tensor = module(x_bsh, call)
        return mixed

    def parameter_shards(self, config: ModelConfig, layer: int, tp: int) -> Iterator[ParameterShard]:
        """Yield the parameter shards that the first of ``tp`` tensor parallel ranks holds."""
        ranks = RankOf(tp)
        hidden_size = config.hidden_size
        query_rows = equal_part(config.num_heads, ranks, unit=config.head_dim, what="num_heads").length
        kv_rows = key_part(config.num_kv_heads, config.head_dim, ranks).length
        kv_matrices = config.kv_matrices(layer)  # empty if the block shares another block's KV cache

        # With an attention gate, the query projection also computes the gate.
        query_and_gate_rows = 2 * query_rows if config.attention_gate else query_rows
        yield from linear_shards("query", query_and_gate_rows, hidden_size, bias=config.qkv_bias)
        for name in kv_matrices:
            yield from linear_shards(name, kv_rows, hidden_size, bias=config.qkv_bias)
        yield from linear_shards("output", hidden_size, query_rows, bias=config.output_bias)

        normed_rows = {"query": query_rows}
        if kv_matrices:
            normed_rows[kv_matrices[0]] = kv_rows  # the key matrix
        for name, rows in normed_rows.items():
            norm_width = rows if config.qk_norm == "all" else config.head_dim
            yield from norm_shards(f"{name}_norm", norm_width, is_there=config.qk_norm != "none")

        if config.attention_sinks:
            num_heads = equal_part(config.num_heads, ranks, what="num_heads").length
            yield ParameterShard(name="sinks", shape=(num_heads,))

    def count_parameters(self, config: ModelConfig, layer: int) -> int:
        """Count the parameters of the projections, biases, query and key norms, and attention sinks."""
        has_keys = not config.shares_kv(layer)
        count = self.count_active(config, layer)
        if config.qkv_bias:
            count += _qkv_size(config, layer)
        if config.output_bias:
            count += config.hidden_size
        if config.attention_sinks:
            count += config.num_heads
        # A "head" norm has one weight of head_dim for queries and one for keys. "all" has one per head.
        num_normed_heads = {
            "none": 0,
            "head": 2 if has_keys else 1,
            "all": config.num_heads + (config.num_kv_heads if has_keys else 0),
        }[config.qk_norm]
        return int(count + num_normed_heads * config.head_dim)

    def count_active(self, config: ModelConfig, layer: int) -> int:
        """Count the weights of the projections."""
        return int(config.hidden_size * (_qkv_size(config, layer) + config.num_heads * config.head_dim))

    def other_flops(self, config: ModelConfig, layer: int, seq_len: int) -> float:
        """Count the FLOPs per trained token of attention over the window, including masked scores."""
        return float(
            12.0 * config.num_heads * min(seq_len, config.window(layer) or seq_len) * config.head_dim
        )

    def saved_bytes(self, config: ModelConfig, load: LocalMicrobatch) -> SavedBytes:
        """Count the activation bytes that attention saves for the backward pass.

        These are its input, queries, keys, values, output and log-sum-exp.
        """
        num_heads = config.num_heads // load.mesh.tp
        num_kv_heads = max(1, config.num_kv_heads // load.mesh.tp)
        query_width = num_heads * config.head_dim
        key_width = num_kv_heads * config.head_dim
        is_ring = load.mesh.cp > 1
        # Without the fused kernels, each key head is repeated for its query heads, except in ring attention.
        saved_key_width = key_width if load.is_fused or is_ring else query_width
        input_bytes = load.tokens * (config.hidden_size + query_width + 2 * saved_key_width) * load.short
        projection_bytes = load.tokens * (query_width + 2 * key_width + config.hidden_size) * load.short
        output_bytes = load.tokens * query_width * load.short

        # The softmax saves its log-sum-exp, or for short sequences on the CPU all attention weights.
        softmax_bytes = load.tokens * num_heads * load.exact
        is_float32 = load.exact == 4  # in float64 the fused kernel always runs, which saves no weights
        if load.is_by_hand and is_float32 and not is_ring and load.length <= _MAX_SHORT_KEYS:
            softmax_bytes *= load.length

        total_bytes = input_bytes + output_bytes + softmax_bytes
        if load.is_by_hand and not config.learned_positions:
            total_bytes += _expanded_tables(load, query_width, key_width)
        saved = SavedBytes(whole=total_bytes, products=projection_bytes + output_bytes + softmax_bytes)
        if config.attention_gate:  # the gate's sigmoid, and the gated output
            saved += SavedBytes(whole=2 * output_bytes, products=output_bytes)
        if config.qk_norm == "none":
            return saved
        return saved + norm_bytes(config.head_dim, load.tokens * (num_heads + num_kv_heads), load)

    def activation_width(self, config: ModelConfig) -> int:
        """Return the combined width of all query heads."""
        return int(config.num_heads * config.head_dim)

    def inference_width(self, config: ModelConfig, value_bytes: int) -> int:
        """Count the values per token that inference holds for attention, in the widest block.

        These are the queries, keys, values and outputs.
        """
        values_per_dim = 9 if config.attention_gate else 6
        return int(values_per_dim * config.num_heads * max(config.head_dim, config.full_head_dim))

    def gathered_heads(self, config: ModelConfig, value_bytes: int) -> int:
        """Count the key heads that a prefill gathers.

        In float32, torch's kernel also repeats them for each query head.
        """
        return int(config.num_kv_heads + (config.num_heads if value_bytes > 2 else 0))

    def forward_work(self, config: ModelConfig, layer: int, load: LocalMicrobatch) -> tuple[float, float]:
        """Return a rank's FLOPs for causal attention scores, and the number of values that RoPE moves."""
        mesh = load.mesh
        num_keys = min(load.seq_len, config.window(layer) or load.seq_len)
        slowdown = _RING_SLOWDOWN if mesh.cp > 1 else 1.0
        if mesh.cp > 1 and not load.is_cpu and config.head_dim <= _NARROW_HEAD_DIM:
            slowdown *= _NARROW_SLOWDOWN
        # With contiguous shards, the last rank has more of the causal mask than the average rank.
        if load.context_order == "contiguous":
            slowdown *= 2 - 1 / mesh.cp
        flops = 2.0 * load.tokens * num_keys * config.num_heads * config.head_dim / mesh.tp * slowdown
        rope_values = 2.0 * load.tokens * (config.num_heads + config.num_kv_heads) * config.head_dim / mesh.tp
        return flops, rope_values

    def context_bytes(self, config: ModelConfig, load: LocalMicrobatch) -> float:
        """Count the bytes that a rank sends in ring attention for one microbatch.

        Keys and values go round the ring twice, and their gradients once.
        """
        mesh = load.mesh
        kv_values = 2 * load.tokens * max(1, config.num_kv_heads // mesh.tp) * config.head_dim
        return float((mesh.cp - 1) * kv_values * 2.0 * load.short + mesh.cp * kv_values * load.exact)


@dataclass(frozen=True, kw_only=True)
class LatentMixer(AttentionMixer):
    """The mixer for multi-head latent attention. Every tensor parallel rank has the down projections."""

    latent: LatentConfig

    def build(self, config: ModelConfig, layer: int, layout: "Layout") -> "nn.Module":
        """Build this rank's latent attention module."""
        module: nn.Module = load_with_torch("latent_attention").LatentAttention(config, layer, layout)
        return module

    def parameter_shards(self, config: ModelConfig, layer: int, tp: int) -> Iterator[ParameterShard]:
        """Yield the parameter shards that the first of ``tp`` tensor parallel ranks holds."""
        latent = self.latent
        width = config.hidden_size
        heads = equal_part(config.num_heads, RankOf(tp), what="num_heads").length
        queries = heads * config.head_dim
        if latent.query_rank:
            yield from linear_shards("query_down", latent.query_rank, width)
            yield from norm_shards("query_down_norm", latent.query_rank, is_there=True)
            yield from linear_shards("query_up", queries, latent.query_rank)
        else:
            yield from linear_shards("query", queries, width)
        yield from linear_shards("latent", latent.rank + config.rope_dim, width)
        yield from norm_shards("latent_norm", latent.rank, is_there=True)
        key_and_value_dim = config.head_dim - config.rope_dim + latent.value_dim
        yield from linear_shards("key_value", heads * key_and_value_dim, latent.rank)
        yield from linear_shards("output", width, heads * latent.value_dim)

    def count_parameters(self, config: ModelConfig, layer: int) -> int:
        """Count the parameters of the projections and of the latent vectors' norms."""
        return self.count_active(config, layer) + self.latent.rank + self.latent.query_rank

    def count_active(self, config: ModelConfig, layer: int) -> int:
        """Count the weights of the projections."""
        return self.latent.num_matrix_parameters(
            config.hidden_size,
            config.num_heads,
            own=config.head_dim - config.rope_dim,
            turning=config.rope_dim,
        )

    def gathered_heads(self, config: ModelConfig, value_bytes: int) -> int:
        """Count the key heads that a prefill gathers, including a copy for each query head."""
        return int(config.num_kv_heads + config.num_heads)


def _qkv_size(config: ModelConfig, layer: int) -> int:
    """Return the combined output width of a block's query, key and value projections."""
    num_query_heads = 2 * config.num_heads if config.attention_gate else config.num_heads  # with their gates
    return int((num_query_heads + len(config.kv_matrices(layer)) * config.num_kv_heads) * config.head_dim)


def _expanded_tables(load: LocalMicrobatch, query_width: int, key_width: int) -> int:
    """Return the bytes of a block's copies of the RoPE tables, one per head."""
    table_width = query_width if query_width == key_width else query_width + key_width
    return 2 * load.length * load.short * table_width
