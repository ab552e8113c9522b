"""The block ``fineweb_quality``, with the line rules that FineWeb adds to those of Gopher and C4.

Penedo et al. 2024, "The FineWeb Datasets", arXiv 2406.17557, section 3.6.
"""

from dataclasses import dataclass
from typing import Literal

import numpy as np
import numpy.typing as npt

from tokenmill.base.jit import compiled, compiled_inner
from tokenmill.data.document import Document
from tokenmill.data.filters.base import Filter
from tokenmill.data.text.sentence_ends import SENTENCE_ENDS
from tokenmill.data.words import words_of
from tokenmill.data.words.hashes import BLANKS, PRIME, SEED, Bytes, mix_hash
from tokenmill.data.words.languages import check_code
from tokenmill.data.words.lines import blank_at, is_new, new_set


@dataclass(frozen=True, kw_only=True)
class FineWebQualityConfig:
    """Settings of the FineWeb filter. All ratios are from 0 to 1."""

    kind: Literal["fineweb_quality"] = "fineweb_quality"
    """Block type."""
    min_punctuated_line_ratio: float = 0.12
    """Minimum share of lines that end in one of ``stop_characters``."""
    stop_characters: tuple[str, ...] = ()
    """Characters that count as line-ending punctuation. If empty, Unicode's sentence terminals count."""
    max_short_line_ratio: float = 0.67
    """Maximum share of short lines."""
    short_line_length: int = 30
    """A line of at most this many characters counts as short."""
    max_duplicate_characters: float = 0.01
    """Maximum share of characters in lines that repeat an earlier line."""
    max_newline_ratio: float = 0.3
    """Maximum number of line ends per word."""
    language: str = ""
    """Language for word splitting. If empty, it is the document's language, or English if that is unset."""

    def __post_init__(self) -> None:
        """Raise ConfigError for an unknown language code."""
        check_code(self.language, f"{self.kind}.language")


class FineWebQuality(Filter, takes_batches=True):
    """Drops lists, menus and pages that repeat their lines."""

    def __init__(self, config: FineWebQualityConfig) -> None:
        super().__init__(config.kind)
        self._config = config
        stops = config.stop_characters or tuple(sorted(SENTENCE_ENDS))
        encoded = [np.frombuffer(stop.encode(), np.uint8) for stop in stops]
        self._stops = np.concatenate(encoded)
        self._ends = np.cumsum([len(stop) for stop in encoded])

    def judge(self, document: Document) -> str | None:
        """Apply the rules in order, and return the reason of the first rule that fails."""
        config = self._config
        words = words_of(document, config.language)
        lines, punctuated, short, newlines, characters, repeated = count_lines(
            words.data, BLANKS, self._stops, self._ends, config.short_line_length
        )
        if not lines:
            return "empty"
        if punctuated / lines < config.min_punctuated_line_ratio:
            return "too_few_punctuated_lines"
        if short / lines > config.max_short_line_ratio:
            return "too_many_short_lines"
        if repeated / (characters - newlines) > config.max_duplicate_characters:
            return "duplicate_characters"
        # Try a lower bound of the word count first. With the true count, the ratio can only be lower.
        if newlines / words.min_count <= config.max_newline_ratio:
            return None
        return "too_many_newlines" if newlines / len(words) > config.max_newline_ratio else None


@compiled
def count_lines(
    data: Bytes, kinds: Bytes, stops: Bytes, ends: npt.NDArray[np.int64], short_line: int
) -> tuple[int, int, int, int, int, int]:
    """Count the lines and characters of a text that FineWeb's rules need.

    Args:
        data: the text, in UTF-8.
        kinds: the lookup table ``BLANKS``.
        stops: the punctuation marks that end a line, concatenated.
        ends: the end offset of each mark in ``stops``.
        short_line: the maximum length of a short line, in characters.

    Returns:
        The numbers of non-blank lines, punctuated lines, short lines, newlines, characters, and characters
        in repeated lines.
    """
    newlines = 0
    for byte in data:
        newlines += byte == 0x0A
    seen_lines = new_set(newlines + 1)
    lines = punctuated = short = characters = repeated = start = 0
    while start <= len(data):
        end = start
        # Find the line's end, count its characters, and hash it to recognize repeats.
        line_length = 0
        is_blank = True
        line_hash = SEED
        while end < len(data) and data[np.uint64(end)] != 0x0A:
            byte = data[np.uint64(end)]
            line_length += byte & 0xC0 != 0x80
            line_hash = (line_hash ^ np.uint64(byte)) * PRIME
            if is_blank and byte & 0xC0 != 0x80:
                is_blank = blank_at(data, end, kinds) > 0
            end += 1
        characters += line_length
        if not is_blank:
            lines += 1
            punctuated += ends_in(data, start, end, stops, ends)
            short += line_length <= short_line
            repeated += 0 if is_new(mix_hash(line_hash), seen_lines) else line_length
        start = end + 1
    return lines, punctuated, short, newlines, characters + newlines, repeated


@compiled_inner
def ends_in(data: Bytes, start: int, end: int, stops: Bytes, ends: npt.NDArray[np.int64]) -> bool:
    """Return whether ``data[start:end]`` ends in one of the punctuation marks in ``stops``."""
    mark_start = 0
    for mark_end in ends:
        size = mark_end - mark_start
        if end - start >= size and data[end - 1] == stops[mark_end - 1]:
            num_matched = 1
            while num_matched < size and data[end - 1 - num_matched] == stops[mark_end - 1 - num_matched]:
                num_matched += 1
            if num_matched >= size:
                return True
        mark_start = mark_end
    return False
