"""The block ``gopher_repetition``, which applies Gopher's rules on repeated lines and n-grams.

Rae et al. 2021, arXiv 2112.11446, table A1. Word n-grams are compared by 64-bit hashes. In a document of a
million words, the odds that two different n-grams count as equal are about one in 40 million.
"""

from dataclasses import dataclass
from typing import Literal

import numpy as np
import numpy.typing as npt

from tokenmill.base.jit import compiled, compiled_inner, compiled_lean
from tokenmill.config.values import added
from tokenmill.data.document import Document
from tokenmill.data.filters import dclm_rules
from tokenmill.data.filters.base import Filter
from tokenmill.data.words import Words, words_of
from tokenmill.data.words.hashes import BLANKS, HASH_BASE, ONE, PRIME, SEED, Bytes, Hashes, Ints, mix_hash
from tokenmill.data.words.languages import check_code
from tokenmill.data.words.lines import is_new, new_set, num_characters, strip_span


@dataclass(frozen=True, kw_only=True)
class GopherRepetitionConfig:
    """Settings of the Gopher repetition filter. All fractions are from 0 to 1."""

    kind: Literal["gopher_repetition"] = "gopher_repetition"
    """Block type."""
    max_duplicate_lines: float = 0.3
    """Maximum fraction of lines that repeat an earlier line."""
    max_duplicate_paragraphs: float = 0.3
    """Maximum fraction of paragraphs that repeat an earlier paragraph."""
    max_duplicate_line_characters: float = 0.2
    """Maximum fraction of characters in lines that repeat an earlier line."""
    max_duplicate_paragraph_characters: float = 0.2
    """Maximum fraction of characters in paragraphs that repeat an earlier paragraph."""
    top_ngrams: tuple[tuple[int, float], ...] = ((2, 0.20), (3, 0.18), (4, 0.16))
    """Pairs of n and the maximum fraction of characters in the most frequent word n-gram."""
    duplicate_ngrams: tuple[tuple[int, float], ...] = (
        (5, 0.15),
        (6, 0.14),
        (7, 0.13),
        (8, 0.12),
        (9, 0.11),
        (10, 0.10),
    )
    """Pairs of n and the maximum fraction of characters in word n-grams that repeat an earlier one."""
    language: str = ""
    """Language for word splitting. If empty, it is the document's language, or English if that is unset."""
    variant: Literal["default", "dclm"] = added("default")
    """With ``dclm``, the rules count as DCLM's code does.

    The first occurrence of repeated text then counts too, n-grams include neither punctuation nor spaces, and
    ``language`` has no effect.
    """

    def __post_init__(self) -> None:
        """Raise ConfigError for an unknown language code."""
        check_code(self.language, f"{self.kind}.language")


