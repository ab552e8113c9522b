"""BLAKE2b (RFC 7693) of many texts at once, with the digests of ``hashlib``.

For a short text, a call of ``hashlib`` costs several times as much as the hashing. The kernel here also gives
each text a *lane*: one column of the state. Its loops go over the lanes, so that they are vectorised.
"""

import hashlib

import numpy as np
import numpy.typing as npt

from tokenmill.base.jit import compiled, compiled_inline, compiled_lean
from tokenmill.data.packed_texts import Bytes, Offsets, PackedTexts

Words = npt.NDArray[np.uint64]

_LANES = 32
_BLOCK_BYTES = 128
_NUM_ROUNDS = 12
_MAX_TEXT_BYTES = 1 << 14
"""A longer text goes to ``hashlib``, since a batch has too few such texts to fill the lanes."""
_IV = np.array(
    [
        *(0x6A09E667F3BCC908, 0xBB67AE8584CAA73B, 0x3C6EF372FE94F82B, 0xA54FF53A5F1D36F1),
        *(0x510E527FADE682D1, 0x9B05688C2B3E6C1F, 0x1F83D9ABFB41BD6B, 0x5BE0CD19137E2179),
    ],
    np.uint64,
)
_SIGMA_DIGITS = (
    *("0123456789abcdef", "ea489fd61c02b753", "b8c052fdae367194", "7931dcbe265a40f8", "905724afe1bc683d"),
    *("2c6a0b834d75fe19", "c51fed4a0763928b", "db7ec13950f4862a", "6fe9b308c2d714a5", "a2847615fb9e3cd0"),
)
_SIGMA = np.array([[int(digit, 16) for digit in order] for order in _SIGMA_DIGITS], np.int64)
"""The order in which each round takes the 16 words of a block."""


