"""Parse the pages that start in one piece of an XML dump, keeping the newest revision of each.

The wiki reader calls ``read_pages`` with the chunks of its piece. A dump escapes every ``<`` in its texts, so
``<page>`` can be found without parsing what precedes it. Each page gets its own XML parser. Damage therefore
costs only that page, and a long revision history is read in bounded memory.

Format: mediawiki.org/xml/export-0.11.xsd.
"""

import re
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field
from typing import Any, NamedTuple
from xml.parsers import expat

from tokenmill.data.formats.reading import ReadContext
from tokenmill.data.wiki.chunks import XmlChunk

_OPEN = b"<page>"
_CLOSE = b"</page>"
_TAG = re.compile(rb"</?page>")
_PAGE_FIELDS = ("title", "ns", "id", "redirect")
_REVISION_FIELDS = ("id", "timestamp", "model", "text")


@dataclass(kw_only=True)
class WikiPage:
    """One page of a dump, with the texts of its XML elements by name."""

    position: int
    fields: dict[str, str] = field(default_factory=dict)
    revision: dict[str, str] = field(default_factory=dict)
    """The elements of the newest revision. ``bytes`` is the size that it declares for its text."""
    is_too_large: bool = False
    """Whether the revision's text exceeds the size limit, and so is incomplete."""
    is_html: bool = False
    """Whether the text is rendered HTML. Only such pages have ``url`` and ``licence``."""
    url: str = ""
    licence: dict[str, Any] = field(default_factory=dict)


class _Token(NamedTuple):
    """A ``<page>`` or ``</page>`` tag, or the XML between such tags. The text is None for a gap."""

    text: bytes | None
    chunk: XmlChunk
    """The chunk in which the token starts."""
    offset: int


def read_pages(chunks: Iterable[XmlChunk], source: ReadContext) -> Iterator[WikiPage]:
    """Yield the pages that start within the piece, and report the broken ones as faults."""
    parser: _PageParser | None = None
    # A piece is responsible for everything from its first page up to the first page of the next piece.
    is_responsible = source.is_first
    position = -1
    for text, chunk, offset in _tokenize(chunks):
        if text == _OPEN and parser is not None:
            source.fault("xml", parser.place, "the page has no </page> tag")
        # Past the end of the piece, stop at the first page, or at once if no page of this piece came before.
        if not chunk.is_own and (text == _OPEN or not is_responsible):
            return
        if text is None:  # damage has left a gap, so the current page is lost
            parser = None
            is_responsible = False
        elif text == _OPEN:
            position = max(position + 1, chunk.position) if chunk.is_block else chunk.position + offset
            parser = _PageParser(position, source.config.max_page_bytes)
            is_responsible = True
        elif text == _CLOSE and parser is None and is_responsible:
            source.fault("xml", "a </page>", "the page has no <page> tag")
        if parser is None or text is None:
            continue
        parser.feed(text)
        if text == _CLOSE:
            if parser.error:
                source.fault("xml", parser.place, parser.error)
            else:
                yield parser.page
            parser = None
    # An unfinished page without a parse error means that the file is cut off, which was already reported.
    if parser is not None and parser.error:
        source.fault("xml", parser.place, parser.error)


def _tokenize(chunks: Iterable[XmlChunk]) -> Iterator[_Token]:
    """Split chunks of XML at the page tags, including the tags that span two chunks."""
    held: _Token | None = None  # the end of the previous chunk, if it may be the start of a tag
    for chunk in chunks:
        if chunk.text is None:
            held = None
            yield _Token(None, chunk, 0)
            continue
        carried_over = (held.text or b"") if held else b""
        data = carried_over + chunk.text
        # A "<" near the end may start a tag that the next chunk completes, so hold back the text from there
        # on.
        held_start = data.rfind(b"<", max(0, len(data) - len(_CLOSE) + 1))
        held_start = len(data) if held_start < 0 else held_start
        # Cut before and after each page tag. The last token is the text that is held back, and may be empty.
        boundaries = sorted(
            {
                0,
                held_start,
                *(boundary for tag in _TAG.finditer(data, 0, held_start) for boundary in tag.span()),
            }
        )
        tokens = [
            _Token(data[start:stop], chunk, start - len(carried_over))
            for start, stop in zip(boundaries, [*boundaries[1:], len(data)], strict=True)
        ]
        if held:
            tokens[0] = held._replace(text=tokens[0].text)
        held = tokens[-1] if tokens[-1].text else None
        yield from tokens[:-1]


class _PageParser:
    """Builds a page from its XML, which arrives in parts."""

    def __init__(self, position: int, max_bytes: int) -> None:
        self.page = WikiPage(position=position)
        self.error = ""
        self._max_bytes = max_bytes
        self._path: list[str] = []  # the names of the open elements
        self._revision: dict[str, str] = {}
        self._parts: list[str] | None = None  # the text of the current field, or None outside a wanted field
        self._num_bytes = 0
        self._is_too_large = False
        self._parser: expat.XMLParserType | None = expat.ParserCreate("utf-8")
        self._parser.buffer_text = True
        self._parser.StartElementHandler = self._handle_start_tag
        self._parser.EndElementHandler = self._handle_end_tag
        self._parser.CharacterDataHandler = self._handle_text

    @property
    def place(self) -> str:
        """A description of the page for error messages."""
        return f"page {self.page.fields.get('title', 'without a title')[:200]!r}"

    def feed(self, text: bytes) -> None:
        """Parse the next part of the page's XML. After an error, the remaining parts are ignored."""
        if self._parser is None:
            return
        try:
            self._parser.Parse(text, text == _CLOSE)
        except expat.ExpatError as error:
            self.error = f"{error} of the page"
        if self.error or text == _CLOSE:
            # The parser's handlers refer to this object. Break that cycle, so that the text can be freed.
            self._parser = None

    def _handle_start_tag(self, name: str, attributes: dict[str, str]) -> None:
        """Handle a start tag. If its element is a wanted field, begin to collect the element's text."""
        self._path.append(name)
        depth = len(self._path)
        is_of_revision = depth == 3 and self._path[1] == "revision" and name in _REVISION_FIELDS
        self._parts = [] if is_of_revision or (depth == 2 and name in _PAGE_FIELDS) else None
        self._num_bytes = 0
        if is_of_revision and name == "text" and "deleted" not in attributes:
            self._revision["bytes"] = attributes.get("bytes", "")

    def _handle_text(self, text: str) -> None:
        """Collect character data of the current field, up to the size limit."""
        if self._parts is None:
            return
        self._num_bytes += len(text.encode())
        if self._num_bytes > self._max_bytes and self._path[-1] == "text":
            self._is_too_large = True
        elif self._num_bytes <= max(self._max_bytes, 1 << 10):
            self._parts.append(text)

    def _handle_end_tag(self, name: str) -> None:
        """Handle an end tag: store the finished field, or keep the finished revision if it is the newest."""
        if self._parts is not None:
            fields = self.page.fields if len(self._path) == 2 else self._revision
            fields[name] = "".join(self._parts)
        elif name == "revision" and len(self._path) == 2:
            # Special:Export can list the newest revision first.
            if self._revision.get("timestamp", "") >= self.page.revision.get("timestamp", ""):
                self.page.revision = self._revision
                self.page.is_too_large = self._is_too_large
            self._revision = {}
            self._is_too_large = False
        self._parts = None
        self._path.pop()
