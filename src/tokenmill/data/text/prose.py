r"""Extract the prose of a document: its text without code, tables and formulas.

Quality rules that were designed for prose would reject a good page for its code or tables, so some filters
apply them to this text instead. ``structure`` finds the *spans* of code, tables and formulas. A span is
either a *block* on lines of its own, which is left out, or inline, and then replaced by a made-up word.

>>> prose = prose_of(Document(id="a", text="It adds them up.\nOutput:\n```\n42\n```\nThat is all."))
>>> prose.kinds, prose.document.text
(['code'], 'It adds them up.\nThat is all.')
"""

import functools
import zlib
from collections.abc import Sequence
from dataclasses import dataclass
from itertools import compress, product

from tokenmill.base.deferred import lazy_pattern
from tokenmill.data.document import Document
from tokenmill.data.text.sentence_ends import SENTENCE_ENDS
from tokenmill.data.text.structure import CODE, FORMULAS, TABLES, Span, find_spans

KINDS_KEY = "content_kinds"
"""The metadata key that lists a document's kinds of content."""
PROSE_ONLY = "prose"
THREADS = "threads"
CONTENT_KINDS = (PROSE_ONLY, CODE, TABLES, FORMULAS, THREADS)

_MAX_LABEL = 40
"""A line of up to this many characters that introduces a block is a label, such as "Output:"."""
_MAX_HEADING = 60
"""A line of up to this many characters without a sentence end is a heading, signature, name or date."""
_MAX_ASIDE_SHARE = 0.5
"""Headings and quotations are left out only up to this share. Beyond it, they are the page's content."""
_MIN_POSTS = 3
"""A text with at least this many post headers is a forum thread."""
_POST_HEAD = lazy_pattern(
    r":(?<=\d:)[0-5]\d\b|-(?<=\d\d-)\d\d-\d\d|/(?<=\d/)\d\d?/\d\d|, 20\d\d\b|#\d+$"
    r"| (?:(?<=\d )[A-Z][a-z]{2,8} 20\d\d|ago\b|wrote:|said:)"
)
"""Matches signs of a forum post's header: a time, a date, a post number or the start of a quotation."""
_LISTED_POST_HEAD = lazy_pattern(r"- [A-Z][a-z]{2} \d\d?, 20\d\d$|Originally Posted by |Click to expand")
"""Matches post dates and quotations as XenForo and vBulletin show them. ``Prose.kinds`` ignores these."""
_MAX_SHORT_LINE = 30
"""FineWeb calls a line short if it has at most this many characters."""
_MIN_BODY_SHARE = 0.8
"""Minimum share of a text's characters that is in longer lines. Listings and product pages have less."""
_MIN_PARAGRAPHS = 3
"""A text with fewer paragraphs than this is only a teaser."""
_CLOSERS = "\"'”’»)"
"""Closing quotes and brackets, which would hide a sentence's end from the rule on line punctuation."""
_STAND_INS = tuple(map("".join, product("bdfgklmn", "aeio", "prst", "aeio")))
"""Made-up words that replace inline code and formulas.

Equal spans get equal words, so that repetition is still detected.
"""
_WORD = lazy_pattern(r"[^\W\d_]{2}")
# Characters that mark an inline span and a block in ``Prose._shapes``. If the text itself contains one of
# them, that occurrence is replaced by _OTHER.
_INLINE = "\1"
_BLOCK = "\2"
_OTHER = "\3"


@dataclass(slots=True)
class ProseLine:
    """One line of a document, divided into prose and pieces of code, tables or formulas.

    If such a piece covers several lines of the text, they count as a single line here.
    """

    pieces: list[str]
    """Prose, alternating with code, tables or formulas. The first and last items are prose, maybe empty."""
    is_block: bool = False
    """Whether the line is a code block, a table or a display formula."""
    is_lead_in: bool = False
    """Whether this is the last non-blank line before a code block, a table or a display formula."""

    @property
    def has_spans(self) -> bool:
        """Whether the line contains code, a table or a formula."""
        return len(self.pieces) > 1