def hash_texts(texts: PackedTexts, num_words: int) -> Words:
    """Return the digest of each text as ``num_words`` little-endian words, with shape [texts, words]."""
    data = texts.data
    starts = texts.starts
    ends = texts.ends
    lengths = texts.sizes
    digests = np.empty((len(ends), num_words), np.uint64)
    is_single = lengths > _MAX_TEXT_BYTES
    for index in np.flatnonzero(is_single).tolist():
        digest = hashlib.blake2b(data[starts[index] : ends[index]].data, digest_size=8 * num_words).digest()
        digests[index] = np.frombuffer(digest, "<u8")
    indices = np.flatnonzero(~is_single)
    if len(indices):
        # With the longest texts first, the lanes that have another block are always the first ones.
        extra_blocks = (np.maximum(lengths[indices] - 1, 0) // _BLOCK_BYTES).astype(np.int16)
        order = indices[np.argsort(-extra_blocks, kind="stable")]
        _hash_in_lanes(data, starts, lengths, order, digests)
    return digests


@compiled
def _hash_in_lanes(data: Bytes, starts: Offsets, lengths: Offsets, order: Offsets, digests: Words) -> None:
    """Write the digests of the texts in ``order``, which is sorted by descending number of blocks."""
    # In these arrays, word w of a lane is at the index ``w * _LANES + lane``.
    chain = np.zeros(8 * _LANES, np.uint64)
    state = np.zeros(16 * _LANES, np.uint64)
    message = np.zeros(16 * _LANES, np.uint64)
    block = np.zeros(16, np.uint64)
    _hash_groups(
        data, (starts, lengths), order, (block.view(np.uint8), block), (chain, state, message), digests
    )


@compiled_lean
def _hash_groups(
    data: Bytes,
    spans: tuple[Offsets, Offsets],
    order: Offsets,
    block: tuple[Bytes, Words],
    lanes: tuple[Words, Words, Words],
    digests: Words,
) -> None:
    """Hash ``_LANES`` texts at a time. ``block`` is one buffer, viewed as bytes and as words."""
    starts, lengths = spans
    chain, state, message = lanes
    for first in range(0, len(order), _LANES):
        group = order[first : first + _LANES]
        for index in range(8 * _LANES):
            chain[index] = _IV[index // _LANES]
        for lane in range(_LANES):  # the parameters: sequential mode, no key, and the size of the digest
            chain[lane] ^= np.uint64(0x01010000 + 8 * digests.shape[1])
        num_lanes = len(group)
        offset = 0
        while num_lanes:
            _start_block(chain, state)
            for lane in range(num_lanes):
                start = starts[group[lane]]
                length = lengths[group[lane]]
                end = min(length, offset + _BLOCK_BYTES)
                _load_block(data[start + offset : start + end], block, message[lane:])
                state[12 * _LANES + lane] ^= np.uint64(end)
                state[14 * _LANES + lane] ^= ~np.uint64(0) if end == length else np.uint64(0)
            _compress(chain, state, message, num_lanes)
            offset += _BLOCK_BYTES
            while num_lanes and lengths[group[num_lanes - 1]] <= offset:
                num_lanes -= 1
                _store_digest(chain[num_lanes:], digests[group[num_lanes]])


@compiled_inline
def _start_block(chain: Words, state: Words) -> None:
    """Fill the state with the chained value and the initialisation vector."""
    for word in range(8):
        for lane in range(_LANES):
            state[word * _LANES + lane] = chain[word * _LANES + lane]
            state[(8 + word) * _LANES + lane] = _IV[word]


@compiled_inline
def _load_block(part: Bytes, block: tuple[Bytes, Words], message: Words) -> None:
    """Pad a part of a text with zeros, and write its words into the first lane of ``message``."""
    block_bytes, block_words = block
    for word in range(16):
        block_words[word] = 0
    for index in range(len(part)):
        block_bytes[index] = part[index]
    for word in range(16):
        message[word * _LANES] = block_words[word]


@compiled_inline
def _store_digest(chain: Words, digest: Words) -> None:
    """Copy the digest from the first lane of ``chain``."""
    for word in range(len(digest)):
        digest[word] = chain[word * _LANES]


@compiled_lean
def _compress(chain: Words, state: Words, message: Words, num_lanes: int) -> None:
    """Apply the compression function F to the first lanes. Further lanes get meaningless values."""
    num_lanes = min((num_lanes + 7) // 8 * 8, _LANES)  # whole vectors are faster than a scalar remainder
    for round_index in range(_NUM_ROUNDS):
        sigma = _SIGMA[round_index % len(_SIGMA)]
        # Mix the four columns of the 4 x 4 state, and then its four diagonals.
        _mix(state, (0, 4, 8, 12), message, sigma[0], sigma[1], num_lanes)
        _mix(state, (1, 5, 9, 13), message, sigma[2], sigma[3], num_lanes)
        _mix(state, (2, 6, 10, 14), message, sigma[4], sigma[5], num_lanes)
        _mix(state, (3, 7, 11, 15), message, sigma[6], sigma[7], num_lanes)
        _mix(state, (0, 5, 10, 15), message, sigma[8], sigma[9], num_lanes)
        _mix(state, (1, 6, 11, 12), message, sigma[10], sigma[11], num_lanes)
        _mix(state, (2, 7, 8, 13), message, sigma[12], sigma[13], num_lanes)
        _mix(state, (3, 4, 9, 14), message, sigma[14], sigma[15], num_lanes)
    for index in range(8 * _LANES):
        chain[index] ^= state[index] ^ state[8 * _LANES + index]


@compiled_inline
def _mix(
    state: Words, words: tuple[int, int, int, int], message: Words, x: int, y: int, num_lanes: int
) -> None:
    """Apply the function G to four words of the state, with the words x and y of the message."""
    for lane in range(num_lanes):
        a = state[_locate(words[0], lane)]
        b = state[_locate(words[1], lane)]
        c = state[_locate(words[2], lane)]
        d = state[_locate(words[3], lane)]
        a += b + message[_locate(x, lane)]
        d = _rotate(d ^ a, 32)
        c += d
        b = _rotate(b ^ c, 24)
        a += b + message[_locate(y, lane)]
        d = _rotate(d ^ a, 16)
        c += d
        state[_locate(words[0], lane)] = a
        state[_locate(words[1], lane)] = _rotate(b ^ c, 63)
        state[_locate(words[2], lane)] = c
        state[_locate(words[3], lane)] = d


@compiled_inline
def _locate(word: int, lane: int) -> np.uint64:
    """Return the index of a lane's word. Numba's test for a negative index would prevent vectorisation."""
    return np.uint64(word * _LANES + lane)


@compiled_inline
def _rotate(value: np.uint64, bits: int) -> np.uint64:
    """Rotate a word to the right."""
    return (value >> np.uint64(bits)) | (value << np.uint64(64 - bits))
