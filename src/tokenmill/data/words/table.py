"""The hash table that caches the words of each chunk, and the kernels that look up a text in it.

A chunk is the text between two whitespace characters, and each ``Lexicon`` owns one such table. The key is a
64-bit hash of the chunk's bytes. With a quarter of a million entries, a new chunk collides with odds of one
in 70 trillion. New chunks are split by ``splitting``. The few that it cannot handle, such as those with code
points beyond NUM_CODE_POINTS, are returned to the caller, which analyses them in Python.

In this file, ``normals`` are the hashes of normalised words, ``codes`` are code points, and ``kinds`` is the
whitespace table ``hashes.BLANKS``. To *fold* a character is to look it up in ``Characters.folded``.

    text ──scan──> chunks (slots of the table) ──expand──> words (indices), hashes of normalised words
"""

from typing import Any, NamedTuple

import numpy as np
import numpy.typing as npt

from tokenmill.base.jit import compiled, compiled_inner, compiled_lean
from tokenmill.base.jit.arrays import copy_into
from tokenmill.data.words.characters import (
    ALPHABETIC,
    DIGIT,
    NOTHING,
    NUM_CODE_POINTS,
    NUMERAL,
    PUNCTUATION,
    SENTENCE_END,
    SEPARATOR,
    SYMBOL,
    UNSURE,
    Characters,
)
from tokenmill.data.words.hashes import (
    ONE,
    PRIME,
    SEED,
    Bytes,
    Hashes,
    Integer,
    Ints,
    blank_width,
    joinable_hash,
    mix_hash,
)
from tokenmill.data.words.rules import MAX_CHUNK_BYTES
from tokenmill.data.words.splitting import cut, join

ENGLISH = 0
"""Splitting mode: chunks are split by the English rules."""
WHOLE = 1
"""Splitting mode: each chunk is one word."""
UNICODE = 2
"""Splitting mode: chunks are split at Unicode word boundaries.

The kernels then handle only chunks of Latin, Greek and Cyrillic letters and digits, which are single words.
"""
_LAST_CYRILLIC = 0x52F
FULL = -1
"""The result of a kernel when the table has no room for another chunk."""
_SHIFT = np.uint64(16)
_COUNT = np.uint64(0xFFFF)
_MARKS = (0x2E, 0x2C, 0x60C, 0x66B, 0x2396, 0x2397, 0x2398)
"""The code points of decimal marks and thousands separators."""


class ChunkTable(NamedTuple):
    """A hash table of analysed chunks with S slots, at least half free, and their W distinct words."""

    rows: Hashes
    """For each slot: the chunk's hash (0 if free), its span of ``words``, and its span of ``normals``.

    A span is packed as ``start << 16 | count``. Shape [S, 4].
    """
    words: Ints
    """The word indices of all chunks, concatenated."""
    normals: Hashes
    """The hashes of the normalised words of all chunks, concatenated."""
    word_rows: Hashes
    """A hash table from a word's joinable hash (0 if free) to its index. Shape [S, 2]."""
    hashes: Hashes
    """The joinable hash of each distinct word. Shape [W]."""
    powers: Hashes
    """``HASH_BASE`` to the power of each word's length. Shape [W]."""
    lengths: Ints
    """The length of each word in characters. Shape [W]."""
    flags: Bytes
    """The flags of each word, such as SYMBOL. Shape [W]."""
    sizes: npt.NDArray[np.int64]
    """The numbers of entries in use: chunks, ``words``, ``normals`` and distinct words."""


class Scratch(NamedTuple):
    """Work buffers for one chunk."""

    codes: Ints
    """The chunk's code points."""
    ends: Ints
    """The end offset of each word."""
    suffixes: Ints
    """The end offsets of the suffixes that ``splitting.cut`` strips."""
    spans: Ints
    """The three work rows of ``splitting.join``."""
    flags: Bytes
    """The flags of each word."""
    normals: Hashes
    """The hash of each normalised word."""


