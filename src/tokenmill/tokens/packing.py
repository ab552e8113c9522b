"""Best-fit packing: put documents into training sequences without needless cuts.

    documents ──► pieces of at most seq_len + 1 ids ──► the longest first, each into the fullest sequence
                                                        that still has room

A document is cut only if it is longer than a sequence. Pieces of one document overlap by one id, so that
every id except a document's first is a label exactly once. Pretraining and fine-tuning both pack with this
module.

Paper: Ding et al. 2024, Fewer Truncations Improve Language Modeling, arXiv 2404.10830, section 3. Pieces of
equal length are placed as a group, so the work grows with the sequence length, not with the number of
documents.
"""

import bisect
from collections.abc import Iterable
from dataclasses import dataclass
from typing import Any, TypeVar

import numpy as np
from numpy.typing import NDArray

Array = NDArray[np.int64]
_Piece = TypeVar("_Piece")
_INDEX_BITS = 32
"""The low bits of an entry in ``fit_pieces``, which hold a sequence's index."""


@dataclass(frozen=True, kw_only=True)
class BestFitPacking:
    """The assignment of P document pieces to Q sequences."""

    capacity: int
    """Number of tokens that fit into a sequence, including the last label."""
    starts: Array
    """[P] offset of each piece in the stream of all documents."""
    lengths: Array
    """[P] number of tokens in each piece."""
    sequence_ends: Array
    """[Q] one past the last piece of each sequence."""

    def __len__(self) -> int:
        return len(self.sequence_ends)

    def pieces(self, sequence: int) -> list[tuple[int, int]]:
        """Return the token ranges [start, end) that a sequence holds, in order."""
        first = int(self.sequence_ends[sequence - 1]) if sequence else 0
        indices = slice(first, int(self.sequence_ends[sequence]))
        pairs = zip(self.starts[indices].tolist(), self.lengths[indices].tolist(), strict=True)
        return [(start, start + length) for start, length in pairs]

    @property
    def padding_share(self) -> float:
        """Share of positions that are padding."""
        return 1 - int(self.lengths.sum()) / (self.capacity * max(1, len(self)))


