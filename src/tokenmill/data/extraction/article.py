"""The extractor ``article``: a fast heuristic that finds the element with a page's article.

It works for any script, in four steps:

    page ─> blocks: runs of text between block-level tags, each with its length and that of its links
         ─> drop hidden elements, and navigation, comments and footers that hold little of the page
         ─> paragraphs score their ancestors; take the best element; climb while that adds much text
         ─> its blocks, without those that are mostly links

Scores for paragraphs and class names go back to Arc90's Readability (2009), and text and link density to
Kohlschütter et al. 2010, "Boilerplate detection using shallow text features", WSDM. A character of a script
without spaces counts as several, and the commas of such scripts are recognised.
"""

import re
from collections import defaultdict
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from itertools import islice
from typing import Any

from tokenmill.base.deferred import lazy_pattern
from tokenmill.base.extras import optional
from tokenmill.data.extraction.prepare import prepare_html, protect_text, restore_text
from tokenmill.data.extraction.tables import is_data, table_text
from tokenmill.data.text.caching import cache_short


def _words(text: str) -> frozenset[str]:
    return frozenset(text.split())


# Elements whose text is never read.
_IGNORED = _words(
    "script style noscript iframe form button select textarea input svg template object video audio canvas"
    " map head label fieldset menu dialog"
)
# Elements that are dropped before scoring, unless they hold much of the page's text.
_ASIDE = _words("nav aside footer")
_BLOCKS = _words(
    "address article aside blockquote body br caption center dd details div dl dt figcaption figure footer"
    " h1 h2 h3 h4 h5 h6 header hr html li main nav ol p pre section summary table tbody td tfoot th thead tr"
    " ul"
)
_HEADINGS = _words("h1 h2 h3 h4 h5 h6")
# A paragraph's points start at its own element if that is one of these, and otherwise at the parent.
_CONTAINERS = _words("div article section main body")
_CELLS = _words("td th li dd")
_TABLE_CELLS = _words("td th")
_NEVER_UNLIKELY = _words("body html article main p")
# Elements within the article that may be pruned as boilerplate.
_REMOVABLE = _words("div ul ol table section dl header td tr tbody li")
_TAG_POINTS = {"article": 10, "main": 10, "div": 5, "section": 3, "pre": 3, "td": 3, "blockquote": 3}
_TAG_POINTS |= dict.fromkeys(_words("address ol ul dl dd dt li"), -3) | dict.fromkeys((*_HEADINGS, "th"), -5)
# Patterns for an element's class and id. _UNLIKELY and _LIKELY decide what is dropped before scoring. _GOOD
# and _BAD add or subtract points.
_UNLIKELY = lazy_pattern(
    "comment|combx|community|disqus|extra|foot|menu|remark|rss|shoutbox|sidebar|sponsor|ad-break|pagination|pager"
    "|popup|tweet|twitter|related|recommend|share|social|breadcrumb|promo|banner|cookie|newsletter|subscribe|login"
    "|widget|outbrain|taboola|teaser|copyright",
    re.IGNORECASE,
)
_LIKELY = lazy_pattern("article|body|content|main|column|post|entry|story|text", re.IGNORECASE)
_GOOD = lazy_pattern("article|body|content|entry|main|page|post|text|blog|story", re.IGNORECASE)
_BAD = lazy_pattern(
    "combx|comment|contact|foot|masthead|media|meta|promo|related|scroll|shoutbox|sidebar|sponsor|shopping|tags"
    "|tool|widget|nav|menu",
    re.IGNORECASE,
)
_HIDDEN = lazy_pattern(r"display\s*:\s*none|visibility\s*:\s*hidden", re.IGNORECASE)
_UNSPACED_CHARACTER = lazy_pattern(
    "[\u0e00-\u0eff\u1000-\u109f\u1780-\u17ff\u3040-\u30ff\u3400-\u9fff\uac00-\ud7af\uf900-\ufaff]"
)
_COMMA = lazy_pattern("[,;\u060c\u3001\u3002\uff0c]")
_UNSPACED_EXTRA_LENGTH = 1.5
"""Extra length of a character in a script without spaces."""
_MIN_CHARS = 25  # shortest block that counts as a paragraph
_SHORT_CELL = 80  # a table cell or list item below this length gets half the points
_MAX_LINK_SHARE = 0.5
"""Largest share of link characters in a paragraph."""
_MAX_LINK_SHARE_INSIDE = 0.33  # for a container within the article that has no good class name
_MAX_LINK_SHARE_ABOVE = 0.25  # for an ancestor or a sibling that is added to the article
_CLASS_POINTS = 25
_DROPPED_SHARE = 0.5
"""An element with this share of the page's paragraph text is never dropped for its name."""
_MIN_CLIMB_GAIN = 1.4
"""Factor by which an ancestor must hold more text to be chosen instead."""
_MAX_CLIMB = 2
"""Levels of ancestors considered in one step."""
_ANCESTOR_SHARES = (1.0, 0.5, 0.17)
"""Share of a paragraph's points for each of its nearest ancestors."""
_MAX_NAMES = 1 << 14
"""Cache size for class names, which pages of one site share."""


