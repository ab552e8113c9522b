"""The block ``gopher_quality``, which applies Gopher's rules on word and line statistics.

Rae et al. 2021, "Scaling Language Models: Methods, Analysis & Insights from Training Gopher",
arXiv 2112.11446, appendix A1.1.
"""

from dataclasses import dataclass
from typing import Literal

import numpy as np

from tokenmill.base.jit import compiled_inner, compiled_lean
from tokenmill.config.values import added
from tokenmill.data.document import Document
from tokenmill.data.filters import dclm_rules
from tokenmill.data.filters.base import Filter
from tokenmill.data.words import Words, word_hash, words_of
from tokenmill.data.words.hashes import BLANKS, Bytes
from tokenmill.data.words.languages import check_code
from tokenmill.data.words.lines import blank_at, break_width

BULLET, ELLIPSIS = 1, 2
"""Codes of the marks that ``mark_at`` finds: a bullet may begin a line, and an ellipsis may end one."""
_DCLM_BULLETS = "-*•●"
_DCLM_ELLIPSES = ("…", "...", ". . .")
_IS_INERT = np.array([0x20 <= byte < 0x80 and byte not in b"#." for byte in range(256)])
"""Bytes that ``count_marks`` can skip after an ordinary character, since they change no count."""


@dataclass(frozen=True, kw_only=True)
class GopherQualityConfig:
    """Settings of the Gopher quality filter. All ratios are from 0 to 1."""

    kind: Literal["gopher_quality"] = "gopher_quality"
    """Block type."""
    min_words: int = 50
    """Minimum number of words that are not symbols."""
    max_words: int = 100_000
    """Maximum number of words that are not symbols."""
    min_mean_word_length: float = 3
    """Minimum mean word length in characters. Words that are symbols do not count."""
    max_mean_word_length: float = 10
    """Maximum mean word length in characters. Words that are symbols do not count."""
    max_symbol_ratio: float = 0.1
    """Maximum number of hash signs per word, and of ellipses per word."""
    max_bullet_line_ratio: float = 0.9
    """Maximum share of lines that begin with a bullet."""
    max_ellipsis_line_ratio: float = 0.3
    """Maximum share of lines that end in an ellipsis."""
    min_alphabetic_ratio: float = 0.8
    """Minimum share of words that contain a letter."""
    min_stop_words: int = 2
    """Minimum number of distinct stop words."""
    stop_words: tuple[str, ...] = ("the", "be", "to", "of", "and", "that", "have", "with")
    """The stop words that ``min_stop_words`` counts. They are case-sensitive."""
    language: str = ""
    """Language for word splitting. If empty, it is the document's language, or English if that is unset."""
    variant: Literal["default", "dclm"] = added("default")
    """With ``dclm``, the rules count as DCLM's code does.

    Words are then split at white space in any language, hash signs and ellipses are added up, and every
    occurrence of a stop word counts, in any letter case.
    """

    def __post_init__(self) -> None:
        """Raise ConfigError for an unknown language code."""
        check_code(self.language, f"{self.kind}.language")


