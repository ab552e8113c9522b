"""Numba kernels that count the chunks, words and sentences of a text.

The properties of ``Words`` call them. A chunk is the text between two whitespace characters. The arguments
``slots``, ``rows`` and ``pool`` are a text's slots in the ``ChunkTable``, and that table's ``rows`` and
``words``.
"""

import numpy as np
import numpy.typing as npt

from tokenmill.base.jit import compiled, compiled_inner, compiled_lean
from tokenmill.data.words.characters import ALPHABETIC, PUNCTUATION, SENTENCE_END, SYMBOL
from tokenmill.data.words.hashes import Bytes, Hashes, Ints, blank_width, chunk_end
from tokenmill.data.words.table import span_of


@compiled_lean
def count_chunks(data: Bytes, kinds: Bytes) -> int:
    """Count the whitespace-separated chunks in UTF-8 text. ``kinds`` is the table ``BLANKS``."""
    count = 0
    pos = 0
    in_chunk = False
    while pos < len(data):
        width = kinds[data[pos]]
        if width and (width == 1 or blank_width(data, pos) > 0):
            pos += width
            in_chunk = False
            continue
        count += not in_chunk
        in_chunk = True
        pos += 1
    return count


@compiled_lean
def count_words(slots: Ints, rows: Hashes, pool: Ints, lengths: Ints, flags: Bytes) -> tuple[int, int, int]:
    """Return the number of non-symbol words, their total length, and the number of words with a letter."""
    non_symbols = characters = alphabetic = 0
    for slot in slots:
        start, end = span_of(rows[slot, 1])
        for pos in range(start, end):
            word = pool[pos]
            word_flags = flags[word]
            if not word_flags & SYMBOL:
                non_symbols += 1
                characters += lengths[word]
            alphabetic += word_flags & ALPHABETIC != 0
    return non_symbols, characters, alphabetic


@compiled_inner
def _index_of(value: np.uint64, wanted: Hashes) -> int:
    """Return the index of a hash in ``wanted``, or -1 if it is absent."""
    for index in range(len(wanted)):
        if wanted[index] == value:
            return index
    return -1


@compiled
def count_distinct(slots: Ints, rows: Hashes, pool: Ints, hashes: Hashes, wanted: Hashes, enough: int) -> int:
    """Count how many of the ``wanted`` word hashes occur in the chunks, stopping at ``enough``."""
    seen = np.zeros(len(wanted), np.bool_)
    count = 0
    for slot in slots:
        start, end = span_of(rows[slot, 1])
        for pos in range(start, end):
            index = _index_of(hashes[pool[pos]], wanted)
            if index >= 0 and not seen[index]:
                seen[index] = True
                count += 1
        if count >= enough:
            break
    return min(count, enough)


@compiled
def sentences_per_line(
    flags: npt.NDArray[np.uint8], line_words: npt.NDArray[np.int64]
) -> npt.NDArray[np.int64]:
    """Count the sentences in each line, by spaCy's rule.

    A sentence ends at a sentence-ending word. The next one starts at the next word that is not punctuation.

    Args:
        flags: the flags of all words. Shape [W].
        line_words: the number of words in each line, adding up to W. Shape [L].
    """
    counts = np.zeros(len(line_words), np.int64)
    pos = 0
    for line in range(len(line_words)):
        counts[line] = 1 if line_words[line] > 0 else 0
        ended = False
        for flag in flags[pos : pos + line_words[line]]:
            if flag & SENTENCE_END:
                ended = True
            elif ended and not flag & PUNCTUATION:
                counts[line] += 1
                ended = False
        pos += line_words[line]
    return counts


@compiled_lean
def count_sentences(data: Bytes, kinds: Bytes, chunk_words: Ints, flags: Bytes) -> int:
    """Count the sentences in a text that is treated as one line. The result is at least 1.

    Whitespace other than a single space counts like a word, and so can start a sentence. ``kinds`` is the
    table ``BLANKS``, and the other arguments are the arrays of ``Words``.
    """
    sentences = 1
    ended = False
    pos = 0
    word = 0
    for count in chunk_words:
        start = pos
        # Skip the whitespace before the chunk.
        while kinds[data[pos]] and (kinds[data[pos]] == 1 or blank_width(data, pos) > 0):
            pos += kinds[data[pos]]
        if ended and (pos - start > 1 or (pos > start and data[start] != 0x20)):
            sentences += 1
            ended = False
        for flag in flags[word : word + count]:
            if flag & SENTENCE_END:
                ended = True
            elif ended and not flag & PUNCTUATION:
                sentences += 1
                ended = False
        word += count
        pos = chunk_end(data, pos, kinds)[0]
    # Whitespace at the end of the text can start a sentence too.
    num_trailing_bytes = len(data) - pos
    return (
        sentences + 1
        if ended and (num_trailing_bytes > 1 or (num_trailing_bytes == 1 and data[pos] != 0x20))
        else sentences
    )
