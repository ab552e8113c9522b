"""Count the words of texts, split exactly as the pre-tokenizer in ``tokens.tokenizer`` splits them.

``bpe`` learns its merges from these counts. The ``tokenizers`` library spends nearly all of its training time
on this step, because it tracks the offset of every character. The Numba kernel here follows the alternatives
of the pre-tokenizer's regular expression in order. It asks ``tokenizers`` which characters are letters,
numbers or whitespace, so that both use the same Unicode version.
"""

import sys
from typing import NamedTuple

import numpy as np
import numpy.typing as npt

from tokenmill.base.jit import compiled_inline, compiled_inner, compiled_lean
from tokenmill.data.words.hashes import PRIME, SEED, Bytes, mix_hash
from tokenmill.tokens.tokenizer import MAX_TRAINED_WORD, tokenizers_package

Codes = npt.NDArray[np.uint32]
Longs = npt.NDArray[np.int64]

_UNKNOWN, _OTHER, _LETTER, _NUMBER, _SPACE, _NEWLINE = range(6)
_PATTERNS = {_LETTER: r"\p{L}", _NUMBER: r"\p{N}", _SPACE: r"\s", _NEWLINE: r"[\r\n]"}
"""The pattern of each character class. A later pattern overrides an earlier one."""
_MAX_DIGITS = {"single": 1, "triples": 3, "whole": sys.maxsize}
_LONG_S = 0x17F
"""The long s, the only non-ASCII character that a contraction matches, because its upper case is S."""
_KEY, _START, _LENGTH, _COUNT = range(4)
"""Columns of ``WordTable.rows``."""
_FIRST_SLOTS = 1 << 12


class WordTable(NamedTuple):
    """An open-addressing hash table of distinct words, which is kept at least half empty."""

    rows: Longs
    """The hash, start in ``codes``, length and count for each slot. A free slot has count 0. Shape [S, 4]."""
    codes: Codes
    """The code points of all words, concatenated."""
    used: Longs
    """Two counters: the number of words, and the number of code points in use."""


class WordCounter:
    """Counts the words of texts. ``digits`` says how numbers are split, as in ``TrainOptions``."""

    def __init__(self, digits: str) -> None:
        self._max_digits = _MAX_DIGITS[digits]
        self._classes = np.zeros(sys.maxunicode + 1, np.uint8)
        rows = np.zeros((_FIRST_SLOTS, 4), np.int64)
        self._table = WordTable(rows, np.empty(8 * _FIRST_SLOTS, np.uint32), np.zeros(2, np.int64))

    def add(self, text: str) -> None:
        """Count the words of a text."""
        codes = np.frombuffer(text.encode("utf-32-le"), np.uint32)
        if _has_unknown(codes, self._classes):
            self._classify(np.unique(codes[self._classes[codes] == _UNKNOWN]))
        position = _count_words(codes, 0, self._classes, self._max_digits, self._table)
        while position < len(codes):
            self._grow(len(codes) - position)
            position = _count_words(codes, position, self._classes, self._max_digits, self._table)

    def words(self) -> tuple[Bytes, Longs, Longs]:
        """Return the concatenated UTF-8 bytes of all words, each word's byte length, and its count."""
        rows, codes, used = self._table
        rows = rows[rows[:, _COUNT] > 0]
        rows = rows[np.argsort(rows[:, _START])]
        data = np.frombuffer(codes[: used[1]].tobytes().decode("utf-32-le").encode(), np.uint8)
        # Convert offsets in code points to offsets in bytes, by finding the bytes that start a character.
        starts = np.flatnonzero(data & 0xC0 != 0x80)[rows[:, _START]]
        return data, np.diff(starts, append=len(data)), rows[:, _COUNT].copy()

    def _classify(self, codes: Codes) -> None:
        """Ask ``tokenizers`` for the class of each of these new code points, and cache the answers."""
        tokenizers = tokenizers_package()
        characters = "".join(map(chr, codes.tolist()))
        self._classes[codes] = _OTHER
        for kind, pattern in _PATTERNS.items():
            splitter = tokenizers.pre_tokenizers.Split(tokenizers.Regex(pattern), "removed", invert=True)
            matched = "".join(piece for piece, _ in splitter.pre_tokenize_str(characters))
            self._classes[list(map(ord, matched))] = kind

    def _grow(self, num_codes: int) -> None:
        """Enlarge the table so that it can take the next word, which has at most ``num_codes`` characters."""
        rows, codes, used = self._table
        num_words = used[0]
        num_used_codes = used[1]
        if num_used_codes + num_codes > len(codes):
            larger_codes = np.empty(2 * (num_used_codes + num_codes), np.uint32)
            larger_codes[:num_used_codes] = codes[:num_used_codes]
            codes = larger_codes
        # A word that is longer than MAX_TRAINED_WORD is counted as several words.
        max_new_words = 1 + num_codes // MAX_TRAINED_WORD
        if 2 * (num_words + max_new_words) > len(rows):
            larger_rows = np.zeros((2 * len(rows), 4), np.int64)
            _move_rows(rows, larger_rows)
            rows = larger_rows
        self._table = WordTable(rows, codes, used)


