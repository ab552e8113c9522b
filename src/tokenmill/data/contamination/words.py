"""Split items and documents into words by one rule, which needs no language.

    "Zoë's 3 well-fed cats: 2×x+1 小猫"   ──>   zoes 3 well fed cats 2 * x + 1 小 猫

Case, accents and punctuation are ignored. Numbers and operators are words, since they distinguish one sum
from another. In scripts without spaces each character is a word, so a Chinese item is also found in an
English page.
"""

import re
import unicodedata
from typing import NamedTuple

import numpy as np
import numpy.typing as npt

from tokenmill.base.jit import compiled
from tokenmill.data.words.chunks import Offsets, letters_of
from tokenmill.data.words.hashes import Hashes

Kinds = npt.NDArray[np.uint8]

# The kinds of characters. Those from LETTER on form words, and a word has the kind of its first character.
_UNSEEN, _SPACE, _PUNCTUATION, _MARK, _HYPHEN, _BRACKET = range(6)
LETTER, CAPITAL, NUMBER, OPERATOR, IDEOGRAPH, SYLLABLE = range(6, 12)

_HASH_BASE = 0x100000001B3
_SPELLINGS = {"×": "*", "÷": "/", "−": "-", "ı": "i", "'": "", "’": "", "ʼ": ""}
_ACCENTS = re.compile("[\u0300-\u036f]")
_UNSPACED_SCRIPTS = ("HIRAGANA", "KATAKANA", "HALFWIDTH KATAKANA", "THAI", "LAO", "KHMER", "MYANMAR")

# Both tables are indexed by code point, and get a character's entry when it is first seen. A character may
# stand for several, as ß does for ss. So it changes a word's hash to hash · step[0] + step[1].
_KINDS: Kinds = np.zeros(0x110000, np.uint8)
_HASH_STEPS: Hashes = np.zeros((0x110000, 2), np.uint64)


class WordSpans(NamedTuple):
    """The words of a text."""

    hashes: Hashes
    kinds: Kinds
    spans: Offsets
    """The start and end of each word, in characters. Shape [W, 2]."""


def split_words(text: str) -> WordSpans:
    """Return the words of a text."""
    letters = letters_of(text)
    hashes, kinds, spans, has_unseen = _split(letters, _KINDS, _HASH_STEPS)
    if has_unseen:
        for code in np.unique(letters[_KINDS[letters] == _UNSEEN]).tolist():
            _add_character(chr(code))
        return split_words(text)
    return WordSpans(hashes, kinds, spans)


def _add_character(character: str) -> None:
    """Enter a character's kind and its step of the hash into the tables."""
    category = unicodedata.category(character)
    spelling = _ACCENTS.sub("", unicodedata.normalize("NFKD", character).casefold())
    if category == "Nd":
        spelling = str(unicodedata.decimal(character))
    elif category == "Cf":  # invisible, such as a soft hyphen
        spelling = ""
    spelling = _SPELLINGS.get(character, spelling)
    factor = 1
    summand = 0
    for letter in spelling:
        factor = factor * _HASH_BASE % 2**64
        summand = (summand * _HASH_BASE + ord(letter)) % 2**64
    _HASH_STEPS[ord(character)] = np.array([factor, summand], np.uint64)
    _KINDS[ord(character)] = _classify(character, category, spelling)


def _classify(character: str, category: str, spelling: str) -> int:
    """Return the kind of a character, given its Unicode category and its normalised spelling."""
    name = unicodedata.name(character, "")
    is_letter = category.startswith("L")
    is_of_kind = {
        _SPACE: character.isspace(),
        _MARK: not spelling or category.startswith("M"),
        _HYPHEN: spelling == "-",
        _BRACKET: spelling in tuple("()[]{}"),
        OPERATOR: spelling in tuple("*/%^") or (category == "Sm" and spelling not in tuple("|~")),
        NUMBER: category.startswith("N"),
        IDEOGRAPH: is_letter and "IDEOGRAPH" in name,
        SYLLABLE: is_letter and name.startswith(_UNSPACED_SCRIPTS),
        CAPITAL: category == "Lu",
        LETTER: is_letter,
    }
    return next((kind for kind, applies in is_of_kind.items() if applies), _PUNCTUATION)


@compiled
def _split(
    letters: npt.NDArray[np.uint32], kinds: Kinds, steps: Hashes
) -> tuple[Hashes, Kinds, Offsets, bool]:
    """Return the fields of ``WordSpans`` for some code points, and whether the tables lack one of them."""
    hashes = np.empty(len(letters), np.uint64)
    word_kinds = np.empty(len(letters), np.uint8)
    spans = np.empty((len(letters), 2), np.int64)
    has_unseen = False
    word = -1
    previous = _SPACE
    for pos in range(len(letters)):
        kind = int(kinds[letters[pos]])
        has_unseen |= kind == _UNSEEN
        if kind == _HYPHEN:  # a minus sign, unless it follows a word of several letters
            follows_word = previous == LETTER and pos - spans[word, 0] > 1
            kind = _PUNCTUATION if follows_word else OPERATOR
        elif kind == _BRACKET:  # punctuation, unless it stands alone
            is_alone = previous == _SPACE and (pos + 1 == len(letters) or kinds[letters[pos + 1]] == _SPACE)
            kind = OPERATOR if is_alone else _PUNCTUATION
        if kind != _MARK:  # a mark continues whatever is before it
            current = LETTER if kind == CAPITAL else kind
            if current >= OPERATOR or (current >= LETTER and current != previous):
                word += 1
                hashes[word] = 0
                word_kinds[word] = kind
                spans[word, 0] = pos
            previous = current
        if previous >= LETTER:
            hashes[word] = hashes[word] * steps[letters[pos], 0] + steps[letters[pos], 1]
            spans[word, 1] = pos + 1
    return hashes[: word + 1], word_kinds[: word + 1], spans[: word + 1], has_unseen
