"""Build the lookup tables that the compiled word-splitting kernels use in place of regular expressions.

The tables are derived from spaCy's character classes, exceptions and units in ``rules``. They give each
character its class flags and its normalised ("folded") form. A *form* is a chunk with a fixed split into
words, such as "don't", which spaCy calls an exception.
"""

import functools
import re
import unicodedata
from collections.abc import Iterable, Mapping
from typing import NamedTuple

import numpy as np
import numpy.typing as npt

from tokenmill.base.jit import compiled_lean
from tokenmill.data.text.sentence_ends import SENTENCE_ENDS
from tokenmill.data.words.hashes import BLANKS, Hashes, codes_of, hash_codes
from tokenmill.data.words.rules import EXCEPTIONS, SPACY, rules

NUM_CODE_POINTS = 0x3000
"""The tables cover the code points below this: alphabets and symbols, but not Chinese or emoji."""

# Flags that describe both characters and whole words.
SYMBOL = 1
ALPHABETIC = 2
SENTENCE_END = 4
PUNCTUATION = 8
# Flags for the character classes of the splitting rules. ``_CLASSES`` defines each of them.
PREFIX = 1 << 4
SUFFIX = 1 << 5
ICON = 1 << 6
DIGIT = 1 << 7
LETTER = 1 << 8
LOWER_OR_QUOTE = 1 << 9
UPPER_OR_QUOTE = 1 << 10
BEFORE_DOT = 1 << 11
UPPER = 1 << 12
CURRENCY = 1 << 13
UNIT_END = 1 << 14
INFIX = 1 << 15
BETWEEN = 1 << 16
ARITHMETIC = 1 << 17
HOST = 1 << 18
TOP_LEVEL = 1 << 19
PLAIN = LETTER | PREFIX | SUFFIX | ICON
"""A mask under which an ordinary letter, which no rule splits off, has only the flag ``LETTER``."""
# Special values in ``Characters.folded``.
SEPARATOR = -1  # ends a normalised word
UNSURE = -2  # must be normalised in Python
NOTHING = -3  # is removed
NUMERAL = -4  # is a digit

SYMBOLS = SENTENCE_ENDS.union(
    "!/—”:％１〈&(、━\\【#%「」，】；+^]~“《„';’{|∶´[=-`*．（–？！：$～«〉,><》)?）。…@_.\"}►»",
    (chr(code) for code in (*range(9), 11, 12, *range(13, 32), *range(127, 160))),
)
"""The symbol characters. A word that consists only of these is not counted in Gopher's rules."""
_CLASSES = {
    PREFIX: rf"[§%=—–]|{SPACY['punctuation']}|[{SPACY['quotes']}{SPACY['icons']}]|{SPACY['currency']}",
    SUFFIX: rf"{SPACY['punctuation']}|[{SPACY['quotes']}{SPACY['icons']}—–]",
    ICON: rf"…|[{SPACY['icons']}]",
    DIGIT: "[0-9]",
    LETTER: f"[{SPACY['letters']}]",
    LOWER_OR_QUOTE: f"[{SPACY['lower']}{SPACY['quotes']}]",
    UPPER_OR_QUOTE: f"[{SPACY['upper']}{SPACY['quotes']}]",
    BEFORE_DOT: rf"[0-9{SPACY['lower']}%²\-\+{SPACY['punctuation']}(?:{SPACY['quotes']})]",
    UPPER: f"[{SPACY['upper']}]",
    CURRENCY: SPACY["currency"],
    UNIT_END: f"[{re.escape(''.join({unit[-1] for unit in SPACY['units'].split('|')}))}]",
    INFIX: rf"\.|…|[{SPACY['icons']}]|[+\-*^,:<>=/–—~]",
    BETWEEN: "[:<>=/–~]",
    ARITHMETIC: r"[+\-*^]",
    HOST: r"[A-Za-z0-9\u00a1-\uffff_.-]",
    TOP_LEVEL: f"[{SPACY['lower']}]",
}
"""For each class flag, a regular expression that matches the characters of the class."""


class Characters(NamedTuple):
    """The lookup tables of the word kernels. A "form" is a chunk with a fixed split, such as "don't"."""

    bytes: npt.NDArray[np.uint8]
    """The table ``hashes.BLANKS``, which finds whitespace by its first byte. Shape [256]."""
    classes: npt.NDArray[np.int32]
    """The class flags of each character, such as PREFIX and SUFFIX. Shape [NUM_CODE_POINTS]."""
    folded: npt.NDArray[np.int32]
    """Each character's normalised code point, or a special value like SEPARATOR. Shape [NUM_CODE_POINTS]."""
    exceptions: npt.NDArray[np.uint64]
    """An open-addressing set of the hashes of the forms, with 0 in free slots. Shape [S]."""
    exception_ends: npt.NDArray[np.int32]
    """For each slot of ``exceptions``, the end offsets of the form's words, then 0. Shape [S, max words]."""
    joined: npt.NDArray[np.uint64]
    """An open-addressing set of the hashes of the forms that adjacent words may merge into. Shape [J]."""
    joined_ends: npt.NDArray[np.int32]
    """For each slot of ``joined``, the end offsets of the unmerged words, then 0. Shape [J, max words]."""
    ends_of_forms: npt.NDArray[np.uint8]
    """A prefilter that has 1 at the ``form_slot`` of every form. Shape [4096]."""
    units: npt.NDArray[np.uint64]
    """An open-addressing set of the hashes of the units of measure."""


