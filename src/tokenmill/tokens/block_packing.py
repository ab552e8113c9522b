"""Best-fit packing for corpora of any size, computed one block at a time.

    a shard ──► blocks of equal token count ──► the pieces that start in a block ──► best fit ──► sequences

Training uses this module when packing every shard in advance would be too slow. A *block* is a range of a
shard's tokens. A *piece* is a part of a document that fits into one sequence. To find a sequence, only the
block that contains it is packed.

All blocks get the same number of sequences per token, which is measured on a few sample blocks. So the block
of any sequence follows from the shard sizes alone. A block that needs fewer sequences spreads its pieces out.
A block that needs more cuts up the pieces of its emptiest sequences to fill the gaps in the others. Either
way, every token except a document's first is a label exactly once, as in ``packing``.

The constants determine the order of samples. If they change, no training run resumes where it stopped.
"""

import bisect
import functools
import heapq
import math
from collections.abc import Sequence
from fractions import Fraction

import numpy as np

from tokenmill import storage
from tokenmill.tokens.packing import cut, fit_pieces
from tokenmill.tokens.ranges import NUM_READERS, map_reads
from tokenmill.tokens.shards import TokenSource, count_documents, document_borders

_MAX_WHOLE_PIECES = 200_000
"""Above this estimated number of document pieces in all shards, packing in advance is too slow."""
_BLOCK_DOCUMENTS = 2048
"""Target number of documents in a block."""
# Limits on the size of a block, in multiples of ``seq_len`` tokens.
_MIN_BLOCK_SEQUENCES = 64
_MAX_BLOCK_SEQUENCES = 256
_NUM_SAMPLE_BLOCKS = 16
"""Number of sample blocks that are packed to measure the sequences per token."""

_Piece = tuple[int, int]
"""The token range [start, end) of a part of a document in its shard."""


