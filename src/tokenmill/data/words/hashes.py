"""Kernels that find the boundaries of whitespace-separated chunks, and hash chunks and words.

Word splitting, deduplication and the fastText classifier build on these kernels. All hashes have 64 bits.
Word hashes are *joinable*, so the hash of two adjacent words follows from theirs:
``hash(ab) = hash(a) * HASH_BASE ** len(b) + hash(b)``.

Chunks are hashed with FNV-1a (Fowler, Noll and Vo, IETF draft-eastlake-fnv). The final mixing is from Steele
et al. 2014, "Fast splittable pseudorandom number generators", OOPSLA.
"""

from typing import Any

import numpy as np
import numpy.typing as npt

from tokenmill.base.jit import compiled_inner, compiled_lean
from tokenmill.data.words.rules import MAX_CHUNK_BYTES

Hashes = npt.NDArray[np.uint64]
Ints = npt.NDArray[np.int32]
Bytes = npt.NDArray[np.uint8]
Integer = int | np.integer[Any]
"""A Python or NumPy integer. Numba does not distinguish the two."""

HASH_BASE = 0x9E3779B97F4A7C15
SEED = np.uint64(0xCBF29CE484222325)
PRIME = np.uint64(0x100000001B3)
ONE = np.uint64(1)
_BASE = np.uint64(HASH_BASE)
_MIX_1 = np.uint64(0xBF58476D1CE4E5B9)
_MIX_2 = np.uint64(0x94D049BB133111EB)
_S29 = np.uint64(29)
_S32 = np.uint64(32)
_S27 = np.uint64(27)


BLANKS = np.zeros(256, np.uint8)
"""For each byte, the width of the whitespace character that may start with it, or 0.

Kernels receive this table as their argument ``kinds``.
"""
BLANKS[[*range(0x09, 0x0E), *range(0x1C, 0x21)]] = 1
BLANKS[0xC2] = 2
BLANKS[[0xE1, 0xE2, 0xE3]] = 3


def codes_of(text: str) -> Ints:
    """Return a text's code points as an array."""
    return np.frombuffer(text.encode("utf-32-le", "surrogatepass"), np.int32)


@compiled_inner
def blank_width(data: Bytes, place: Integer) -> int:
    """Return the byte width of the whitespace character (as in ``str.isspace``) at an offset, or 0."""
    byte = data[place]
    if byte <= 0x20:
        return 1 if byte == 0x20 or 0x09 <= byte <= 0x0D or 0x1C <= byte <= 0x1F else 0
    if byte == 0xC2 and place + 1 < len(data):
        return 2 if data[place + 1] in (0x85, 0xA0) else 0
    if byte < 0xE1 or byte > 0xE3 or place + 2 >= len(data):
        return 0
    code = np.int32(byte & 0xF) << 12 | np.int32(data[place + 1] & 0x3F) << 6 | (data[place + 2] & 0x3F)
    is_other_space = code in (0x1680, 0x2028, 0x2029, 0x202F, 0x205F, 0x3000)
    return 3 if 0x2000 <= code <= 0x200A or is_other_space else 0


@compiled_inner
def mix_hash(value: np.uint64) -> np.uint64:
    """Mix a value so that every bit of the result depends on all its bits. The result is never 0."""
    value = (value ^ (value >> _S32)) * _MIX_1
    value = (value ^ (value >> _S29)) * _MIX_2
    value = value ^ (value >> _S27)
    return value if value else ONE


@compiled_lean
def chunk_end(data: Bytes, place: int, kinds: Bytes) -> tuple[int, np.uint64]:
    """Return the end offset and the hash of the UTF-8 chunk that starts at ``place``.

    ``kinds`` is the table ``BLANKS``.
    """
    value = SEED
    last = min(len(data), place + MAX_CHUNK_BYTES)
    while place < last:
        byte = data[place]
        if kinds[byte] and (kinds[byte] == 1 or blank_width(data, place) > 0):
            return place, mix_hash(value)
        value = (value ^ np.uint64(byte)) * PRIME
        place += 1
    # The chunk has reached the maximum length. Complete its last character.
    while place < len(data) and data[place] & 0xC0 == 0x80:
        value = (value ^ np.uint64(data[place])) * PRIME
        place += 1
    return place, mix_hash(value)


@compiled_lean
def hash_codes(codes: Ints) -> np.uint64:
    """Return the hash of a text's code points, which is never 0."""
    return hash_span(codes, 0, len(codes))


@compiled_inner
def hash_span(codes: Ints, start: int, end: int) -> np.uint64:
    """Return the hash of the code points [start, end), which is never 0."""
    value = SEED
    for pos in range(start, end):
        value = (value ^ np.uint64(codes[pos])) * PRIME
    return mix_hash(value)


@compiled_lean
def joinable_hash(codes: Ints, start: int, end: int) -> tuple[np.uint64, np.uint64]:
    """Return the joinable hash of the code points [start, end), and ``HASH_BASE ** (end - start)``."""
    value = np.uint64(0)
    power = ONE
    for pos in range(start, end):
        value = value * _BASE + mix_hash(np.uint64(codes[pos]) + _BASE)
        power *= _BASE
    return value, power


@compiled_inner
def find_slot(codes: Ints, start: int, end: int, keys: Hashes) -> Integer:
    """Return the slot of the text [start, end) in an open-addressing set of hashes, or -1 if absent."""
    key = hash_span(codes, start, end)
    mask = np.uint64(len(keys) - 1)
    slot = key & mask
    while keys[slot] != key and keys[slot] != 0:
        slot = (slot + ONE) & mask
    return np.int64(slot) if keys[slot] == key else -1
