"""Compiled kernels of the Bloom filter: hash a text's items, and find, test and set their bits.

The module also encodes the sorted bit positions of sparse filters as variable-length gaps.
"""

import numpy as np
import numpy.typing as npt

from tokenmill.base.jit import compiled, compiled_inline
from tokenmill.data.dedup.compared import MIN_UNSPACED_SHARE, num_unspaced
from tokenmill.data.words.chunks import Offsets, ngram_hashes
from tokenmill.data.words.hashes import ONE, Bytes, Hashes, Ints
from tokenmill.data.words.rules import MAX_CHUNK_BYTES
from tokenmill.data.words.table import normals_of

Bits = npt.NDArray[np.uint64]
Positions = npt.NDArray[np.uint64]
Flags = npt.NDArray[np.bool_]


@compiled_inline
def _remainder(number: np.uint64, size: np.uint64) -> np.uint64:
    """Return ``number % size``, using a floating-point quotient that is faster than a division."""
    quotient = np.int64(np.int64(number >> ONE) * (2.0 / np.int64(size)))
    rest = np.int64(number - np.uint64(quotient) * size)
    while rest < 0:
        rest += np.int64(size)
    while rest >= np.int64(size):
        rest -= np.int64(size)
    return np.uint64(rest)


@compiled_inline
def _first_position(item: np.uint64, size: np.uint64) -> tuple[np.uint64, np.uint64]:
    """Return the position of an item's first bit, and the step to its second."""
    return _remainder(item, size), _remainder((item >> np.uint64(32)) * np.uint64(0x9E3779B97F4A7C15), size)


@compiled_inline
def _add_modulo(left: np.uint64, right: np.uint64, size: np.uint64) -> np.uint64:
    """Return ``(left + right) % size`` for two numbers below ``size``.

    This avoids a division, which would take most of the filter's time.
    """
    return min(left + right, left + right - size)  # a difference below 0 wraps around


@compiled
def find_positions(items: Hashes, size: np.uint64, num_hashes: int) -> Positions:
    """Return the [items, num_hashes] bit positions of the items in a filter of ``size`` bits.

    The positions come from enhanced double hashing (Dillinger and Manolios 2004).
    """
    positions = np.empty((len(items), num_hashes), np.uint64)
    for index in range(len(items)):
        position, step = _first_position(items[index], size)
        for number in range(num_hashes):
            positions[index, number] = position
            position = _add_modulo(position, step, size)
            step = _add_modulo(step, np.uint64(number + 1), size)
    return positions


@compiled
def look_up(bits: Bits, positions: Positions) -> Flags:
    """Return, for each item, whether all its bits are set.

    The loop has no early exit, so that the memory reads can overlap.
    """
    seen = np.empty(len(positions), np.bool_)
    for index in range(len(positions)):
        all_set = ONE
        for number in range(positions.shape[1]):
            position = positions[index, number]
            all_set &= bits[position >> np.uint64(6)] >> (position & np.uint64(63))
        seen[index] = all_set == ONE
    return seen


@compiled
def insert(bits: Bits, positions: Positions) -> Flags:
    """Set the bits of each item in turn, and return whether they were all set before."""
    seen = np.empty(len(positions), np.bool_)
    for index in range(len(positions)):
        all_set = ONE
        for number in range(positions.shape[1]):
            position = positions[index, number]
            word = position >> np.uint64(6)
            shift = position & np.uint64(63)
            all_set &= bits[word] >> shift
            bits[word] |= ONE << shift
        seen[index] = all_set == ONE
    return seen


@compiled
def insert_lines(bits: Bits, positions: Positions, counts: Offsets) -> tuple[Offsets, int]:
    """Add items to the filter line by line. ``counts`` has the number of items in each line.

    Returns:
        For each line, the number of its items that were seen before that line, and the total of new items.
    """
    num_seen = np.zeros(len(counts), np.int64)
    start = 0
    num_new = 0
    for line in range(len(counts)):
        if counts[line]:
            line_positions = positions[start : start + counts[line]]
            for is_seen in look_up(bits, line_positions):
                num_seen[line] += is_seen
            for is_seen in insert(bits, line_positions):
                num_new += not is_seen
            start += counts[line]
    return num_seen, num_new


@compiled_inline
def _append_gap(data: Bytes, size: int, gap: np.uint64) -> int:
    """Write a gap as LEB128 at offset ``size``, and return the new size."""
    while gap >= np.uint64(128):
        data[size] = (gap & np.uint64(127)) | np.uint64(128)
        gap >>= np.uint64(7)
        size += 1
    data[size] = gap
    return size + 1


