"""The block ``structure_quality``, which judges the code, tables and formulas of a document.

With ``keep_structure``, the other quality filters see only the prose, so this block checks the rest.
"""

import re
from dataclasses import dataclass
from typing import Literal

from tokenmill.config.values import check_range
from tokenmill.data.document import Document
from tokenmill.data.filters.base import Filter
from tokenmill.data.text.prose import prose_of
from tokenmill.data.text.structure import CODE, FORMULAS, TABLES

_MIN_ENCODED = 60
_ENCODED = re.compile(rf"[A-Za-z0-9+/=]{{{_MIN_ENCODED},}}")
_NOT_LETTERS = bytes(byte for byte in range(128) if not chr(byte).isalpha())


@dataclass(frozen=True, kw_only=True)
class StructureQualityConfig:
    """Settings of the filter for code, tables and formulas. All shares are of the whole text, from 0 to 1."""

    kind: Literal["structure_quality"] = "structure_quality"
    """Block type."""
    min_prose_share: float = 0.03
    """Minimum share of characters outside of code, tables and formulas."""
    max_duplicate_share: float = 0.5
    """Maximum share of characters in lines of code, tables or formulas that repeat an earlier line."""
    max_generated_share: float = 0.3
    """Maximum share of characters in lines of code that are Base64, hexadecimal or too long."""
    max_line_length: int = 1000
    """A line of code with more characters than this counts as minified."""
    min_letter_share: float = 0.1
    """Minimum share of letters."""

    def __post_init__(self) -> None:
        shares = ("min_prose_share", "max_duplicate_share", "max_generated_share", "min_letter_share")
        check_range(self, *shares, at_least=0, at_most=1)
        check_range(self, "max_line_length", at_least=1)


class StructureQuality(Filter, takes_batches=True):
    """Drops logs, dumps of numbers, minified and encoded files that come with a paragraph of prose."""

    def __init__(self, config: StructureQualityConfig) -> None:
        super().__init__(config.kind)
        self._config = config

    def judge(self, document: Document) -> str | None:
        """Apply the rules in order. A document that has only prose always passes."""
        config = self._config
        text = document.text
        spans = prose_of(document).spans
        if not spans:
            return None
        texts: dict[str, list[str]] = {CODE: [], TABLES: [], FORMULAS: []}
        for start, end, kind, _ in spans:
            texts[kind].append(text[start:end])
        num_structured = sum(sum(map(len, span_texts)) for span_texts in texts.values())
        if 1 - num_structured / len(text) < config.min_prose_share:
            return "too_little_prose"
        lines = {
            kind: list(map(str.strip, "\n".join(span_texts).split("\n")))
            for kind, span_texts in texts.items()
        }
        num_repeated = sum(
            sum(map(len, kind_lines)) - sum(map(len, set(kind_lines))) for kind_lines in lines.values()
        )
        if num_repeated / len(text) > config.max_duplicate_share:
            return "duplicate_lines"
        shortest = min(_MIN_ENCODED, config.max_line_length)
        long_code_lines = [line for line in lines[CODE] if len(line) >= shortest]
        generated = (
            line for line in long_code_lines if len(line) > config.max_line_length or _ENCODED.fullmatch(line)
        )
        if sum(map(len, generated)) / len(text) > config.max_generated_share:
            return "generated_code"
        # Every byte of a non-ASCII character counts as a letter.
        data = text.encode("utf-8", "surrogatepass")
        letter_share = len(data.translate(None, _NOT_LETTERS)) / len(data)
        return "too_few_letters" if letter_share < config.min_letter_share else None
