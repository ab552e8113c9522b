"""Define and compute the per-document measures of corpus statistics, and their histogram bins.

``collect.run`` calls ``measure`` for each document. The bins are fixed in advance, so the histograms of the
shards add up to the histogram of the whole corpus, whatever the sharding.
"""

import functools
import math
import unicodedata
from collections.abc import Callable, Mapping
from dataclasses import dataclass

import numpy as np
import numpy.typing as npt

from tokenmill.base.jit import compiled
from tokenmill.data.document import Document
from tokenmill.data.text.plain import plain_of
from tokenmill.data.words import ALPHABETIC, SYMBOL, sentences_per_line, words_of

# Bit flags of the character classes. A mark is a punctuation character or a symbol.
_BLANK = 1
_DIGIT = 2
_UPPER = 4
_MARK = 8
# Length limits, in characters.
_SHORT_LINE = 30
_SHORT_WORD = 3
_LONG_WORD = 7
_LINE_ENDS = (".", "?", "!", '"', "'", "”", "。", "？", "！", "…")
_BULLETS = ("•", "-", "*", "‣", "◦", "▪", "●", "–")
_STOP_WORDS = frozenset(("the", "be", "to", "of", "and", "that", "have", "with"))


@dataclass(frozen=True, kw_only=True)
class Bins:
    """Edges of a histogram: bin 0 holds values up to ``first``, bin i those in (edge i, edge i + 1]."""

    first: float
    """Upper edge of bin 0. It is usually 0, which is the exact value for many documents."""
    step: float
    """Width of a bin or, with ``ratio``, the factor between its edges."""
    count: int
    """Number of bins after bin 0. The last bin also counts all larger values."""
    ratio: bool = False
    """Whether the edges grow geometrically rather than linearly."""

    def place(self, value: float) -> int:
        """Return the index of the bin that holds a value.

        >>> Bins(first=0, step=0.1, count=10).place(0.25), Bins(first=1, step=2, count=8, ratio=True).place(1)
        (3, 0)
        """
        if value <= self.first:
            return 0
        steps = (value - self.first) / self.step
        if self.ratio:
            steps = math.log(value / self.first) / math.log(self.step)
        # The small margin keeps a value on an edge in the lower bin, despite rounding errors.
        return min(max(math.ceil(steps - 1e-9), 1), self.count)

    def edge(self, index: int) -> float:
        """Return the lower edge of the bin with this index."""
        steps = max(index - 1, 0)
        return self.first * self.step**steps if self.ratio else self.first + self.step * steps


_SHARE = Bins(first=0.0, step=0.02, count=50)
_COUNT = Bins(first=1.0, step=math.sqrt(2.0), count=64, ratio=True)
_MEAN = Bins(first=0.0, step=0.25, count=81)
_LENGTH = Bins(first=1.0, step=2.0**0.25, count=64, ratio=True)


@dataclass(frozen=True, kw_only=True)
class Measure:
    """The report section, unit and histogram bins of one per-document measure."""

    of: str
    """Report section: document, words, lines, paragraphs, sentences, language, tokens, perplexity."""
    unit: str
    bins: Bins


def _measures(of: str, **specs: tuple[str, Bins]) -> dict[str, Measure]:
    return {name: Measure(of=of, unit=unit, bins=bins) for name, (unit, bins) in specs.items()}


MEASURES: Mapping[str, Measure] = {
    **_measures(
        "document",
        characters=("characters", _COUNT),
        bytes=("bytes of UTF-8", _COUNT),
        blank_share=("share of characters", _SHARE),
        digit_share=("share of characters", _SHARE),
        uppercase_share=("share of characters", _SHARE),
        mark_share=("share of characters", _SHARE),
    ),
    **_measures(
        "words",
        words=("words", _COUNT),
        mean_word_length=("characters", _MEAN),
        distinct_word_share=("share of words", _SHARE),
        symbol_share=("share of words", _SHARE),
        alphabetic_share=("share of words", _SHARE),
        short_word_share=("share of words", _SHARE),
        long_word_share=("share of words", _SHARE),
        stop_word_share=("share of chunks", _SHARE),
    ),
    **_measures(
        "lines",
        lines=("lines", _COUNT),
        mean_line_length=("characters", _LENGTH),
        short_line_share=("share of lines", _SHARE),
        ended_line_share=("share of lines", _SHARE),
        bullet_line_share=("share of lines", _SHARE),
        repeated_line_share=("share of lines", _SHARE),
        repeated_line_character_share=("share of characters", _SHARE),
    ),
    **_measures(
        "paragraphs", paragraphs=("paragraphs", _COUNT), mean_paragraph_length=("characters", _LENGTH)
    ),
    **_measures("sentences", sentences=("sentences", _COUNT), mean_sentence_words=("words", _LENGTH)),
    **_measures("language", language_score=("score", _SHARE)),
    **_measures("tokens", tokens=("tokens", _COUNT), bytes_per_token=("bytes", _MEAN)),
    **_measures("perplexity", perplexity=("perplexity", _LENGTH)),
}
"""All measures, in report order."""