class GopherRepetition(Filter, takes_batches=True):
    """Drops documents that repeat their paragraphs, lines or n-grams of words."""

    def __init__(self, config: GopherRepetitionConfig) -> None:
        super().__init__(config.kind)
        self._config = config

    def judge(self, document: Document) -> str | None:
        """Check repeated paragraphs, lines, top n-grams and duplicate n-grams, in this order."""
        if self._config.variant == "dclm":
            return self._judge_as_dclm(document.text) if document.text.strip() else "empty"
        words = words_of(document, self._config.language)
        if not len(words.data):
            return "empty"
        size = num_characters(words.data, 0, len(words.data))
        return self._by_lines(words.data, size) or self._by_ngrams(words, size)

    def _judge_as_dclm(self, text: str) -> str | None:
        config = self._config
        for unit, separator, max_share, max_character_share in (
            ("paragraph", "\n\n", config.max_duplicate_paragraphs, config.max_duplicate_paragraph_characters),
            ("line", "\n", config.max_duplicate_lines, config.max_duplicate_line_characters),
        ):
            share, character_share = dclm_rules.repeated_shares(dclm_rules.segments(text, separator))
            if share > max_share:
                return f"duplicate_{unit}s"
            if character_share > max_character_share:
                return f"duplicate_{unit}_characters"
        ngrams = dclm_rules.Ngrams(text)
        for n, limit in config.top_ngrams:
            if ngrams.top_share(n) > limit:
                return f"top_{n}_gram"
        for n, limit in config.duplicate_ngrams:
            if ngrams.repeated_share(n) > limit:
                return f"duplicate_{n}_grams"
        return None

    def _by_lines(self, data: Bytes, size: int) -> str | None:
        """Check the repeated paragraphs and lines of a text that has ``size`` characters."""
        config = self._config
        paragraphs, repeated, characters = count_repeated(data, *strip_span(data, 0, len(data), BLANKS), 2)
        if repeated / paragraphs > config.max_duplicate_paragraphs:
            return "duplicate_paragraphs"
        if characters / size > config.max_duplicate_paragraph_characters:
            return "duplicate_paragraph_characters"
        lines, repeated, characters = count_repeated(data, 0, len(data), 1)
        if repeated / lines > config.max_duplicate_lines:
            return "duplicate_lines"
        is_over_limit = characters / size > config.max_duplicate_line_characters
        return "duplicate_line_characters" if is_over_limit else None

    def _by_ngrams(self, words: Words, size: int) -> str | None:
        """Check the repeated word n-grams of a text that has ``size`` characters."""
        if not self._config.top_ngrams and not self._config.duplicate_ngrams:
            return None
        sums, ends = joined_hashes(words.hashes, words.powers, words.lengths)
        last_counted_n = 0
        top_count = 0
        for n, limit in self._config.top_ngrams:
            # No n-gram is more frequent than the most frequent shorter one. Skip the count if even that
            # frequency, with the longest n-gram, stays within the limit.
            if 0 < last_counted_n <= n and top_count * (longest_ngram(ends, n) + n - 1) / size <= limit:
                continue
            last_counted_n = n
            characters, top_count = top_ngram(words.ids, words.lengths, n)
            if characters * top_count / size > limit:
                return f"top_{n}_gram"
        if not self._config.duplicate_ngrams:
            return None
        powers = powers_to(longest_ngram(ends, max(n for n, _ in self._config.duplicate_ngrams)))
        for n, limit in self._config.duplicate_ngrams:
            if duplicate_ngram_characters(sums, ends, powers, n) / size > limit:
                return f"duplicate_{n}_grams"
        return None


@compiled
def count_repeated(data: Bytes, start: int, end: int, newlines: int) -> tuple[int, int, int]:
    """Count the lines or paragraphs in ``data[start:end]``, the repeated ones, and their characters.

    They are separated by at least ``newlines`` consecutive newlines: 1 gives lines, and 2 gives paragraphs.
    """
    max_pieces = 1
    for pos in range(start, end):
        max_pieces += data[np.uint64(pos)] == 0x0A
    seen_pieces = new_set(max_pieces)
    pieces = repeated = characters = 0
    while start <= end:
        # Find the end of the piece, while hashing it and counting its characters.
        piece_hash = SEED
        size = 0
        pos = start
        num_newlines = 0
        while pos < end:
            byte = data[np.uint64(pos)]
            num_newlines = row_of_newlines(data, pos, end) if byte == 0x0A else 0
            if num_newlines >= newlines:
                break
            piece_hash = (piece_hash ^ np.uint64(byte)) * PRIME
            size += byte & 0xC0 != 0x80
            num_newlines = 0
            pos += 1
        pieces += 1
        if not is_new(mix_hash(piece_hash), seen_pieces):
            repeated += 1
            characters += size
        start = pos + num_newlines if num_newlines else end + 1
    return pieces, repeated, characters


@compiled_inner
def row_of_newlines(data: Bytes, place: int, end: int) -> int:
    """Return the number of consecutive newlines at an offset."""
    last = place
    while last < end and data[last] == 0x0A:
        last += 1
    return last - place


