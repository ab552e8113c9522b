"""The block ``split``, which splits long documents into parts.

This allows, for example, holding out parts of a single book.
"""

import re
from bisect import bisect_right
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from typing import Literal

from tokenmill.config.values import check_range
from tokenmill.data.document import Document
from tokenmill.data.filters.base import Block
from tokenmill.data.row_text import has_joined_text, read_cells
from tokenmill.data.text.structure import Span, find_spans

_ENDS = tuple(map(re.compile, (r"\n\s*\n", r"\n", r"[.!?。！？]\s*", r"\s")))
"""Split points, in order of preference."""
_GAP = re.compile(r"\s{0,80}")
_LINE_ENDS = re.compile(r"[\r\n]+")


@dataclass(frozen=True, kw_only=True)
class SplitConfig:
    """Settings of document splitting."""

    kind: Literal["split"] = "split"
    """Block type."""
    max_characters: int = 20_000
    """Maximum length of a part, in characters. Shorter documents are not split."""

    def __post_init__(self) -> None:
        check_range(self, "max_characters", at_least=1)


class Split(Block):
    """Replaces a long document with its parts ``ID/0``, ``ID/1``, …, without losing any character.

    Each part of a table row has all the row's columns, but its text columns keep only the text of that part.
    """

    def __init__(self, config: SplitConfig, *, keep_structure: bool = False) -> None:
        super().__init__(config.kind)
        self._max_characters = config.max_characters
        self._keep_structure = keep_structure

    def process(self, documents: Iterator[Document]) -> Iterator[Document]:
        """Split long documents at the end of a paragraph, or else of a line, a sentence or a word."""
        for document in documents:
            if len(document.text) <= self._max_characters:
                yield document
                continue
            row = read_cells(document) if has_joined_text(document) else None
            spans = find_spans(document.text) if self._keep_structure else []
            start = 0
            for index, text in enumerate(parts_of(document.text, self._max_characters, spans)):
                part = Document(
                    f"{document.id}/{index}",
                    text,
                    document.url,
                    dict(document.metadata),
                    document.file_index,
                    document.position,
                    row_layout=document.row_layout,
                )
                if row is not None:
                    row.keep_span(part, (start, start + len(text)))
                start += len(text)
                yield part


def parts_of(text: str, max_characters: int, spans: Sequence[Span] = ()) -> Iterator[str]:
    """Yield consecutive parts of a text, each between half of ``max_characters`` and all of it.

    Only the last part may be shorter. A part is longer if it would end inside one of ``spans``, such as code
    or a table, or just before such a block. It then ends after that span.

    >>> list(parts_of("One two. Three four.", 12))
    ['One two. ', 'Three four.']
    """
    start = 0
    while len(text) - start > max_characters:
        # Take the last split point of the most preferred kind in the second half of the allowed length.
        window = start + max_characters // 2, start + max_characters
        ends = (max((match.end() for match in regex.finditer(text, *window)), default=0) for regex in _ENDS)
        end = next(filter(None, ends), start + max_characters)
        end = _move_past_span(text, end, spans)
        if end == len(text):
            break
        yield text[start:end]
        start = end
    yield text[start:]


def _move_past_span(text: str, cut: int, spans: Sequence[Span]) -> int:
    """Move a cut past a span that it would split, or separate from the prose that introduces it."""
    index = bisect_right(spans, cut, key=lambda span: span.end)
    if index == len(spans):
        return cut
    span = spans[index]
    if span.start < cut or (span.is_block and _GAP.fullmatch(text, cut, span.start)):
        line_ends = _LINE_ENDS.match(text, span.end)
        return line_ends.end() if line_ends else span.end
    return cut
