"""Convert MediaWiki's rendered HTML of an article to text, using the writer of the ``fast`` extractor.

The wiki reader calls this module for HTML dumps. Such HTML holds only the article, and its classes mark
everything that is not article text. So the extractor's models are not used. They would only drop some short
paragraphs and lists by mistake.
"""

import re
from typing import Any

import numpy as np

from tokenmill.base.extras import optional
from tokenmill.data.extraction.fast.block_text import block_texts
from tokenmill.data.extraction.fast.layout import write_text
from tokenmill.data.extraction.fast.names import tag_number
from tokenmill.data.extraction.fast.scan import scan
from tokenmill.data.wiki.layout import Article
from tokenmill.data.wiki.sections import ArticleLine, drop_appendices

_UNWANTED_TAGS = frozenset(("head", "style", "script", "link", "meta", "figure", "rt", "rp"))
_UNWANTED_CLASS = re.compile(
    r"(?<!\S)(?:mw-ref|references?|mw-editsection|mw-collapsible-toggle|toc|thumb|gallery|noprint|metadata"
    r"|navigation-not-searchable|navigation-only|navbox|hatnote|dablink|rellink|sortkey|error)(?!\S)"
)
_HIDDEN = re.compile(r"display\s*:\s*none|visibility\s*:\s*hidden")
_HEADING_LEVELS = {tag_number(f"h{level}"): level for level in range(1, 7)}
_PARAGRAPH = tag_number("p")
_REMOVED = "removed"


def render_html(html: str) -> Article:
    """Return the text of a page, without its title, footnotes, images, boxes and appendices.

    Raises:
        ValueError: the HTML cannot be parsed.
    """
    etree = optional("lxml.etree", "reading Wikimedia's HTML dumps")
    parser = etree.HTMLParser(encoding="utf-8", huge_tree=True, remove_comments=True, remove_pis=True)
    root = etree.fromstring(html.encode(), parser)
    if root is None or parser.error_log.filter_from_fatals():
        raise ValueError("the HTML has no elements, or is nested too deeply")
    # Rename the infoboxes and the other unwanted elements, so that one call removes them all.
    lost = set()
    pending = list(root)
    while pending:
        element = pending.pop()
        classes = element.get("class", "")
        if "infobox" in classes and element.tag in ("table", "div"):
            lost.add("infobox")
            element.tag = _REMOVED
        elif _is_unwanted(element, classes):
            element.tag = _REMOVED
        else:
            pending.extend(element)
    etree.strip_elements(root, _REMOVED, with_tail=False)
    # Unwrap the links, or the extractor would take a superscript number in one for a footnote mark.
    etree.strip_tags(root, "a")
    # These attributes hold the wikitext of templates, which may contain tags.
    etree.strip_attributes(root, "data-mw", "data-parsoid")
    text = _write_blocks(etree.tostring(root, method="html", encoding="unicode"))
    return Article(text=text, lost_inline=[], lost_blocks=sorted(lost))


def _is_unwanted(element: Any, classes: str) -> bool:
    """Return whether an element is hidden or not part of the article's text. Hidden formulas are wanted."""
    if element.tag in _UNWANTED_TAGS or element.get("role") in ("navigation", "note"):
        return True
    is_hidden = _HIDDEN.search(element.get("style", "")) and "mwe-math" not in classes
    return bool(is_hidden or _UNWANTED_CLASS.search(classes))


def _write_blocks(html: str) -> str:
    """Return the text of the cleaned HTML, without appendices and empty sections."""
    page = scan(html)
    if not len(page.blocks):
        return ""
    texts = block_texts(page, np.arange(len(page.blocks)))
    tags = page.elements["tag"][page.blocks["holder"]].tolist()
    lines = list(map(_build_line, texts, tags))
    # Compare lines by identity, because equal lines may occur in both kept and dropped sections.
    kept_ids = set(map(id, drop_appendices(lines)))
    is_kept = np.array([id(line) in kept_ids for line in lines])
    lengths = np.array(list(map(len, texts)), np.float32)
    return write_text(page, is_kept, lengths, tables=True)


def _build_line(text: str, tag: int) -> ArticleLine:
    if tag in _HEADING_LEVELS:
        return ArticleLine(text, "heading", level=_HEADING_LEVELS[tag])
    return ArticleLine(text, "paragraph" if tag == _PARAGRAPH else "item")
