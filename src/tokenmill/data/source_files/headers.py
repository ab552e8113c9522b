"""The comments at the top of a source file that mention its copyright or licence."""

import re
from collections.abc import Iterator

from tokenmill.base.deferred import lazy_pattern

__all__: list[str] = []

_LAST_START = 5000
_LAST_END = 60_000
"""Positions in characters between which a header may lie; some files begin with a whole licence."""
_BLOCKS = (
    *(("/*", "*/"), ("<!--", "-->"), ('"""', '"""'), ("'''", "'''"), ("(* ", "*)"), ("(*\n", "*)")),
    *(("{-", "-}"), ("--[[", "]]"), ("<#", "#>"), ("<%--", "--%>"), ("=begin", "=end")),
)
_BLOCK = "|".join(rf"{re.escape(start)}(?s:.*?)(?:{re.escape(end)}|\Z)" for start, end in _BLOCKS)
_MARK = r"""(?://|#(?!include|define|if|endif|import|pragma|!?\[)|--|[;%!]|['"] |dnl\b|@?(?i:rem)\b|\.\\")"""
# A string that begins within a line is matched too, so that its end does not open a comment.
_COMMENT = lazy_pattern(
    rf'''(?m)^(?:<\?php)?[ \t]*+(?P<comment>r?(?:{_BLOCK})|{_MARK}.*(?:\n[ \t]*+{_MARK}.*)*)|"""(?s:.*?)"""'''
)
_LEGAL = lazy_pattern(
    r"copyright|©|\(c\) \d|licen[cs]|redistribut"
    r"|warrant[yi]|liab(?<!reliab)|rights\b|proprietary|confidential"
    r"|commercial|permission (?:is|to|notice)|\bterms (?:of (?:use|serv)|and)|agreement|royalt|freeware"
)
_PARAGRAPH_END = lazy_pattern(r"\n[^\w\n]*+\n")


def find_legal_comments(text: str) -> Iterator[tuple[int, int]]:
    """Yield the start and end of each such comment, in the syntax of any common language."""
    if not _LEGAL.search(text[:_LAST_START].lower()):
        return
    for match in _COMMENT.finditer(text, 0, _LAST_END):
        if match.start() > _LAST_START:
            return
        if match["comment"] and _LEGAL.search(match["comment"].lower()):
            yield match.span("comment")


def strip_licence_header(text: str) -> str:
    r"""Return a file without each such comment's first to last legal paragraph, unless it has nothing else.

    >>> strip_licence_header("# Copyright Ann\n#\n# Adds.\nx = 1")
    '# Adds.\nx = 1'
    """
    parts = []
    position = 0
    for start, end in find_legal_comments(text):
        paragraphs = _PARAGRAPH_END.split(text[start:end])
        legal = [number for number, each in enumerate(paragraphs) if _LEGAL.search(each.lower())]
        parts += [text[position:start], "\n".join(paragraphs[: legal[0]] + paragraphs[legal[-1] + 1 :])]
        position = end
    rest = "".join(parts) + text[position:]
    return rest if rest.strip() else text
