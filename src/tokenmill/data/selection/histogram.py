"""A histogram of scores that adapts to their range, has a bounded size, and merges exactly.

The jobs in ``buckets`` use it to find the percentiles of a whole corpus. Each score is mapped to a 64-bit key
that sorts in the same order. A bin is a key without its last ``shift`` bits, where ``shift`` is the smallest
value that leaves at most ``MAX_BINS`` non-empty bins. A subset never needs a larger shift than the whole
corpus. So the result depends only on the scores, and not on their order or their division into shards.
"""

import struct
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Any

import numpy as np
from numpy.typing import NDArray

MAX_BINS = 16_384
_SIGN_BIT = 1 << 63
_ALL_BITS = (1 << 64) - 1


def key_of(score: float) -> int:
    """Map a score to an unsigned 64-bit integer that sorts in the same order.

    >>> key_of(-2.0) < key_of(-0.0) == key_of(0.0) < key_of(1e-9), score_of(key_of(-0.25))
    (True, -0.25)
    """
    # Adding 0.0 turns -0.0 into 0.0. Flipping all bits of a negative float, and the sign bit of a positive
    # one, makes the bit patterns sort like the values.
    bits = int.from_bytes(struct.pack(">d", score + 0.0), "big")
    return bits ^ (_ALL_BITS if bits & _SIGN_BIT else _SIGN_BIT)


def score_of(key: int) -> float:
    """Return the score that ``key_of`` has mapped to ``key``."""
    bits = key ^ (_SIGN_BIT if key & _SIGN_BIT else _ALL_BITS)
    return float(struct.unpack(">d", bits.to_bytes(8, "big"))[0])


@dataclass(frozen=True, kw_only=True, eq=False)
class ScoreHistogram:
    """The numbers of documents and tokens in each bin of scores."""

    shift: int = 0
    """Number of low bits that are dropped from a score's key to get its bin."""
    bins: NDArray[np.uint64] = field(default_factory=lambda: np.zeros(0, np.uint64))
    """The shifted keys of the non-empty bins, in ascending order. Shape [bins]."""
    counts: NDArray[np.int64] = field(default_factory=lambda: np.zeros((0, 2), np.int64))
    """The number of documents and of tokens in each bin. Shape [bins, 2]."""

    def with_scores(self, scored: Sequence[tuple[float, int]]) -> "ScoreHistogram":
        """Return a new histogram that also counts more documents, given as (score, tokens) pairs."""
        bins = np.array([key_of(score) for score, _ in scored], np.uint64)
        counts = np.array([(1, num_tokens) for _, num_tokens in scored], np.int64).reshape(-1, 2)
        return self.merged(ScoreHistogram(bins=bins, counts=counts))

    def merged(self, other: "ScoreHistogram") -> "ScoreHistogram":
        """Return a histogram that counts the documents of both histograms."""
        shift = max(self.shift, other.shift)
        bins = np.concatenate([part.bins >> np.uint64(shift - part.shift) for part in (self, other)])
        if not len(bins):
            return self
        order = np.argsort(bins, kind="stable")
        bins = bins[order]
        # Halve the resolution until at most MAX_BINS distinct bins are left.
        while len(ends := np.flatnonzero(bins[1:] != bins[:-1])) >= MAX_BINS:
            bins = bins >> np.uint64(1)
            shift += 1
        # Sum the counts of each run of equal bins. ``ends`` has the last index of every run but the last.
        starts = np.concatenate([[0], ends + 1])
        counts = np.add.reduceat(np.concatenate([self.counts, other.counts])[order], starts)
        return ScoreHistogram(shift=shift, bins=bins[starts], counts=counts)

    def cut(self, num_parts: int, column: int) -> tuple[list[tuple[int, float]], NDArray[np.float64]]:
        """Divide the histogram into parts with equal numbers of documents (``column`` 0) or tokens (1).

        Returns:
            The lower border of each part, as a bin and the share of that bin below the border; and the
            [num_parts, 2] documents and tokens of the parts.
        """
        below_bin = np.cumsum(self.counts, axis=0) - self.counts  # the counts of all lower bins
        below_part = np.arange(num_parts) * float(self.counts[:, column].sum()) / num_parts
        # Find the bin in which each part starts, and the share of that bin that belongs to lower parts.
        bin_indices = np.searchsorted(below_bin[:, column], below_part, side="right") - 1
        shares = (below_part - below_bin[bin_indices, column]) / self.counts[bin_indices, column]
        # The size of a part is the difference between the cumulative counts at its borders.
        cumulative = below_bin[bin_indices] + shares[:, None] * self.counts[bin_indices]
        sizes = np.diff(cumulative, axis=0, append=self.counts.sum(axis=0, keepdims=True))
        return list(zip(self.bins[bin_indices].tolist(), shares.tolist(), strict=True)), sizes

    def cut_at(self, scores: Sequence[float]) -> tuple[list[tuple[int, float]], NDArray[np.float64]]:
        """Divide the histogram at the given ascending scores, and return the same values as ``cut``.

        The first part holds everything below the first score. Each score then starts another part.
        """
        first_bins = np.array([0, *(key_of(score) >> self.shift for score in scores)], np.uint64)
        part_of_bin = np.searchsorted(first_bins, self.bins, side="right") - 1
        sizes = np.zeros((len(first_bins), 2))
        np.add.at(sizes, part_of_bin, self.counts)
        return [(first_bin, 0.0) for first_bin in first_bins.tolist()], sizes

    def to_json(self) -> dict[str, Any]:
        """Return the histogram as a JSON-serializable dictionary."""
        return {"shift": self.shift, "bins": self.bins.tolist(), "counts": self.counts.ravel().tolist()}

    @classmethod
    def from_json(cls, stored: dict[str, Any]) -> "ScoreHistogram":
        """Rebuild a histogram from the dictionary that ``to_json`` returned."""
        counts = np.array(stored["counts"], np.int64).reshape(-1, 2)
        return cls(shift=stored["shift"], bins=np.array(stored["bins"], np.uint64), counts=counts)
