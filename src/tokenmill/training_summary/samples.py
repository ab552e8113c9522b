"""From the samples of a training to the tokens that it has read of each document, one shard at a time.

A mixture reads each source in a permutation for every epoch. Whole epochs need no permutation. For a part of
one, the inverse permutation of a shard's windows says which of them it holds.
"""

from collections import defaultdict
from collections.abc import Sequence
from dataclasses import dataclass
from typing import NamedTuple

import numpy as np

from tokenmill.tokens.packing import Array
from tokenmill.tokens.shards import TokenSource
from tokenmill.tokens.shuffling import SourceOrder, epoch_key
from tokenmill.training.streams import ShardWindows

__all__: list[str] = []


@dataclass(frozen=True, kw_only=True)
class ReadSpans:
    """Ranges [start, end) of a shard's ids that were inputs of a model."""

    starts: Array
    ends: Array
    times: Array
    """The number of times that each was read; at least 1."""

    @property
    def num_tokens(self) -> int:
        """Ids, each as often as it was read."""
        return int(((self.ends - self.starts) * self.times).sum())


class SourceReading(NamedTuple):
    """The windows that a training has read of one source of its mixture."""

    num_windows: int
    num_whole_epochs: int
    parts: Sequence[tuple[int, Sequence[tuple[int, int]]]]
    """For each other epoch, the key of its permutation and the ranges that were read."""
    block_size: int = 1

    @classmethod
    def of(
        cls, size: int, name: str, seed: int, turns: Sequence[range], block_size: int = 1
    ) -> "SourceReading":
        """Return the reading of a source.

        Args:
            size: its windows.
            name: its name in the mixture.
            seed: of the training.
            turns: the ranges of the source's samples that were read, counted through all epochs.
            block_size: the windows that were shuffled as one block.
        """
        num_whole_epochs = 0
        parts: defaultdict[int, list[tuple[int, int]]] = defaultdict(list)
        for own in turns:
            position = own.start
            while position < own.stop:
                epoch, offset = divmod(position, size)
                count = min(size - offset, own.stop - position)
                if count == size:
                    num_whole_epochs += 1
                else:
                    parts[epoch_key(seed, name, epoch)].append((offset, offset + count))
                position += count
        return cls(size, num_whole_epochs, list(parts.items()), block_size)

    def find_spans(self, shard: TokenSource, own: ShardWindows) -> ReadSpans:
        """Return what was read of one shard."""
        windows = np.arange(own.first, own.end, dtype=np.int64)
        times = np.full(len(windows), self.num_whole_epochs, np.int64)
        order = SourceOrder(size=self.num_windows, block_size=self.block_size)
        for key, parts in self.parts:
            offsets = order.find_offsets(windows, key)
            starts, ends = np.sort(np.array(parts).T)
            times += np.searchsorted(starts, offsets, "right") - np.searchsorted(ends, offsets, "right")
        read = np.flatnonzero(times)
        places, starts, ends = own.locate_inputs(shard, windows[read])
        return ReadSpans(starts=starts, ends=ends, times=times[read][places])


def count_by_document(spans: Sequence[ReadSpans], document_ends: Array) -> Array:
    """Return a row for each document that was read: its number, the tokens read, and the distinct ones.

    >>> twice = ReadSpans(starts=np.array([2]), ends=np.array([6]), times=np.array([2]))
    >>> count_by_document([twice, twice], np.array([3, 8, 9])).tolist()
    [[0, 4, 1], [1, 12, 3]]
    """
    starts = np.concatenate([each.starts for each in spans])
    ends = np.concatenate([each.ends for each in spans])
    times = np.concatenate([each.times for each in spans])
    # Between two neighbouring borders, of spans or of documents, all ids were read equally often.
    borders = np.concatenate([starts, ends, document_ends])
    order = np.argsort(borders, kind="stable")
    changes = np.concatenate([times, -times, np.zeros(len(document_ends), np.int64)])
    heights = np.cumsum(changes[order])[:-1]
    widths = np.diff(borders[order])
    is_document_end = order >= 2 * len(starts)
    columns = [np.arange(len(document_ends))]
    for weights in (heights, heights > 0):
        before = np.concatenate([np.zeros(1, np.int64), np.cumsum(weights * widths)])
        columns.append(np.diff(before[is_document_end], prepend=0))
    rows: Array = np.stack(columns, axis=1)[columns[1] > 0]
    return rows