@compiled
def top_ngram(ids: Ints, lengths: Ints, n: int) -> tuple[int, int]:
    """Return the length, with spaces, and the count of the most frequent word n-gram.

    The earliest n-gram wins a tie. ``ids`` and ``lengths`` are the arrays of ``Words``.
    """
    num_ngrams = len(ids) - n + 1
    if num_ngrams <= 0:
        return 0, 0
    firsts = new_slots(num_ngrams)
    ngram_hashes = np.empty(num_ngrams, np.uint64)
    counts = np.zeros(num_ngrams, np.int32)
    mask = np.uint64(len(firsts) - 1)
    best_start = 0
    best_count = 0
    for start in range(num_ngrams):
        ngram_hash = np.uint64(n)
        for pos in range(start, start + n):
            ngram_hash = (ngram_hash ^ np.uint64(ids[np.uint64(pos)])) * np.uint64(0x9FB21C651E98DF25)
            ngram_hash ^= ngram_hash >> np.uint64(28)
        ngram_hashes[start] = ngram_hash
        # Find the n-gram's first occurrence in the hash table, by linear probing, and count it there.
        slot = ngram_hash & mask
        while firsts[slot] > 0 and ngram_hashes[firsts[slot] - 1] != ngram_hash:
            slot = (slot + ONE) & mask
        if firsts[slot] == 0:
            firsts[slot] = start + 1
        first = firsts[slot] - 1
        counts[first] += 1
        if counts[first] > best_count or (counts[first] == best_count and first < best_start):
            best_start, best_count = first, counts[first]
    characters = n - 1
    for pos in range(best_start, best_start + n):
        characters += lengths[pos]
    return characters, best_count


@compiled
def joined_hashes(hashes: Hashes, powers: Hashes, lengths: Ints) -> tuple[Hashes, npt.NDArray[np.int64]]:
    """Return the rolling hash and the length in characters of each prefix of a text's words.

    For W words, both arrays have the shape [W + 1]. The words are joined without spaces. See ``Words``.
    """
    sums = np.zeros(len(hashes) + 1, np.uint64)
    ends = np.zeros(len(hashes) + 1, np.int64)
    for pos in range(len(hashes)):
        sums[pos + 1] = sums[pos] * powers[pos] + hashes[pos]
        ends[pos + 1] = ends[pos] + lengths[pos]
    return sums, ends


@compiled_lean
def longest_ngram(ends: npt.NDArray[np.int64], n: int) -> int:
    """Return the number of characters, without spaces, in the longest word n-gram."""
    longest = ends[-1] if len(ends) <= n else 0
    for pos in range(n, len(ends)):
        longest = max(longest, ends[np.uint64(pos)] - ends[np.uint64(pos - n)])
    return longest


@compiled
def powers_to(last: int) -> Hashes:
    """Return the powers of ``HASH_BASE`` from 0 to ``last``."""
    powers = np.ones(last + 1, np.uint64)
    for pos in range(last):
        powers[pos + 1] = powers[pos] * np.uint64(HASH_BASE)
    return powers


@compiled
def duplicate_ngram_characters(sums: Hashes, ends: npt.NDArray[np.int64], powers: Hashes, n: int) -> int:
    """Return the number of characters, without spaces, in word n-grams that repeat an earlier one.

    Overlapping repeats are not counted twice. Two n-grams are equal if their concatenated characters are.
    ``sums`` and ``ends`` come from ``joined_hashes``, and ``powers`` from ``powers_to`` for the longest
    n-gram.
    """
    num_ngrams = len(ends) - n
    seen = new_slots(num_ngrams)
    mask = np.uint64(len(seen) - 1)
    characters = start = 0
    while start < num_ngrams:
        length = ends[np.uint64(start + n)] - ends[np.uint64(start)]
        # The hash of an n-gram follows from the rolling hashes of the two prefixes that bound it.
        ngram_hash = sums[np.uint64(start + n)] - sums[np.uint64(start)] * powers[np.uint64(length)]
        # Look for an earlier equal n-gram by linear probing. A repeat is counted and skipped as a whole.
        slot = (ngram_hash ^ (ngram_hash >> np.uint64(32))) & mask
        while seen[slot] > 0:
            first = seen[slot] - 1
            size = ends[first + n] - ends[first]
            if size == length and sums[first + n] - sums[first] * powers[size] == ngram_hash:
                break
            slot = (slot + ONE) & mask
        if seen[slot] > 0:
            characters += length
            start += n
        else:
            seen[slot] = start + 1
            start += 1
    return characters


@compiled
def new_slots(size: int) -> Ints:
    """Return an empty hash table that ``size`` entries fill to at most a quarter.

    A slot holds an index plus 1, or 0 if it is empty.
    """
    slots = 4
    while slots < 4 * size:
        slots *= 2
    return np.zeros(slots, np.int32)