def new_table(chunks: int) -> ChunkTable:
    """Return an empty table for up to ``chunks`` chunks, which must be a power of two."""
    num_slots = 2 * chunks
    pool_size = 2 * chunks + 2 * MAX_CHUNK_BYTES
    return ChunkTable(
        rows=np.zeros((num_slots, 4), np.uint64),
        words=np.zeros(pool_size, np.int32),
        normals=np.zeros(pool_size, np.uint64),
        word_rows=np.zeros((num_slots, 2), np.uint64),
        hashes=np.zeros(chunks, np.uint64),
        powers=np.zeros(chunks, np.uint64),
        lengths=np.zeros(chunks, np.int32),
        flags=np.zeros(chunks, np.uint8),
        sizes=np.zeros(4, np.int64),
    )


def new_scratch() -> Scratch:
    """Return work buffers that fit the largest possible chunk."""
    size = 2 * MAX_CHUNK_BYTES
    return Scratch(
        np.zeros(size, np.int32),
        np.zeros(size, np.int32),
        np.zeros(size, np.int32),
        np.zeros((3, size), np.int32),
        np.zeros(size, np.uint8),
        np.zeros(size, np.uint64),
    )


@compiled
def scan(
    data: Bytes, table: ChunkTable, characters: Characters, scratch: Scratch, mode: int
) -> tuple[Ints, npt.NDArray[np.int64]]:
    """Look up the chunks of UTF-8 text, splitting new ones according to ``mode`` and adding them.

    Returns:
        The slots of the chunks in text order, and a row (index in the slots, start offset, end offset) for
        each chunk that the caller must analyse and add. If the table is full, there is a single row of FULL.
    """
    slots = np.empty(len(data) // 5 + 16, np.int32)
    count = 0
    deferred = np.empty((16, 3), np.int64)
    num_deferred = 0
    pos: Integer = 0
    while True:
        # Look up chunks until one is new or `slots` is full. That chunk is [pos, end), and is empty at the
        # end of the text.
        pos, end, count, key = _known_chunks(data, pos, table.rows, characters.bytes, slots, count)
        if end == pos:
            return slots[:count], deferred[:num_deferred]
        if count + 1 >= len(slots):
            more_slots = np.empty(2 * len(slots), np.int32)
            copy_into(more_slots, slots)
            slots = more_slots
        slot = _analyse(data[pos:end], key, table, characters, scratch, mode)
        if slot == FULL:
            deferred[0, 0] = deferred[0, 1] = deferred[0, 2] = FULL
            return slots[:0], deferred[:1]
        # The kernels cannot split this chunk, so leave it to the caller.
        if slot < 0:
            if num_deferred == len(deferred):
                deferred = _double_rows(deferred)
            deferred[num_deferred, 0] = count
            deferred[num_deferred, 1] = pos
            deferred[num_deferred, 2] = end
            num_deferred += 1
        slots[count] = slot
        count += 1
        pos = end


@compiled
def _double_rows(rows: npt.NDArray[np.int64]) -> npt.NDArray[np.int64]:
    """Return a copy with twice as many rows. ``np.concatenate`` is avoided because it compiles slowly."""
    doubled = np.empty((2 * len(rows), rows.shape[1]), np.int64)
    for index in range(len(rows)):
        copy_into(doubled[index], rows[index])
    return doubled


@compiled_inner
def _known_chunks(
    data: Bytes, first: Integer, rows: Hashes, kinds: Bytes, slots: Ints, count: int
) -> tuple[Integer, Integer, int, np.uint64]:
    """Look up chunks and append their slots, until a chunk is new or ``slots`` is full.

    The helper functions are inlined by hand, because every byte of every text passes through this loop.

    Returns:
        That chunk's start and end offsets, the number of slots, and the chunk's hash.
    """
    pos = np.uint64(first)
    size = np.uint64(len(data))
    mask = np.uint64(len(rows) - 1)
    max_count = np.int64(len(slots) - 1)
    while pos < size:
        width = kinds[data[pos]]
        if width and (width == 1 or blank_width(data, np.int64(pos)) > 0):
            pos += np.uint64(width)
            continue
        # Find the end of the chunk, and hash its bytes.
        start = pos
        value = SEED
        last = min(size, start + np.uint64(MAX_CHUNK_BYTES))
        while pos < size:
            byte = data[pos]
            width = kinds[byte]
            if width and (width == 1 or blank_width(data, np.int64(pos)) > 0):
                break
            if pos >= last and byte & 0xC0 != 0x80:
                break
            value = (value ^ np.uint64(byte)) * PRIME
            pos += ONE
        # Find the chunk's slot by linear probing.
        key = mix_hash(value)
        slot = key & mask
        while rows[slot, 0] != key and rows[slot, 0] != 0:
            slot = (slot + ONE) & mask
        if rows[slot, 0] == 0 or count == max_count:
            return np.int64(start), np.int64(pos), count, key
        slots[count] = np.int32(slot)
        count += 1
    return np.int64(pos), np.int64(pos), count, ONE


@compiled
def expand(slots: Ints, rows: Hashes, column: int, pool: npt.NDArray[Any]) -> npt.NDArray[Any]:
    """Concatenate the spans of ``pool`` that ``rows[slots, column]`` point to."""
    total = np.int64(0)
    for slot in slots:
        total += np.int64(rows[slot, column] & _COUNT)
    values = np.empty(total, pool.dtype)
    pos = 0
    for slot in slots:
        span = rows[slot, column]
        start = np.int64(span >> _SHIFT)
        for offset in range(np.int64(span & _COUNT)):
            values[np.uint64(pos)] = pool[np.uint64(start + offset)]
            pos += 1
    return values


@compiled_inner
def span_of(packed: np.uint64) -> tuple[Integer, Integer]:
    """Unpack a span of ``ChunkTable.rows`` into start and end indices in its pool."""
    start = np.int64(packed >> _SHIFT)
    return start, start + np.int64(packed & _COUNT)


@compiled
def counts_of(slots: Ints, rows: Hashes, column: int) -> Ints:
    """Return the number of words (column 1) or normalised words (column 2) of each chunk."""
    counts = np.empty(len(slots), np.int32)
    for index in range(len(slots)):
        counts[index] = np.int32(rows[slots[index], column] & _COUNT)
    return counts


@compiled_lean
def insert(key: np.uint64, table: ChunkTable, scratch: Scratch, num_words: int, num_normals: int) -> Integer:
    """Add the analysed chunk in ``scratch`` to the table, and return its slot, or FULL."""
    rows = table.rows
    sizes = table.sizes
    mask = np.uint64(len(rows) - 1)
    slot = key & mask
    while rows[slot, 0] != key and rows[slot, 0] != 0:
        slot = (slot + ONE) & mask
    if rows[slot, 0] == key:
        return np.int64(slot)
    # Check that there is room for the chunk, its words, its normalised words and its new distinct words.
    if (
        sizes[0] >= len(rows) // 2
        or sizes[1] + num_words > len(table.words)
        or sizes[2] + num_normals > len(table.normals)
        or sizes[3] + num_words > len(table.hashes)
    ):
        return FULL
    # Append the words and the normalised words to their pools, and then fill in the chunk's row.
    start = 0
    for index in range(num_words):
        end = scratch.ends[index]
        value, power = joinable_hash(scratch.codes, start, end)
        word, is_new = _intern_word(value, table.word_rows, sizes)
        if is_new:
            table.hashes[word] = value
            table.powers[word] = power
            table.lengths[word] = end - start
            table.flags[word] = scratch.flags[index]
        table.words[sizes[1] + index] = word
        start = end
    for index in range(num_normals):
        table.normals[sizes[2] + index] = scratch.normals[index]
    rows[slot, 1] = np.uint64(sizes[1]) << _SHIFT | np.uint64(num_words)
    rows[slot, 2] = np.uint64(sizes[2]) << _SHIFT | np.uint64(num_normals)
    rows[slot, 0] = key
    sizes[0] += 1
    sizes[1] += num_words
    sizes[2] += num_normals
    return np.int64(slot)


@compiled_inner
def _intern_word(value: np.uint64, rows: Hashes, sizes: npt.NDArray[np.int64]) -> tuple[Integer, bool]:
    """Return the index of the word with a given hash, adding it if needed, and whether it is new."""
    key = value if value else ONE
    mask = np.uint64(len(rows) - 1)
    slot = mix_hash(value) & mask
    while rows[slot, 0] != key and rows[slot, 0] != 0:
        slot = (slot + ONE) & mask
    if rows[slot, 0] == key:
        return np.int64(rows[slot, 1]), False
    index = np.int64(sizes[3])
    rows[slot, 0] = key
    rows[slot, 1] = np.uint64(index)
    sizes[3] += 1
    return index, True


@compiled_lean
def _analyse(
    data: Bytes, key: np.uint64, table: ChunkTable, characters: Characters, scratch: Scratch, mode: int
) -> Integer:
    """Split a new chunk and add it to the table. Return its slot, FULL, or -2 to fall back to Python."""
    size = _decode(data, scratch.codes)
    if size < 0 or (mode == UNICODE and not _is_one_word(scratch.codes, size, characters.classes)):
        return -2
    num_words = 1
    scratch.ends[0] = size
    if mode == ENGLISH:
        num_words = cut(scratch.codes, size, characters, scratch.ends, scratch.suffixes)
        if num_words > 1:
            num_words = join(scratch.codes, scratch.ends, num_words, characters, scratch.spans)
        if num_words < 0:
            return -2
    num_normals = _normalise(scratch.codes, size, characters.folded, scratch.normals)
    if num_normals < 0:
        return -2
    start = 0
    for index in range(num_words):
        scratch.flags[index] = _flags(scratch.codes, start, scratch.ends[index], characters.classes)
        start = scratch.ends[index]
    return insert(key, table, scratch, num_words, num_normals)


@compiled_lean
def _decode(data: Bytes, codes: Ints) -> int:
    """Decode UTF-8 into ``codes``, and return their number, or -1 if one is beyond NUM_CODE_POINTS."""
    count = pos = 0
    while pos < len(data):
        byte = np.int32(data[pos])
        if byte < 0x80:
            codes[count] = byte
            pos += 1
        elif byte < 0xE0:
            codes[count] = (byte & 0x1F) << 6 | (data[pos + 1] & 0x3F)
            pos += 2
        elif byte < 0xF0:
            codes[count] = (byte & 0xF) << 12 | np.int32(data[pos + 1] & 0x3F) << 6 | (data[pos + 2] & 0x3F)
            pos += 3
        else:
            return -1
        if codes[count] >= NUM_CODE_POINTS:
            return -1
        count += 1
    return count


@compiled_inner
def _is_one_word(codes: Ints, size: int, classes: Ints) -> bool:
    """Return whether a chunk has only Latin, Greek and Cyrillic letters and ASCII digits."""
    for pos in range(size):
        if codes[pos] > _LAST_CYRILLIC or not classes[codes[pos]] & (ALPHABETIC | DIGIT):
            return False
    return True


@compiled_lean
def _flags(codes: Ints, start: int, end: int, classes: Ints) -> Integer:
    """Combine the flags of a word's characters.

    The word is ALPHABETIC if any character is, and SYMBOL or PUNCTUATION if all are. Only a word of one
    character can be a SENTENCE_END.
    """
    flags_of_all = np.int32(-1)
    flags_of_any = np.int32(0)
    for pos in range(start, end):
        flags_of_all &= classes[codes[pos]]
        flags_of_any |= classes[codes[pos]]
    sentence_end = flags_of_all & SENTENCE_END if end - start == 1 else 0
    return flags_of_any & ALPHABETIC | flags_of_all & (SYMBOL | PUNCTUATION) | sentence_end


@compiled_lean
def _normalise(codes: Ints, size: int, folded: Ints, normals: Hashes) -> int:
    """Write the hashes of a chunk's normalised words, and return their number, or -1 to fall back."""
    count = pos = 0
    value = SEED
    length = 0
    while pos < size:
        code = folded[codes[pos]]
        if code == UNSURE:
            return -1
        pos += 1
        if code == NUMERAL:
            pos = _number_end(codes, pos, size, folded)
            code = 0x30  # a whole number is normalised to "0"
        if code == SEPARATOR:
            if length:
                normals[count] = mix_hash(value)
                count += 1
            value = SEED
            length = 0
        elif code != NOTHING:
            value = (value ^ np.uint64(code)) * PRIME
            length += 1
    if length:
        normals[count] = mix_hash(value)
        count += 1
    return count


@compiled
def _fold_ascii(folded: Ints, kinds: Bytes) -> Ints:
    """Return the folding table indexed by byte: SEPARATOR for whitespace, and UNSURE beyond ASCII."""
    by_byte = np.full(256, UNSURE, np.int32)
    for letter in range(0x80):
        by_byte[letter] = SEPARATOR if kinds[letter] else folded[letter]
    return by_byte


@compiled_inner
def _hash_ascii(
    data: Bytes, plain: Ints, hashes: Hashes, value: np.uint64, in_word: bool
) -> tuple[np.uint64, np.uint64, np.uint64, bool]:
    """Hash the words at the start of ``data``, up to a byte that is not an ASCII letter or separator.

    The end of a word is handled by bit masks instead of a branch, which a processor would often mispredict.
    ``value`` and ``in_word`` carry an unfinished word from one call to the next.

    Returns:
        The numbers of bytes read and of finished words, and the new ``value`` and ``in_word``.
    """
    pos = np.uint64(0)
    count = np.uint64(0)
    was_letter = np.uint64(in_word)
    while pos < np.uint64(len(data)) and plain[data[pos]] >= SEPARATOR:
        fold = np.int64(plain[data[pos]])
        # All ones for SEPARATOR (-1), and zero for a letter, since a code point has 21 bits.
        at_separator = np.uint64(fold >> 21)
        hashes[count] = value
        count += was_letter & at_separator
        was_letter = ONE & ~at_separator
        value = (value ^ np.uint64(fold)) * (PRIME & ~at_separator) + (SEED & at_separator)
        pos += ONE
    return pos, count, value, bool(was_letter)


@compiled_inner
def _find_chunk_limit(data: Bytes, kinds: Bytes, start: np.uint64, end: np.uint64) -> np.uint64:
    """Return the maximum end of the chunk that follows the last blank in the ASCII range [start, end).

    Returns 0 if the range has no blank.
    """
    while end > start and not kinds[data[end - ONE]]:
        end -= ONE
    return end + np.uint64(MAX_CHUNK_BYTES) if end > start else np.uint64(0)


@compiled
def normals_of(data: Bytes, folded: Ints, kinds: Bytes) -> tuple[Hashes, bool]:
    """Hash the normalised words of UTF-8 text directly, without a chunk table.

    ``folded`` is ``Characters.folded``, and ``kinds`` is the table ``BLANKS``.

    Returns:
        The hashes, and whether they are valid. If not, the caller must fall back to the table.
    """
    hashes = np.empty(len(data) // 2 + len(data) // MAX_CHUNK_BYTES + 2, np.uint64)
    count = np.int64(0)
    pos = np.uint64(0)
    size = np.uint64(len(data))
    last = np.uint64(0)  # the offset at which the current chunk reaches MAX_CHUNK_BYTES
    value = SEED
    in_word = False
    ascii_folded = _fold_ascii(folded, kinds)
    while pos < size:
        # Take a run of ASCII letters and separators on the fast path, and then handle one other character.
        if data[pos] < 0x80:
            run = data[pos : min(last, size - ONE)]
            num_bytes, num_words, value, in_word = _hash_ascii(
                run, ascii_folded, hashes[count:], value, in_word
            )
            last = max(last, _find_chunk_limit(data, kinds, pos, pos + num_bytes))
            pos += num_bytes
            count += np.int64(num_words)
        byte = data[pos]
        # Fold the character, and find its width in bytes.
        fold = folded[byte & 0x7F]
        width = np.uint64(kinds[byte])
        if width > ONE and blank_width(data, np.int64(pos)) == 0:
            width = np.uint64(0)
        is_at_limit = pos >= last and byte & 0xC0 != 0x80
        if width or is_at_limit:
            last = pos + width + np.uint64(MAX_CHUNK_BYTES)
            fold = SEPARATOR
        elif byte >= 0x80:
            code, width = _decode_one(data, np.int64(pos))
            fold = folded[code] if code < NUM_CODE_POINTS else UNSURE
            fold = UNSURE if fold == NUMERAL else fold
        elif fold == NUMERAL:
            pos = _digits_end(data, pos, last, folded)
            fold = 0x30 if pos else UNSURE
        else:
            width = ONE
        pos += width
        # Add the character to the current word's hash, finish the word, or give up.
        if fold >= 0:
            value = (value ^ np.uint64(fold)) * PRIME
            in_word = True
        elif fold == SEPARATOR:
            hashes[count] = value
            count += in_word
            value = SEED
            in_word = False
        elif fold == UNSURE:
            return hashes[:0], False
    hashes[count] = value
    # The final mixing is applied to all words at once, outside the loop.
    mixed = np.empty(count + in_word, np.uint64)
    for index in range(len(mixed)):
        mixed[index] = mix_hash(hashes[index])
    return mixed, True


@compiled_inner
def _decode_one(data: Bytes, pos: Integer) -> tuple[Integer, np.uint64]:
    """Return the code point at an offset and its byte width. Four-byte characters give NUM_CODE_POINTS."""
    byte = np.int32(data[pos])
    if byte >= 0xF0:
        return np.int32(NUM_CODE_POINTS), np.uint64(4)
    code = np.int32(data[pos + 1] & 0x3F)
    if byte < 0xE0:
        return (byte & 0x1F) << 6 | code, np.uint64(2)
    return (byte & 0xF) << 12 | code << 6 | np.int32(data[pos + 2] & 0x3F), np.uint64(3)


@compiled_inner
def _digits_end(data: Bytes, pos: np.uint64, last: np.uint64, folded: Ints) -> np.uint64:
    """Return the end of an ASCII number like ``_number_end``, or 0 if it continues in another script."""
    last = min(last, np.uint64(len(data)))
    while pos < last and 0x30 <= data[pos] <= 0x39:
        pos += ONE
    after = pos + ONE
    if after < last and (data[pos] == 0x2E or data[pos] == 0x2C):
        while after < last and 0x30 <= data[after] <= 0x39:
            after += ONE
        pos = after if after > pos + ONE else pos
        after = max(after, pos + ONE)
    for near in (pos, after):  # marks and digits of other scripts are left to the table
        if near < last and data[near] >= 0xD8:
            code = _decode_one(data, np.int64(near))[0]
            if code >= NUM_CODE_POINTS or folded[code] == NUMERAL or code in _MARKS:
                return np.uint64(0)
    return pos


@compiled_inner
def _number_end(codes: Ints, pos: int, size: int, folded: Ints) -> int:
    """Return the end of a number, including one decimal mark or separator and the digits after it."""
    while pos < size and folded[codes[pos]] == NUMERAL:
        pos += 1
    if pos + 1 < size and codes[pos] in _MARKS:
        after = pos + 1
        while after < size and folded[codes[after]] == NUMERAL:
            after += 1
        pos = after if after > pos + 1 else pos
    return pos
