"""Rewrite the parts of an HTML page that the extractors ``article`` and ``best`` would misread.

    streamed parts ─> moved to where the page's script would put them
    code           ─> a paragraph with placeholders for white space, which ``restore_text`` puts back
    lists of links ─> plain text, if a sentence that ends in a colon leads to them

A streamed part is content that React sends after the page, in a hidden element. Extractors would drop
streamed parts as hidden, format code listings as tables, and discard link lists as navigation. Most pages
have none of these and are unchanged.
"""

import re
from typing import Any

from tokenmill.base.deferred import lazy_pattern
from tokenmill.base.extras import optional

_PLACEHOLDERS = {"\n": "\U0001d0f0", "\t": "\U0001d0f1", " ": "\U0001d0f2"}
"""Placeholders for white space during extraction. They are Byzantine musical symbols: extractors remove
unprintable characters, letters would form words, and no page needs these."""
ITEM = "\U0001d0f3"
"""Placeholder that marks the start of a list item which belongs to the main text."""
_MARKING = str.maketrans(_PLACEHOLDERS)
_CODE_TAG = lazy_pattern(r"<(?:[pP][rR][eE]|[cC][oO][dD][eE])\b")
_ITEM_START = lazy_pattern(r"<li\b[^<>]*>(?:\s*<(?!/?li\b)[^<>]*>)*\s*(?=[^\s<])", re.IGNORECASE)
_LIST = lazy_pattern(r"<([uUoO][lL])\b")
_ONLY_FORMATTING = lazy_pattern(r"\s*(?:</?(?:p|b|i|em|strong|span|div|br)\b[^<>]*>\s*)*", re.IGNORECASE)
_BLOCK = lazy_pattern(r"</?(?:p|div|li|br|td|h\d|[uo]l|section|article)\b[^<>]*>", re.IGNORECASE)
_NAVIGATION = lazy_pattern(
    r"""\b(?:class|id)=["'][^"']*(?:relat|recommend|nav|menu|foot|side)""", re.IGNORECASE
)
_LINK = lazy_pattern(r"</?a\b[^<>]*>", re.IGNORECASE)
_TAG = lazy_pattern(r"<[^<>]*>")
_MIN_LEAD = 50
"""Shortest sentence that introduces a list, in characters. Titles like "Related stories:" are shorter."""
_LOOK_BACK = 600  # characters before a list that are searched for that sentence
_MAX_LIST = 1 << 15  # longest list, in characters
_STREAMED = "streamed"
_LINE_TAGS = frozenset(("div", "p", "li", "tr", "pre"))
_TABLE_TAGS = frozenset(("table", "thead", "tbody", "tr", "td"))
_PROSE_TAGS = ("p", "h1", "h2", "h3", "h4", "table", "ul", "ol")
_LINE_NUMBER_CLASS = lazy_pattern(r"line-?_?n|lineno|gutter|blob-num|\bln\b", re.IGNORECASE)
_CONTROL = lazy_pattern("[\x00-\x08\x0b-\x1f\ufffe\uffff]")
_CODE_CLASS = lazy_pattern(r"\b(?:blob-code|code|js-file-line)\b", re.IGNORECASE)


def prepare_html(html: str) -> str:
    """Return the page with its streamed parts, code and lists of links rewritten for extraction."""
    html = _with_plain_lists(html)
    # Parse only a page that may have a streamed part or code. `js-file-line` is a class of GitHub's listings.
    if 'id="S:' not in html and "js-file-line" not in html and not _CODE_TAG.search(html):
        return html
    etree = optional("lxml.etree", "HTML extraction")
    parser = etree.HTMLParser(encoding="utf-8", huge_tree=True)
    root = etree.fromstring(html.encode("utf-8", "replace"), parser)
    if root is None or len(parser.error_log.filter_from_fatals()):  # the parser has cut off a too deep page
        return html
    _move_streamed(root, etree)
    for element in list(root.iter("table", "pre", "code")):
        if element.getroottree().getroot() is root and _is_code(element):
            code = etree.Element("p")
            code.text = protect_text(_code_of(element, etree.iterwalk(element, events=("start", "end"))))
            code.tail = element.tail
            parent = element.getparent()
            parent.replace(element, code)
            if parent.tag == "figure":  # extractors would leave a figure out
                parent.tag = "div"
    return str(etree.tostring(root, encoding="unicode", method="html"))


def protect_text(text: str) -> str:
    """Replace white space by placeholders, which extractors preserve."""
    return text.translate(_MARKING)


def restore_text(text: str) -> str:
    """Turn placeholders back into white space."""
    for space, placeholder in (*_PLACEHOLDERS.items(), ("", ITEM)):
        text = text.replace(placeholder, space)  # faster than one translation, as most texts have none
    return text


