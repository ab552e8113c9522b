"""KV cache in fixed-size buffers, for scoring and static batching.

Shapes: B rows, N query heads, KVH key-value heads, D head dimension, S new tokens, K tokens held so far.

    prompt ──prefill──▶ [B, KVH, max_len, D] ──fork──▶ a row per sample
    prefix ──prefill──▶ [1, KVH, P, D] ──Branches──▶ every row attends to it and to its own tokens
"""

from collections.abc import Iterable, Sequence
from typing import Self

import torch
from torch import Tensor

from tokenmill.errors import InputError
from tokenmill.kernels.attention import ScoreOptions, attention_with_lse, with_sinks
from tokenmill.models.mamba import MambaState


class StaticCache:
    """Cache of one batch; rows advance together.

    Args:
        layers: layers of the model, or of the part that this rank has, in order.
        max_len: tokens a row can hold.

    Attributes:
        length: tokens that every row holds once the last layer has been updated.
    """

    def __init__(self, layers: Iterable[int], max_len: int) -> None:
        self.max_len = max_len
        self.length = 0
        self._keys: dict[int, Tensor | None] = dict.fromkeys(layers)
        self._values: dict[int, Tensor | None] = dict.fromkeys(self._keys)
        self._last = max(self._keys)
        self._states: dict[int, MambaState] = {}

    def states(self, layer: int, num_positions: int) -> list[tuple[int, MambaState]]:
        """State of a layer of Mamba-2, in the place of ``update``; rows must not be padded."""
        if layer == self._last:
            self.length += num_positions
        return [(num_positions, self._states.setdefault(layer, {}))]

    def update(self, layer: int, key: Tensor, value: Tensor) -> tuple[Tensor, Tensor]:
        """Append the keys and values of new tokens to a layer.

        Args:
            layer: index of the layer; layers are updated in order, each once per forward.
            key: keys [B, KVH, S, D].
            value: values [B, KVH, S, D].

        Returns:
            all keys and all values of the layer [B, KVH, K, D], views of the buffers.

        Raises:
            InputError: the buffers are full.
        """
        end = self.length + key.shape[2]
        if end > self.max_len:
            raise InputError("the key-value cache is full", expected=f"at most {self.max_len}", got=str(end))
        keys = self._append(self._keys, layer, key, end)
        values = self._append(self._values, layer, value, end)
        if layer == self._last:
            self.length = end
        return keys, values

    def held(self, layer: int) -> tuple[Tensor, Tensor]:
        """Cached keys and values [B, KVH, K, D] of a layer that has been updated."""
        key, value = self._keys[layer], self._values[layer]
        assert key is not None
        assert value is not None
        return key[:, :, : self.length], value[:, :, : self.length]

    def _append(self, buffers: dict[int, Tensor | None], layer: int, new_bhsd: Tensor, end: int) -> Tensor:
        buffer = buffers[layer]
        if buffer is None:
            rows, heads, _, head_dim = new_bhsd.shape
            buffer = new_bhsd.new_zeros((rows, heads, self.max_len, head_dim))
            buffers[layer] = buffer
        buffer[:, :, self.length : end] = new_bhsd
        return buffer[:, :, :end]

    def replace(self, rows: Sequence[int], new: Self) -> None:
        """Overwrite some rows with those of another cache of the same length."""
        indices = torch.tensor(rows)
        for own, other in ((self._keys, new._keys), (self._values, new._values)):
            for layer, buffer in own.items():
                source = other[layer]
                assert buffer is not None
                assert source is not None
                buffer[indices.to(buffer.device), :, : self.length] = source[:, :, : self.length]

    def fork(self, rows: Sequence[int]) -> Self:
        """Copy of the cache whose row ``i`` continues row ``rows[i]``."""
        fork = type(self)(self._keys, self.max_len)
        fork.length = self.length
        fork._keys = {layer: _take(buffer, rows) for layer, buffer in self._keys.items()}
        fork._values = {layer: _take(buffer, rows) for layer, buffer in self._values.items()}
        for layer, state in self._states.items():
            fork._states[layer] = {name: value[list(rows)] for name, value in state.items()}
        return fork

    @classmethod
    def joined(cls, parts: Sequence[Self]) -> Self:
        """Concatenate the rows of caches of equal size and length, emptying them."""
        if len(parts) == 1:
            return parts[0]
        whole = cls(parts[0]._keys, parts[0].max_len)
        whole.length = parts[0].length
        for layer in whole._keys:  # layer by layer, so that no second copy of all of them is held
            whole._keys[layer] = _join([part._keys.pop(layer) for part in parts])
            whole._values[layer] = _join([part._values.pop(layer) for part in parts])
        return whole


def _take(buffer: Tensor | None, rows: Sequence[int]) -> Tensor | None:
    return None if buffer is None else buffer[torch.tensor(rows, device=buffer.device)]


def _join(buffers: Sequence[Tensor | None]) -> Tensor:
    return torch.cat([buffer for buffer in buffers if buffer is not None])


class Branches:
    """Cascade attention: rows that continue one prefix, whose keys and values are stored once.

    A row attends to the prefix and to its own tokens separately, and the results are merged by their
    log-sum-exp. The queries of all rows meet the prefix's keys in one matrix product.

    Args:
        prefix: KV cache of the prefix, one row.
        own: KV cache of the rows' own tokens; None for a single forward pass.
        mask: [B, 1, S, K] bool, which of a row's own tokens a query may attend to, each to one at least;
            None: causal.
    """

    def __init__(
        self, prefix: StaticCache, own: StaticCache | None = None, mask: Tensor | None = None
    ) -> None:
        self._prefix, self._own, self._mask = prefix, own, mask
        self._layer = 0

    def update(self, layer: int, key: Tensor, value: Tensor) -> tuple[Tensor, Tensor]:
        """Keys and values of the rows' own tokens [B, KVH, K, D]."""
        self._layer = layer
        return (key, value) if self._own is None else self._own.update(layer, key, value)

    def attend(
        self, query: Tensor, key: Tensor, value: Tensor, options: ScoreOptions | None = None
    ) -> Tensor:
        """Attention [B, N, S, D] over the prefix and the rows' own keys, in the layer updated last."""
        soft_cap = options.soft_cap if options else 0.0
        rows, heads, length, head_dim = query.shape
        together = query.transpose(0, 1).reshape(1, heads, rows * length, head_dim)
        prefix, prefix_lse = attention_with_lse(together, *self._prefix.held(self._layer), soft_cap=soft_cap)
        prefix = prefix.view(heads, rows, length, head_dim).transpose(0, 1)
        prefix_lse = prefix_lse.view(heads, rows, length).transpose(0, 1)
        own = attention_with_lse(
            query, key, value, causal=self._mask is None, mask=self._mask, soft_cap=soft_cap
        )
        return merge_attention((prefix, prefix_lse), own, options)


def merge_attention(
    first: tuple[Tensor, Tensor], second: tuple[Tensor, Tensor], options: ScoreOptions | None = None
) -> Tensor:
    """Merge two results of ``attention_with_lse``, [..., D] and [...], over disjoint sets of keys."""
    if options is not None and options.sinks is not None:
        first = with_sinks(first, options.sinks)  # sinks count once
    (mixed, lse), (other, other_lse) = first, second
    share = torch.sigmoid(other_lse - lse)[..., None].to(mixed.dtype)  # e^other / (e^other + e^first)
    return torch.lerp(mixed, other, share)
