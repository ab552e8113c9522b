"""Multilingual C4's rule that a page must have several long lines.

Xue et al. 2021, "mT5", NAACL, section 3.1: three lines of at least 200 characters.
"""

from dataclasses import dataclass
from heapq import nlargest
from typing import Literal

from tokenmill.data.document import Document
from tokenmill.data.filters.base import Filter
from tokenmill.data.text.plain import plain_of


@dataclass(frozen=True, kw_only=True)
class C4ParagraphsConfig:
    """Settings of the paragraphs filter."""

    kind: Literal["c4_paragraphs"] = "c4_paragraphs"
    """Block type."""
    min_paragraphs: int = 3
    """Minimum number of long lines."""
    min_characters: int = 200
    """Minimum number of characters of a long line."""


class C4Paragraphs(Filter, takes_batches=True):
    """Drops documents with few long lines."""

    def __init__(self, config: C4ParagraphsConfig) -> None:
        super().__init__(config.kind)
        self._config = config

    def judge(self, document: Document) -> str | None:
        """Drop the document unless it has ``min_paragraphs`` lines of at least ``min_characters``."""
        config = self._config
        longest = nlargest(config.min_paragraphs, map(len, plain_of(document).text.split("\n")))
        if len(longest) < config.min_paragraphs or (longest and longest[-1] < config.min_characters):
            return "too_few_paragraphs"
        return None
