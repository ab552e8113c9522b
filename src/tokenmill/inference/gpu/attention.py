"""The paged KV cache and attention for one forward pass on a GPU, without explicit masks.

``GpuDecoder`` creates a ``GpuPass`` for each pass. Short spans (decodes) and prefill chunks take different
kernels:

    a, decode           a              ─┐ each token reads its pages in place: ``kernels.paged_flash``
    b, draft tokens     b b b          ─┘
    c, prefill chunk    c c c c c c    ─┐ keys are gathered, a bounded number at a time, for torch's
    d, prefill chunk    d d d d d      ─┘ variable-length kernel

Shapes: T new tokens, N heads, KVH KV heads, D head_dim.
"""

import itertools
from collections.abc import Iterator, Sequence
from dataclasses import dataclass

import numpy as np
import numpy.typing as npt
import torch
from torch import Tensor

from tokenmill.inference.generation.paged_cache import PagedPass, PagedSpan, PageMemory
from tokenmill.inference.generation.pages import PAGE_SIZE
from tokenmill.inference.gpu.sizes import MAX_GATHERED_KEYS
from tokenmill.inference.uploads import upload_array
from tokenmill.kernels.attention import ScoreOptions, attention
from tokenmill.kernels.attention_masks import PackedSequences, packed_sequences
from tokenmill.kernels.paged_flash import PageTable, count_parts, max_parts, paged_attention
from tokenmill.models.recurrent import RecurrentState

Ints = npt.NDArray[np.int64]

_MAX_DECODE_TOKENS = 9
"""Longest span that still counts as a decode: one token and a chain of draft tokens."""


def is_decode(part: PagedSpan) -> bool:
    """Return whether a span is a decode, whose tokens read their pages in place, or a prefill chunk."""
    return part.length <= _MAX_DECODE_TOKENS or bool(part.parents)


class PassIndices:
    """All indices of a forward pass in one array, so that they need only one copy to the device.

    Decodes must come first in ``parts``. If ``max_len`` bounds the length of all sequences, only the size of
    the array's last field depends on their lengths, as CUDA graphs require.

    Attributes:
        decodes: the spans that read their pages in place.
        chunks: the prefill chunks.
        lengths: the position plus one of each token of the decodes.
        array: the slots of all new tokens, followed by the fields of the decodes' page table.
    """

    def __init__(self, parts: Sequence[PagedSpan], max_len: int = 0) -> None:
        self.decodes = list(itertools.takewhile(is_decode, parts))
        self.chunks = list(parts[len(self.decodes) :])
        assert not any(part.parents for part in self.chunks)
        entries: list[int] = []
        rows = [row for part in self.decodes for row in _table_rows(part, entries)]
        decode_slots, page_offsets, forks, path_offsets, self.lengths = (
            np.array(rows, np.int64).reshape(-1, 5).T
        )
        # The attention kernel splits the keys of each token into parts. Record the token that each part
        # belongs to, with -1 for the unused parts of a padded table.
        num_parts = count_parts(self.lengths)
        first_parts = num_parts.cumsum() - num_parts
        owners = np.full(max_parts(len(rows), max_len) if max_len else num_parts.sum(), -1)
        owners[: num_parts.sum()] = np.arange(len(rows)).repeat(num_parts)
        chunk_slots = [part.slots_between(part.start, part.end) for part in self.chunks]
        slots = np.concatenate([decode_slots, *chunk_slots])
        fields = [slots, page_offsets, forks, path_offsets, self.lengths, first_parts, num_parts, owners]
        self._sizes = [len(field) for field in fields]
        # Pad each field to a multiple of 16 bytes, because Triton recompiles a kernel for each alignment. A
        # field of odd length repeats its first value for that.
        aligned = [piece for field in fields for piece in (field, field[: len(field) % 2])]
        self.array: Ints = np.concatenate([*aligned, np.array(entries, np.int64)])

    def split(self, array: Tensor) -> tuple[Tensor, PageTable]:
        """Split the device's copy of ``array`` into the slots [T] of the new tokens and the page table.

        The results are views. The copy may be longer than the original.
        """
        starts = [0, *itertools.accumulate(size + size % 2 for size in self._sizes)]
        slots_t, pages, forks, paths, lengths, first_parts, num_parts, owners = (
            array[start : start + size] for start, size in zip(starts, self._sizes, strict=False)
        )
        entries = array[starts[-1] :]
        return slots_t, PageTable(
            entries, pages, forks, paths, lengths, first_parts, num_parts, owners, self.lengths, PAGE_SIZE
        )


