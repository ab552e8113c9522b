"""Split texts into *exact words*, in which numbers, operators and diacritics count, and hash their n-grams.

    Solve: 2.5x < 10, café!    ──>    solve  2  .  5x  <  10  café

A word is a run of letters, marks, digits and underscores, in lower case and in Unicode's form NFC. Any other
character is a word by itself, and so is each character of a script without spaces. Quotation marks and the
punctuation of sentences are left out, except where they act as operators: directly before a digit, ``=`` or
``(``, and ``!`` also after a digit or before a word. A text of nothing but such punctuation is one word.

Signatures of these words are stored and compared with those of later runs, so no change here may alter a
hash value.
"""

import functools
import unicodedata
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

from tokenmill.base.deferred import lazy_pattern
from tokenmill.base.jit import compiled_inline, compiled_lean
from tokenmill.data.dedup.compared import IDEOGRAPHS, SMALL_ALPHABETS
from tokenmill.data.dedup.minhash_kernels import ngram_hashes
from tokenmill.data.dedup.tables import distinct
from tokenmill.data.packed_texts import Bytes, Offsets, PackedTexts, pack_texts
from tokenmill.data.source_files.headers import strip_licence_header
from tokenmill.data.words.hashes import PRIME, SEED, Hashes

# An entry of the table of characters has the folded code point, then one bit for NFC, then the class.
_LETTER, _BLANK, _SINGLE, _PUNCTUATION, _INVISIBLE = range(5)
_CLASS_MASK = 7
_MAY_COMPOSE = 8
_CODE_SHIFT = 4
_NUM_ENTRIES = 0x10000
"""The table covers Unicode's basic plane. Later characters, such as emoji, are words by themselves."""
_UNSPACED = lazy_pattern(f"[{SMALL_ALPHABETS}{IDEOGRAPHS}]")
_OPERATORS = "#%&*/@\\§·‰‱′″‴"
"""The characters that Unicode counts as other punctuation, but that do not structure a sentence."""
_OTHER_QUOTES = "‚„⹂「」『』｢｣〝〞〟﹁﹂﹃﹄❛❜❝❞❟❠❮❯"
"""The quotation marks that Unicode counts as brackets or symbols."""
_FIRST_ORNAMENT, _LAST_ORNAMENT = 0x1F676, 0x1F678
"""The range of the quotation marks beyond the table."""
_NEWER_CHARACTERS = lazy_pattern(
    "[\u0558\u058b\u058c\u05c8\u05c9\u088f\u0897\u0b53\u0b54\u0c5c\u0cdc\u0cf3\u0ece\u1acf-\u1af0\u1b4e\u1b4f"
    "\u1b7f\u1c89\u1c8a\u208f\u209d-\u209f\u2e60-\u2e63\ua7cb-\ua7cf\ua7d2\ua7d4\ua7da-\ua7dd\ua7e2\ua7f1"
    "\uab6c\uab6d]"
)
"""The letters, marks and punctuation that Unicode has added since version 14, which Python 3.11 has.

They stay words by themselves, like all unassigned characters, so that every Python builds the same table.
"""
_NUMBER = lazy_pattern(r"\d+(?:[.,]\d+)*")
_EXCLAMATION_MARK = ord("!")
_EQUALS_SIGN = ord("=")
_PARENTHESIS = ord("(")


class ExactWords(NamedTuple):
    """The words of several texts."""

    hashes: Hashes
    """The hash of each word, text after text."""
    ends: Offsets
    """The index in ``hashes`` at which each text ends."""


def split_words(
    texts: PackedTexts, *, numbers_alike: bool = False, skip_licence_headers: bool = False
) -> ExactWords:
    """Return the exact words of texts. The options are those of ``minhash.SignaturesConfig``.

    >>> split_words(pack_texts(["What is 17 + 5?", " ", "C++, or C#"])).ends.tolist()
    [5, 5, 11]
    """
    if skip_licence_headers:
        texts = pack_texts(list(map(strip_licence_header, texts)))
    if numbers_alike:
        texts = pack_texts([_NUMBER.sub("0", text) for text in texts])
    words, may_compose = _split(texts)
    if may_compose and not all(unicodedata.is_normalized("NFC", text) for text in texts):
        words, _ = _split(pack_texts([unicodedata.normalize("NFC", text) for text in texts]))
    return words


def _split(texts: PackedTexts) -> tuple[ExactWords, bool]:
    """Return the words of texts as they are written, and whether NFC might change a text."""
    hashes = np.empty(texts.sizes.sum() + 1, np.uint64)
    ends = texts.ends.copy()
    count, may_compose = _write_words(texts.data, texts.starts, ends, _build_table(), hashes)
    return ExactWords(hashes[:count], ends), may_compose


@functools.cache
def _build_table() -> NDArray[np.int32]:
    return np.array([_describe_character(chr(code)) for code in range(_NUM_ENTRIES)], np.int32)


def _describe_character(character: str) -> int:
    """Return a character's entry in the table."""
    if _NEWER_CHARACTERS.match(character):
        return ord(character) << _CODE_SHIFT | _SINGLE
    if "\uff01" <= character <= "\uff5e":  # the full-width forms of ASCII
        character = chr(ord(character) - 0xFEE0)
    category = unicodedata.category(character)
    if category == "Cf" or "\ufe00" <= character <= "\ufe0f":  # such as soft hyphens and variation selectors
        kind = _INVISIBLE
    elif category[0] == "Z" or category == "Cc":
        kind = _BLANK
    elif (category in ("Po", "Pi", "Pf") and character not in _OPERATORS) or character in _OTHER_QUOTES:
        kind = _PUNCTUATION
    elif (category[0] in "LMN" or character == "_") and not _UNSPACED.match(character):
        kind = _LETTER
    else:
        kind = _SINGLE
    is_jamo = "\u1100" <= character <= "\u11ff"
    if category[0] == "M" or is_jamo or not unicodedata.is_normalized("NFC", character):
        kind |= _MAY_COMPOSE
    folded = character.casefold()
    return ord(folded if len(folded) == 1 else character.lower()[0]) << _CODE_SHIFT | kind


