"""Kernels that locate the chunks of a text, and hash its word n-grams.

A chunk is the text between two whitespace characters. Decontamination and the Bloom filters use these kernels
to find n-grams, and to map them back to positions in the text.
"""

import numpy as np
import numpy.typing as npt

from tokenmill.base.jit import compiled
from tokenmill.data.words.hashes import Hashes

Offsets = npt.NDArray[np.int64]


def letters_of(text: str) -> npt.NDArray[np.uint32]:
    """Return a text's code points as an array of unsigned integers."""
    return np.frombuffer(text.encode("utf-32-le", "surrogatepass"), np.uint32)


@compiled
def chunk_layout(
    letters: npt.NDArray[np.uint32], lengths: npt.NDArray[np.int32], chunk_words: npt.NDArray[np.int32]
) -> tuple[Offsets, npt.NDArray[np.bool_]]:
    """Return the character span of each chunk, and whether it follows anything but a single space.

    In scripts without spaces, a chunk may directly follow another, which does not count as such a break.

    Args:
        letters: the text's code points.
        lengths: the number of characters in each word. Shape [W].
        chunk_words: the number of words in each chunk, adding up to W. Shape [C].

    Returns:
        The start and end offset of each chunk, with shape [C, 2], and the flags, with shape [C].
    """
    spans = np.empty((len(chunk_words), 2), np.int64)
    is_broken = np.zeros(len(chunk_words), np.bool_)
    pos = 0
    word = 0
    for chunk in range(len(chunk_words)):
        end = pos
        # Skip the whitespace before the chunk, as `str.isspace` defines it.
        while pos < len(letters):
            code = letters[pos]
            is_space = code == 32 or 9 <= code <= 13 or 28 <= code <= 31 or code in (133, 160)
            if code > 5759:
                is_space = code == 5760 or (8192 <= code <= 8202) or code in (8232, 8233, 8239, 8287, 12288)
            if not is_space:
                break
            pos += 1
        is_broken[chunk] = pos - end > 1 or (pos > end and letters[end] != 32)
        spans[chunk, 0] = pos
        for _ in range(chunk_words[chunk]):
            pos += lengths[word]
            word += 1
        spans[chunk, 1] = pos = min(pos, len(letters))
    return spans, is_broken


@compiled
def ngram_hashes(words: Hashes, ngram_words: int) -> Hashes:
    """Return a hash of each n-gram of word hashes, using a rolling polynomial hash with final mixing.

    N words give N - n + 1 hashes, or none if N < n.
    """
    base = np.uint64(0x9FB21C651E98DF25)
    power = np.uint64(1)
    for _ in range(ngram_words):
        power *= base
    hashes = np.empty(max(len(words) - ngram_words + 1, 0), np.uint64)
    value = np.uint64(0)
    for pos in range(len(words)):
        value = value * base + words[pos]
        if pos >= ngram_words:
            value -= power * words[pos - ngram_words]
        if pos >= ngram_words - 1:
            mixed = (value ^ (value >> np.uint64(31))) * np.uint64(0xBF58476D1CE4E5B9)
            mixed = (mixed ^ (mixed >> np.uint64(27))) * np.uint64(0x94D049BB133111EB)
            hashes[pos - ngram_words + 1] = mixed ^ (mixed >> np.uint64(31))
    return hashes
