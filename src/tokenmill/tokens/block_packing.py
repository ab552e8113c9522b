"""Best-fit packing of a corpus of any size: a sequence is found by packing only the block that it is in.

    a shard ──► blocks of equally many ids ──► the pieces that begin in a block ──► best fit ──► its sequences

All blocks get the same number of sequences per id, measured on a few of them, so the place of a sequence
follows from the sizes of the shards alone. A block that needs fewer spreads its pieces; one that needs more
cuts those of its emptiest sequences into the gaps of the others. Either way every id but a document's first
is a label exactly once, as in ``packing``.

The constants determine the order of samples: with other values, no training would resume where it was.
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

__all__ = ["BlockPacking", "is_large"]

_MAX_WHOLE_PIECES = 200_000
_BLOCK_DOCUMENTS = 2048
_MIN_BLOCK_SEQUENCES, _MAX_BLOCK_SEQUENCES = 64, 256
_NUM_MEASURED = 16

_Piece = tuple[int, int]
"""Range [start, end) of ids in a shard."""


def is_large(shards: Sequence[TokenSource], seq_len: int) -> bool:
    """Whether packing all shards whole would delay the start of every rank."""
    return sum(count_documents(shard) + shard.num_tokens // seq_len for shard in shards) > _MAX_WHOLE_PIECES


class BlockPacking:
    """Sequences of ``seq_len + 1`` ids over shards that are not all empty; a pure function of the lengths.

    With the ``sizes`` of another packing, some of its shards get the same sequences as there.
    """

    def __init__(self, shards: Sequence[TokenSource], seq_len: int, sizes: Sequence[int] = ()) -> None:
        self._shards, self._seq_len = shards, seq_len
        if sizes:
            self._block_tokens = sizes[0]
            self._per_token = Fraction(sizes[1], sizes[2])
        else:
            token_ends = np.cumsum([shard.num_tokens for shard in shards]).tolist()
            wanted = _BLOCK_DOCUMENTS * token_ends[-1] // (sum(map(count_documents, shards)) * seq_len)
            self._block_tokens = seq_len * min(_MAX_BLOCK_SEQUENCES, max(_MIN_BLOCK_SEQUENCES, wanted))
            self._per_token = self._measure(token_ends)
        self.sizes = (self._block_tokens, *self._per_token.as_integer_ratio())
        # the last piece of a block reaches into the next one
        self._per_block = self._num_sequences(self._block_tokens, beyond=seq_len)
        self._starts = [0]
        for shard in shards:
            last = self._last_block(shard)
            rest = self._num_sequences(shard.num_tokens - last * self._block_tokens)
            self._starts.append(self._starts[-1] + last * self._per_block + rest)
        self._cached = functools.lru_cache(maxsize=2 * NUM_READERS)(self._sequences)

    def __len__(self) -> int:
        return self._starts[-1]

    def locate(self, index: int) -> tuple[int, list[tuple[int, int]]]:
        """Number of a sequence's shard, and the ranges [start, end) of its ids there."""
        number = bisect.bisect_right(self._starts, index) - 1
        within = index - self._starts[number]
        block = min(within // self._per_block, self._last_block(self._shards[number]))
        return number, sorted(self._cached(number, block)[within - block * self._per_block])

    def sequences_of(self, number: int) -> range:
        """Indices of the sequences of a shard."""
        return range(self._starts[number], self._starts[number + 1])

    def sequences_near(self, number: int, start: int, end: int) -> range:
        """Indices of the sequences of the blocks in which the ids [start, end) of a shard lie."""
        own = self.sequences_of(number)
        last_block = self._last_block(self._shards[number])
        first, last = (min(each // self._block_tokens, last_block) for each in (start, end - 1))
        return own[first * self._per_block : None if last == last_block else (last + 1) * self._per_block]

    def _sequences(self, number: int, block: int) -> list[list[_Piece]]:
        shard, count = self._shards[number], self._per_block
        if block == self._last_block(shard):
            count = self._starts[number + 1] - self._starts[number] - block * self._per_block
        sequences = self._pack(shard, *self._range(shard, block))
        _shrink(sequences, count, self._seq_len + 1)
        _spread(sequences, count)
        return sequences

    def _last_block(self, shard: TokenSource) -> int:
        """Number of the block that also takes the rest of its shard."""
        return max(0, shard.num_tokens // self._block_tokens - 1)

    def _range(self, shard: TokenSource, block: int) -> tuple[int, int]:
        start = block * self._block_tokens
        return start, shard.num_tokens if block == self._last_block(shard) else start + self._block_tokens

    def _num_sequences(self, num_tokens: int, beyond: int = 0) -> int:
        """Sequences of a block; always enough, as a full one loses one position at most to cuts."""
        return max(-(-(num_tokens + beyond) // self._seq_len), math.ceil(num_tokens * self._per_token))

    def _measure(self, token_ends: Sequence[int]) -> Fraction:
        """Sequences per id that suffice for three quarters of some blocks, spread over the corpus."""

        def needed(turn: int) -> Fraction:
            position = (2 * turn + 1) * token_ends[-1] // (2 * _NUM_MEASURED)
            number = bisect.bisect_right(token_ends, position)
            shard = self._shards[number]
            block = (position - token_ends[number] + shard.num_tokens) // self._block_tokens
            start, end = self._range(shard, min(block, self._last_block(shard)))
            return Fraction(len(self._pack(shard, start, end)), end - start)

        is_remote = not storage.is_local(self._shards[0].url)
        return sorted(map_reads(needed, range(_NUM_MEASURED), is_remote=is_remote))[_NUM_MEASURED * 3 // 4]

    def _pack(self, shard: TokenSource, start: int, end: int) -> list[list[_Piece]]:
        """Best fit of the pieces that begin in [start, end)."""
        borders = document_borders(shard, start, end)
        # of the documents at both ends, which may be of any length, only the pieces nearby
        first = start - (start - int(borders[0])) % self._seq_len
        starts, lengths = cut(np.minimum(borders[1:], end + self._seq_len) - first, self._seq_len)
        starts += first
        own = np.flatnonzero((starts >= start) & (starts < end))
        own = own[np.argsort(-lengths[own], kind="stable")]
        pieces = zip(starts[own].tolist(), (starts + lengths)[own].tolist(), strict=True)
        return fit_pieces(pieces, lengths[own].tolist(), self._seq_len + 1)


def _length(pieces: Sequence[_Piece]) -> int:
    return sum(end - start for start, end in pieces)


def _shrink(sequences: list[list[_Piece]], count: int, capacity: int) -> None:
    """Keep ``count`` sequences; the pieces of the emptiest are cut into the widest gaps of the others."""
    if len(sequences) <= count:
        return
    sequences.sort(key=_length, reverse=True)
    left = [piece for sequence in sequences[count:] for piece in sequence]
    del sequences[count:]
    for sequence in reversed(sequences):
        free = capacity - _length(sequence)
        while left and free > 1:
            start, end = left.pop()
            if end - start > free:
                left.append((start + free - 1, end))
                end = start + free
            sequence.append((start, end))
            free -= end - start
    assert not left


def _spread(sequences: list[list[_Piece]], count: int) -> None:
    """Make ``count`` sequences by halving the longest: between documents if possible, else within one."""

    def rank(number: int) -> tuple[bool, int, int]:
        return len(sequences[number]) == 1, -_length(sequences[number]), number

    heap = sorted(map(rank, range(len(sequences)))) if len(sequences) < count else []
    while heap and len(sequences) < count:
        number = heapq.heappop(heap)[-1]
        pieces = sequences[number]
        if len(pieces) == 1:
            [(start, end)] = pieces
            if end - start == 2:
                break
            pieces = [(start, (start + end) // 2 + 1), ((start + end) // 2, end)]
        sequences[number] = pieces[::2]
        sequences.append(pieces[1::2])
        heapq.heappush(heap, rank(number))
        heapq.heappush(heap, rank(len(sequences) - 1))
    sequences += [[] for _ in range(count - len(sequences))]  # there are fewer labels than sequences