def _with_plain_lists(html: str) -> str:
    """Remove the links from lists that a sentence introduces, and mark the items of these lists."""
    parts = []
    copied_until = 0
    for match in _LIST.finditer(html):
        start = match.start()
        if start < copied_until or not _has_lead(html[max(0, start - _LOOK_BACK) : start]):
            continue
        end = html.find(f"</{match[1]}", start, start + _MAX_LIST)
        if end < 0:
            continue
        parts += [html[copied_until:start], _ITEM_START.sub(rf"\g<0>{ITEM}", _LINK.sub("", html[start:end]))]
        copied_until = end
    return "".join((*parts, html[copied_until:])) if parts else html


def _has_lead(before: str) -> bool:
    """Return whether the HTML before a list ends in a long enough sentence with a colon."""
    colon = max(before.rfind(":"), before.rfind("\uff1a"))
    if colon < 0 or not _ONLY_FORMATTING.fullmatch(before, colon + 1) or _NAVIGATION.search(before):
        return False
    sentence = _BLOCK.split(before[:colon])[-1]
    return not _LINK.search(sentence) and len(_TAG.sub("", sentence).strip()) >= _MIN_LEAD


def _move_streamed(root: Any, etree: Any) -> None:
    """Move the parts that React streams after the page to where its script would put them.

    A part is ``<div hidden id="S:0">``, and its slot is ``<template id="B:0">``. The fallback content, which
    is removed, ends with the comment ``/$``.
    """
    slots = {element.get("id", "")[1:]: element for element in root.iter("template")}
    for part in [element for element in root.iter("div") if element.get("id", "").startswith("S:")]:
        part.attrib.pop("hidden", None)
        slot = slots.get(part.get("id")[1:])
        if slot is None or any(above is part for above in slot.iterancestors()):
            continue
        siblings = list(slot.itersiblings())
        fallback_ends = [index for index, sibling in enumerate(siblings) if sibling.text == "/$"]
        fallback = siblings[: fallback_ends[0]] if fallback_ends else []
        for sibling in fallback:
            sibling.getparent().remove(sibling)
        slot.getparent().replace(slot, part)
        part.tag = _STREAMED
    etree.strip_tags(root, _STREAMED)


def _is_code(element: Any) -> bool:
    """Whether an element is a block of code."""
    if element.tag == "pre":
        return True
    if element.tag == "code":
        text = "".join(element.itertext()).strip()
        has_lines = "\n " in text or "\n\t" in text or element.find(".//br") is not None
        return has_lines and not _has_text_beside(element)
    cells = [cell for cell in element.iter("td") if not _is_line_number(cell)]
    return (
        bool(cells)
        and next(element.iterdescendants(*_PROSE_TAGS), None) is None
        and all(map(_is_code_cell, cells))
    )


def _has_text_beside(element: Any) -> bool:
    """Return whether text directly precedes or follows an element, as it does for inline code."""
    before = element.getprevious()
    text = element.getparent().text if before is None else before.tail
    return bool((text or "").strip() or (element.tail or "").strip())


def _is_code_cell(cell: Any) -> bool:
    """Return whether a table cell has the class of a code line, or holds nothing but code elements."""
    code_text = "".join("".join(code.itertext()) for code in cell.iterchildren("pre", "code"))
    return bool(_CODE_CLASS.search(cell.get("class") or "")) or (
        bool(code_text) and code_text == "".join(cell.itertext())
    )


def _is_line_number(element: Any) -> bool:
    """Whether an element contains only line numbers."""
    if not _LINE_NUMBER_CLASS.search(element.get("class") or ""):
        return False
    text = "".join("".join(element.itertext()).split())
    return not text or text.isdigit()


def _code_of(element: Any, walk: Any) -> str:
    """Return the code in an element without line numbers. ``walk`` is an ``iterwalk`` over it."""
    parts: list[str] = []
    for event, node in walk:
        is_start = event == "start"
        tag = node.tag
        if is_start and _is_line_number(node):
            walk.skip_subtree()  # its end comes next
            continue
        begins_line = tag in _LINE_TAGS and node is not element and parts and not parts[-1].endswith("\n")
        if begins_line or (tag == "br" and is_start):
            parts.append("\n")
        text = node.text if is_start else node.tail
        if not text or (node is element and not is_start):
            continue
        if not text.strip() and tag in _TABLE_TAGS and not (is_start and tag == "td"):
            continue  # white space between rows and cells
        if tag in _LINE_TAGS and not is_start:
            text = text.removeprefix("\n")
        if text:
            parts.append(text)
    lines = _CONTROL.sub("", "".join(parts)).replace("\xa0", " ").split("\n")
    return "\n".join(line.rstrip() for line in lines).strip("\n")
