"""Work out which queries and keys meet in each turn of ring attention.

In each *turn*, a rank holds the keys and values of another rank, starting with its own. A *tile* is one call
of the attention kernel in ``context_parallel``. The tiles are computed once per forward pass and shared by
all layers.

With document masking, the first turn is causal attention over packed sequences. In every other turn all keys
come before all queries, so only one document can have both. Its tokens form a rectangle that needs no mask,
and if there is no such document the turn is skipped. FlashAttention supports both cases.
"""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, NamedTuple, Protocol, Self

import torch
from torch import Tensor

from tokenmill.parallel.collectives import Group
from tokenmill.parallel.parts import local_ranges

_ALL = slice(None)


class KeySpans(Protocol):
    """The contiguous key range that each query attends to: a named tuple of two [B, S] int32 tensors."""

    @property
    def first(self) -> Tensor:
        """The first key of each query."""

    @property
    def end(self) -> Tensor:
        """The position after the last key of each query."""

    def _replace(self, *, first: Tensor, end: Tensor) -> Self: ...


class Tile(NamedTuple):
    """One call of an attention kernel: slices of the batch, the queries and the keys, and its options."""

    rows: slice
    queries: slice
    keys: slice
    options: Mapping[str, Any]

    def of_queries(self, tensor: Tensor) -> Tensor:
        """Return the tile's slice of a per-query tensor [B, H, S, ...]."""
        return tensor[self.rows, :, self.queries]

    def of_keys(self, tensor: Tensor) -> Tensor:
        """Return the tile's slice of a per-key tensor [B, KVH, K, D]."""
        return tensor[self.rows, :, self.keys]


@dataclass(frozen=True)
class RingTiles:
    """The attention kernel calls (tiles) of one rank in each step of ring attention."""

    turns: Sequence[Sequence[Tile]]


def positions_of(seq_len: int, size: int, rank: int, order: str, device: torch.device) -> Tensor:
    """Return the global positions of the tokens that ``rank`` holds, of ``size`` ranks."""
    ranges = local_ranges(seq_len, size, rank, order)
    return torch.cat([torch.arange(start, end, device=device) for start, end in ranges])


def span_tiles(length: int, group: Group, order: str, spans: KeySpans | None) -> RingTiles:
    """Return the kernel calls of ring attention for a rank that holds ``length`` positions.

    ``spans`` limits the keys of each query, as in ``ring_attention``. None means plain causal attention.
    """
    turns: list[list[Tile]] = [[] for _ in group.ranks]
    for turn, source, queries, keys in _blocks(length, group, order):
        options: dict[str, Any] = {"causal": turn == 0}
        if spans is not None:
            # Translate the global bounds of each query's keys into indices among the keys of this turn.
            key_positions = positions_of(length * group.size, group.size, source, order, group.device)[keys]
            first, end = (
                torch.searchsorted(key_positions, bound[:, queries].contiguous().long()).int()
                for bound in (spans.first, spans.end)
            )
            options = {"mask": spans._replace(first=first, end=end)}
        turns[turn].append(Tile(_ALL, queries, keys, options))
    return RingTiles(turns)


def document_tiles(
    starts: Tensor, group: Group, order: str, pack: Callable[[list[int]], object]
) -> RingTiles:
    """Return the tiles for causal attention that stays within documents.

    Args:
        starts: [B, seq_len] on the CPU: for each token of the whole sequences, where its document starts.
        group: the ranks that share the sequences.
        order: as in ``ring_attention``.
        pack: builds the kernels' mask for one row of packed documents, given their lengths.
    """
    # The position at which a document starts serves as its id.
    seq_len = starts.shape[1]
    local_documents = starts[:, positions_of(seq_len, group.size, group.rank, order, starts.device)]
    turns: list[list[Tile]] = [[] for _ in group.ranks]

    # In the first turn, each sequence of the batch attends to this rank's own keys, as packed documents.
    for row, documents in enumerate(local_documents):
        lengths = documents.unique_consecutive(return_counts=True)[1].tolist()
        turns[0].append(Tile(slice(row, row + 1), _ALL, _ALL, {"mask": pack(lengths)}))

    # In later turns, only the document of the last key can continue into the queries. It covers the last keys
    # and the first queries.
    for turn, source, queries, keys in _blocks(local_documents.shape[1], group, order)[1:]:
        query_documents = local_documents[:, queries]
        key_documents = starts[:, positions_of(seq_len, group.size, source, order, starts.device)[keys]]
        last_document = key_documents[:, -1:]
        counts = torch.stack(
            [(documents == last_document).sum(dim=1) for documents in (query_documents, key_documents)], dim=1
        )
        for row, (num_queries, num_keys) in enumerate(counts.tolist()):
            if num_queries:
                first_queries = slice(queries.start, queries.start + num_queries)
                last_keys = slice(keys.stop - num_keys, keys.stop)
                turns[turn].append(Tile(slice(row, row + 1), first_queries, last_keys, {}))
    return RingTiles(turns)


def _blocks(length: int, group: Group, order: str) -> list[tuple[int, int, slice, slice]]:
    """Return (turn, source rank, queries, keys) for each turn in which some key precedes some query."""
    everything = slice(0, length)
    first_half = slice(0, length // 2)
    second_half = slice(length // 2, length)
    blocks = [(0, group.rank, everything, everything)]
    for turn in range(1, group.size):
        source = (group.rank - turn) % group.size
        if source < group.rank:  # in zigzag order, the source's second chunk comes after both of ours
            keys = first_half if order == "zigzag" else everything
            blocks.append((turn, source, everything, keys))
        elif order == "zigzag":  # our first chunk comes before both of the source's chunks
            blocks.append((turn, source, second_half, everything))
    return blocks