@compiled_lean
def _write_words(
    data: Bytes, starts: Offsets, ends: Offsets, table: NDArray[np.int32], hashes: Hashes
) -> tuple[int, bool]:
    """Write the word hashes of packed texts, and change ``ends`` to the ends of their words.

    Returns the number of words, and whether any character has the flag ``_MAY_COMPOSE``.
    """
    count = 0
    flags = 0
    for index in range(len(ends)):
        num_words, text_flags = _write_text(data[starts[index] : ends[index]], table, hashes[count:])
        count += num_words
        flags |= text_flags
        ends[index] = count
    return count, flags & _MAY_COMPOSE != 0


@compiled_inline
def _write_text(text: Bytes, table: NDArray[np.int32], hashes: Hashes) -> tuple[int, int]:
    """Write the word hashes of one text, and return their number and the union of its table entries."""
    count = 0
    flags = 0
    word = SEED
    punctuation = SEED  # the hash of all punctuation that was left out
    previous = 0
    pos = 0
    while pos < len(text):
        entry, pos = _read_character(text, pos, table)
        flags |= entry
        kind = entry & _CLASS_MASK
        code = entry >> _CODE_SHIFT
        if kind <= _BLANK:
            # Most characters come here. The code has no branches, since the end of a word is unpredictable.
            hashes[np.uint64(count)] = word
            count += kind & (word != SEED)
            word = SEED if kind else (word ^ np.uint64(code)) * PRIME
        elif kind != _INVISIBLE:
            hashes[count] = word
            count += word != SEED
            word = SEED
            following = _read_character(text, pos, table)[0] if pos < len(text) else _BLANK
            if kind == _SINGLE or _is_operator(previous, code, following):
                hashes[count] = (SEED ^ np.uint64(code)) * PRIME
                count += 1
            else:
                punctuation = (punctuation ^ np.uint64(code)) * PRIME
        previous = code
    if word == SEED and count == 0:
        word = punctuation
    hashes[count] = word
    return count + (word != SEED), flags


@compiled_inline
def _read_character(text: Bytes, pos: int, table: NDArray[np.int32]) -> tuple[int, int]:
    """Return the table's entry for the UTF-8 character at an offset, and the offset of the next one."""
    code = int(text[np.uint64(pos)])
    if code < 0x80:
        return int(table[np.uint64(code)]), pos + 1
    width = 2 + (code >= 0xE0) + (code >= 0xF0)
    code &= 0x7F >> width
    for offset in range(pos + 1, min(pos + width, len(text))):
        code = code << 6 | (text[offset] & 0x3F)
    if code < _NUM_ENTRIES:
        return int(table[code]), pos + width
    kind = _PUNCTUATION if _FIRST_ORNAMENT <= code <= _LAST_ORNAMENT else _SINGLE
    return code << _CODE_SHIFT | kind, pos + width


@compiled_inline
def _is_operator(previous: int, code: int, following: int) -> bool:
    """Return whether a punctuation mark counts, as in ``2.5``, ``x != y``, ``f'(x)``, ``5!`` or ``!done``.

    ``previous`` and ``code`` are code points, and ``following`` is the table's entry of the next character.
    """
    next_code = following >> _CODE_SHIFT
    if 0x30 <= next_code <= 0x39 or next_code in (_EQUALS_SIGN, _PARENTHESIS):
        return True
    return code == _EXCLAMATION_MARK and (0x30 <= previous <= 0x39 or following & _CLASS_MASK == _LETTER)


def list_ngrams(words: ExactWords, n: int) -> PackedTexts:
    """Return the sorted, distinct 32-bit hashes of each text's n-grams, as bytes.

    A text of fewer than n words is a single n-gram.

    >>> (list_ngrams(split_words(pack_texts(["a b a b", "a", ""])), 2).sizes // 4).tolist()
    [2, 1, 0]
    """
    # One sort orders the n-grams of all texts, since each hash has the index of its text as its upper half.
    tagged = np.empty(len(words.hashes), np.uint64)
    tagged = distinct(tagged[: _write_tagged_ngrams(words.hashes, words.ends, n, tagged)])
    ends = np.searchsorted(tagged, np.arange(1, len(words.ends) + 1, dtype=np.uint64) << np.uint64(32))
    return PackedTexts(tagged.astype("<u4").view(np.uint8), 4 * ends)


@compiled_lean
def _write_tagged_ngrams(hashes: Hashes, ends: Offsets, n: int, tagged: Hashes) -> int:
    """Write ``text << 32 | hash`` for the n-grams of all texts, and return their number."""
    count = 0
    start = 0
    for index in range(len(ends)):
        words = hashes[start : ends[index]]
        start = ends[index]
        length = min(n, len(words))
        values = tagged[count : count + (len(words) - length + 1 if length else 0)]
        ngram_hashes(words, length, 0, values)
        for position in range(len(values)):
            values[position] = np.uint64(index) << np.uint64(32) | values[position] >> np.uint64(32)
        count += len(values)
    return count
