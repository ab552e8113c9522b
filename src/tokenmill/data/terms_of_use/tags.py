"""Find the few tags of a web page that may state an opt-out or a licence, without parsing the page.

``signals`` calls ``find_tags`` for every page of a crawl. Even one pass of a regular expression over each
page would cost several percent of a recipe's time. So the kernel in ``places`` finds the candidates, and only
those are parsed.
"""

import itertools
import re
from collections.abc import Iterator

import numpy as np

from tokenmill.base.deferred import lazy_pattern
from tokenmill.data.extraction.fast.attributes import parse_attributes

Tag = tuple[str, dict[str, str]]
"""A tag's name and its attributes. All names are in lower case."""
_MAX_TAG_BYTES = 4096
_DIRECTIVE = lazy_pattern(rb"no(?:ai|ml|image|index|ne|archive|cache|snippet)")
_META_WORDS = (b"tdm-", b"licen", b".rights")
_TAG = lazy_pattern(rb"""<(meta|link|a)[\s/]((?:[^<>=]++|=\s*+(?:"[^"]*+"|'[^']*+')?+)*+)>""", re.IGNORECASE)
"""Matches a meta, link or anchor tag. Group 1 is its name, and group 2 its attributes."""
_LINK_WORDS = lazy_pattern(
    rb"""\brel\s*+=\s*+["']?[\w :-]{0,80}license|creativecommons\.org/""", re.IGNORECASE
)
"""Matches the attributes of a link to a licence."""
_INERT = lazy_pattern(rb"<(!(?=--)|(?i:script|style|textarea)(?=[\s>])(?![^<>]*/>))")
"""Matches the start of a comment, script, style or text area, inside which tags have no effect."""
_INERT_ENDS = {b"!": lazy_pattern(rb"--!?>")} | {
    name: lazy_pattern(b"</(?i:%s)" % name) for name in (b"script", b"style", b"textarea")
}


def find_tags(page: bytes) -> Iterator[Tag]:
    """Yield the candidate tags in page order, except those inside comments and scripts.

    Args:
        page: HTML in an encoding that extends ASCII.
    """
    position = 0
    for match in _find_candidates(page):
        position = _skip_inert(page, position, match.start())
        if position == match.start():  # the tag is not inside a comment or a script
            values = parse_attributes(match[2])
            yield match[1].decode().lower(), {name: value.strip() for name, value in values.items()}
            position = match.end()


def _find_candidates(page: bytes) -> list[re.Match[bytes]]:
    """Return the matches of the tags that may state an opt-out or a licence, in page order."""
    # The import is deferred, so that readers of other formats do not need Numba.
    from tokenmill.data.terms_of_use.places import find_places

    # The kernel finds the starts of meta tags, and licence words anywhere in the page.
    positions = find_places(np.frombuffer(page, np.uint8))
    word_positions = [position for position in positions if page[position] != ord("<")]
    meta_starts = [start for start in positions if page[start] == ord("<") and _has_meta_word(page, start)]
    match_by_start = {start: _TAG.match(page, start, start + _MAX_TAG_BYTES) for start in meta_starts}
    # For each licence word, parse the tag that opens last before it.
    for previous_word, word in itertools.pairwise([0, *word_positions]):
        start = page.rfind(b"<", previous_word, word)
        match = _TAG.match(page, start, start + _MAX_TAG_BYTES) if start >= 0 else None
        if match and _LINK_WORDS.search(match[2]):
            match_by_start[start] = match
    return [match for start in sorted(match_by_start) if (match := match_by_start[start])]


def _has_meta_word(page: bytes, start: int) -> bool:
    """Return whether the text from ``start`` to the next tag has a directive or a word about rights."""
    text = page[start : page.find(b"<", start + 1)].lower()
    return bool(_DIRECTIVE.search(text)) or max(map(text.find, _META_WORDS)) >= 0


def _skip_inert(page: bytes, position: int, target: int) -> int:
    """Advance from ``position`` to ``target``, or past the comment or script that contains ``target``."""
    while opening := _INERT.search(page, position, target):
        end = _INERT_ENDS[opening[1].lower()].search(page, opening.end())
        position = end.end() if end else len(page)
    return max(position, target)