@dataclass(slots=True)
class TextBlock:
    """A run of text between two block-level tags."""

    element: Any
    """The enclosing element."""
    text: str
    """The text, with collapsed white space."""
    chars: float
    """The length of the text, as ``length_of`` measures it."""
    links: float
    """The length of the part of the text that is inside links."""

    @property
    def is_paragraph(self) -> bool:
        """Whether the block is long enough, not mostly links, and not a heading."""
        return (
            self.chars >= _MIN_CHARS
            and self.links <= _MAX_LINK_SHARE * self.chars
            and self.element.tag not in _HEADINGS
        )


def article(html: str) -> str:
    """Return the text of a page's article with one line per block, or "" if no element qualifies."""
    return restore_text(marked_article(prepare_html(html)))


def marked_article(html: str) -> str:
    """Extract the article from a page that has been through ``prepare_html``.

    Each data table is encoded as one line, which ``restore_text`` expands again.
    """
    etree = optional("lxml.etree", "HTML extraction")
    parser = etree.HTMLParser(encoding="utf-8", remove_comments=True, remove_pis=True, collect_ids=False)
    root = etree.fromstring(html.encode("utf-8", "replace"), parser)
    if root is None:
        return ""
    blocks = _without_unlikely(root, list(_blocks_of(etree.iterwalk(root, events=("start", "end")))))
    page = _Page(blocks)
    if not page.points:
        return ""
    membership = _Membership(page, page.choose())
    kept = [
        block
        for block in blocks
        if block.links <= _MAX_LINK_SHARE * block.chars and membership.is_kept(block.element)
    ]
    return "\n".join(_lines_of(kept, blocks))


def _lines_of(kept: list[TextBlock], blocks: list[TextBlock]) -> Iterator[str]:
    """Yield the text of each kept block. A data table is yielded whole, encoded as one line."""
    if not any(block.element.tag in _TABLE_CELLS for block in kept):
        yield from (block.text for block in kept)
        return
    texts: dict[Any, list[str]] = defaultdict(list)
    for block in blocks:
        texts[block.element].append(block.text)
    table_texts: dict[Any, str] = {}  # "" for a table that is used for layout
    for block in kept:
        table = (
            next(block.element.iterancestors("table"), None) if block.element.tag in _TABLE_CELLS else None
        )
        if table is None:
            yield block.text
            continue
        # A data table is yielded once, at its first kept cell. The cells of a layout table are plain blocks.
        if table not in table_texts:
            table_texts[table] = _table_of(table, texts)
            if table_texts[table]:
                yield protect_text(table_texts[table])
        if not table_texts[table]:
            yield block.text


def _table_of(table: Any, texts: Mapping[Any, list[str]]) -> str:
    """Return the text of a data table, or "" for a table that is used for layout."""
    if next(table.iterdescendants("table"), None) is not None:
        return ""
    cells = [list(row.iterchildren("td", "th")) for row in table.iter("tr")]
    rows = [[" ".join(texts.get(cell, ())) for cell in row] for row in cells]
    if not is_data(rows):
        return ""
    has_head = all(cell.tag == "th" for cell in cells[0])
    return table_text([row for row in rows if any(row)], has_head=has_head and any(rows[0]))


def length_of(text: str) -> float:
    """Return a text's length, weighted so that scripts with and without spaces are comparable."""
    return (
        len(text)
        if text.isascii()
        else len(text) + _UNSPACED_EXTRA_LENGTH * len(_UNSPACED_CHARACTER.findall(text))
    )


def _self_and_ancestors(element: Any) -> Iterator[Any]:
    while element is not None:
        yield element
        element = element.getparent()


def _names(element: Any) -> str:
    return f"{element.get('class') or ''} {element.get('id') or ''}"


