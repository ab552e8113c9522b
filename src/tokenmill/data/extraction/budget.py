"""Size limits for HTML pages, which are checked before a page is parsed.

Parsers and extractors take quadratic time in the nesting depth, the attributes of a tag and the cells of a
row. The limits bound these by counting in the text alone, so the same pages are refused on every machine.
"""

import re
from dataclasses import dataclass

_TAG = re.compile(r"<(/?)([a-z][a-z0-9:-]*)", re.IGNORECASE | re.ASCII)
_LONG_TAG = 4_000
"""Attributes are counted only in tags longer than this."""
_QUOTED = re.compile(r"\"[^\"]*\"|'[^']*'")
_VOID = "area base br col embed hr img input link meta param source track wbr"
_SELF_ENDING = "p li option optgroup dt dd tr td th thead tbody tfoot colgroup rt rp"
_TAGS_WITHOUT_DEPTH = frozenset(f"{_VOID} {_SELF_ENDING}".split())
"""Elements that add no depth: void ones, and those that the next element of their kind closes."""


@dataclass(frozen=True, kw_only=True)
class Budget:
    """Bounds on a page, and on the process that extracts it."""

    max_characters: int = 8_000_000
    """Maximum length of a page, in characters."""
    max_tags: int = 100_000
    """Maximum number of ``<`` in a page, an upper bound on its elements."""
    max_depth: int = 3_000
    """Maximum nesting depth, in elements that are opened and not yet closed."""
    max_attributes: int = 5_000
    """Maximum attributes per tag."""
    max_cpu_seconds: float = 600.0
    """Last-resort limit on user CPU time per page. No page within the other limits comes near it."""
    max_memory_bytes: int = 2_000_000_000
    """Data memory limit of the extraction process, in bytes."""

    def size_breach(self, html: str) -> str | None:
        """Return the drop reason for a page with too many characters or tags, or else None."""
        if len(html) > self.max_characters:
            return "too_long"
        if len(html) <= self.max_tags:
            return None
        return "too_many_tags" if html.count("<") > self.max_tags else None

    def breach(self, html: str) -> str | None:
        """Return the drop reason for a page that exceeds any limit on its text, or else None."""
        if reason := self.size_breach(html):
            return reason
        # Only start tags add depth, and counting them is much cheaper than following them.
        max_start_tags = html.count("<") - html.count("</")
        if max_start_tags > self.max_depth and depth_of(html) > self.max_depth:
            return "too_deep"
        if max_attribute_count(html) > self.max_attributes:
            return "too_many_attributes"
        return None


def max_attribute_count(html: str) -> int:
    """Estimate the largest number of attributes in a long tag, from its words outside quotes."""
    largest = 0
    for segment in html.split("<"):
        if len(segment) > _LONG_TAG and segment[0].isalpha():
            tag = _QUOTED.sub("", segment.partition(">")[0])
            largest = max(largest, len(tag.split()) - 1)
    return largest


def depth_of(html: str) -> int:
    """Return a page's maximum nesting depth, ignoring unmatched and implied end tags."""
    num_open: dict[str, int] = {}
    depth = 0
    deepest = 0
    for slash, tag in _TAG.findall(html):
        name = tag.lower()
        if name in _TAGS_WITHOUT_DEPTH:
            continue
        if not slash:
            num_open[name] = num_open.get(name, 0) + 1
            depth += 1
            deepest = max(deepest, depth)
        elif num_open.get(name, 0):
            num_open[name] -= 1
            depth -= 1
    return deepest
