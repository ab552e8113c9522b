"""The block ``unigram``, which drops texts whose mean log word frequency is below a threshold.

The rule and the threshold are from peS2o (Soldaini and Lo 2023, github.com/allenai/peS2o). Frequencies come
from a table with two columns, word and count, such as that of Google's web corpus
(kaggle.com/datasets/rtatman/english-word-frequency), or from ``tokenmill.data.trained.train_unigram``.
"""

import functools
from dataclasses import dataclass
from typing import Literal

import numpy as np
import numpy.typing as npt

from tokenmill import storage
from tokenmill.data.document import Document
from tokenmill.data.filters.base import Filter
from tokenmill.data.words import Hashes, Words, word_hash, words_of
from tokenmill.errors import ConfigError, InputError

_MAX_CACHED_WORDS = 1 << 18


@dataclass(frozen=True, kw_only=True)
class UnigramConfig:
    """Settings of the unigram filter."""

    kind: Literal["unigram"] = "unigram"
    """Block type."""
    table_path: str
    """Path of a table with lines ``word,count`` or ``word<TAB>count``. A header line is skipped."""
    min_log_probability: float = -10.0
    """A text is kept if the mean natural logarithm of its words' frequencies is above this."""
    unknown_frequency: float = 1e-9
    """Frequency of words that are not in the table."""
    score_key: str = "unigram_log_probability"
    """Metadata key of the mean log frequency. If empty, it is not stored."""


class Unigram(Filter, takes_batches=True):
    """Stores each document's mean log word frequency, and drops documents of rare words."""

    def __init__(self, config: UnigramConfig) -> None:
        super().__init__(config.kind)
        if not 0 < config.unknown_frequency <= 1:
            raise ConfigError(
                "unknown_frequency must be between 0 and 1",
                where=config.kind,
                got=str(config.unknown_frequency),
            )
        self._config = config
        self._hashes, self._logs = read_frequencies(config.table_path)
        self._cache: dict[int, float] = {}

    def judge(self, document: Document) -> str | None:
        """Compare the document's mean log word frequency with the threshold.

        A text without words scores 0.
        """
        score = self._score(document)
        if self._config.score_key:
            document.annotate({self._config.score_key: round(score, 4)})
        return None if score > self._config.min_log_probability else "rare_words"

    def _score(self, document: Document) -> float:
        words = words_of(document)
        if not len(words):
            return 0.0
        hashes, first_positions, counts = np.unique(words.hashes, return_index=True, return_counts=True)
        cache = self._cache
        missing = [
            int(first)
            for value, first in zip(hashes.tolist(), first_positions, strict=True)
            if value not in cache
        ]
        if missing:
            if len(cache) > _MAX_CACHED_WORDS:  # bound the memory, then refill for this text
                cache.clear()
                missing = first_positions.tolist()
            self._fill_cache(document.text, words, sorted(missing))
        logs = np.fromiter(map(cache.__getitem__, hashes.tolist()), np.float64, len(hashes))
        return float((logs * counts).sum() / len(words))

    def _fill_cache(self, text: str, words: Words, indices: list[int]) -> None:
        """Cache the log frequencies of the words at ``indices``.

        Words are looked up in lower case, as the table has them.
        """
        # The words cover the text without its white space, so their lengths locate each word in it.
        letters = "".join(text.split())
        ends = np.cumsum(words.lengths, dtype=np.int64)
        for index in indices:
            end = int(ends[index])
            length = int(words.lengths[index])
            word = letters[end - length : end]
            self._cache[int(words.hashes[index])] = self._log_frequency(word.lower())

    def _log_frequency(self, word: str) -> float:
        value = np.uint64(word_hash(word))
        index = int(np.searchsorted(self._hashes, value))
        if index < len(self._hashes) and self._hashes[index] == value:
            return float(self._logs[index])
        return float(np.log(self._config.unknown_frequency))


@functools.lru_cache(maxsize=2)
def read_frequencies(path: str) -> tuple[Hashes, npt.NDArray[np.float64]]:
    """Read a table of word counts, and return its sorted word hashes and their log frequencies.

    Raises:
        InputError: there is no such file, or it holds no counts.
    """
    if not storage.exists(path):
        raise InputError(
            "the table of word frequencies is missing",
            where=path,
            expected="lines of a word, a comma or tab, and a count",
            fix="make one with the entry tokenmill.data.trained.train_unigram.run",
        )
    counts: dict[int, int] = {}
    for number, line in enumerate(storage.read_text(path).split("\n")):
        word, _, count = line.rstrip("\r").rpartition("\t" if "\t" in line else ",")
        if count.isdecimal():
            counts[word_hash(word)] = int(count)
        elif number and line.strip():
            raise InputError(
                "a line of the word frequency table does not consist of a word and a count",
                where=f"{path}, line {number + 1}",
                got=line,
            )
    total = sum(counts.values())
    if not total:
        raise InputError("a table of word frequencies holds no counts", where=path)
    hashes = np.array(sorted(counts), np.uint64)
    values = np.array([counts[value] for value in hashes.tolist()], np.float64)
    return hashes, np.log(np.maximum(values, 1e-300) / total)
