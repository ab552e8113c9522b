"""The tensors of the paged KV cache, and attention over them on a CPU. For a GPU see ``gpu.attention``.

The cache is an array of *slots*, one per token, grouped into *pages* of ``PAGE_SIZE`` slots. Each sequence
has a list of pages. ``PagedModel`` runs forward passes that concatenate the new tokens of several sequences:

    a, decode          a              ─┐ attend as one batch
    b, decode          b              ─┘
    c, prefill chunk   c c c c c c    ── attends alone

Shapes: T new tokens of all sequences, B sequences that have a single new token, K positions that the longest
of those attends to, N heads, KVH KV heads, D head_dim.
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
from tokenmill.kernels.attention import ScoreOptions, attention
from tokenmill.kernels.attention_masks import causal_mask
from tokenmill.models.recurrent import RecurrentState


@dataclass(frozen=True, kw_only=True)
class PagedSpan:
    """The positions that one forward pass adds to a sequence's KV cache."""

    pages: Sequence[int]
    """The sequence's pages, including those for the new positions."""
    start: int
    """The number of cached positions before the pass."""
    end: int
    """The number of cached positions after the pass."""
    parents: Sequence[int] = ()
    """If the last positions are a tree of draft tokens, the parent of each one.

    Nodes are numbered from 1, and 0 is the token before the tree.
    """

    @property
    def length(self) -> int:
        """Number of new positions."""
        return self.end - self.start

    @property
    def places(self) -> list[int]:
        """The position id of each new token. A draft token's position follows from its depth in the tree."""
        tree_start = self.end - len(self.parents)
        return [*range(self.start, tree_start), *(tree_start - 1 + depth for depth in depths(self.parents))]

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
        """For each new position, the cache slots that it attends to, ending with its own slot."""
        slots = (np.array(self.pages)[:, None] * PAGE_SIZE + np.arange(PAGE_SIZE)).ravel()
        tree_start = self.end - len(self.parents)
        # paths[n] holds the slots that node n of the draft tree attends to: those of its parent, and its own.
        paths = [slots[:tree_start]]
        for number, parent in enumerate(self.parents):
            paths.append(np.append(paths[parent], slots[tree_start + number]))
        return [*(slots[: position + 1] for position in range(self.start, tree_start)), *paths[1:]]