def _table_rows(part: PagedSpan, entries: list[int]) -> Iterator[tuple[int, int, int, int, int]]:
    """Yield the page table row of each new token of a span, appending its lists to ``entries``.

    A row holds the token's slot, the offset of its page list in ``entries``, the position at which the draft
    tree forks, the offset of its path through that tree in ``entries``, and the number of keys that it
    attends to.
    """
    page_offset = len(entries)
    fork = part.end - len(part.parents)
    entries += part.pages[: -(-part.end // PAGE_SIZE)]
    paths: list[list[int]] = [[]]
    for index in range(part.start, part.end):
        slot = part.pages[index // PAGE_SIZE] * PAGE_SIZE + index % PAGE_SIZE
        if index < fork:
            yield slot, page_offset, fork, 0, index + 1
        else:
            paths.append([*paths[part.parents[index - fork]], slot])
            yield slot, page_offset, fork, len(entries), fork + len(paths[-1])
            entries += paths[-1]


@dataclass(frozen=True, kw_only=True)
class _Gathered:
    """A group of prefill chunks that attend in one call, with the slots of their keys."""

    num_queries: int
    slots: Tensor
    mask: PackedSequences


class GpuPass:
    """The cache and attention callbacks for one forward pass on a GPU, like ``PagedPass`` on a CPU.

    ``array`` is the device's copy of ``indices.array``.
    """

    def __init__(self, memory: PageMemory, indices: PassIndices, array: Tensor, window: int) -> None:
        self._memory = memory
        self._indices = indices
        self._window = window
        self._layer = 0
        self._slots_t, self._table = indices.split(array)
        self._gathered: dict[int, list[_Gathered]] = {}

    def update(self, layer: int, key: Tensor, value: Tensor) -> tuple[Tensor, Tensor]:
        """Store keys and values [1, KVH, T, D] of the layer that attends next."""
        self._layer = layer
        self._memory.write(layer, self._slots_t, key, value)
        return key, value

    def states(self, layer: int, num_positions: int) -> list[tuple[int, RecurrentState]]:
        """Return each sequence's number of new positions and its state in a recurrent layer."""
        return self._memory.states_of([*self._indices.decodes, *self._indices.chunks], layer)

    def attend(
        self, query: Tensor, key: Tensor, value: Tensor, options: ScoreOptions | None = None
    ) -> Tensor:
        """Compute causal attention of the new tokens over their cached sequences, as [1, N, T, D]."""
        return self._attend(query, (key, value), options, window=0)

    def attend_window(
        self, query: Tensor, key: Tensor, value: Tensor, options: ScoreOptions | None = None
    ) -> Tensor:
        """Attend as ``attend`` does, within the sliding window."""
        return self._attend(query, (key, value), options, window=self._window)

    def _attend(
        self, query: Tensor, new: tuple[Tensor, Tensor], options: ScoreOptions | None, window: int
    ) -> Tensor:
        results = []
        start = len(self._indices.lengths)
        if start:
            memory = self._memory.of(self._layer, *(tensor[0].transpose(0, 1) for tensor in new))
            query_tnd = query[0, :, :start].transpose(0, 1)
            results.append(paged_attention(query_tnd, memory, self._table, window, options))
        if window not in self._gathered:  # the groups are built once and reused by all layers
            self._gathered[window] = [*_gather(self._indices.chunks, window, query.device)]
        for group in self._gathered[window]:
            keys, values = self._memory.read(self._layer, group.slots)
            output = attention(
                query[:, :, start : start + group.num_queries], keys, values, group.mask, options
            )
            results.append(output[0].transpose(0, 1))
            start += group.num_queries
        return (results[0] if len(results) == 1 else torch.cat(results)).transpose(0, 1)[None]


def _gather(chunks: Sequence[PagedSpan], window: int, device: torch.device) -> Iterator[_Gathered]:
    """Yield consecutive chunks in groups, with the slots of the keys that any of their tokens attends to."""
    groups: list[list[tuple[int, Ints]]] = []  # each chunk's number of queries, and the slots of its keys
    total = MAX_GATHERED_KEYS  # makes the first chunk start a group
    for part in chunks:
        slots = part.slots_between(max(part.start + 1 - window, 0) if window else 0, part.end)
        if total + len(slots) > MAX_GATHERED_KEYS:
            groups.append([])
            total = 0
        groups[-1].append((part.length, slots))
        total += len(slots)
    for group in groups:
        query_lengths = [length for length, _ in group]
        key_lengths = [len(slots) for _, slots in group]
        yield _Gathered(
            num_queries=sum(query_lengths),
            slots=upload_array(np.concatenate([slots for _, slots in group])[None], device),
            mask=packed_sequences(query_lengths, key_lengths, window=window, device=device),
        )


def paged_pass(
    memory: PageMemory, parts: Sequence[PagedSpan], device: torch.device, window: int
) -> PagedPass | GpuPass:
    """Create the pass object that suits the device. The arguments are those of ``PagedPass``."""
    if device.type != "cuda":
        return PagedPass(memory, parts, device, window)
    indices = PassIndices(parts)
    return GpuPass(memory, indices, upload_array(indices.array, device), window)
