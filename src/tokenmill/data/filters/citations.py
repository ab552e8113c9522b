"""The block ``citations``, which removes citation and edit markers as the published code of C4 does.

It drops no documents.

Raffel et al. 2020, "Exploring the Limits of Transfer Learning", JMLR 21(140), section 2.2.
"""

import re
from dataclasses import dataclass
from typing import Literal

from tokenmill.data.document import Document
from tokenmill.data.filters.base import Filter

_C4 = r"\[\d*]|\[edit]|\[citation needed]"
_LISTS = r"\[\d{1,3}(?:\s?[,–-]\s?\d{1,3}){1,9}]"
_WIKI = (
    r"\[(?:note|nb|clarification needed|dubious|who\?|when\?|by whom\?|better source needed)(?: \d{1,3})?]"
)


@dataclass(frozen=True, kw_only=True)
class CitationsConfig:
    """Settings of citation removal."""

    kind: Literal["citations"] = "citations"
    """Block type."""
    lists: bool = False
    """Also remove lists and ranges of numbers, such as [3, 4] and [5-7]. C4 keeps them."""
    wiki: bool = False
    """Also remove other marks of Wikipedia's editors, such as [note 2] and [who?]. C4 keeps them."""


class Citations(Filter, takes_batches=True):
    """Removes citation markers, and counts them in the counter ``marks``."""

    def __init__(self, config: CitationsConfig) -> None:
        super().__init__(config.kind)
        patterns = [_C4]
        if config.lists:
            patterns.append(_LISTS)
        if config.wiki:
            patterns.append(_WIKI)
        self._pattern = re.compile("|".join(patterns))

    def judge(self, document: Document) -> None:
        """Remove the citation markers from the document's text."""
        if "[" in document.text:
            document.text, count = self._pattern.subn("", document.text)
            if count:
                self.tally.event("marks", count)