def is_large(shards: Sequence[TokenSource], seq_len: int) -> bool:
    """Return whether the shards are so large that packing them in advance would delay every rank."""
    num_pieces = sum(count_documents(shard) + shard.num_tokens // seq_len for shard in shards)
    return num_pieces > _MAX_WHOLE_PIECES


class BlockPacking:
    """Packs the documents of token shards into sequences of ``seq_len + 1`` tokens, on demand.

    The result depends only on the lengths of the documents. At least one shard must have tokens.

    Args:
        shards: the token shards to pack.
        seq_len: the number of labels in a full sequence.
        sizes: the ``sizes`` attribute of another packing: the tokens per block, and the numerator and
            denominator of the sequences per token. With it, a subset of that packing's shards gets the same
            sequences as it does there. If empty, the sizes are measured.
    """

    def __init__(self, shards: Sequence[TokenSource], seq_len: int, sizes: Sequence[int] = ()) -> None:
        self._shards = shards
        self._seq_len = seq_len
        if sizes:
            self._block_tokens = sizes[0]
            self._sequences_per_token = Fraction(sizes[1], sizes[2])
        else:
            token_ends = np.cumsum([shard.num_tokens for shard in shards]).tolist()
            num_documents = sum(map(count_documents, shards))
            # The number of sequences that _BLOCK_DOCUMENTS documents of average length fill.
            target_sequences = _BLOCK_DOCUMENTS * token_ends[-1] // (num_documents * seq_len)
            block_sequences = min(_MAX_BLOCK_SEQUENCES, max(_MIN_BLOCK_SEQUENCES, target_sequences))
            self._block_tokens = seq_len * block_sequences
            self._sequences_per_token = self._measure(token_ends)
        self.sizes = (self._block_tokens, *self._sequences_per_token.as_integer_ratio())
        # The last piece of a block can reach up to seq_len tokens into the next block.
        self._sequences_per_block = self._num_sequences(self._block_tokens, overhang_tokens=seq_len)
        self._starts = [0]  # the index of each shard's first sequence, then the total
        for shard in shards:
            last_block = self._last_block(shard)
            num_before_last_block = last_block * self._sequences_per_block
            num_in_last_block = self._num_sequences(shard.num_tokens - last_block * self._block_tokens)
            self._starts.append(self._starts[-1] + num_before_last_block + num_in_last_block)
        self._cached_sequences = functools.lru_cache(maxsize=2 * NUM_READERS)(self._sequences)

    def __len__(self) -> int:
        return self._starts[-1]

    def locate(self, index: int) -> tuple[int, list[tuple[int, int]]]:
        """Return the index of a sequence's shard, and the sequence's token ranges [start, end) in it."""
        shard_index = bisect.bisect_right(self._starts, index) - 1
        index_in_shard = index - self._starts[shard_index]
        block = min(index_in_shard // self._sequences_per_block, self._last_block(self._shards[shard_index]))
        index_in_block = index_in_shard - block * self._sequences_per_block
        return shard_index, sorted(self._cached_sequences(shard_index, block)[index_in_block])

    def sequences_of(self, number: int) -> range:
        """Return the indices of the sequences of the shard with index ``number``."""
        return range(self._starts[number], self._starts[number + 1])

    def sequences_near(self, number: int, start: int, end: int) -> range:
        """Return the sequence indices of the blocks that overlap the tokens [start, end) of a shard."""
        shard_sequences = self.sequences_of(number)
        last_block = self._last_block(self._shards[number])
        start_block = min(start // self._block_tokens, last_block)
        end_block = min((end - 1) // self._block_tokens, last_block)
        stop = None if end_block == last_block else (end_block + 1) * self._sequences_per_block
        return shard_sequences[start_block * self._sequences_per_block : stop]

    def _sequences(self, shard_index: int, block: int) -> list[list[_Piece]]:
        """Pack one block of a shard into exactly the number of sequences that it was allotted."""
        shard = self._shards[shard_index]
        num_allotted = self._sequences_per_block
        if block == self._last_block(shard):
            num_in_shard = self._starts[shard_index + 1] - self._starts[shard_index]
            num_allotted = num_in_shard - block * self._sequences_per_block
        sequences = self._pack(shard, *self._range(shard, block))
        _shrink(sequences, num_allotted, self._seq_len + 1)
        _spread(sequences, num_allotted)
        return sequences

    def _last_block(self, shard: TokenSource) -> int:
        """Return the index of a shard's last block, which also takes the shard's leftover tokens."""
        return max(0, shard.num_tokens // self._block_tokens - 1)

    def _range(self, shard: TokenSource, block: int) -> tuple[int, int]:
        """Return the token range [start, end) of a block of a shard."""
        start = block * self._block_tokens
        end = shard.num_tokens if block == self._last_block(shard) else start + self._block_tokens
        return start, end

    def _num_sequences(self, num_tokens: int, overhang_tokens: int = 0) -> int:
        """Return the number of sequences allotted to a block of ``num_tokens`` tokens.

        The number is always enough, because a full sequence loses at most one position to cuts.
        """
        min_sequences = -(-(num_tokens + overhang_tokens) // self._seq_len)  # rounded up
        return max(min_sequences, math.ceil(num_tokens * self._sequences_per_token))

    def _measure(self, token_ends: Sequence[int]) -> Fraction:
        """Return a rate of sequences per token that suffices for three quarters of the sample blocks.

        The sample blocks are spread evenly over the corpus.
        """

        def measure_sample(sample: int) -> Fraction:
            # Divide the corpus into equal parts, and pack the block in the middle of this sample's part.
            position = (2 * sample + 1) * token_ends[-1] // (2 * _NUM_SAMPLE_BLOCKS)
            shard_index = bisect.bisect_right(token_ends, position)
            shard = self._shards[shard_index]
            shard_start = token_ends[shard_index] - shard.num_tokens
            block = (position - shard_start) // self._block_tokens
            start, end = self._range(shard, min(block, self._last_block(shard)))
            return Fraction(len(self._pack(shard, start, end)), end - start)

        is_remote = not storage.is_local(self._shards[0].url)
        rates = sorted(map_reads(measure_sample, range(_NUM_SAMPLE_BLOCKS), is_remote=is_remote))
        return rates[_NUM_SAMPLE_BLOCKS * 3 // 4]

    def _pack(self, shard: TokenSource, start: int, end: int) -> list[list[_Piece]]:
        """Pack the pieces that start in the tokens [start, end) of a shard, by best fit."""
        borders = document_borders(shard, start, end)
        # The documents at both ends may be of any length, so cut only their parts near the block.
        # Cuts fall every seq_len tokens from a document's start. Begin at the last cut at or before `start`.
        first_cut = start - (start - int(borders[0])) % self._seq_len
        starts, lengths = cut(np.minimum(borders[1:], end + self._seq_len) - first_cut, self._seq_len)
        starts += first_cut
        in_block = np.flatnonzero((starts >= start) & (starts < end))
        longest_first = in_block[np.argsort(-lengths[in_block], kind="stable")]
        pieces = zip(starts[longest_first].tolist(), (starts + lengths)[longest_first].tolist(), strict=True)
        return fit_pieces(pieces, lengths[longest_first].tolist(), self._seq_len + 1)


def _length(pieces: Sequence[_Piece]) -> int:
    return sum(end - start for start, end in pieces)


def _shrink(sequences: list[list[_Piece]], count: int, capacity: int) -> None:
    """Reduce the sequences to ``count``, in place.

    The pieces of the emptiest sequences are cut up to fill the gaps in the others, widest gap first.
    """
    if len(sequences) <= count:
        return
    sequences.sort(key=_length, reverse=True)
    unplaced = [piece for sequence in sequences[count:] for piece in sequence]
    del sequences[count:]
    for sequence in reversed(sequences):
        free_tokens = capacity - _length(sequence)
        while unplaced and free_tokens > 1:
            start, end = unplaced.pop()
            if end - start > free_tokens:
                # The two parts overlap by one token, so that no label is lost at the cut.
                unplaced.append((start + free_tokens - 1, end))
                end = start + free_tokens
            sequence.append((start, end))
            free_tokens -= end - start
    assert not unplaced


def _spread(sequences: list[list[_Piece]], count: int) -> None:
    """Increase the sequences to ``count``, in place, by splitting the longest ones in two.

    Sequences with several pieces are split first, between pieces. Only then is a single piece cut in half.
    """

    def split_priority(index: int) -> tuple[bool, int, int]:
        return len(sequences[index]) == 1, -_length(sequences[index]), index

    heap = sorted(map(split_priority, range(len(sequences)))) if len(sequences) < count else []
    while heap and len(sequences) < count:
        _, _, index = heapq.heappop(heap)
        pieces = sequences[index]
        if len(pieces) == 1:
            [(start, end)] = pieces
            if end - start == 2:  # even the longest piece has just one label
                break
            middle = (start + end) // 2
            pieces = [(start, middle + 1), (middle, end)]  # overlap by one token, so that no label is lost
        sequences[index] = pieces[::2]
        sequences.append(pieces[1::2])
        heapq.heappush(heap, split_priority(index))
        heapq.heappush(heap, split_priority(len(sequences) - 1))
    # If there are fewer labels than sequences, the remaining sequences stay empty.
    sequences += [[] for _ in range(count - len(sequences))]