class Prose:
    """A document's text, divided into prose and spans of code, tables and formulas.

    Attributes:
        source: the whole text.
        spans: the code, tables and formulas in the text.
    """

    def __init__(self, document: Document) -> None:
        self.source = document.text
        self.spans = find_spans(document.text)
        self._blank = Document(document.id, "", document.url, document.metadata)  # a template for results

    @functools.cached_property
    def kinds(self) -> list[str]:
        """The ``CONTENT_KINDS`` that the text contains. Inline code alone does not count as code."""
        kinds = {span.kind for span in self.spans if span.is_block or span.kind != CODE}
        short_lines = [
            line
            for line in self.without_spans().split("\n")
            if len(line) <= _MAX_HEADING and line[:1] not in " -"
        ]
        if (
            len(short_lines) >= _MIN_POSTS
            and sum(1 for _ in filter(_POST_HEAD.search, short_lines)) >= _MIN_POSTS
        ):
            kinds.add(THREADS)
        return sorted(kinds) or [PROSE_ONLY]

    @property
    def has_structure(self) -> bool:
        """Whether the text has code, tables or formulas, or is a forum thread, and so is not just prose."""
        return bool(self.spans) or THREADS in self.kinds

    @functools.cached_property
    def lines(self) -> list[ProseLine]:
        """All lines of the text. Joining their pieces, with newlines between the lines, gives the source."""
        lines = _split_lines(self.source, self.spans)
        for number in self._lead_ins:
            lines[number].is_lead_in = True
        return lines

    @functools.cached_property
    def masked_lines(self) -> list[str]:
        """All lines, with each piece of inline code or formula replaced by a made-up word.

        The lines of code blocks, tables and display formulas are empty.
        """
        if not self.spans:
            return self.source.split("\n")
        text = self.source
        words = ["" if is_block else _stand_in(text[start:end]) for start, end, _, is_block in self.spans]
        pairs = zip(_interleave(self._gaps, words).split("\n"), self._shapes, strict=True)
        return ["" if _BLOCK in shape else line for line, shape in pairs]

    @functools.cached_property
    def document(self) -> Document:
        """The prose as a document, which shares its metadata with the original document.

        Code blocks, tables, display formulas and their labels are left out, as are lines that have only
        inline code or formulas. So are headings and repeated lines, unless they are most of the text.
        """
        shapes = self._shapes
        # A line with an inline span needs a word of its own. Any other line must not be a block.
        is_prose = [_WORD.search(shape) if _INLINE in shape else _BLOCK not in shape for shape in shapes]
        for number in self._lead_ins:
            shape = shapes[number]
            if _INLINE not in shape and len(shape.strip()) <= _MAX_LABEL:
                is_prose[number] = False
        prose_lines = list(compress(self.masked_lines, is_prose))
        return self.with_text("\n".join(_without_asides(prose_lines)))

    @functools.cached_property
    def _gaps(self) -> list[str]:
        """The texts before, between and after the spans."""
        text = self.source
        starts = [0, *[span.end for span in self.spans]]
        ends = [*[span.start for span in self.spans], len(text)]
        return [text[start:end] for start, end in zip(starts, ends, strict=True)]

    @functools.cached_property
    def _shapes(self) -> list[str]:
        """All lines, with each span replaced by a marker character.

        Strings are used because manuals have too many lines to build a ``ProseLine`` for each.
        """
        gaps = self._gaps
        if _INLINE in self.source or _BLOCK in self.source:
            gaps = [gap.replace(_INLINE, _OTHER).replace(_BLOCK, _OTHER) for gap in gaps]
        return _interleave(gaps, [_BLOCK if span.is_block else _INLINE for span in self.spans]).split("\n")

    @functools.cached_property
    def _lead_ins(self) -> list[int]:
        """The number of the last non-blank line before each block."""
        shapes = self._shapes
        lead_ins = []
        block_lines = [number for number, shape in enumerate(shapes) if _BLOCK in shape]
        for block_line in block_lines:
            number = block_line - 1
            while number >= 0 and not shapes[number].strip():
                number -= 1
            if number < 0:
                continue
            lead_ins.append(number)
            if number == block_line - 2 and _BLOCK in shapes[number]:
                lead_ins.append(block_line - 1)  # a single blank line between blocks keeps two tables apart
        return lead_ins

    def with_text(self, text: str) -> Document:
        """Return a document with a different text, which shares its metadata with the original."""
        return Document(self._blank.id, text, self._blank.url, self._blank.metadata)

    def without_spans(self) -> str:
        """Return the text without its code, tables and formulas."""
        return "".join(self._gaps)


def prose_of(document: Document) -> Prose:
    """Return the ``Prose`` of a document, which is cached on the document for all blocks."""
    cached = document.prose
    if not isinstance(cached, Prose) or cached.source is not document.text:
        document.prose = cached = Prose(document)
    return cached


def find_body(prose: Prose) -> Document | None:
    """Return the paragraphs of a text that is all prose, as a document without the short lines.

    Returns None if too much of the text is in short lines, as in a listing. A forum thread gets
    ``prose.document`` instead.
    """
    lines = [line.strip() for line in prose.source.split("\n")]
    if sum(1 for _ in filter(_LISTED_POST_HEAD.match, lines)) >= _MIN_POSTS:
        return prose.document
    kept = [line for line in lines if len(line) > _MAX_SHORT_LINE]
    if len(kept) < _MIN_PARAGRAPHS or sum(map(len, kept)) < _MIN_BODY_SHARE * len(prose.source):
        return None
    return prose.with_text("\n".join(line.rstrip(_CLOSERS) for line in kept))


def _without_asides(lines: list[str]) -> list[str]:
    """Drop headings and repeated lines, such as quotations, unless they are most of the text."""
    distinct = dict.fromkeys(map(str.strip, lines))
    kept = [line for line in distinct if len(line) > _MAX_HEADING or line[-1:] in SENTENCE_ENDS]
    return kept if sum(map(len, kept)) >= (1 - _MAX_ASIDE_SHARE) * sum(map(len, lines)) else lines


def _stand_in(span: str) -> str:
    return _STAND_INS[zlib.crc32(span.encode("utf-8", "surrogatepass")) % len(_STAND_INS)]


def _interleave(gaps: list[str], inserts: list[str]) -> str:
    """Join texts alternately from ``gaps`` and from ``inserts``, which has one item fewer."""
    parts = gaps + inserts  # only to get a list of the right length
    parts[::2] = gaps
    parts[1::2] = inserts
    return "".join(parts)


def _split_lines(text: str, spans: Sequence[Span]) -> list[ProseLine]:
    lines = [ProseLine([])]
    start = 0
    for span in [*spans, None]:  # None stands for the end of the text
        # The prose before the span continues the current line, and may begin further lines.
        continuation, *new_lines = text[start : span.start if span else None].split("\n")
        lines[-1].pieces.append(continuation)
        lines += [ProseLine([line]) for line in new_lines]
        if span:
            lines[-1].pieces.append(text[span.start : span.end])
            lines[-1].is_block = span.is_block
            start = span.end
    return lines