def _blocks_of(walk: Any) -> Iterator[TextBlock]:
    """Yield the text blocks of a page in document order, skipping hidden and ignored elements."""
    run = _Run()
    open_blocks: list[Any] = []  # the stack of open block-level elements
    num_open_links = 0
    skipped: Any = None
    for event, element in walk:
        is_start = event == "start"
        tag = element.tag
        if is_start and (tag in _IGNORED or _is_hidden(element)):
            walk.skip_subtree()  # its end comes next
            skipped = element
            continue
        if tag in _BLOCKS and element is not skipped:
            if run.parts and open_blocks:
                yield from run.end(open_blocks[-1])
            if is_start:
                open_blocks.append(element)
            else:
                open_blocks.pop()
        elif tag == "a" and element is not skipped:
            num_open_links += 1 if is_start else -1
        text = element.text if is_start else element.tail
        if text and (run.parts or not text.isspace()):  # skip the indentation before a run's first text
            run.add(text, num_open_links > 0)


class _Run:
    """Text since the last block-level tag."""

    def __init__(self) -> None:
        self.parts: list[str] = []
        self.links = 0.0

    def add(self, text: str, is_link: bool) -> None:
        self.parts.append(text)
        if is_link:
            self.links += length_of(" ".join(text.split()))

    def end(self, element: Any) -> tuple[TextBlock, ...]:
        """End the run, and return a tuple with its block, or an empty tuple if it has no text."""
        text = " ".join("".join(self.parts).split())
        links = self.links
        self.parts.clear()
        self.links = 0.0
        chars = length_of(text)
        return (TextBlock(element, text, chars, min(links, chars)),) if text else ()


def _is_hidden(element: Any) -> bool:
    style = element.get("style")
    return bool(style and _HIDDEN.search(style)) or element.get("hidden") is not None


@cache_short(_MAX_NAMES)
def _is_unlikely_name(names: str) -> bool:
    return bool(_UNLIKELY.search(names) and not _LIKELY.search(names))


def _without_unlikely(root: Any, blocks: list[TextBlock]) -> list[TextBlock]:
    """Drop the blocks inside navigation, comments and similar elements that hold little text."""
    paragraph_chars = _paragraph_chars_by_element(blocks)
    limit = _DROPPED_SHARE * paragraph_chars.get(root, 0.0)
    is_dropped_by_element: dict[Any, bool] = {None: False}

    def is_unlikely(element: Any) -> bool:
        if paragraph_chars.get(element, 0.0) >= max(limit, 1.0) or element.tag in _NEVER_UNLIKELY:
            return False
        return element.tag in _ASIDE or _is_unlikely_name(_names(element))

    def is_dropped(element: Any) -> bool:
        # Climb to the nearest element that is already decided, and pass its verdict down again.
        path = []
        while element not in is_dropped_by_element:
            path.append(element)
            element = element.getparent()
        verdict = is_dropped_by_element[element]
        for descendant in reversed(path):
            verdict = verdict or is_unlikely(descendant)
            is_dropped_by_element[descendant] = verdict
        return verdict

    return [block for block in blocks if not is_dropped(block.element)]


def _paragraph_chars_by_element(blocks: list[TextBlock]) -> dict[Any, float]:
    """Return, for each element, the characters of paragraph text outside links in its subtree."""
    paragraph_chars: dict[Any, float] = defaultdict(float)
    for block in blocks:
        if block.is_paragraph:
            for element in _self_and_ancestors(block.element):
                paragraph_chars[element] += block.chars - block.links
    return paragraph_chars


