"""The attention layer of ``transformer``, and the context that all blocks of a forward pass share.

The layer computes the projections, norms and RoPE. The attention function itself comes from the
``ForwardContext``, so that training and inference can each supply their own.

Shape letters, as in ``transformer``: B batch, S positions of this call, P positions of the residual stream, K
positions that can be attended to, H hidden_size, N heads, KVH KV heads, D head_dim, F the channels of all
heads.
"""

from collections.abc import Callable
from dataclasses import dataclass, field
from typing import NamedTuple, Protocol, cast

import torch
from torch import Tensor, nn

from tokenmill.kernels.attention import ScoreOptions
from tokenmill.kernels.norm import rms_norm
from tokenmill.kernels.rope import apply_rope, rotate_heads
from tokenmill.models.norms import head_norm
from tokenmill.models.parameters import Initialiser, constant
from tokenmill.models.recurrent import CachedSequences, StateCache
from tokenmill.models.rope import RopeTables
from tokenmill.models.transformer_config import TransformerConfig
from tokenmill.parallel.layout import Layout, Placement
from tokenmill.parallel.parts import DimSlice, divide, equal_part, shared_part
from tokenmill.parallel.tensor_parallel import ColumnLinear, RowLinear, columns

Attend = Callable[..., Tensor]
"""An attention function, from queries [B, N, S, D] and keys and values [B, KVH, K, D] to [B, N, S, D].

If the model has ``ScoreOptions``, they are passed as the keyword ``options``.
"""
PartRunner = Callable[..., Tensor]
"""Calls one sublayer of a block with the given arguments, possibly with activation recomputation."""
SharedKeys = dict[bool, tuple[Tensor, Tensor]]
"""The keys and values [B, KVH, S, D] that later blocks reuse, by whether they use the sliding window."""


class WithinDocuments(NamedTuple):
    """The attention functions for packed documents, in which positions restart at each document."""

    full: Attend
    windowed: Attend


class KVCache(Protocol):
    """Cache of the keys and values of earlier forward passes."""

    def update(self, layer: int, key: Tensor, value: Tensor) -> tuple[Tensor, Tensor]:
        """Append a layer's new keys and values [B, KVH, S, D], and return all of them, [B, KVH, K, D]."""


@dataclass(frozen=True, kw_only=True)
class ForwardContext:
    """Values that all blocks of one forward pass share."""

    rope: tuple[RopeTables, RopeTables]
    """RoPE tables of full-attention blocks and of sliding-window blocks, [B or 1, 1, S, D] each."""
    attend: tuple[Attend, Attend]
    """Attention functions of full-attention blocks and of sliding-window blocks."""
    cache: KVCache | None = None
    wanted: Tensor | None = None
    """[R] int64: the positions that the last block keeps after attention. None means all.

    This cannot be used with sequence parallelism.
    """
    query_factors: Tensor | None = None
    """[B or 1, 1, S, 1]: scale of the queries after RoPE, if any."""
    document_positions: Tensor | None = None
    """[B, S]: position of each token in its document, if documents are masked."""
    shared_keys: SharedKeys = field(default_factory=dict)
    """Keys and values that are shared between blocks. The blocks that compute them fill this in."""
    per_layer_input: Tensor | None = None
    """[B, P, per_layer_size]: the current block's per-layer input, if the model has such inputs."""
    recompute_mixer: PartRunner | None = None
    """Runs the block's token mixer, if the block's activations are recomputed in parts."""
    recompute_activation: PartRunner | None = None
    """Runs the activation function and the last matmul of the block's MLP or experts, for recomputation."""

    def sequences(self, layer: int, num_positions: int) -> CachedSequences:
        """Return the cached sequences with their states in a recurrent layer, or () without a cache."""
        cache = cast("StateCache | None", self.cache)
        return () if cache is None else cache.states(layer, num_positions)


BlockWrapper = Callable[[nn.Module, Tensor, ForwardContext], Tensor]
"""Wrapper around the call of a block, for example for activation checkpointing."""


