"""Splits long documents into parts, so that parts of a single book can be held out."""

import re
from collections.abc import Iterator
from dataclasses import dataclass
from typing import Literal

from tokenmill.data.document import Document
from tokenmill.data.filters.base import Block
from tokenmill.values import check_range

__all__ = ["Split", "SplitConfig", "parts_of"]

_ENDS = tuple(map(re.compile, (r"\n\s*\n", r"\n", r"[.!?。！？]\s*", r"\s")))
"""Split points, in order of preference."""


@dataclass(frozen=True, kw_only=True)
class SplitConfig:
    """Settings of document splitting."""

    kind: Literal["split"] = "split"
    """Block type."""
    max_characters: int = 20_000
    """Longest part, in characters; shorter documents stay as they are."""

    def __post_init__(self) -> None:
        check_range(self, "max_characters", at_least=1)


class Split(Block):
    """Replaces a long document by its parts ``ID/0``, ``ID/1``, …; no character is lost."""

    def __init__(self, config: SplitConfig) -> None:
        super().__init__(config.kind)
        self._max_characters = config.max_characters

    def process(self, documents: Iterator[Document]) -> Iterator[Document]:
        """Split at the end of a paragraph, or else of a line, a sentence or a word."""
        for document in documents:
            if len(document.text) <= self._max_characters:
                yield document
                continue
            for index, text in enumerate(parts_of(document.text, self._max_characters)):
                yield Document(
                    f"{document.id}/{index}",
                    text,
                    document.url,
                    dict(document.metadata),
                    document.file_index,
                    document.position,
                )


def parts_of(text: str, max_characters: int) -> Iterator[str]:
    """Consecutive parts of a text, none longer than allowed and only the last shorter than half of that.

    >>> list(parts_of("One two. Three four.", 12))
    ['One two. ', 'Three four.']
    """
    start = 0
    while len(text) - start > max_characters:
        window = start + max_characters // 2, start + max_characters
        ends = (max((match.end() for match in regex.finditer(text, *window)), default=0) for regex in _ENDS)
        end = next(filter(None, ends), start + max_characters)
        yield text[start:end]
        start = end
    yield text[start:]
