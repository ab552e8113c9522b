"""Finds the few tags of a page that may state an opt-out or a licence, without parsing the page.

Every page of a crawl comes through here, and even one pass of a regular expression over it would cost several
percent of a recipe. So numpy finds the candidates, and only those are parsed.
"""

import itertools
import re
from collections.abc import Iterator

import numpy as np
import numpy.typing as npt

from tokenmill.data.extraction.fast.attributes import parse_attributes

__all__ = ["Tag", "find_tags"]

Tag = tuple[str, dict[str, str]]
"""Name and attributes; all names are in lower case."""
_MAX_TAG_BYTES = 4096
_LOWER_CASE = np.uint8(0x20)
_LICENSE_PARTS = tuple(np.frombuffer(b"liceicencensense", "<u4"))
"""Wherever the word "license" begins, one of these lies at a multiple of four bytes."""
_PUBLIC_DOMAIN = b"creativecommons.org/publicdomain/"
_DIRECTIVE = re.compile(rb"no(?:ai|ml|image|index|ne|archive|cache|snippet)")
_META_WORDS = (b"tdm-", b"licen", b".rights")
_TAG = re.compile(rb"""<(meta|link|a)[\s/]((?:[^<>=]++|=\s*+(?:"[^"]*+"|'[^']*+')?+)*+)>""", re.IGNORECASE)
_LINK_WORDS = re.compile(rb"""\brel\s*+=\s*+["']?[\w :-]{0,80}license|creativecommons\.org/""", re.IGNORECASE)
_INERT = re.compile(rb"<(!(?=--)|(?i:script|style|textarea)(?=[\s>])(?![^<>]*/>))")
_INERT_ENDS = {b"!": re.compile(rb"--!?>")} | {
    name: re.compile(b"</(?i:%s)" % name) for name in (b"script", b"style", b"textarea")
}


def find_tags(page: bytes) -> Iterator[Tag]:
    """Yield the candidates in the order of the page, except those in comments and scripts.

    Args:
        page: HTML in an encoding that extends ASCII.
    """
    position = 0
    for match in _find_candidates(page):
        position = _skip_inert(page, position, match.start())
        if position == match.start():
            values = parse_attributes(match[2])
            yield match[1].decode().lower(), {name: value.strip() for name, value in values.items()}
            position = match.end()


def _find_candidates(page: bytes) -> list[re.Match[bytes]]:
    letters = np.frombuffer(page, np.uint8) | _LOWER_CASE
    found = {start: _TAG.match(page, start, start + _MAX_TAG_BYTES) for start in _find_metas(page, letters)}
    for before, offset in itertools.pairwise([0, *sorted(_find_licence_words(page, letters))]):
        start = page.rfind(b"<", before, offset)
        match = _TAG.match(page, start, start + _MAX_TAG_BYTES) if start >= 0 else None
        if match and _LINK_WORDS.search(match[2]):
            found[start] = match
    return [match for start in sorted(found) if (match := found[start])]


def _find_metas(page: bytes, letters: npt.NDArray[np.uint8]) -> list[int]:
    """Return the offsets of the tags ``<m…`` that have a word of interest; most pages have none in any."""
    is_start = np.frombuffer(page, np.uint8)[:-1] == ord("<")
    is_start &= letters[1:] == ord("m")
    starts = is_start.nonzero()[0].tolist()
    texts = [page[start : page.find(b"<", start + 1)] for start in starts]
    if not _has_meta_word(b"".join(texts)):
        return []
    return [start for start, text in zip(starts, texts, strict=True) if _has_meta_word(text)]


def _has_meta_word(text: bytes) -> bool:
    text = text.lower()
    return bool(_DIRECTIVE.search(text)) or max(map(text.find, _META_WORDS)) >= 0


def _find_licence_words(page: bytes, letters: npt.NDArray[np.uint8]) -> list[int]:
    """Return an offset within each word "license", and each link to the public domain."""
    words = letters[: len(page) // 4 * 4].view("<u4")
    is_part = words == _LICENSE_PARTS[0]
    for part in _LICENSE_PARTS[1:]:
        is_part |= words == part
    found = (4 * index for index in is_part.nonzero()[0].tolist())
    offsets = [offset for offset in found if b"license" in page[max(0, offset - 3) : offset + 7].lower()]
    offset = 0
    while (offset := page.find(_PUBLIC_DOMAIN, offset + 1)) > 0:
        offsets.append(offset)
    return offsets


def _skip_inert(page: bytes, position: int, target: int) -> int:
    """Go on from a position in markup to ``target``, or to the end of the comment or script that holds it."""
    while opening := _INERT.search(page, position, target):
        end = _INERT_ENDS[opening[1].lower()].search(page, opening.end())
        position = end.end() if end else len(page)
    return max(position, target)