Encode = Callable[[str], int]
"""A function that returns the number of tokens in a text."""


def measure(document: Document, count_tokens: Encode | None = None) -> dict[str, float]:
    """Return a document's measures by name, omitting those that are undefined for it.

    Args:
        document: the document. Its ``language_score`` and ``perplexity`` are taken from the metadata, if
            earlier blocks have set them.
        count_tokens: a function that returns the number of tokens in a text, or None to skip tokens.
    """
    text = document.text
    values = measure_cheaply(document) | _measure_characters(text)
    values |= _measure_words(document) | _measure_lines(plain_of(document).text)
    if count_tokens is not None and text:
        tokens = count_tokens(text)
        values["tokens"] = float(tokens)
        if tokens:
            values["bytes_per_token"] = values["bytes"] / tokens
    return values


def measure_cheaply(document: Document) -> dict[str, float]:
    """Return the measures that are taken for every document: its size, and the scores in its metadata."""
    text = document.text
    values = {"characters": float(len(text)), "bytes": float(len(text.encode("utf-8", "replace")))}
    for name in ("language_score", "perplexity"):
        value = document.metadata.get(name)
        if isinstance(value, int | float) and not isinstance(value, bool) and math.isfinite(value):
            values[name] = float(value)
    return values


def _measure_characters(text: str) -> dict[str, float]:
    if not text:
        return {}
    codes = np.frombuffer(text.encode("utf-32-le", "surrogatepass"), np.uint32)
    counts = _count_classes(codes, _classes()) / len(text)
    names = ("blank_share", "digit_share", "uppercase_share", "mark_share")
    return dict(zip(names, map(float, counts), strict=True))


def _measure_words(document: Document) -> dict[str, float]:
    words = words_of(document)
    count = len(words)
    values = {"words": float(count)}
    if not count:
        return values
    lengths = words.lengths
    flags = words.flags
    chunks = document.text.lower().split()  # stop words are counted among the runs of non-space characters
    num_distinct = 1 + int(np.count_nonzero(np.diff(np.sort(words.hashes))))
    values |= {
        "mean_word_length": int(lengths.sum()) / count,
        "distinct_word_share": num_distinct / count,
        "symbol_share": int(np.count_nonzero(flags & SYMBOL != 0)) / count,
        "alphabetic_share": int(np.count_nonzero(flags & ALPHABETIC != 0)) / count,
        "short_word_share": int(np.count_nonzero(lengths <= _SHORT_WORD)) / count,
        "long_word_share": int(np.count_nonzero(lengths > _LONG_WORD)) / count,
        "stop_word_share": sum(map(_STOP_WORDS.__contains__, chunks)) / len(chunks),
    }
    sentences = int(sentences_per_line(words.flags, np.array([count], np.int64)).sum())
    return values | {"sentences": float(sentences), "mean_sentence_words": count / max(sentences, 1)}


def _measure_lines(text: str) -> dict[str, float]:
    lines = [line for line in map(str.strip, text.split("\n")) if line]
    paragraphs = [part for part in text.split("\n\n") if part.strip()]
    values = {"lines": float(len(lines)), "paragraphs": float(len(paragraphs))}
    if not lines:
        return values
    num_characters = sum(map(len, lines))
    distinct = set(lines)
    return values | {
        "mean_line_length": num_characters / len(lines),
        "short_line_share": sum(len(line) <= _SHORT_LINE for line in lines) / len(lines),
        "ended_line_share": sum(line.endswith(_LINE_ENDS) for line in lines) / len(lines),
        "bullet_line_share": sum(line.startswith(_BULLETS) for line in lines) / len(lines),
        "repeated_line_share": 1 - len(distinct) / len(lines),
        "repeated_line_character_share": 1 - sum(map(len, distinct)) / num_characters,
        "mean_paragraph_length": sum(map(len, paragraphs)) / len(paragraphs),
    }


@functools.lru_cache(maxsize=1)
def _classes() -> npt.NDArray[np.uint8]:
    """Return a table of the class flags of each character in the first two Unicode planes."""
    characters = list(map(chr, range(0x20000)))
    # Keep the first letter of each two-letter Unicode category: P is punctuation and S is a symbol.
    categories = np.frombuffer("".join(map(unicodedata.category, characters)).encode(), "S1")[::2]
    classes = ((categories == b"P") | (categories == b"S")) * np.uint8(_MARK)
    for bit, has_class in ((_BLANK, str.isspace), (_DIGIT, str.isdecimal), (_UPPER, str.isupper)):
        classes[np.frombuffer(bytes(map(has_class, characters)), np.bool_)] |= bit
    return np.asarray(classes, np.uint8)


@compiled
def _count_classes(codes: npt.NDArray[np.uint32], classes: npt.NDArray[np.uint8]) -> npt.NDArray[np.int64]:
    """Count the whitespace, digits, uppercase letters and marks, skipping characters beyond the table."""
    counts = np.zeros(4, np.int64)
    for code in codes:
        if code < len(classes):
            bits = classes[code]
            for bit in range(4):
                counts[bit] += (bits >> bit) & 1
    return counts
