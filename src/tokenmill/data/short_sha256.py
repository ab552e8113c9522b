"""SHA-256 (FIPS 180-4) of many short texts at once, for the choice of held-out documents.

For an id, the calls of ``hashlib`` cost several times as much as the hashing. Here each text has one column
of the arrays, and the inner loops go over the columns, so that they are vectorised.
"""

import decimal

import numpy as np
from numpy.typing import NDArray

from tokenmill.base.jit import compiled_inline, compiled_lean
from tokenmill.data.packed_texts import Bytes, Offsets, PackedTexts

Words = NDArray[np.uint32]
MAX_MESSAGE_BYTES = 55
"""A longer message needs a second block for its padding."""
_NUM_ROUNDS = 64


def _list_root_fractions(degree: int, count: int) -> Words:
    """Return the first 32 bits of the fractions of the first primes' roots (sections 4.2.2 and 5.3.3)."""
    primes = [number for number in range(2, 312) if all(number % factor for factor in range(2, number))]
    context = decimal.Context(prec=30)
    roots = [context.power(prime, context.divide(1, degree)) for prime in primes[:count]]
    return np.array([int(context.multiply(root, 1 << 32)) % (1 << 32) for root in roots], np.uint32)


_INITIAL_STATE = _list_root_fractions(2, 8)
_ROUND_CONSTANTS = _list_root_fractions(3, _NUM_ROUNDS)


def hash_short_texts(prefix: bytes, texts: PackedTexts) -> NDArray[np.uint64] | None:
    """Return the first 8 bytes of the digest of the prefix and each text, as big-endian numbers.

    Returns None if the prefix and any text have more than ``MAX_MESSAGE_BYTES`` together.
    """
    if len(prefix) + texts.sizes.max(initial=0) > MAX_MESSAGE_BYTES:
        return None
    schedule = np.zeros((_NUM_ROUNDS, len(texts)), np.uint32)
    state = np.repeat(_INITIAL_STATE[:, None], len(texts), axis=1)
    _hash_blocks(np.frombuffer(prefix, np.uint8), texts.data, texts.starts, texts.ends, schedule, state)
    first_words = (state[:2] + _INITIAL_STATE[:2, None]).astype(np.uint64)
    hashes: NDArray[np.uint64] = (first_words[0] << np.uint64(32)) | first_words[1]
    return hashes


@compiled_lean
def _hash_blocks(
    prefix: Bytes, data: Bytes, starts: Offsets, ends: Offsets, schedule: Words, state: Words
) -> None:
    """Apply all rounds to ``state``, [8, texts]. ``schedule``, [64, texts], must be zero."""
    for column in range(len(ends)):
        size = _put_bytes(prefix, 0, schedule, column)
        size = _put_bytes(data[starts[column] : ends[column]], size, schedule, column)
        schedule[size >> 2, column] |= 0x80 << (24 - 8 * (size & 3))
        schedule[15, column] = 8 * size
    for index in range(16, _NUM_ROUNDS):
        _extend_schedule(schedule, index)
    for index in range(_NUM_ROUNDS):
        _apply_round(state, schedule[index], index)


@compiled_inline
def _put_bytes(text: Bytes, start: int, schedule: Words, column: int) -> int:
    """Write bytes into a column's big-endian words from an offset on, and return the offset after them."""
    for index in range(len(text)):
        offset = start + index
        schedule[offset >> 2, column] |= np.int64(text[index]) << (24 - 8 * (offset & 3))
    return start + len(text)


@compiled_lean
def _extend_schedule(schedule: Words, index: int) -> None:
    """Compute a word of the message schedule from earlier ones (section 6.2.2, step 1)."""
    words = schedule[index]
    back_2 = schedule[index - 2]
    back_7 = schedule[index - 7]
    back_15 = schedule[index - 15]
    back_16 = schedule[index - 16]
    for column in range(len(words)):
        x = back_15[column]
        y = back_2[column]
        sigma_0 = _rotate(x, 7) ^ _rotate(x, 18) ^ (x >> 3)
        sigma_1 = _rotate(y, 17) ^ _rotate(y, 19) ^ (y >> 10)
        words[column] = back_16[column] + sigma_0 + back_7[column] + sigma_1


@compiled_lean
def _apply_round(state: Words, words: Words, index: int) -> None:
    """Apply a round (section 6.2.2, step 3). In place of the variables a to h, their rows move by one."""
    a = state[(0 - index) % 8]
    b = state[(1 - index) % 8]
    c = state[(2 - index) % 8]
    d = state[(3 - index) % 8]
    e = state[(4 - index) % 8]
    f = state[(5 - index) % 8]
    g = state[(6 - index) % 8]
    h = state[(7 - index) % 8]
    constant = _ROUND_CONSTANTS[index]
    for column in range(len(words)):
        x = a[column]
        y = e[column]
        sum_0 = _rotate(x, 2) ^ _rotate(x, 13) ^ _rotate(x, 22)
        sum_1 = _rotate(y, 6) ^ _rotate(y, 11) ^ _rotate(y, 25)
        choice = g[column] ^ (y & (f[column] ^ g[column]))
        majority = (x & b[column]) | (c[column] & (x | b[column]))
        term = np.uint32(h[column] + sum_1 + choice + constant + words[column])
        d[column] += term
        h[column] = term + sum_0 + majority


@compiled_inline
def _rotate(word: np.uint32, bits: int) -> np.uint32:
    """Rotate a word to the right."""
    return np.uint32((word >> np.uint32(bits)) | (word << np.uint32(32 - bits)))