class _Page:
    """The scores and text statistics of a page's elements.

    Attributes:
        mass: for each element, the characters of paragraph text outside links in its subtree.
        chars: for each element, the length of all text in its subtree.
        links: for each element, the length of the link text in its subtree.
        points: the score that each element gets from the paragraphs closely below it.
        totals: the final scores, which include the tag, the class names and the share of links.
    """

    def __init__(self, blocks: list[TextBlock]) -> None:
        self.mass = _paragraph_chars_by_element(blocks)
        self.chars: dict[Any, float] = defaultdict(float)
        self.links: dict[Any, float] = defaultdict(float)
        self.points: dict[Any, float] = defaultdict(float)
        for block in blocks:
            for element in _self_and_ancestors(block.element):
                self.chars[element] += block.chars
                self.links[element] += block.links
            if block.is_paragraph:
                self._give_points(block)
        self.totals = {
            element: (points + class_points(element) + _TAG_POINTS.get(element.tag, 0))
            * (1 - self.link_share(element))
            for element, points in self.points.items()
        }

    def _give_points(self, block: TextBlock) -> None:
        """Score a paragraph by its commas and length, and add the points to its nearest ancestors."""
        points = 1 + len(_COMMA.findall(block.text)) + min(block.chars / 100, 3)
        if block.element.tag in _CELLS and block.chars < _SHORT_CELL:
            points /= 2
        container = block.element if block.element.tag in _CONTAINERS else block.element.getparent()
        for share, element in zip(_ANCESTOR_SHARES, _self_and_ancestors(container), strict=False):
            if element.tag == "html":
                break
            self.points[element] += share * points

    def link_share(self, element: Any) -> float:
        """Share of an element's text in links."""
        return self.links.get(element, 0.0) / max(self.chars.get(element, 0.0), 1.0)

    def choose(self) -> frozenset[Any]:
        """Return the root elements of the article.

        These are the best element, its siblings that score well enough, and other scored elements of the same
        tag and class.
        """
        best = max(self.totals, key=lambda element: self.totals[element])
        while (above := self._find_better_ancestor(best)) is not None:
            best = above
        kept = {best}
        if best.tag != "body":
            threshold = max(10.0, 0.2 * self.totals.get(best, 0.0))
            kept.update(other for other in best.getparent() if self._sibling_belongs(other, threshold))
        if best.get("class"):
            tag_and_class = (best.tag, best.get("class"))
            kept.update(other for other in self.points if (other.tag, other.get("class")) == tag_and_class)
        return frozenset(kept)

    def _find_better_ancestor(self, element: Any) -> Any:
        """Return a close ancestor that has much more text and few links, or None."""
        for above in islice(_self_and_ancestors(element), 1, 1 + _MAX_CLIMB):
            if above.tag == "html":
                break
            if self.mass[above] >= _MIN_CLIMB_GAIN * self.mass[element]:
                return above if self.link_share(above) <= _MAX_LINK_SHARE_ABOVE else None
        return None

    def _sibling_belongs(self, sibling: Any, threshold: float) -> bool:
        """Return whether a sibling of the best element scores well, or is a long ``<p>`` with few links."""
        is_long_paragraph = sibling.tag == "p" and self.chars.get(sibling, 0.0) > _SHORT_CELL
        return self.totals.get(sibling, 0.0) >= threshold or (
            is_long_paragraph and self.link_share(sibling) < _MAX_LINK_SHARE_ABOVE
        )


def class_points(element: Any) -> int:
    """Return the points that an element gets for good or bad words in its class and id."""
    return sum(map(_points_of_name, filter(None, (element.get("class"), element.get("id")))))


@cache_short(_MAX_NAMES)
def _points_of_name(name: str) -> int:
    return _CLASS_POINTS * (bool(_GOOD.search(name)) - bool(_BAD.search(name)))


class _Membership:
    """Decides which elements belong to the article, given its root elements ``kept``."""

    # An element is outside the article, inside it, or inside a part of it that is boilerplate.
    _OUT, _IN, _PRUNED = range(3)

    def __init__(self, page: _Page, kept: frozenset[Any]) -> None:
        self._page = page
        self._kept = kept
        self._known: dict[Any, int] = {None: self._OUT}
        self._min_mass = 0.3 * max(page.mass.get(element, 0.0) for element in kept)

    def is_kept(self, element: Any) -> bool:
        """Whether an element's text belongs to the article."""
        # Climb to the nearest element whose state is known, and derive the states on the way down again.
        path = []
        while element not in self._known:
            path.append(element)
            element = element.getparent()
        state = self._known[element]
        for descendant in reversed(path):
            if state == self._OUT and descendant in self._kept:
                state = self._IN
            elif state == self._IN and descendant not in self._kept and self._is_boilerplate(descendant):
                state = self._PRUNED
            self._known[descendant] = state
        return state == self._IN

    def _is_boilerplate(self, element: Any) -> bool:
        """Return whether a container within the article is boilerplate, by its class names or links."""
        if element.tag not in _REMOVABLE:
            return False
        page = self._page
        points = class_points(element)
        if points + page.points.get(element, 0.0) < 0 and page.mass.get(element, 0.0) < self._min_mass:
            return True
        return page.link_share(element) > (_MAX_LINK_SHARE if points > 0 else _MAX_LINK_SHARE_INSIDE)
