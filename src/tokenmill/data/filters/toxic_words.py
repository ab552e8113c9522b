"""The block ``toxic_words``, which scores texts by a weighted word list and drops high scores.

A list is a text file with one word or phrase per line. A tab and a weight may follow, and the default weight
is 1::

    # any comment
    badword
    worse phrase<TAB>3.5

The score is the sum of the matches' weights divided by the number of words. With the threshold 0, any match
drops the text, as in C4 (Raffel et al. 2020, JMLR 21(140), section 2.2). Matching ignores case, diacritics
and symbols.

No list is shipped. What offends depends on language, region and purpose, and a list without context drops
what minorities write about themselves (Dodge et al. 2021, arXiv 2104.08758, section 5).
"""

import functools
import math
import re
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Literal

import numpy as np
import numpy.typing as npt

from tokenmill import storage
from tokenmill.data.document import Document
from tokenmill.data.filters.base import Filter
from tokenmill.data.list_entries import clean_entry
from tokenmill.data.words import Hashes, lexicon, words_of
from tokenmill.errors import ConfigError, InputError

_MAX_PHRASE_WORDS = 8
_WEIGHT_WITHOUT_TAB = re.compile(r"(?:\D[,;] ?\d[\d.,]*| \d+\.\d+)$")


@dataclass(frozen=True, kw_only=True)
class ToxicWordsConfig:
    """Settings of the toxic words filter."""

    kind: Literal["toxic_words"] = "toxic_words"
    """Block type."""
    list_path: str
    """Path of the weighted word list."""
    max_score: float = 0.01
    """Maximum score of a text that is kept. The score is the sum of the matches' weights per word."""
    score_key: str = "toxicity"
    """Metadata key of the score. If empty, the score is not stored."""


class ToxicWords(Filter, takes_batches=True):
    """Scores each document by a weighted word list, stores the score, and drops high scores."""

    def __init__(self, config: ToxicWordsConfig) -> None:
        super().__init__(config.kind)
        self._config = config
        self._phrases = _phrases(read_weights(config.list_path))

    def judge(self, document: Document) -> str | None:
        """Store the document's score, and drop the document if the score is above ``max_score``."""
        hashes = words_of(document).normal_hashes
        score = self._score(hashes)
        if self._config.score_key:
            document.annotate({self._config.score_key: round(score, 6)})
        return "toxic_words" if score > self._config.max_score else None

    def _score(self, words: Hashes) -> float:
        """Return the total weight of the matching phrases per word, given a text's normalised word hashes."""
        total = 0.0
        for table, weights in self._phrases:
            length = table.shape[1]
            if len(words) < length:
                continue
            candidates = np.searchsorted(table[:, 0], words[: len(words) - length + 1])
            total += _sum_of_matches(words, table, weights, candidates)
        return total / max(1, len(words))


Phrases = list[tuple[Hashes, npt.NDArray[np.float64]]]


def _sum_of_matches(
    words: Hashes, table: Hashes, weights: npt.NDArray[np.float64], candidates: npt.NDArray[np.intp]
) -> float:
    """Return the total weight of a text's matches among the phrases of one length.

    Args:
        words: [N], the hashes of the text's words.
        table: [phrases, length], the hashes of the phrases' words, with sorted rows.
        weights: [phrases], the weight of each phrase.
        candidates: for each word, the index of the first phrase that may begin with it.
    """
    # Find the words with which a phrase begins, and compare each such phrase in full.
    is_in_table = candidates < len(table)
    begins_phrase = table[candidates[is_in_table], 0] == words[: len(candidates)][is_in_table]
    starts = np.flatnonzero(is_in_table)[begins_phrase]
    total = 0.0
    for start in starts.tolist():
        index = int(candidates[start])
        while index < len(table) and table[index, 0] == words[start]:
            if np.array_equal(table[index], words[start : start + table.shape[1]]):
                total += float(weights[index])
            index += 1
    return total


@functools.lru_cache(maxsize=4)
def read_weights(path: str) -> Mapping[str, float]:
    """Read a word list, and return the weight of each word or phrase.

    Raises:
        InputError: the file does not exist.
        FormatError: the file is not UTF-8.
        ConfigError: an entry can never match, a weight is not a number, or the list is empty.
    """
    if not storage.exists(path):
        raise InputError(
            "the list of words is missing",
            where=path,
            expected="one word or phrase per line, optionally with a tab and a weight",
            fix="--set jobs.JOB.config.blocks.N.list_path=FILE",
        )
    weights: dict[str, float] = {}
    for number, line in enumerate(storage.read_text(path).splitlines(), 1):
        phrase, tab, weight = line.strip().partition("\t")
        phrase = clean_entry(phrase)
        if not phrase or phrase.startswith("#"):
            continue
        where = f"{path}, line {number}"
        _check_phrase(phrase, where, has_weight=bool(tab))
        weights[phrase] = _parse_weight(weight, where) if tab else 1.0
    if not weights:
        raise ConfigError("the list of words is empty", where=path, expected="at least one word")
    return weights


def _check_phrase(phrase: str, where: str, *, has_weight: bool) -> None:
    if not 0 < len(lexicon().words(phrase).normal_hashes) <= _MAX_PHRASE_WORDS:
        expected = f"1 to {_MAX_PHRASE_WORDS} words"
        raise ConfigError(
            "a phrase in the list has no words, or too many words",
            where=where,
            expected=expected,
            got=repr(phrase),
        )
    if not has_weight and _WEIGHT_WITHOUT_TAB.search(phrase):
        raise ConfigError(
            "an entry seems to end in a weight, but no tab separates the weight from the phrase",
            where=where,
            got=repr(phrase),
            fix="put a tab before the weight; if the number belongs to the phrase, add a tab and 1",
        )


def _parse_weight(text: str, where: str) -> float:
    try:
        weight = float(text)
    except ValueError:
        weight = math.nan
    if math.isnan(weight):  # a score of NaN would exceed no threshold
        raise ConfigError("a weight is not a number", where=where, expected="a number such as 1.5", got=text)
    return weight


def _phrases(weights: Mapping[str, float]) -> Phrases:
    """Group phrases by their number of words, as a sorted table of word hashes and an array of weights."""
    by_length: dict[int, dict[tuple[int, ...], float]] = {}
    for phrase, weight in weights.items():
        hashes = tuple(lexicon().words(phrase).normal_hashes.tolist())
        by_length.setdefault(len(hashes), {})[hashes] = weight
    tables: Phrases = []
    for _, phrases in sorted(by_length.items()):
        rows = sorted(phrases.items())
        table = np.array([row for row, _ in rows], np.uint64)
        tables.append((table, np.array([weight for _, weight in rows])))
    return tables