@compiled_lean
def _has_unknown(codes: Codes, classes: Bytes) -> bool:
    found = False
    for code in codes:
        found |= classes[code] == _UNKNOWN
    return found


@compiled_lean
def _move_rows(rows: Longs, larger: Longs) -> None:
    """Insert all words of a hash table into a larger, empty one."""
    mask = len(larger) - 1
    for index in range(len(rows)):
        if rows[index, _COUNT]:
            slot = rows[index, _KEY] & mask
            while larger[slot, _COUNT]:
                slot = (slot + 1) & mask
            for column in range(4):
                larger[slot, column] = rows[index, column]


@compiled_lean
def _count_words(codes: Codes, place: int, classes: Bytes, max_digits: int, table: WordTable) -> int:
    """Count the words from the index ``place`` on, until the text ends or the table is full.

    Returns the index of the first code point that was not counted.
    """
    rows, stored_codes, used = table
    while place < len(codes):
        end = _word_end(codes, place, classes, max_digits)
        num_parts = 1 + (end - place) // MAX_TRAINED_WORD
        if 2 * (used[0] + num_parts) > len(rows) or used[1] + end - place > len(stored_codes):
            break
        while place < end:
            length = min(end - place, MAX_TRAINED_WORD)
            _count_word(codes, place, length, table)
            place += length
    return place


@compiled_inline
def _count_word(codes: Codes, start: int, length: int, table: WordTable) -> None:
    """Add one occurrence of a word to the table, inserting the word if it is new."""
    rows, stored_codes, used = table
    word_hash = SEED
    for offset in range(length):
        word_hash = (word_hash ^ np.uint64(codes[np.uint64(start + offset)])) * PRIME
    key = np.int64(mix_hash(word_hash))
    mask = len(rows) - 1
    slot = key & mask
    while rows[slot, _COUNT]:
        if rows[slot, _KEY] == key and rows[slot, _LENGTH] == length:
            stored_start = rows[slot, _START]
            offset = 0
            while (
                offset < length
                and stored_codes[np.uint64(stored_start + offset)] == codes[np.uint64(start + offset)]
            ):
                offset += 1
            if offset == length:
                rows[slot, _COUNT] += 1
                return
        slot = (slot + 1) & mask
    rows[slot, _KEY] = key
    rows[slot, _START] = used[1]
    rows[slot, _LENGTH] = length
    rows[slot, _COUNT] = 1
    for offset in range(length):
        stored_codes[used[1] + offset] = codes[start + offset]
    used[0] += 1
    used[1] += length


@compiled_inline
def _run_end(codes: Codes, place: int, limit: int, classes: Bytes, kind: int) -> int:
    """Return the end of the run of characters of the class ``kind`` that starts at ``place``."""
    while place < limit and classes[codes[np.uint64(place)]] == kind:
        place += 1
    return place


@compiled_inline
def _word_end(codes: Codes, start: int, classes: Bytes, max_digits: int) -> int:
    """Return the end of the word that starts at ``start``.

    The cases are contractions, letters, digits, punctuation and whitespace, in the order of the regular
    expression.
    """
    size = len(codes)
    code = codes[start]
    kind = classes[code]
    next_kind = classes[codes[start + 1]] if start + 1 < size else _UNKNOWN
    if code == ord("'") and next_kind == _LETTER:
        length = _contraction_length(codes, start + 1)
        if length:
            return start + 1 + length
    if kind == _LETTER or (next_kind == _LETTER and kind in (_OTHER, _SPACE)):
        return _run_end(codes, start + 1, size, classes, _LETTER)
    if kind == _NUMBER:
        return _run_end(codes, start, start + min(max_digits, size - start), classes, _NUMBER)
    if kind == _OTHER or (code == ord(" ") and next_kind == _OTHER):
        return _run_end(codes, _run_end(codes, start + 1, size, classes, _OTHER), size, classes, _NEWLINE)
    # Whitespace: the word ends after the last line break of the run, if there is one.
    end = start
    line_end = 0
    while end < size and classes[codes[end]] >= _SPACE:
        line_end = end + 1 if classes[codes[end]] == _NEWLINE else line_end
        end += 1
    if line_end:
        return line_end
    return end - 1 if start + 1 < end < size else end  # the last space goes with the next word


@compiled_inner
def _contraction_length(codes: Codes, place: int) -> int:
    """Return the length of the contraction suffix at ``place`` (s, t, m, d, re, ve or ll), or 0."""
    # Setting the bit 0x20 turns an ASCII letter into lower case.
    first = codes[place] | 0x20
    second = codes[place + 1] | 0x20 if place + 1 < len(codes) else 0
    if codes[place] == _LONG_S or first in (ord("s"), ord("t"), ord("m"), ord("d")):
        return 1
    is_pair = (second == ord("e") and first in (ord("r"), ord("v"))) or first == second == ord("l")
    return 2 if is_pair else 0
