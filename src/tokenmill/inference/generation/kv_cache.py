"""A static KV cache of equally long rows, for programs that call a model's forward pass themselves.

``Stage.cache`` creates it. The engine does not use it, but it has the same storage as the paged KV cache.

Shapes: B rows, N query heads, KVH KV heads, D head_dim, S new tokens, K tokens held so far.
"""

from collections.abc import Iterable, Sequence
from typing import Self

import torch
from torch import Tensor

from tokenmill.errors import InputError
from tokenmill.inference.generation.paged_cache import PageMemory
from tokenmill.inference.generation.pages import PAGE_SIZE
from tokenmill.models.recurrent import RecurrentState


class StaticCache:
    """A KV cache for a batch of rows that all grow by the same number of tokens.

    Args:
        layers: the layers of the model, or of this rank's stage, in order.
        max_len: maximum number of tokens in a row.

    Attributes:
        length: number of tokens in each row. It increases when the last layer of a pass is updated.
    """

    def __init__(self, layers: Iterable[int], max_len: int) -> None:
        self.max_len = max_len
        self.length = 0
        self._layers = list(layers)
        self._num_updated = 0
        self._rows: dict[int, list[Tensor]] = {}
        self._states: dict[int, RecurrentState] = {}

    def states(self, layer: int, num_positions: int) -> list[tuple[int, RecurrentState]]:
        """Return the state of a recurrent layer, which calls this method instead of ``update``.

        The rows must not be padded.
        """
        self._advance(num_positions)
        return [(num_positions, self._states.setdefault(layer, {}))]

    def update(self, layer: int, key: Tensor, value: Tensor) -> tuple[Tensor, Tensor]:
        """Append keys and values [B, KVH, S, D] to a layer, and return views [B, KVH, K, D] of all.

        Layers are updated in order, each once per forward pass.

        Raises:
            InputError: the rows are full.
        """
        end = self.length + key.shape[2]
        if end > self.max_len:
            raise InputError("the KV cache is full", expected=f"at most {self.max_len} tokens", got=str(end))
        held = self._write(layer, self.length, key, value)
        self._advance(key.shape[2])
        return held

    def _advance(self, num_positions: int) -> None:
        """Count one layer of the pass as updated, and increase ``length`` after the last layer.

        The layer's index cannot identify the last one, because blocks may share keys.
        """
        self._num_updated = (self._num_updated + 1) % len(self._layers)
        if not self._num_updated:
            self.length += num_positions

    def _write(self, layer: int, start: int, key: Tensor, value: Tensor) -> tuple[Tensor, Tensor]:
        # On a layer's first update, allocate paged memory and view it as rows [B, KVH, max_len, D].
        if layer not in self._rows:
            memory = PageMemory(len(key) * -(-self.max_len // PAGE_SIZE))
            slots = memory.of(layer, key[0].transpose(0, 1), value[0].transpose(0, 1))
            self._rows[layer] = [
                torch.unflatten(tensor[: len(key) * self.max_len], 0, (len(key), -1)).transpose(1, 2)
                for tensor in slots
            ]
        keys, values = (rows[:, :, : start + key.shape[2]] for rows in self._rows[layer])
        keys[:, :, start:] = key
        values[:, :, start:] = value
        return keys, values

    def held(self, layer: int) -> tuple[Tensor, Tensor]:
        """Return the cached keys and values [B, KVH, K, D] of a layer that has been updated."""
        keys, values = self._rows[layer]
        return keys[:, :, : self.length], values[:, :, : self.length]

    def replace(self, rows: Sequence[int], new: Self) -> None:
        """Overwrite some rows with those of another cache of the same length."""
        for layer in self._rows:
            for target, source in zip(self.held(layer), new.held(layer), strict=True):
                target[list(rows)] = source

    def fork(self, rows: Sequence[int]) -> Self:
        """Return a copy of the cache whose row ``i`` continues row ``rows[i]``."""
        fork = type(self)(self._layers, self.max_len)
        fork.length = self.length
        for layer in self._rows:
            fork._write(layer, 0, *(held[list(rows)] for held in self.held(layer)))
        for layer, state in self._states.items():
            fork._states[layer] = {name: value[list(rows)] for name, value in state.items()}
        return fork

    @classmethod
    def joined(cls, parts: Sequence[Self]) -> Self:
        """Concatenate the rows of caches of equal size and length."""
        if len(parts) == 1:
            return parts[0]
        joined = cls(parts[0]._layers, parts[0].max_len)
        joined.length = parts[0].length
        for layer in parts[0]._rows:
            keys, values = zip(*(part.held(layer) for part in parts), strict=True)
            joined._write(layer, 0, torch.cat(keys), torch.cat(values))
        return joined
