"""Compact attention masks, which kernels can use without a matrix of S queries × K keys.

Training, alignment and inference build these masks and pass them to ``kernels.attention``. A ``Mask`` has one
of five forms:

    None               causal, with the last query aligned with the last key
    SlidingWindow      causal, and limited to the most recent keys
    PackedSequences    sequences of different lengths in one row, each causal
    Spans              any contiguous range of keys for each query
    a bool tensor      any pattern, as a full S × K matrix

The earlier a form is in this list, the faster the kernels that support it.
"""

import itertools
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from functools import cached_property
from typing import NamedTuple

import torch
from torch import Tensor
from torch.nn import functional


class Spans(NamedTuple):
    """The contiguous range of keys that each query attends to. Neither bound decreases along a sequence."""

    first: Tensor
    """[B, S] int32: the index of the first key that each query attends to."""
    end: Tensor
    """[B, S] int32: the index after each query's last key. At most ``first`` if it attends to no key."""

    def mask(self, num_keys: int) -> Tensor:
        """Return the spans as a bool mask [B, 1, S, K]."""
        keys = torch.arange(num_keys, device=self.first.device)
        is_attended = (keys >= self.first[..., None]) & (keys < self.end[..., None])
        return is_attended[:, None]


def document_spans(documents: Tensor, *, causal: bool = True) -> Spans:
    """Return the spans in which every token attends only to its own document.

    Args:
        documents: [B, S] integers that are equal within a document. A document's tokens are contiguous.
        causal: whether to prevent tokens from attending to later tokens.
    """
    changes = documents[:, 1:] != documents[:, :-1]
    positions = torch.arange(documents.shape[1], device=documents.device).expand_as(documents)
    is_first_token = functional.pad(changes, (1, 0), value=True)
    # The running maximum carries the position of each document's first token to its other tokens.
    first = positions.where(is_first_token, 0).cummax(dim=1).values
    if causal:
        return Spans(first.int(), (positions + 1).int())
    is_last_token = functional.pad(changes, (0, 1), value=True)
    # Likewise, a running minimum from the right carries each document's end to its earlier tokens.
    end = (positions + 1).where(is_last_token, documents.shape[1]).flip(1).cummin(dim=1).values.flip(1)
    return Spans(first.int(), end.int())


def causal_mask(num_queries: int, num_keys: int, device: torch.device) -> Tensor:
    """Return a causal mask that aligns the last query with the last key.

    Args:
        num_queries: the number of queries, S.
        num_keys: the number of keys, K, which is at least S.
        device: the device of the mask.

    Returns:
        [S, K] bool, True where a query may attend.
    """
    assert num_queries <= num_keys
    last_key = torch.arange(num_keys - num_queries, num_keys, device=device)
    return torch.arange(num_keys, device=device) <= last_key[:, None]


class SlidingWindow(NamedTuple):
    """Causal attention over the most recent keys. The last query is aligned with the last key."""

    size: int
    """Maximum number of keys that a query attends to, including the key at its own position."""


@dataclass(frozen=True, kw_only=True)
class PackedSequences:
    """A mask for several sequences that are packed into one row.

    Within each sequence, attention is causal and the last query is aligned with the last key.
    """

    query_lengths: tuple[int, ...]
    key_lengths: tuple[int, ...]
    window: int
    """Size of the sliding window, as in ``SlidingWindow.size``. 0 means no window."""
    device: torch.device

    @cached_property
    def bounds(self) -> tuple[Tensor, Tensor]:
        """Cumulative lengths of the queries and of the keys. Each is [N + 1] int32, starting with 0."""
        sums = [[0, *itertools.accumulate(lengths)] for lengths in (self.query_lengths, self.key_lengths)]
        # Do not create inference tensors: a scoring pass may share the cached bounds with a training pass.
        with torch.inference_mode(mode=False):
            all_bounds = torch.tensor(sums, dtype=torch.int32).to(self.device, non_blocking=True)
            return all_bounds[0], all_bounds[1]

    @cached_property
    def spans(self) -> Spans:
        """This mask in the form of ``Spans`` [1, T]."""
        with torch.inference_mode(mode=False):
            query_bounds, key_bounds = self.bounds
            positions = torch.arange(sum(self.query_lengths), dtype=torch.int32, device=self.device)
            # For each query, the index of the bound at which its sequence ends.
            end_index = torch.searchsorted(query_bounds, positions, right=True)
            first = key_bounds[end_index - 1]
            # The offset aligns the last query of a sequence with its last key.
            end = positions + 1 + (key_bounds - query_bounds)[end_index]
            if self.window:
                first = first.maximum(end - self.window)
            return Spans(first[None], end[None])

    def split(self, query: Tensor, key: Tensor, value: Tensor) -> Iterator[tuple[Tensor, Tensor, Tensor]]:
        """Yield the queries, keys and values [1, H, ·, D] of each sequence that has queries."""
        keys, values = (torch.split(tensor, list(self.key_lengths), dim=2) for tensor in (key, value))
        queries = torch.split(query, list(self.query_lengths), dim=2)
        sequences = zip(queries, keys, values, strict=True)
        return (sequence for sequence in sequences if sequence[0].shape[2])


def packed_sequences(
    query_lengths: Sequence[int],
    key_lengths: Sequence[int] | None = None,
    *,
    window: int = 0,
    device: torch.device,
) -> PackedSequences:
    """Build the mask for sequences that fill one row.

    Build it once for all layers of a forward pass.

    >>> mask = packed_sequences([1, 2], [3, 2], device=torch.device("cpu"))
    >>> mask.spans.first.tolist(), mask.spans.end.tolist()
    ([[0, 3, 3]], [[3, 4, 5]])

    Args:
        query_lengths: the number of queries in each sequence. Padding counts as a sequence too.
        key_lengths: the number of keys in each sequence, at least as many as it has queries.
            None means the same as ``query_lengths``.
        window: the size of the sliding window, as in ``SlidingWindow.size``. 0 means no window.
        device: the device of the queries.
    """
    queries = tuple(query_lengths)
    keys = tuple(query_lengths if key_lengths is None else key_lengths)
    assert all(0 <= num_queries <= num_keys for num_queries, num_keys in zip(queries, keys, strict=True))
    # A window that covers the longest sequence has no effect.
    window = window if window < max(keys, default=0) else 0
    return PackedSequences(query_lengths=queries, key_lengths=keys, window=window, device=device)


Mask = Tensor | Spans | SlidingWindow | PackedSequences | None


def as_spans(mask: Spans | SlidingWindow | PackedSequences | None, query: Tensor, num_keys: int) -> Spans:
    """Convert a mask for queries [B, H, S, D] to spans [B, S]. A mask of None means causal."""
    num_queries = query.shape[2]
    shape = query.shape[0], num_queries
    if isinstance(mask, PackedSequences):
        mask = mask.spans
    if not isinstance(mask, Spans):
        # A causal mask is a sliding window that covers all keys.
        window = mask.size if mask else num_keys
        end = torch.arange(num_keys - num_queries + 1, num_keys + 1, dtype=torch.int32, device=query.device)
        mask = Spans((end - window).clamp(min=0), end)
    return Spans(mask.first.expand(shape).contiguous(), mask.end.expand(shape).contiguous())
