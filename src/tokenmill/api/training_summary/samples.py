"""Compute from a training run's samples how many tokens it has read of each document.

The step ``count`` does this one shard at a time. A *window* is the range of tokens in one sample. A mixture
reads the windows of each source in a new permutation every epoch. Whole epochs need no permutation, since
they read every window once. For a partial epoch, the inverse permutation says which of a shard's windows were
read.
"""

from collections import defaultdict
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from tokenmill.tokens.packing import Array
from tokenmill.tokens.shards import TokenSource
from tokenmill.tokens.shuffling import SourceOrder, epoch_key
from tokenmill.training.streams import ShardWindows


@dataclass(frozen=True, kw_only=True)
class ReadSpans:
    """The ranges [start, end) of a shard's token ids that were inputs of a model."""

    starts: Array
    ends: Array
    times: Array
    """The number of times that each range was read, which is at least 1."""

    @property
    def num_tokens(self) -> int:
        """The number of tokens that were read, counting repetitions."""
        return int(((self.ends - self.starts) * self.times).sum())


class SourceReading(NamedTuple):
    """The samples that a training run has read of one input of its data mixture, as epochs."""

    num_windows: int
    num_whole_epochs: int
    parts: Sequence[tuple[int, Sequence[tuple[int, int]]]]
    """For each partial epoch, the key of its permutation and the ranges of positions that were read."""
    block_size: int = 1

    @classmethod
    def of(
        cls, size: int, name: str, seed: int, turns: Sequence[range], block_size: int = 1
    ) -> "SourceReading":
        """Split the sample ranges that were read of a source into whole and partial epochs.

        Args:
            size: the source's number of windows.
            name: the source's name in the mixture.
            seed: the training run's seed.
            turns: the ranges of the source's samples that were read, numbered through all epochs.
            block_size: the number of windows that were shuffled as one block.
        """
        num_whole_epochs = 0
        partial_epochs: defaultdict[int, list[tuple[int, int]]] = defaultdict(list)
        for sample_range in turns:
            position = sample_range.start
            while position < sample_range.stop:
                epoch, offset = divmod(position, size)
                count = min(size - offset, sample_range.stop - position)
                if count == size:
                    num_whole_epochs += 1
                else:
                    partial_epochs[epoch_key(seed, name, epoch)].append((offset, offset + count))
                position += count
        return cls(size, num_whole_epochs, list(partial_epochs.items()), block_size)

    def find_spans(self, shard: TokenSource, own: ShardWindows) -> ReadSpans:
        """Return the token ranges that were read of one shard.

        ``own`` describes the windows, or samples, that take their tokens from that shard.
        """
        windows = np.arange(own.first, own.end, dtype=np.int64)
        times_read = np.full(len(windows), self.num_whole_epochs, np.int64)
        order = SourceOrder(size=self.num_windows, block_size=self.block_size)
        for permutation_key, read_ranges in self.parts:
            positions = order.find_offsets(windows, permutation_key)
            range_starts, range_ends = np.sort(np.array(read_ranges).T)
            # Count the ranges that contain each window's position in this epoch.
            num_started = np.searchsorted(range_starts, positions, "right")
            times_read += num_started - np.searchsorted(range_ends, positions, "right")
        read_indices = np.flatnonzero(times_read)
        window_of_span, starts, ends = own.locate_inputs(shard, windows[read_indices])
        return ReadSpans(starts=starts, ends=ends, times=times_read[read_indices][window_of_span])


def count_by_document(spans: Sequence[ReadSpans], document_ends: Array) -> Array:
    """Return a row for each document that was read: its number, tokens read and distinct tokens read.

    >>> twice = ReadSpans(starts=np.array([2]), ends=np.array([6]), times=np.array([2]))
    >>> count_by_document([twice, twice], np.array([3, 8, 9])).tolist()
    [[0, 4, 1], [1, 12, 3]]
    """
    starts = np.concatenate([span.starts for span in spans])
    ends = np.concatenate([span.ends for span in spans])
    times = np.concatenate([span.times for span in spans])
    # Sweep over the borders of all spans and documents. Between two neighbouring borders, all ids were read
    # equally often: ``segment_reads`` says how often, and ``segment_tokens`` how many ids there are.
    borders = np.concatenate([starts, ends, document_ends])
    order = np.argsort(borders, kind="stable")
    changes = np.concatenate([times, -times, np.zeros(len(document_ends), np.int64)])
    segment_reads = np.cumsum(changes[order])[:-1]
    segment_tokens = np.diff(borders[order])
    is_document_end = order >= 2 * len(starts)  # the document ends come last in ``borders``

    def sum_per_document(weights: NDArray[Any]) -> Array:
        totals_at_borders = np.concatenate([np.zeros(1, np.int64), np.cumsum(weights * segment_tokens)])
        sums: Array = np.diff(totals_at_borders[is_document_end], prepend=0)
        return sums

    tokens_read = sum_per_document(segment_reads)
    distinct_tokens = sum_per_document(segment_reads > 0)
    columns = [np.arange(len(document_ends)), tokens_read, distinct_tokens]
    rows: Array = np.stack(columns, axis=1)[tokens_read > 0]
    return rows
