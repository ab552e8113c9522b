"""Cascade attention over static KV caches.

Deprecated: use ``tokenmill.inference.engine.Engine``, whose paged KV cache shares prefixes.
"""

from torch import Tensor

from tokenmill.inference.generation.kv_cache import StaticCache
from tokenmill.inference.packed_rows import merge_attention
from tokenmill.kernels.attention import ScoreOptions, attention_with_lse


class Branches:
    """Cascade attention: rows that continue one prefix, whose KV cache is stored once.

    A row attends to the prefix and to its own tokens separately, and the results are merged by their
    log-sum-exp. The queries of all rows are multiplied with the prefix's keys in one matmul.

    Args:
        prefix: the KV cache of the prefix, with one row.
        own: the KV cache of the rows' own tokens, or None for a single forward pass.
        mask: [B, 1, S, K] bool, the row's own tokens that each query may attend to, at least one per query.
            None means causal.
    """

    def __init__(
        self, prefix: StaticCache, own: StaticCache | None = None, mask: Tensor | None = None
    ) -> None:
        self._prefix = prefix
        self._own = own
        self._mask = mask
        self._layer = 0

    def update(self, layer: int, key: Tensor, value: Tensor) -> tuple[Tensor, Tensor]:
        """Store the keys and values of the rows' own tokens, and return all of them, [B, KVH, K, D]."""
        self._layer = layer
        return (key, value) if self._own is None else self._own.update(layer, key, value)

    def attend(
        self, query: Tensor, key: Tensor, value: Tensor, options: ScoreOptions | None = None
    ) -> Tensor:
        """Attend to the prefix and the rows' own keys in the layer updated last; returns [B, N, S, D]."""
        soft_cap = options.soft_cap if options else 0.0
        rows, heads, length, head_dim = query.shape
        merged_query = query.transpose(0, 1).reshape(1, heads, rows * length, head_dim)
        # The queries of all rows are merged into one row, to match the single row of the prefix's cache.
        prefix, prefix_lse = attention_with_lse(
            merged_query, *self._prefix.held(self._layer), soft_cap=soft_cap
        )
        prefix = prefix.view(heads, rows, length, head_dim).transpose(0, 1)
        prefix_lse = prefix_lse.view(heads, rows, length).transpose(0, 1)
        own_attention = attention_with_lse(
            query, key, value, causal=self._mask is None, mask=self._mask, soft_cap=soft_cap
        )
        return merge_attention((prefix, prefix_lse), own_attention, options)
