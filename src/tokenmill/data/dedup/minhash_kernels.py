"""The Numba kernels of MinHash, which turn a text into the hashes of its bands.

    hash_prose ──> hash_bands ──┬─> signature ──> ngram_hashes, lower_minima
    many texts     one text     └─> band_hashes

``minhash`` explains the method, and chooses the hash functions. They have 64 or 32 bits, and Numba compiles
``signature`` once for each width. The 32-bit functions are faster, because a vector holds twice as many of
them, and AVX2 has no multiplication of 64-bit numbers.

Signatures are stored and compared with those of later runs, so no change here may alter a hash value.
"""

from typing import Any

import numpy as np
from numpy.typing import NDArray

from tokenmill.base.jit import compiled, compiled_inline, compiled_inner, compiled_lean
from tokenmill.base.jit.arrays import copy_into
from tokenmill.data.dedup.compared import num_unspaced
from tokenmill.data.dedup.signatures import Rows
from tokenmill.data.words.hashes import Bytes, Hashes, Ints
from tokenmill.data.words.table import normals_of

NUMBER = np.uint64(0xB89E6875B980C644)
"""The hash of the word "0", to which every number is normalised unless numbers are distinguished."""
_NGRAMS_PER_PASS = 2048
"""Number of n-grams that are hashed at a time. So many hashes stay in the processor's fastest cache."""
Hashes32 = NDArray[np.uint32]


@compiled
def hash_bands(words: Hashes, n: int, functions: Rows, num_bands: int) -> Hashes:
    """Return the band hashes of a text that has at least n words.

    ``functions`` has a row of multipliers and, for 64-bit functions, a second row of offsets.
    """
    if len(functions) == 1:
        return band_hashes(signature(words, n, functions[0].astype(np.uint32), None), num_bands)
    return band_hashes(signature(words, n, functions[0], functions[1]), num_bands)


@compiled
def signature(
    words: Hashes, n: int, multipliers: Hashes | Hashes32, offsets: Hashes | None
) -> Hashes | Hashes32:
    """Return the smallest n-gram hash under each hash function. ``words`` has at least n word hashes.

    The minima have the type of the multipliers. 32-bit functions have no offsets.
    """
    minima = np.full(len(multipliers), np.iinfo(multipliers.dtype).max, multipliers.dtype)
    num_ngrams = len(words) - n + 1
    buffer = np.empty(min(num_ngrams, _NGRAMS_PER_PASS), np.uint64)
    _lower_by_words(minima, words, n, multipliers, offsets, buffer)
    return minima


@compiled
def sign_texts(
    words: Hashes,
    ends: NDArray[np.int64],
    n: int,
    multipliers: Hashes | Hashes32,
    offsets: Hashes | None,
    out: Rows,
) -> None:
    """Write the band hashes of each text into its row of ``out``. ``ends`` bounds each text's words.

    A text of fewer than n words is a single n-gram. The buffers are shared, which matters for short texts.
    """
    minima = np.empty(len(multipliers), multipliers.dtype)
    buffer = np.empty(_NGRAMS_PER_PASS, np.uint64)
    start = 0
    for index in range(len(ends)):
        minima[:] = np.iinfo(multipliers.dtype).max
        _lower_by_words(
            minima, words[start : ends[index]], min(n, ends[index] - start), multipliers, offsets, buffer
        )
        write_bands(minima, out[index])
        start = ends[index]


@compiled_inner
def _lower_by_words(
    minima: Hashes | Hashes32,
    words: Hashes,
    n: int,
    multipliers: Hashes | Hashes32,
    offsets: Hashes | None,
    buffer: Hashes,
) -> None:
    """Lower the minima by all n-grams of a text, as many at a time as fit into ``buffer``."""
    num_ngrams = len(words) - n + 1
    for first in range(0, num_ngrams, _NGRAMS_PER_PASS):
        ngrams = buffer[: min(_NGRAMS_PER_PASS, num_ngrams - first)]
        ngram_hashes(words, n, first, ngrams)
        lower_minima(minima, ngrams, multipliers, offsets)