@compiled
def encode_gaps(positions: Positions, cell_bits: np.uint64, num_cells: int) -> tuple[Bytes, Positions]:
    """Encode the gaps between sorted positions as LEB128, skipping repeated positions.

    The filter is divided into ``num_cells`` ranges of ``cell_bits`` bits. The second result has the borders
    of these ranges, as a [num_cells + 1, 2] array. Each border has the byte offset of the next gap, and the
    position before that gap.
    """
    data = np.empty(10 * len(positions), np.uint8)
    borders = np.empty((num_cells + 1, 2), np.uint64)
    size = 0
    index = 0
    previous_position = np.uint64(0)
    for cell in range(num_cells + 1):
        while index < len(positions) and positions[index] < np.uint64(cell) * cell_bits:
            gap = positions[index] - previous_position
            if gap or index == 0:
                size = _append_gap(data, size, gap)
            previous_position = positions[index]
            index += 1
        borders[cell, 0] = size
        borders[cell, 1] = previous_position
    return data[:size], borders


@compiled
def decode_gaps(data: Bytes, position: np.uint64) -> Positions:
    """Decode LEB128 gaps into positions, starting from ``position``."""
    positions = np.empty(len(data), np.uint64)
    count = np.uint64(0)
    shift = np.uint64(0)
    for byte in data:  # no branch, since the lengths of the gaps are unpredictable
        position += np.uint64(byte & 127) << shift
        positions[count] = position
        has_more = np.uint64(byte >> 7)
        count += ONE - has_more
        shift = (shift + np.uint64(7)) * has_more
    return positions[: np.int64(count)]


@compiled
def index_positions(listed: Positions, shift: np.uint64, num_buckets: int) -> npt.NDArray[np.uint32]:
    """Return, for each bucket ``position >> shift``, its start index in the sorted ``listed``."""
    starts = np.zeros(num_buckets + 1, np.uint32)
    for position in listed:
        starts[(position >> shift) + ONE] += 1
    for bucket in range(num_buckets):
        starts[bucket + 1] += starts[bucket]
    return starts


@compiled
def find_ranks(
    positions: Positions, listed: Positions, starts: npt.NDArray[np.uint32], shift: np.uint64
) -> bool:
    """Replace each position with its index in the sorted ``listed``, or return False if one is absent.

    ``starts`` and ``shift`` are the bucket index from ``index_positions``.
    """
    if not len(listed):
        return not len(positions)
    last = np.uint64(len(listed) - 1)
    ranks = np.empty(len(positions), np.uint64)
    # The first two loops have no branch, so their waits for memory overlap.
    for index in range(len(positions)):
        ranks[index] = min(last, np.uint64(starts[positions[index] >> shift]))
    for index in range(len(positions)):
        ranks[index] = min(last, ranks[index] + np.uint64(listed[ranks[index]] < positions[index]))
    for index in range(len(positions)):
        rank = ranks[index]
        while rank < last and listed[rank] < positions[index]:
            rank += ONE
        if listed[rank] != positions[index]:
            return False
        positions[index] = rank
    return True


@compiled
def line_ngrams(data: Bytes, folded: Ints, kinds: Bytes, ngram_words: int) -> tuple[Hashes, Offsets]:
    """Return the hashes of the n-grams within the lines of UTF-8 text, and their number in each line.

    The number is -1 for a line whose words only ``compared_words`` can find. ``folded`` and ``kinds`` are as
    for ``normals_of``.
    """
    num_lines = 1
    for byte in data:
        num_lines += byte == 10
    items = np.empty(len(data) // 2 + 1, np.uint64)
    counts = np.zeros(num_lines, np.int64)
    start = 0
    size = 0
    for line in range(num_lines):
        # Find the line's end, and bound its number of words in order to skip short lines cheaply.
        end = start
        max_words = 1
        while end < len(data) and data[np.uint64(end)] != 10:
            # Any byte other than an ASCII letter may end a word.
            max_words += bool(np.uint8((data[np.uint64(end)] | 0x20) - 97) >= 26)
            end += 1
        text = data[start:end]
        start = end + 1
        if min(len(text), max_words + len(text) // MAX_CHUNK_BYTES) < ngram_words:
            continue
        words, is_complete = normals_of(text, folded, kinds)
        is_unspaced = num_unspaced(text) * MIN_UNSPACED_SHARE > len(text)
        if not is_complete or is_unspaced or (ngram_words == 1 and not len(words)):
            counts[line] = -1
            continue
        for item in ngram_hashes(words, ngram_words):
            items[size] = item
            size += 1
            counts[line] += 1
    return items[:size], counts


@compiled
def line_hashes(letters: npt.NDArray[np.uint32]) -> Hashes:
    """Return the hash of each stripped line of a text given as code points, or 0 for a blank line."""
    hashes = np.zeros(1 + np.sum(letters == 10), np.uint64)
    line = 0
    value = np.uint64(0)
    stripped_hash = np.uint64(0)  # the hash up to the line's last character that is not a space
    for code in letters:
        if code == 10:
            hashes[line] = stripped_hash
            line = line + 1
            value = np.uint64(0)
            stripped_hash = np.uint64(0)
        # Leading white space is skipped. 160 is the no-break space.
        elif value or (code > 32 and code != 160):
            value = (value ^ np.uint64(code)) * np.uint64(0x9FB21C651E98DF25) + np.uint64(1)
            value ^= value >> np.uint64(29)
            if code > 32 and code != 160:
                stripped_hash = value
    hashes[line] = stripped_hash
    return hashes