def cut(ends: NDArray[Any], seq_len: int) -> tuple[Array, Array]:
    """Cut documents into pieces that each fit into a sequence.

    Args:
        ends: [D] one past the last id of each document.
        seq_len: input tokens per sequence. A piece holds at most one more token.

    Returns:
        The offset and the length of each piece, in order. A document of one token has no label and is left
        out.
    """
    document_ends = ends.astype(np.int64)
    document_starts = (
        np.concatenate([np.zeros(1, np.int64), document_ends[:-1]]) if len(ends) else document_ends
    )
    num_labels = document_ends - document_starts - 1
    num_pieces = -(-num_labels // seq_len)  # [D], rounded up
    first_pieces = np.cumsum(num_pieces) - num_pieces
    index_in_document = np.arange(int(num_pieces.sum())) - np.repeat(first_pieces, num_pieces)
    starts = np.repeat(document_starts, num_pieces) + index_in_document * seq_len
    lengths = np.minimum(seq_len + 1, np.repeat(document_ends, num_pieces) - starts)
    return starts, lengths


def pack(ends: NDArray[Any], seq_len: int) -> BestFitPacking:
    """Pack documents into sequences by best-fit decreasing, as a pure function of their lengths.

    The arguments are those of ``cut``.
    """
    starts, lengths = cut(ends, seq_len)
    bins = _best_fit(lengths, seq_len + 1)
    # Find the first piece of each bin.
    by_bin = np.lexsort((np.arange(len(bins)), bins))
    bin_ends = np.flatnonzero(np.diff(bins[by_bin], append=-1)) + 1
    first_piece = by_bin[np.concatenate([np.zeros(1, np.int64), bin_ends[:-1]])] if len(by_bin) else by_bin
    # Number the sequences by their first piece in the stream, so that they follow the document order.
    sequence_of_bin = np.empty(len(first_piece), np.int64)
    sequence_of_bin[bins[first_piece]] = np.argsort(np.argsort(first_piece, kind="stable"), kind="stable")
    sequence_of_piece = sequence_of_bin[bins]
    # Sort the pieces by sequence, keeping the stream order within each sequence.
    order = np.lexsort((np.arange(len(bins)), sequence_of_piece))
    sequence_ends = np.cumsum(np.bincount(sequence_of_piece, minlength=len(first_piece)))
    return BestFitPacking(
        capacity=seq_len + 1, starts=starts[order], lengths=lengths[order], sequence_ends=sequence_ends
    )


def fit_pieces(
    pieces: Iterable[_Piece], lengths: Iterable[int], capacity: int, *, in_turn: bool = False
) -> list[list[_Piece]]:
    """Place pieces into sequences one by one, by best fit. The pieces must come longest first.

    This is faster than ``pack`` when few pieces have equal lengths. Among equally full sequences the oldest
    gets the piece. With ``in_turn``, the one that has waited longest gets it, as in TRL.
    """
    sequences: list[list[_Piece]] = []
    queue: list[list[_Piece]] = []
    # One sorted entry per sequence: its free positions in the high bits, its index in queue in the low bits.
    gaps: list[int] = []
    for piece, length in zip(pieces, lengths, strict=True):
        best_fit = bisect.bisect_left(gaps, length << _INDEX_BITS)
        if best_fit < len(gaps):
            gap = gaps.pop(best_fit)
        else:
            gap = capacity << _INDEX_BITS | len(queue)
            sequences.append([])
            queue.append(sequences[-1])
        queue_index = gap & ((1 << _INDEX_BITS) - 1)
        queue[queue_index].append(piece)
        if in_turn:  # move the sequence to the end of the queue
            gap += len(queue) - queue_index
            queue.append(queue[queue_index])
        bisect.insort(gaps, gap - (length << _INDEX_BITS))
    return sequences


def _best_fit(lengths: Array, capacity: int) -> Array:
    """Return the bin (sequence) of each piece, by best-fit decreasing.

    Pieces of equal length are placed in their given order.
    """
    bins = np.empty(len(lengths), np.int64)
    by_length = np.argsort(-lengths, kind="stable")
    groups = np.split(by_length, np.flatnonzero(np.diff(lengths[by_length])) + 1) if len(lengths) else []
    bins_by_free: dict[int, list[Array]] = {}  # free positions -> stack of bins with that many
    free_bits = 0  # a bit set: bit r is set if some bin has r free positions
    num_bins = 0
    for group in groups:  # the pieces of one length
        length = int(lengths[group[0]])
        num_placed = 0
        while num_placed < len(group):
            num_left = len(group) - num_placed
            fitting_bits = free_bits >> length
            if not fitting_bits:
                # No bin has room. Open new bins, and fill all but the last with as many pieces as fit.
                per_bin = capacity // length
                num_new_bins = -(-num_left // per_bin)
                new_bins = np.arange(num_bins, num_bins + num_new_bins)
                bins[group[num_placed:]] = np.repeat(new_bins, per_bin)[:num_left]
                num_in_last = num_left - (num_new_bins - 1) * per_bin
                free_bits = _put(bins_by_free, free_bits, capacity - per_bin * length, new_bins[:-1])
                free_bits = _put(bins_by_free, free_bits, capacity - num_in_last * length, new_bins[-1:])
                num_bins += num_new_bins
                break
            # The lowest set bit gives the smallest gap that fits. Put one piece into each bin with that gap.
            free = length + (fitting_bits & -fitting_bits).bit_length() - 1
            stack = bins_by_free[free]
            candidates = stack.pop()
            if not stack:
                free_bits &= ~(1 << free)
            num_used = min(len(candidates), num_left)
            bins[group[num_placed : num_placed + num_used]] = candidates[:num_used]
            if num_used < len(candidates):
                stack.append(candidates[num_used:])
                free_bits |= 1 << free
            free_bits = _put(bins_by_free, free_bits, free - length, candidates[:num_used])
            num_placed += num_used
    return bins


def _put(bins_by_free: dict[int, list[Array]], free_bits: int, free: int, bins: Array) -> int:
    """Record that ``bins`` have ``free`` free positions, and return the updated bit set ``free_bits``."""
    if not len(bins) or free < 1:
        return free_bits
    bins_by_free.setdefault(free, []).append(bins)
    return free_bits | 1 << free