class PageMemory:
    """The KV cache tensors of all layers, each allocated on first use.

    Args:
        num_pages: size of the cache.
        dtype: storage dtype. With None, keys and values are stored in the dtype that they come in.

    Attributes:
        num_slots: number of token slots in all pages.
        states: the recurrent states, by the first page of a sequence and then by layer. Sequences with
            such states share no pages.
    """

    def __init__(self, num_pages: int, dtype: torch.dtype | None = None) -> None:
        self._dtype = dtype
        self._read_dtype = dtype
        self.num_slots = num_pages * PAGE_SIZE
        self.states: dict[int, dict[int, RecurrentState]] = {}
        self._layers: dict[int, tuple[Tensor, Tensor]] = {}

    def of(self, layer: int, key: Tensor, value: Tensor, *, by_head: bool = False) -> tuple[Tensor, Tensor]:
        """Return a layer's key and value tensors [slots, KVH, D], allocating them on first use.

        ``key`` and ``value`` [T, KVH, D] give the shapes and the device. With ``by_head``, new tensors keep
        the slots of each head together, so that a CPU reads long contiguous runs.
        """
        if layer not in self._layers:
            tensors = [
                template.new_empty(self.num_slots, *template.shape[1:], dtype=self._dtype)
                for template in (key, value)
            ]
            if by_head:
                tensors = [
                    tensor.view(tensor.shape[1], self.num_slots, tensor.shape[2]).transpose(0, 1)
                    for tensor in tensors
                ]
            self._read_dtype = key.dtype
            self._layers[layer] = tensors[0], tensors[1]
        return self._layers[layer]

    def write(self, layer: int, slots_t: Tensor, key: Tensor, value: Tensor) -> None:
        """Store keys and values [1, KVH, T, D] of a layer."""
        if key.dtype != self._read_dtype:  # the memory was allocated by the CPU decoder, which uses float32
            self._read_dtype = key.dtype
        new_key = key[0].transpose(0, 1)
        new_value = value[0].transpose(0, 1)
        for memory, new in zip(self.of(layer, new_key, new_value), (new_key, new_value), strict=True):
            memory.index_copy_(0, slots_t, new.to(memory.dtype))

    def move(self, sources: Sequence[int], targets: Sequence[int]) -> None:
        """Copy the slots ``sources`` to the slots ``targets`` in all layers."""
        memories = [*itertools.chain(*self._layers.values())]
        if memories:
            sources_t, targets_t = upload_array(np.array([sources, targets], np.int64), memories[0].device)
            for memory in memories:
                memory.index_copy_(0, targets_t, memory.index_select(0, sources_t))

    def states_of(self, parts: Sequence[PagedSpan], layer: int) -> list[tuple[int, RecurrentState]]:
        """Return each sequence's number of new positions and its state in a recurrent layer."""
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
    """The cache and attention callbacks that the model uses during one forward pass on a CPU.

    Args:
        memory: the KV cache.
        parts: each sequence's new positions. Sequences with a single new position come first.
        device: the model's device.
        window: size of the sliding window in the blocks that have one, or 0 if none has.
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
        new_slots = [slot for part, row in zip(parts, slots, strict=True) for slot in row[part.start :]]
        self._new_t = torch.tensor(new_slots, device=device)
        # The sequences with a single new position attend as one padded batch.
        decode_slots = slots[: self._num_single]
        longest = max(map(len, decode_slots), default=0)
        # Pad each row with one of its own slots: a NaN in another sequence's slot would get through the mask.
        padded = [row + row[-1:] * (longest - len(row)) for row in decode_slots]
        self._slots_bk = torch.tensor(padded, device=device)
        self._ends_b = torch.tensor([len(row) for row in decode_slots], device=device)
        self._is_even = all(len(row) == longest for row in decode_slots)
        # Every other sequence attends alone, to its slots [1, K].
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
        """Return each sequence's number of new positions and its state in a recurrent layer."""
        return self._memory.states_of(self._parts, layer)

    def attend(
        self, query: Tensor, key: Tensor, value: Tensor, options: ScoreOptions | None = None
    ) -> Tensor:
        """Compute causal attention of the new tokens over their cached sequences, as [1, N, T, D]."""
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
            if (start, window) not in self._masks:  # the masks are built once and reused by all layers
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
        # Treat the query heads that share a KV head as several queries of one head, so no keys are repeated.
        if options is None:
            num_rows, num_heads, _, head_dim = query_bnsd.shape
            grouped = query_bnsd.view(num_rows, keys.shape[1], num_heads // keys.shape[1], head_dim)
            if mask is None:
                mask = torch.ones((1, 1, 1, keys.shape[2]), dtype=torch.bool, device=query.device)
            output = attention(grouped, keys, values, mask).reshape(num_rows, num_heads, head_dim)
        else:
            output = attention(query_bnsd, keys, values, mask, options)[:, :, 0]
        return output.transpose(0, 1)[None]


def depths(parents: Sequence[int]) -> list[int]:
    """Return the depth of each node of a tree. Children of the root have depth 1.

    >>> depths([0, 0, 1, 3])
    [1, 1, 2, 3]
    """
    result = [0]
    for parent in parents:
        result.append(result[parent] + 1)
    return result[1:]


def _gather(memory: Tensor, slots_k: Tensor) -> Tensor:
    """Gather K slots from a cache tensor, as [K, KVH, D].

    ``index_select`` is fast only on a contiguous tensor, so a cache stored by head is indexed in that layout.
    """
    if memory.is_contiguous():
        return memory.index_select(0, slots_k)
    return memory.transpose(0, 1).index_select(1, slots_k).transpose(0, 1)


def _mask(part: PagedSpan, window: int, device: torch.device) -> Tensor | None:
    """Build the attention mask [S, K] of a sequence's new positions, or None if it is plainly causal."""
    if not part.parents:
        return _window_mask(part.length, part.end, window, device)
    mask = causal_mask(part.length, part.end, torch.device("cpu"))
    num_drafts = len(part.parents)
    tree_start = part.end - num_drafts
    # A draft token sees only its ancestors in the tree, and itself. The drafts are the last rows of the mask,
    # so their row indices count from the end. Parents count from 1, and 0 is the token before the tree.
    for index, parent in enumerate(part.parents):
        row = index - num_drafts
        mask[row, tree_start:] = mask[parent - 1 - num_drafts, tree_start:] if parent else False
        mask[row, tree_start + index] = True
    if window:
        positions = torch.tensor([*range(part.start), *part.places])
        mask &= positions > positions[-part.length :, None] - window
    return mask.to(device)


def _window_mask(num_queries: int, num_keys: int, window: int, device: torch.device) -> Tensor | None:
    """Build the sliding-window mask of a sequence's last positions, or None if causal is enough."""
    if not window or num_keys <= window:
        return None
    positions = torch.arange(num_keys, device=device)
    return causal_mask(num_queries, num_keys, device) & (positions > positions[-num_queries:, None] - window)