class GopherQuality(Filter, takes_batches=True):
    """Drops documents whose word and line statistics are unlike prose."""

    def __init__(self, config: GopherQualityConfig) -> None:
        super().__init__(config.kind)
        self._config = config
        self._stop_hashes = np.array([word_hash(word) for word in config.stop_words], np.uint64)

    def judge(self, document: Document) -> str | None:
        """Apply the rules in the paper's order, and return the reason of the first rule that fails."""
        if self._config.variant == "dclm":
            return self._judge_as_dclm(document.text)
        words = words_of(document, self._config.language)
        return self._check_word_counts(words) or self._check_marks(words) or self._check_vocabulary(words)

    def _judge_as_dclm(self, text: str) -> str | None:
        """Apply the rules as DCLM's code does, and return the reason of the first rule that fails."""
        config = self._config
        num_words = dclm_rules.count_words(text)
        if num_words < max(config.min_words, 1):
            return "too_few_words"
        words = text.split()
        lines = dclm_rules.segments(text, "\n")
        mean_length = sum(map(len, words)) / len(words)
        num_symbols = sum(map(text.count, ("#", *_DCLM_ELLIPSES)))
        num_bullet_lines = sum(line[0] in _DCLM_BULLETS for line in lines)
        num_ellipsis_lines = sum(line.endswith(_DCLM_ELLIPSES) for line in lines)
        num_alphabetic = sum(word[0].isalpha() or any(map(str.isalpha, word)) for word in words)
        is_stop_word = set(config.stop_words).__contains__
        num_stop_words = sum(map(is_stop_word, map(str.lower, words)))
        is_failed_by_reason = {
            "too_many_words": num_words > config.max_words,
            "words_too_short": mean_length < config.min_mean_word_length,
            "words_too_long": mean_length > config.max_mean_word_length,
            "too_many_symbols": num_symbols / len(words) > config.max_symbol_ratio,
            "too_many_bullets": num_bullet_lines > config.max_bullet_line_ratio * len(lines),
            "too_many_ellipsis_lines": num_ellipsis_lines > config.max_ellipsis_line_ratio * len(lines),
            "too_few_alphabetic_words": num_alphabetic / len(words) < config.min_alphabetic_ratio,
            "too_few_stop_words": num_stop_words < config.min_stop_words,
        }
        return next((reason for reason, is_failed in is_failed_by_reason.items() if is_failed), None)

    def _check_word_counts(self, words: Words) -> str | None:
        """Check the number of words and their mean length."""
        config = self._config
        num_words, characters = words.non_symbols
        if num_words < max(config.min_words, 1):
            return "too_few_words"
        if num_words > config.max_words:
            return "too_many_words"
        mean_length = characters / num_words
        if mean_length < config.min_mean_word_length:
            return "words_too_short"
        return "words_too_long" if mean_length > config.max_mean_word_length else None

    def _check_marks(self, words: Words) -> str | None:
        """Check the shares of hash signs, ellipses and bullet lines."""
        config = self._config
        num_words = len(words)
        hashes, ellipses, lines, bullet_lines, ellipsis_lines = count_marks(words.data, BLANKS)
        if hashes / num_words > config.max_symbol_ratio:
            return "too_many_hashes"
        if ellipses / num_words > config.max_symbol_ratio:
            return "too_many_ellipses"
        if bullet_lines / lines > config.max_bullet_line_ratio:
            return "too_many_bullets"
        return "too_many_ellipsis_lines" if ellipsis_lines / lines > config.max_ellipsis_line_ratio else None

    def _check_vocabulary(self, words: Words) -> str | None:
        """Check the share of alphabetic words and the number of stop words."""
        config = self._config
        if words.alphabetic / len(words) < config.min_alphabetic_ratio:
            return "too_few_alphabetic_words"
        stop_words = words.count_distinct(self._stop_hashes, config.min_stop_words)
        return "too_few_stop_words" if stop_words < config.min_stop_words else None


@compiled_lean
def count_marks(data: Bytes, kinds: Bytes) -> tuple[int, int, int, int, int]:
    """Count hash signs, ellipses, lines, bullet lines and lines that end in an ellipsis.

    ``data`` is UTF-8 text, and ``kinds`` is the lookup table ``BLANKS``.
    """
    hashes = ellipses = lines = bullet_lines = ellipsis_lines = 0
    pos = 0
    dots = 0  # the number of consecutive dots before ``pos``
    # The state of the current line.
    has_text = False
    ends_in_ellipsis = False
    open_line = False  # whether the line has any character, even a blank one
    while pos < len(data):
        byte = data[pos]
        if 0x23 < byte < 0x80 and byte not in (0x2D, 0x2E):  # most ASCII characters, but not "#", "-" or "."
            has_text = open_line = True
            ends_in_ellipsis = False
            dots = 0
            pos += 1
            while pos < len(data) and _IS_INERT[data[np.uint64(pos)]]:
                pos += 1
            continue
        if byte == 0x20:
            dots = 0
            open_line = True
            pos += 1
            continue
        # A line break finishes the current line.
        width = break_width(data, pos)
        if width:
            lines += 1
            ellipsis_lines += ends_in_ellipsis
            has_text = ends_in_ellipsis = open_line = False
            dots = 0
            pos += width
            continue
        open_line = True
        width = blank_at(data, pos, kinds)
        if width:
            dots = 0
            pos += width
            continue
        # Any other byte may be a hash sign, a dot, a bullet or an ellipsis. Three dots count as an ellipsis.
        mark = mark_at(data, pos)
        hashes += byte == 0x23
        dots = dots + 1 if byte == 0x2E else 0
        ellipses += mark == ELLIPSIS or (dots > 0 and dots % 3 == 0)
        bullet_lines += mark == BULLET and not has_text
        has_text = True
        ends_in_ellipsis = mark == ELLIPSIS or dots >= 3
        pos += 3 if mark and byte >= 0x80 else 1
    return hashes, ellipses, lines + open_line, bullet_lines, ellipsis_lines + ends_in_ellipsis


@compiled_inner
def mark_at(data: Bytes, place: int) -> int:
    """Return BULLET for "-" or "•" at an offset, ELLIPSIS for "…", and 0 for any other character."""
    byte = data[place]
    if byte == 0x2D:
        return BULLET
    if byte != 0xE2 or place + 2 >= len(data) or data[place + 1] != 0x80:
        return 0
    last = data[place + 2]
    if last == 0xA6:
        return ELLIPSIS
    return BULLET if last == 0xA2 else 0