@compiled_lean
def ngram_hashes(words: Hashes, n: int, first: int, values: Hashes) -> None:
    """Fill ``values`` with the hashes of consecutive word n-grams, starting at word ``first``.

    A hash starts as n, and takes in each word by an xor, a multiplication by a large odd constant and an
    xorshift. A last round spreads the bits evenly.
    """
    for index in range(len(values)):
        values[index] = n
    for offset in range(n):  # the inner loop goes over the n-grams, so that it is vectorised
        shifted = words[first + offset :]
        for index in range(len(values)):
            value = (values[index] ^ shifted[index]) * np.uint64(0x9FB21C651E98DF25)
            values[index] = value ^ (value >> np.uint64(32))
    for index in range(len(values)):
        value = values[index]
        value = (value ^ (value >> np.uint64(29))) * np.uint64(0xBF58476D1CE4E5B9)
        values[index] = value ^ (value >> np.uint64(32))


@compiled_lean
def lower_minima(
    minima: Hashes | Hashes32, values: Hashes, multipliers: Hashes | Hashes32, offsets: Hashes | None
) -> None:
    """Lower the minimum of each hash function to its smallest result for ``values``.

    The inner loop goes over the functions, so that it is vectorised however short the text is. It takes four
    values at a time, which share the loads and the store. A repeated last value changes no minimum.
    """
    last = len(values) - 1
    for start in range(0, len(values), 4):
        x0 = values[start]
        x1 = values[min(start + 1, last)]
        x2 = values[min(start + 2, last)]
        x3 = values[min(start + 3, last)]
        for function in range(len(minima)):
            a = multipliers[function]
            b = None if offsets is None else offsets[function]
            smallest = min(_hash(a, b, x0), _hash(a, b, x1), _hash(a, b, x2), _hash(a, b, x3))
            minima[function] = min(minima[function], smallest)


@compiled_inline
def _hash(multiplier: Any, offset: np.uint64 | None, value: np.uint64) -> Any:
    """Return the 64-bit hash ``a x + b``, or without an offset the 32-bit hash ``a low(x) + high(x)``."""
    if offset is None:
        # Without the cast of each step, Numba would compute in 64 bits.
        product = np.uint32(multiplier * np.uint32(value))
        return np.uint32(product + np.uint32(value >> np.uint64(32)))
    return multiplier * value + offset


@compiled
def band_hashes(minima: Hashes | Hashes32, num_bands: int) -> Hashes:
    """Return one 64-bit hash for each band of a signature, mixed as in ``ngram_hashes``."""
    hashes = np.empty(num_bands, np.uint64)
    write_bands(minima, hashes)
    return hashes


@compiled_inner
def write_bands(minima: Hashes | Hashes32, hashes: Hashes) -> None:
    """Write the result of ``band_hashes`` into ``hashes``."""
    rows_per_band = len(minima) // len(hashes)
    for band in range(len(hashes)):
        value = np.uint64(0x243F6A8885A308D3)
        for index in range(band * rows_per_band, (band + 1) * rows_per_band):
            value = (value ^ minima[index]) * np.uint64(0x9FB21C651E98DF25)
            value ^= value >> np.uint64(32)
        hashes[band] = value


@compiled_lean
def is_prose(words: Hashes) -> bool:
    """Return whether fewer than one word in ten is a number."""
    num_numbers = 0
    for word in words:
        if word == NUMBER:
            num_numbers += 1
    return num_numbers * 10 < len(words)


@compiled
def hash_prose(
    data: Bytes, ends: NDArray[np.int64], folding: Ints, blanks: Bytes, n: int, functions: Rows, out: Rows
) -> NDArray[np.bool_]:
    """Write the band hashes of those texts that are ordinary prose, and return a mask of these texts.

    Args:
        data: all texts in UTF-8, one after the other.
        ends: the offset in ``data`` at which each text ends.
        folding: a lookup table that normalises characters, for example to lower case.
        blanks: a lookup table of the bytes that can begin whitespace.
        n: the number of words in an n-gram.
        functions: the hash functions, as ``hash_bands`` takes them.
        out: gets the band hashes, [texts, bands].
    """
    is_hashed = np.zeros(len(ends), np.bool_)
    start = 0
    for index in range(len(ends)):
        text = data[start : ends[index]]
        start = ends[index]
        if num_unspaced(text):  # it has characters of a script without spaces, such as Chinese
            continue
        words, could_normalise = normals_of(text, folding, blanks)
        if could_normalise and len(words) >= n and is_prose(words):
            copy_into(out[index], hash_bands(words, n, functions, out.shape[1]))
            is_hashed[index] = True
    return is_hashed
