"""The block ``symbol_lines``, which removes lines without words: rules, bullets, tables of numbers.

It removes lines of only symbols, like datatrove's symbol lines formatter, and optionally lines of only
numbers, like RefinedWeb (Penedo et al. 2023, arXiv 2306.01116, appendix G.2). Blank lines are kept.
"""

import re
import unicodedata
from collections.abc import Iterator
from dataclasses import dataclass
from functools import lru_cache
from typing import Literal

from tokenmill.config.values import added, check_range
from tokenmill.data.document import Document
from tokenmill.data.filters.base import Filter
from tokenmill.data.text.plain import join_lines, lines_of, plain_of

_LETTERS = re.compile(r"[^\W\d_]")
_SYMBOL_CLASSES = "PSC"
"""The first letters of the Unicode categories for punctuation, symbols and control characters."""


@dataclass(frozen=True, kw_only=True)
class SymbolLinesConfig:
    """Settings of symbol line removal."""

    kind: Literal["symbol_lines"] = "symbol_lines"
    """Block type."""
    min_symbol_share: float = 1.0
    """Remove a line if at least this share of its non-blank characters are symbols."""
    numbers: bool = False
    """Also remove lines of only numbers and symbols."""
    replacement: str = ""
    """A line that replaces each run of removed lines. If empty, nothing replaces them."""
    symbols: str = added("")
    """The characters that count as symbols. If empty, all punctuation, symbols and control characters do."""

    def __post_init__(self) -> None:
        check_range(self, "min_symbol_share", above=0, at_most=1)


class SymbolLines(Filter, takes_batches=True):
    """Removes lines without words, and drops the documents that become empty."""

    def __init__(self, config: SymbolLinesConfig) -> None:
        super().__init__(config.kind)
        self._config = config

    def judge(self, document: Document) -> str | None:
        """Remove the document's symbol lines, and leave its other lines unchanged."""
        lines, original = lines_of(plain_of(document))
        kept = dict(self._select_lines(lines, original))
        if list(kept.values()) == original:
            return None
        self.tally.event("lines_dropped", len(lines) - len(kept))
        document.text = join_lines(document.text, kept)
        return None if document.text.strip() else "empty"

    def _select_lines(self, lines: list[str], original: list[str]) -> Iterator[tuple[int, str]]:
        """Yield the line number and the text of each kept line and of each replacement.

        ``lines`` have normalised whitespace and are judged. ``original`` has the same lines as the document
        spells them, which are yielded.
        """
        was_removed = False
        for number, line in enumerate(lines):
            is_removed = self._is_symbol_line(line)
            if not is_removed:
                yield number, original[number]
            elif self._config.replacement and not was_removed:
                yield number, self._config.replacement
            was_removed = is_removed

    def _is_symbol_line(self, line: str) -> bool:
        """Return whether a line is to be removed, because it consists of symbols or, optionally, numbers."""
        min_share = self._config.min_symbol_share
        if min_share == 1 and not self._config.symbols and _LETTERS.search(line):  # fast path for most lines
            return False
        characters = "".join(line.split())
        if not characters:
            return False
        if self._config.numbers and not _LETTERS.search(characters):
            return True
        is_counted = self._config.symbols.__contains__ if self._config.symbols else is_symbol
        return sum(map(is_counted, characters)) >= min_share * len(characters)


@lru_cache(maxsize=1 << 16)
def is_symbol(character: str) -> bool:
    """Whether a character is punctuation, a symbol or a control character.

    >>> [is_symbol(letter) for letter in "•=a1語"]
    [True, True, False, False, False]
    """
    return unicodedata.category(character)[0] in _SYMBOL_CLASSES
