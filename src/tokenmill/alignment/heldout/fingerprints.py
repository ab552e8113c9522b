"""Hashes by which the near-copies of a question find each other, without comparing pairs.

Questions are equal if they differ only in case, punctuation and white space. A long question also has a
sketch: its words with the lowest hashes, in their order (a bottom-k sketch; Broder 1997). A changed word
replaces at most one of them, so near-copies share a key that leaves out one word of the sketch. The phrases
that many questions have are a template, and their words are in no sketch.

>>> split_words("What's  12-3.5, Ann?")
['whats', '12', '-', '3.5', 'ann']
"""

import hashlib
import re
import unicodedata
import zlib
from array import array
from collections.abc import Iterable, Iterator
from typing import Any, NamedTuple

import numpy as np
import numpy.typing as npt

__all__: list[str] = []

Array = npt.NDArray[Any]
SPELLING, QUESTION, OPENING, RANK, IS_GIVEN, NUM_WORDS = range(6)
"""Columns of ``Fingerprints.table``."""
_SKETCH_WORDS = 10
"""In a question with fewer different words, one other word usually asks something else."""
_PHRASE_WORDS = 4
_NUM_SAMPLED = 256
_TEMPLATE_SHARE = 0.1
_MIN_COPIES = 5
_MIXER = np.uint64(0x9E3779B97F4A7C15)
_PUNCTUATION = r'.,;:!?"`_*/\-¡¿«»\u060c\u061f\u0964\u200b-\u2027\u3001\u3002\u300c-\u300f\ufeff'
_SINGLES = r"()\[\]{}<>=+^%&|\u3040-\u30ff\u3400-\u9fff"
"""Brackets and operators carry meaning, and Chinese and Japanese have no spaces between their words."""
_WORD = re.compile(rf"[^\s\d{_PUNCTUATION}{_SINGLES}]+|\d+(?:\.\d+)?|[{_SINGLES}]|[-*/](?=\s*[\d(])")
_APOSTROPHE = re.compile(r"['\u2019]")


class RowQuestion(NamedTuple):
    """The texts of a row that decide its side of the split."""

    first: str
    """The user's first message."""
    later: str = ""
    """The user's other messages."""
    system: str = ""
    is_exact: bool = False
    """Whether it is the value of a column, which has no near-copies."""

    @property
    def spelling(self) -> int:
        """Hash of the texts as they are written."""
        return _hash(f"{self.system}\0{self.first}\0{self.later}")

    @property
    def rank(self) -> int:
        """A number below 2**64 that the first message has in any data; the lowest are held out."""
        return _hash(self.first)


class Fingerprints(NamedTuple):
    """The hashes of some rows."""

    table: Array
    """For each row: the hashes of its spelling, of its normalized texts and of its normalized first message;
    its rank; 1 if the user gave it for validation; and the number of its words."""
    words: Array
    """Hashes of the words of all rows, one row after the other."""

    def list_words(self) -> Iterator[Array]:
        """Yield the words of each row."""
        start = 0
        for count in self.table[:, NUM_WORDS].tolist():
            yield self.words[start : start + count]
            start += count


def split_words(text: str) -> list[str]:
    """Return the words, numbers and operators of a text, in lower case."""
    return _WORD.findall(_APOSTROPHE.sub("", unicodedata.normalize("NFKC", text).casefold()))


def take_fingerprints(questions: Iterable[tuple[RowQuestion, bool]]) -> Fingerprints:
    """Hash questions, each of which comes with whether the user gave it for validation."""
    table = array("Q")
    hashes = array("I")
    for question, is_given in questions:
        words = [] if question.is_exact else split_words(question.first)
        opening = whole = _hash_words(words) if words else question.rank
        if question.later or question.system:
            later = split_words(question.later)
            whole = _hash_words([*split_words(question.system), str(opening), *later])
            words += later
        table.extend((question.spelling, whole, opening, question.rank, is_given, len(words)))
        hashes.extend([zlib.crc32(word.encode(errors="replace")) for word in words])
    return Fingerprints(np.asarray(table, np.uint64).reshape(-1, NUM_WORDS + 1), np.asarray(hashes))


def sample_questions(batches: Iterable[Fingerprints]) -> Fingerprints:
    """Return the different questions with the lowest hashes, so a sample of samples is that of all rows."""
    sample = take_fingerprints(())
    for batch in batches:
        table, words = map(np.concatenate, zip(sample, batch, strict=True))
        order = np.argsort(table[:, SPELLING])
        is_kept = np.zeros(len(table), bool)
        is_kept[order[np.unique(table[order, QUESTION], return_index=True)[1][:_NUM_SAMPLED]]] = True
        sample = Fingerprints(table[is_kept], words[np.repeat(is_kept, table[:, NUM_WORDS].astype(int))])
    return sample


def count_max_copies(num_questions: int) -> float:
    """Return the number of different questions that can share a text before it counts as a template."""
    return max(_MIN_COPIES, _TEMPLATE_SHARE * num_questions)


def find_template(sample: Fingerprints) -> Array:
    """Return the sorted hashes of the phrases that many questions have."""
    found = [phrase for words in sample.list_words() for phrase in set(_hash_phrases(words).tolist())]
    phrases, counts = np.unique(np.array(found, np.uint64), return_counts=True)
    return phrases[counts > count_max_copies(len(sample.table))]


def make_keys(batch: Fingerprints, template: Array) -> Array:
    """Return pairs of a key that near-copies share and the spelling of a row that has it."""
    sketches = array("Q")
    spellings = array("Q")
    for spelling, words in zip(batch.table[:, SPELLING].tolist(), batch.list_words(), strict=True):
        if len(words) < _SKETCH_WORDS:
            continue
        own = dict.fromkeys(_remove_template(words, template).tolist())
        if len(own) >= _SKETCH_WORDS:
            highest = sorted(own)[_SKETCH_WORDS - 1]
            sketches.extend([word for word in own if word <= highest])
            spellings.append(spelling)
    columns = list(np.asarray(sketches, np.uint64).reshape(-1, _SKETCH_WORDS).T)
    keys = [mix_hashes(columns[:place] + columns[place + 1 :]) for place in range(_SKETCH_WORDS)]
    return np.column_stack([np.concatenate(keys), np.tile(np.asarray(spellings, np.uint64), _SKETCH_WORDS)])


def mix_hashes(columns: list[Array]) -> Array:
    """Return one hash for each row of some columns, which depends on their order."""
    mixed: Array = np.zeros(len(columns[0]), np.uint64)
    for column in columns:
        mixed = (mixed + column) * _MIXER
    return mixed


def _remove_template(words: Array, template: Array) -> Array:
    if not len(template):
        return words
    phrases = _hash_phrases(words)
    is_start = template.take(template.searchsorted(phrases), mode="clip") == phrases
    return words[~np.convolve(is_start, np.ones(_PHRASE_WORDS, bool))]


def _hash_phrases(words: Array) -> Array:
    count = max(0, len(words) - _PHRASE_WORDS + 1)
    return mix_hashes([words[start : start + count] for start in range(_PHRASE_WORDS)])


def _hash_words(words: list[str]) -> int:
    """Only numbers keep their ends: "e-mail" is "email", but "1 23" is not "12 3"."""
    return _hash("".join([f"{word} " if word[0].isdigit() else word for word in words]) + "\0")


def _hash(text: str) -> int:
    return int.from_bytes(hashlib.sha256(text.encode(errors="replace")).digest()[:8], "big")
