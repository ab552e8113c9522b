"""Paged KV cache, and attention over it on a CPU; for a GPU see ``gpu.attention``.

A forward pass concatenates the new tokens of several sequences:

    a, decode          a              ─┐ attend as one batch
    b, decode          b              ─┘
    c, prefill chunk   c c c c c c    ── attends alone

Shapes: T new positions of all sequences, B sequences with one, K positions that the longest of them attends
to, N heads, KVH KV heads, D head_dim.
"""

import itertools
from collections.abc import Sequence
from dataclasses import dataclass

import numpy as np
import numpy.typing as npt
import torch
from torch import Tensor

from tokenmill.inference.generation.pages import PAGE_SIZE
from tokenmill.inference.uploads import upload_array
from tokenmill.kernels.attention import ScoreOptions, attention, causal_mask
from tokenmill.models.recurrent import RecurrentState

__all__ = ["PageMemory", "PagedPass", "PagedSpan"]


@dataclass(frozen=True, kw_only=True)
class PagedSpan:
    """New positions of a sequence."""

    pages: Sequence[int]
    """Its pages, those of the new positions included."""
    start: int
    """Cached positions before the pass."""
    end: int
    """Cached positions after the pass."""
    parents: Sequence[int] = ()
    """If the last positions form a tree: the parent of each, from 1; 0: the token before the tree."""

    @property
    def length(self) -> int:
        """Number of new positions."""
        return self.end - self.start

    @property
    def places(self) -> list[int]:
        """Position ids of the new tokens."""
        first = self.end - len(self.parents)
        return [*range(self.start, first), *(first - 1 + depth for depth in depths(self.parents))]

    @property
    def slots(self) -> list[int]:
        """Cache slots of all positions up to ``end``."""
        slots: list[int] = self.slots_between(0, self.end).tolist()
        return slots

    def slots_between(self, start: int, end: int) -> npt.NDArray[np.int64]:
        """Return the cache slots of the positions from ``start`` up to ``end``."""
        pages = np.array(self.pages[start // PAGE_SIZE : -(-end // PAGE_SIZE)], np.int64)
        slots = (pages[:, None] * PAGE_SIZE + np.arange(PAGE_SIZE)).ravel()
        return slots[start % PAGE_SIZE :][: end - start]

    @property
    def seen(self) -> list[npt.NDArray[np.int64]]:
        """For each new position the slots that it attends to, its own last."""
        slots = (np.array(self.pages)[:, None] * PAGE_SIZE + np.arange(PAGE_SIZE)).ravel()
        first = self.end - len(self.parents)
        paths = [slots[:first]]
        for number, parent in enumerate(self.parents):
            paths.append(np.append(paths[parent], slots[first + number]))
        return [*(slots[: position + 1] for position in range(self.start, first)), *paths[1:]]


class PageMemory:
    """Keys and values of all layers.

    Args:
        num_pages: its size.
        dtype: in which they are stored; None: their own.

    Attributes:
        num_slots: positions of all pages.
        states: first page of a sequence -> layer -> recurrent state; such sequences share no pages.
    """

    def __init__(self, num_pages: int, dtype: torch.dtype | None = None) -> None:
        self._dtype = dtype
        self._read_dtype = dtype
        self.num_slots = num_pages * PAGE_SIZE
        self.states: dict[int, dict[int, RecurrentState]] = {}
        self._layers: dict[int, tuple[Tensor, Tensor]] = {}

    def of(self, layer: int, key: Tensor, value: Tensor, *, by_head: bool = False) -> tuple[Tensor, Tensor]:
        """Return the memory of a layer, [slots, KVH, D] each, for keys and values [T, KVH, D].

        With ``by_head`` new memory keeps the slots of each head together, which a CPU reads in long runs.
        """
        if layer not in self._layers:
            made = [new.new_empty(self.num_slots, *new.shape[1:], dtype=self._dtype) for new in (key, value)]
            if by_head:
                made = [
                    each.view(each.shape[1], self.num_slots, each.shape[2]).transpose(0, 1) for each in made
                ]
            self._read_dtype = key.dtype
            self._layers[layer] = made[0], made[1]
        return self._layers[layer]

    def write(self, layer: int, slots_t: Tensor, key: Tensor, value: Tensor) -> None:
        """Store keys and values [1, KVH, T, D] of a layer."""
        if key.dtype != self._read_dtype:  # the CPU decoder, which computes in float32, made the memory
            self._read_dtype = key.dtype
        new_key = key[0].transpose(0, 1)
        new_value = value[0].transpose(0, 1)
        for memory, new in zip(self.of(layer, new_key, new_value), (new_key, new_value), strict=True):
            memory.index_copy_(0, slots_t, new.to(memory.dtype))

    def move(self, sources: Sequence[int], targets: Sequence[int]) -> None:
        """Copy slots, in all layers."""
        memories = [*itertools.chain(*self._layers.values())]
        if memories:
            sources_t, targets_t = upload_array(np.array([sources, targets], np.int64), memories[0].device)
            for memory in memories:
                memory.index_copy_(0, targets_t, memory.index_select(0, sources_t))

    def states_of(self, parts: Sequence[PagedSpan], layer: int) -> list[tuple[int, RecurrentState]]:
        """Return the new positions of each sequence, and its state in a recurrent layer."""
        return [
            (part.length, self.states.setdefault(part.pages[0], {}).setdefault(layer, {})) for part in parts
        ]

    def clear(self) -> None:
        """Free all layers and states."""
        self._layers.clear()
        self.states.clear()

    def read(self, layer: int, slots_bk: Tensor) -> tuple[Tensor, Tensor]:
        """Gather the keys and values [B, KVH, K, D] of a layer."""
        key, value = (
            _gather(memory, slots_bk.flatten()).view(*slots_bk.shape, *memory.shape[1:])
            for memory in self._layers[layer]
        )
        return key.to(self._read_dtype).transpose(1, 2), value.to(self._read_dtype).transpose(1, 2)


class PagedPass:
    """The cache and the attention of one forward pass.

    Args:
        memory: keys and values.
        parts: new positions; sequences with a single one come first.
        device: the model's device.
        window: maximum positions that a token attends to in blocks with a sliding window; 0: there are none.
    """

    def __init__(
        self, memory: PageMemory, parts: Sequence[PagedSpan], device: torch.device, window: int
    ) -> None:
        self._memory = memory
        self._layer = 0
        self._window = window
        self._parts = parts
        self._masks: dict[tuple[int, int], Tensor | None] = {}
        self._num_single = next((index for index, part in enumerate(parts) if part.length > 1), len(parts))
        slots = [part.slots for part in parts]
        new = [slot for part, row in zip(parts, slots, strict=True) for slot in row[part.start :]]
        self._new_t = torch.tensor(new, device=device)
        single = slots[: self._num_single]
        longest = max(map(len, single), default=0)
        # Rows are padded with a slot of their own: a NaN in another sequence's slot would pass the mask.
        padded = [row + row[-1:] * (longest - len(row)) for row in single]
        self._slots_bk = torch.tensor(padded, device=device)
        self._ends_b = torch.tensor([len(row) for row in single], device=device)
        self._is_even = all(len(row) == longest for row in single)
        self._long = [
            (part, torch.tensor([row], device=device))
            for part, row in zip(parts[self._num_single :], slots[self._num_single :], strict=True)
        ]

    def update(self, layer: int, key: Tensor, value: Tensor) -> tuple[Tensor, Tensor]:
        """Store keys and values [1, KVH, T, D] of the layer that attends next."""
        self._layer = layer
        self._memory.write(layer, self._new_t, key, value)
        return key, value

    def states(self, layer: int, num_positions: int) -> list[tuple[int, RecurrentState]]:
        """Return the new positions of each sequence, and its state in a recurrent layer."""
        return self._memory.states_of(self._parts, layer)

    def attend(
        self, query: Tensor, key: Tensor, value: Tensor, options: ScoreOptions | None = None
    ) -> Tensor:
        """Let every new position attend to its sequence up to itself; [1, N, T, D] as the query."""
        return self._attend(query, options, window=0)

    def attend_window(
        self, query: Tensor, key: Tensor, value: Tensor, options: ScoreOptions | None = None
    ) -> Tensor:
        """Attend as ``attend`` does, within the sliding window."""
        return self._attend(query, options, window=self._window)

    def _attend(self, query: Tensor, options: ScoreOptions | None, window: int) -> Tensor:
        results = []
        start = self._num_single
        if start:
            results.append(self._attend_single(query[:, :, :start], options, window))
        for part, slots_1k in self._long:
            keys, values = self._memory.read(self._layer, slots_1k)
            if (start, window) not in self._masks:  # all layers share them
                self._masks[start, window] = _mask(part, window, query.device)
            mask = self._masks[start, window]
            results.append(attention(query[:, :, start : start + part.length], keys, values, mask, options))
            start += part.length
        return results[0] if len(results) == 1 else torch.cat(results, dim=2)

    def _attend_single(self, query: Tensor, options: ScoreOptions | None, window: int) -> Tensor:
        """Compute the attention of sequences with one new position each, [1, N, B, D]."""
        keys, values = self._memory.read(self._layer, self._slots_bk)
        query_bnsd = query[0].transpose(0, 1)[:, :, None]
        mask = None
        if not self._is_even or window:
            positions = torch.arange(keys.shape[2], device=query.device)
            mask = positions < self._ends_b[:, None]
            if window:
                mask = mask & (positions >= self._ends_b[:, None] - window)
            mask = mask[:, None, None]
        if options is None:  # heads that share keys are queries of one head: nothing is repeated
            rows, heads, _, width = query_bnsd.shape
            grouped = query_bnsd.view(rows, keys.shape[1], heads // keys.shape[1], width)
            if mask is None:
                mask = torch.ones((1, 1, 1, keys.shape[2]), dtype=torch.bool, device=query.device)
            mixed = attention(grouped, keys, values, mask).reshape(rows, heads, width)
        else:
            mixed = attention(query_bnsd, keys, values, mask, options)[:, :, 0]
        return mixed.transpose(0, 1)[None]


def depths(parents: Sequence[int]) -> list[int]:
    """Return the depth of each node of a tree, from 1.

    >>> depths([0, 0, 1, 3])
    [1, 1, 2, 3]
    """
    result = [0]
    for parent in parents:
        result.append(result[parent] + 1)
    return result[1:]


def _gather(memory: Tensor, slots_k: Tensor) -> Tensor:
    """Return some slots [K, KVH, D]; torch selects quickly only from a contiguous tensor."""
    if memory.is_contiguous():
        return memory.index_select(0, slots_k)
    return memory.transpose(0, 1).index_select(1, slots_k).transpose(0, 1)


def _mask(part: PagedSpan, window: int, device: torch.device) -> Tensor | None:
    """Build the mask [S, K] of a sequence's new positions; None: causal."""
    if not part.parents:
        return _window_mask(part.length, part.end, window, device)
    mask = causal_mask(part.length, part.end, torch.device("cpu"))
    count = len(part.parents)
    first = part.end - len(part.parents)
    for number, parent in enumerate(part.parents):  # a token of a tree attends to its own path
        mask[number - count, first:] = mask[parent - 1 - count, first:] if parent else False
        mask[number - count, first + number] = True
    if window:
        positions = torch.tensor([*range(part.start), *part.places])
        mask &= positions > positions[-part.length :, None] - window
    return mask.to(device)


def _window_mask(num_queries: int, num_keys: int, window: int, device: torch.device) -> Tensor | None:
    """Build the sliding-window mask of a sequence's last positions; None: causal."""
    if not window or num_keys <= window:
        return None
    positions = torch.arange(num_keys, device=device)
    return causal_mask(num_queries, num_keys, device) & (positions > positions[-num_queries:, None] - window)