class Attention(nn.Module):
    """The causal attention of one block.

    With tensor parallelism, each rank holds some of the query heads, and the KV heads that they use.

    Attributes:
        layer: the index of the block whose KV cache it uses. That is its own block, unless it reuses the
            keys and values of an earlier one.
        head_dim: D.
        num_kv_heads: the number of KV heads on this rank.
    """

    def __init__(self, config: TransformerConfig, layer: int, layout: Layout) -> None:
        super().__init__()
        config = config.of_layer(layer)
        self.layer = config.kv_source(layer)
        self.head_dim = config.head_dim
        self._layout = layout
        self._score_factor = config.score_factor
        self._soft_cap = config.attention_soft_cap
        self._has_window = config.window(layer) > 0
        self._rotates = config.rotates(layer)
        self._has_options = config.has_score_options
        self._has_gate = config.attention_gate
        self._is_source = layer in config.kv_sources
        self._value_eps = config.norm_eps if config.value_norm else 0.0
        hidden_size = config.hidden_size
        qkv_bias = config.qkv_bias
        kv_matrices = config.kv_matrices(layer)
        query_slice, kv_slice = head_parts(config, layer, layout, config.head_dim)
        self.num_kv_heads = kv_slice.length // config.head_dim
        # With a gate, the query projection also computes the gate: each head's query, then its gate.
        outputs_per_head = 2 * config.head_dim if self._has_gate else config.head_dim
        query_and_gate_slice, _ = head_parts(config, layer, layout, outputs_per_head)
        self.query = ColumnLinear(hidden_size, query_and_gate_slice, bias=qkv_bias)
        self.key = ColumnLinear(hidden_size, kv_slice, bias=qkv_bias) if "key" in kv_matrices else None
        self.value = ColumnLinear(hidden_size, kv_slice, bias=qkv_bias) if "value" in kv_matrices else None
        self.output = RowLinear(query_slice, hidden_size, layout, bias=config.output_bias)
        has_norms = config.qk_norm != "none"
        self.query_norm = head_norm(config, query_slice, layout) if has_norms else None
        self.key_norm = head_norm(config, kv_slice, layout) if has_norms and kv_matrices else None
        self.sinks: nn.Parameter | None = None
        if config.attention_sinks:
            head_slice, _ = head_parts(config, layer, layout, 1)
            self.sinks = nn.Parameter(torch.empty(head_slice.length))
            self.placements = {"sinks": Placement(shape=(head_slice.size,), offset=(head_slice.start,))}
            self.draws: dict[str, Initialiser] = {"sinks": constant(0.0)}

    def forward(self, x_bph: Tensor, call: ForwardContext) -> Tensor:
        """Apply attention to the hidden states [B, P, H], and return the output [B, P, H]."""
        # Project to queries, keys and values. With a gate, split it off the queries.
        layers = [linear for linear in (self.query, self.key, self.value) if linear is not None]
        q_bsf, *kv_bsf = columns(x_bph, layers, entering=self._layout)
        gate_bsf = None
        if self._has_gate:
            pairs_bsn2d = q_bsf.view(*q_bsf.shape[:2], -1, 2, self.head_dim)
            q_bsf, gate_bsf = (part.flatten(2).contiguous() for part in pairs_bsn2d.unbind(3))
        if self.query_norm is not None:
            q_bsf = self.query_norm(q_bsf)
        q_bnsd = self._heads(times(q_bsf, self._score_factor))
        q_bnsd, k_bnsd, v_bnsd = self._prepare(q_bnsd, kv_bsf, call)
        if call.query_factors is not None:
            q_bnsd = q_bnsd * call.query_factors
        # A block that reuses keys writes them to the cache again, or as the first on its pipeline stage.
        if call.cache is not None:
            k_bnsd, v_bnsd = call.cache.update(self.layer, k_bnsd, v_bnsd)

        # Attend, apply the gate, and project back to the hidden size.
        options = {"options": ScoreOptions(self._soft_cap, self.sinks)} if self._has_options else {}
        attended_bnsd = call.attend[int(self._has_window)](q_bnsd, k_bnsd, v_bnsd, **options)
        attended_bsf = attended_bnsd.transpose(1, 2).flatten(2)
        if gate_bsf is not None:
            attended_bsf = attended_bsf * gate_bsf.sigmoid()
        output_bph: Tensor = self.output(attended_bsf)
        return output_bph

    def _prepare(
        self, q_bnsd: Tensor, kv_bsf: list[Tensor], call: ForwardContext
    ) -> tuple[Tensor, Tensor, Tensor]:
        """Return the queries, keys and values as heads, after their norms and RoPE.

        ``kv_bsf`` holds the outputs of this block's key and value projections. It is empty if the block
        reuses an earlier block's keys, and has one tensor if the keys also serve as values.
        """
        rope = call.rope[int(self._has_window)]  # torch.compile in 2.11 does not accept a bool as an index
        if not kv_bsf:
            if self._rotates:
                q_bnsd = apply_rope(q_bnsd, *rope)
            k_bnsd, v_bnsd = call.shared_keys[self._has_window]
            return q_bnsd, k_bnsd, v_bnsd
        k_bnsd = self._heads(kv_bsf[0] if self.key_norm is None else self.key_norm(kv_bsf[0]))
        if self._rotates:
            q_bnsd, k_bnsd = rotate_heads(q_bnsd, k_bnsd, *rope)
        v_bsnd = kv_bsf[-1].view(*kv_bsf[-1].shape[:2], -1, self.head_dim)
        if self._value_eps:
            v_bsnd = rms_norm(v_bsnd, v_bsnd.new_ones(self.head_dim), self._value_eps)
        v_bnsd = v_bsnd.transpose(1, 2)
        # Store the keys only once, and not again during recomputation. The graph of recomputed keys refers to
        # the context, which would be a reference cycle that is never freed.
        if self._is_source and self._has_window not in call.shared_keys:
            call.shared_keys[self._has_window] = k_bnsd, v_bnsd
        return q_bnsd, k_bnsd, v_bnsd

    def _heads(self, x_bsf: Tensor) -> Tensor:
        """Split the channels into heads: [B, S, F] to [B, heads, S, D]."""
        return x_bsf.view(*x_bsf.shape[:2], -1, self.head_dim).transpose(1, 2)