@functools.lru_cache(maxsize=1)
def character_tables() -> Characters:
    """Return the lookup tables, which are built once per process."""
    all_characters = "".join(map(chr, range(NUM_CODE_POINTS)))
    classes = np.zeros(NUM_CODE_POINTS, np.int32)
    for flag, pattern in _CLASSES.items():
        members = sorted(set(re.findall(f"(?:{pattern})", all_characters)))
        classes[codes_of("".join(members))] |= flag
    classes |= np.array(list(map(flags_of, all_characters)), np.int32)
    units = SPACY["units"].split("|")
    joined = {"".join(words): words for words in rules().joined}
    ends_of_forms = np.zeros(4096, np.uint8)
    ends_of_forms[[form_slot(ord(form[0]), ord(form[-1]), len(form)) for form in EXCEPTIONS]] = 1
    return Characters(
        BLANKS,
        classes,
        folding_table(),
        *_build_form_tables(EXCEPTIONS),
        *_build_form_tables(joined),
        ends_of_forms,
        _build_hash_set(units)[0],
    )


@functools.lru_cache(maxsize=1)
def folding_table() -> npt.NDArray[np.int32]:
    """Return only the table ``Characters.folded``, which is much faster to build than all tables.

    MinHash of prose needs no other table.
    """
    return np.array([_fold_character(chr(code)) for code in range(NUM_CODE_POINTS)], np.int32)


def with_numbers(facts: Characters) -> Characters:
    """Return a copy of the tables that folds the digits of all scripts to ASCII, instead of to NUMERAL."""
    return facts._replace(folded=fold_digits(facts.folded))


def fold_digits(folded: npt.NDArray[np.int32]) -> npt.NDArray[np.int32]:
    """Return a copy of a ``folding_table`` with ASCII digits in place of NUMERAL."""
    folded = folded.copy()
    for code in np.flatnonzero(folded == NUMERAL).tolist():
        folded[code] = ord("0") + unicodedata.decimal(chr(code))
    return folded


def _build_form_tables(known: Mapping[str, tuple[str, ...]]) -> tuple[Hashes, npt.NDArray[np.int32]]:
    """Return an open-addressing set of the forms' hashes, and the end offsets of each form's words."""
    keys, slot_of = _build_hash_set(known)
    ends = np.zeros((len(keys), 1 + max(map(len, known.values()))), np.int32)
    for form, words in known.items():
        ends[slot_of[form], : len(words)] = np.cumsum([len(word) for word in words])
    return keys, ends


@compiled_lean
def form_slot(first: int, last: int, length: int) -> int:
    """Return a text's index in ``ends_of_forms``, from its first and last character and its length.

    This prefilter rules out most texts without hashing them.
    """
    return (first * 31 + last * 7 + length * 509) & 4095


def flags_of(letter: str) -> int:
    """Return a character's ALPHABETIC, PUNCTUATION, SYMBOL and SENTENCE_END flags."""
    flags = ALPHABETIC if letter.isalpha() else 0
    flags |= PUNCTUATION if unicodedata.category(letter)[0] == "P" else 0
    flags |= SYMBOL if letter in SYMBOLS else 0
    return flags | (SENTENCE_END if letter in SENTENCE_ENDS else 0)


def _fold_character(letter: str) -> int:
    """Return a character's entry in ``Characters.folded``."""
    lower = letter.lower()
    if len(lower) != 1 or letter == "Σ":  # the lower case of sigma depends on its position in the word
        return UNSURE
    if letter.isdecimal():
        return NUMERAL
    if lower in SYMBOLS:
        return SEPARATOR
    base = [part for part in unicodedata.normalize("NFD", lower) if unicodedata.category(part) != "Mn"]
    if not base:
        return NOTHING
    return ord(base[0]) if len(base) == 1 else UNSURE


def _build_hash_set(texts: Iterable[str]) -> tuple[Hashes, dict[str, int]]:
    """Return an open-addressing set of the texts' hashes, and the slot of each text."""
    hashes = {text: hash_codes(codes_of(text)) for text in texts}
    slots = 1 << (2 * len(hashes)).bit_length()
    keys = np.zeros(slots, np.uint64)
    slot_of = {}
    for text, key in hashes.items():
        slot = int(key) % slots
        while keys[slot]:
            slot = (slot + 1) % slots
        keys[slot] = key
        slot_of[text] = slot
    return keys, slot_of
