"""Pseudo-random permutations that need no memory, and the shuffled order of a data source.

``permute`` computes the image of any single index from a key, so no shuffled list is stored. Mixtures use it
through ``SourceOrder`` to shuffle training sequences, and merges use it to shuffle documents and chunks.
"""

import hashlib
from dataclasses import dataclass

import numpy as np
from numpy.typing import NDArray

_ROUNDS = 4  # Luby and Rackoff 1988: four rounds make a strong pseudo-random permutation
_MASK = (1 << 64) - 1
_MIN_GROUPS = 1024
"""Minimum number of groups of blocks into which ``SourceOrder`` divides a large source.

A change of the sequence length skips less than one group, which is then below 0.1 % of the source.
"""
_MAX_GROUP_BLOCKS = 4096
"""Maximum blocks in a group. This is enough to keep one block's sequences out of the same batch."""


@dataclass(frozen=True, kw_only=True)
class SourceOrder:
    """The order in which an epoch reads a source's sequences, given the epoch's permutation key.

    Blocks of neighbouring sequences are shuffled, and then read in groups: the first sequence of each block
    of the group, then the second of each, and so on. Sequences after the last whole block come last. If the
    blocks hold the same tokens, a run with longer sequences therefore meets the text in the same order.

    >>> order = SourceOrder(size=7, block_size=2)
    >>> [order.locate(offset, key=1) for offset in range(7)]
    [2, 3, 0, 1, 4, 5, 6]
    """

    size: int
    """Number of sequences in the source."""
    block_size: int = 1
    """Number of sequences in a block. With 1, each sequence is shuffled by itself."""

    @property
    def _num_blocks(self) -> int:
        return self.size // self.block_size

    @property
    def _group_blocks(self) -> int:
        return max(1, min(self._num_blocks // _MIN_GROUPS, _MAX_GROUP_BLOCKS))

    def _find_group(self, offset: int) -> tuple[int, int]:
        """Find the group that an epoch reads at ``offset``.

        Returns the number of blocks before that group, and the number of blocks in it.
        """
        block = offset // self.block_size
        if block == self._num_blocks:
            return block, 1
        first = block - block % self._group_blocks
        return first, min(self._group_blocks, self._num_blocks - first)

    def locate(self, offset: int, key: int) -> int:
        """Return the index of the sequence that an epoch reads at ``offset``."""
        first_block, group_size = self._find_group(offset)
        if first_block == self._num_blocks:  # the sequences after the last whole block are not shuffled
            return offset
        index_in_block, index_in_group = divmod(offset - first_block * self.block_size, group_size)
        block = permute(first_block + index_in_group, self._num_blocks, key)
        return block * self.block_size + index_in_block

    def find_offsets(self, positions: NDArray[np.int64], key: int) -> NDArray[np.int64]:
        """Return the offset at which an epoch reads each given sequence. This inverts ``locate``."""
        if self.block_size == 1:
            return invert_permutation(self.size, key, positions)
        is_shuffled = positions < self._num_blocks * self.block_size
        blocks, indices_in_block = np.divmod(positions[is_shuffled], self.block_size)
        shuffled_blocks = invert_permutation(self._num_blocks, key, blocks)
        indices_in_group = shuffled_blocks % self._group_blocks
        first_blocks = shuffled_blocks - indices_in_group
        group_sizes = np.minimum(self._group_blocks, self._num_blocks - first_blocks)
        offsets = positions.copy()
        offsets[is_shuffled] = (
            first_blocks * self.block_size + indices_in_block * group_sizes + indices_in_group
        )
        return offsets

    def continue_after(self, earlier: "SourceOrder", num_read: int) -> int:
        """Return the position in this order from which to continue an earlier run without repeating text.

        The result counts sequences through all epochs, as ``num_read`` does.

        Args:
            earlier: the earlier run's order of the same blocks, cut into sequences of any length.
            num_read: the number of sequences that were read in that order, through all epochs.
        """
        if earlier.block_size == self.block_size:
            return num_read
        epoch, offset = divmod(num_read, earlier.size)
        first_block, group_size = earlier._find_group(offset)
        # A group is read in rounds, each with one sequence of every block. Skip the rounds that the earlier
        # run has started, and convert their number to this order's sequence length. Both steps round up.
        earlier_rounds = -(-(offset - first_block * earlier.block_size) // group_size)
        skipped_rounds = -(-earlier_rounds * self.block_size // earlier.block_size)
        new_offset = first_block * self.block_size + skipped_rounds * group_size
        return epoch * self.size + min(new_offset, self.size)


def permute(index: int, size: int, key: int) -> int:
    """Return the image of ``index`` under the permutation of 0 … size-1 that a 64-bit key selects.

    The permutation is a Feistel network with cycle walking. Paper: Black and Rogaway, Ciphers with Arbitrary
    Finite Domains (2002), section 3.
    """
    half_bits = max(1, ((size - 1).bit_length() + 1) // 2)
    half_mask = (1 << half_bits) - 1
    while True:
        left, right = index >> half_bits, index & half_mask
        for round_number in range(_ROUNDS):
            left, right = right, left ^ (_mix(right ^ key ^ (round_number << 56)) & half_mask)
        index = left << half_bits | right
        if index < size:
            return index


def permutation(size: int, key: int, indices: NDArray[np.int64] | None = None) -> NDArray[np.int64]:
    """Apply ``permute`` to an array of indices, or to all of 0 … size-1 if none is given."""
    half_bits = max(1, ((size - 1).bit_length() + 1) // 2)
    half_mask = np.uint64((1 << half_bits) - 1)
    shift = np.uint64(half_bits)
    values = np.arange(size, dtype=np.uint64) if indices is None else indices.astype(np.uint64)
    pending = np.arange(len(values))
    while len(pending):
        left, right = values[pending] >> shift, values[pending] & half_mask
        for round_number in range(_ROUNDS):
            mixed = _mix_all(right ^ np.uint64(key & _MASK) ^ np.uint64(round_number << 56))
            left, right = right, left ^ (mixed & half_mask)
        values[pending] = left << shift | right
        # Cycle walking: values that fall outside the range go through the network again.
        pending = pending[values[pending] >= size]
    return values.astype(np.int64)


def invert_permutation(size: int, key: int, positions: NDArray[np.int64]) -> NDArray[np.int64]:
    """Return the indices that ``permute`` maps to some positions.

    >>> invert_permutation(10, 7, permutation(10, 7)).tolist()
    [0, 1, 2, 3, 4, 5, 6, 7, 8, 9]
    """
    half_bits = max(1, ((size - 1).bit_length() + 1) // 2)
    half_mask = np.uint64((1 << half_bits) - 1)
    shift = np.uint64(half_bits)
    values = positions.astype(np.uint64)
    pending = np.arange(len(values))
    while len(pending):
        left, right = values[pending] >> shift, values[pending] & half_mask
        for round_number in reversed(range(_ROUNDS)):
            mixed = _mix_all(left ^ np.uint64(key & _MASK) ^ np.uint64(round_number << 56))
            left, right = right ^ (mixed & half_mask), left
        values[pending] = left << shift | right
        pending = pending[values[pending] >= size]
    return values.astype(np.int64)


def key_of(*parts: object) -> int:
    """Derive a permutation key from a seed and a purpose."""
    digest = hashlib.sha256(":".join(map(str, parts)).encode()).digest()
    return int.from_bytes(digest[:8], "little")


def epoch_key(seed: int, source: str, epoch: int) -> int:
    """Return the key of the permutation in which a mixture reads a source during one epoch."""
    return key_of(seed, source, epoch)


def _mix_all(values: NDArray[np.uint64]) -> NDArray[np.uint64]:
    """Apply ``_mix`` to an array. No mask is needed, because uint64 arithmetic wraps around."""
    values = values + np.uint64(0x9E3779B97F4A7C15)
    values = (values ^ values >> np.uint64(30)) * np.uint64(0xBF58476D1CE4E5B9)
    values = (values ^ values >> np.uint64(27)) * np.uint64(0x94D049BB133111EB)
    return values ^ values >> np.uint64(31)


def _mix(value: int) -> int:
    """The finalizer of SplitMix64 (Steele, Lea and Flood, 2014, figure 16)."""
    value = (value + 0x9E3779B97F4A7C15) & _MASK
    value = ((value ^ value >> 30) * 0xBF58476D1CE4E5B9) & _MASK
    value = ((value ^ value >> 27) * 0x94D049BB133111EB) & _MASK
    return value ^ value >> 31