def head_parts(config: TransformerConfig, layer: int, layout: Layout, unit: int) -> tuple[DimSlice, DimSlice]:
    """Return this rank's slices of a block's query heads and KV heads, with ``unit`` indices per head."""
    num_kv_heads = config.of_layer(layer).num_kv_heads
    tp = layout.tp
    if not layout.uneven_heads or num_kv_heads < tp.size or config.qk_norm == "all":
        sums = "full_kv" if config.full_num_kv_heads and layer in config.full_layers else "kv"
        queries = equal_part(config.num_heads, tp, unit=unit, what="num_heads")
        return queries, shared_part(num_kv_heads, tp, unit=unit, what="num_kv_heads", sums=sums)
    # Split the KV heads as evenly as possible, and give each rank the query heads that use its KV heads.
    start, end = divide(num_kv_heads, tp.size, tp.rank)
    query_width = unit * config.num_heads // num_kv_heads  # the query indices that belong to one KV head
    queries = DimSlice(size=num_kv_heads * query_width, start=start * query_width, end=end * query_width)
    keys = DimSlice(size=num_kv_heads * unit, start=start * unit, end=end * unit)
    return queries, keys


def run_part(function: Callable[..., Tensor], *arguments: object) -> Tensor:
    """Call a function directly. This is the ``PartRunner`` that recomputes nothing."""
    return function(*arguments)


def times(values: Tensor, factor: float) -> Tensor:
    """Multiply a tensor by a factor, skipping the multiplication if the factor is 1."""
    return values if factor == 1 else values * factor
