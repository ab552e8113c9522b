"""Find the comments at the top of a source file that mention its copyright or licence.

``licence_scope`` reads these comments to determine a file's licence. MinHash deduplication can strip them
before it compares files. One regular expression covers the comment syntax of the common languages.
"""

import re
from collections.abc import Iterator

from tokenmill.base.deferred import lazy_pattern

_LAST_START = 5000
"""A header comment must start within this many characters."""
_LAST_END = 60_000
"""A header comment is read up to this position. Some files begin with a complete licence text."""
_BLOCKS = (
    ("/*", "*/"),
    ("<!--", "-->"),
    ('"""', '"""'),
    ("'''", "'''"),
    ("(* ", "*)"),
    ("(*\n", "*)"),
    ("{-", "-}"),
    ("--[[", "]]"),
    ("<#", "#>"),
    ("<%--", "--%>"),
    ("=begin", "=end"),
)
"""The opening and closing delimiters of block comments."""
_BLOCK = "|".join(rf"{re.escape(start)}(?s:.*?)(?:{re.escape(end)}|\Z)" for start, end in _BLOCKS)
_MARK = r"""(?://|#(?!include|define|if|endif|import|pragma|!?\[)|--|[;%!]|['"] |dnl\b|@?(?i:rem)\b|\.\\")"""
"""Matches the start of a line comment. C preprocessor directives and Rust attributes are excluded."""
# Matches a block comment or a run of line comments. A triple-quoted string that starts in the middle of a
# line is matched too, so that its closing quotes do not open a comment.
_COMMENT = lazy_pattern(
    rf'''(?m)^(?:<\?php)?[ \t]*+(?P<comment>r?(?:{_BLOCK})|{_MARK}.*(?:\n[ \t]*+{_MARK}.*)*)|"""(?s:.*?)"""'''
)
_LEGAL = lazy_pattern(
    r"copyright|©|\(c\) \d|licen[cs]|redistribut"
    r"|warrant[yi]|liab(?<!reliab)|rights\b|proprietary|confidential"
    r"|commercial|permission (?:is|to|notice)|\bterms (?:of (?:use|serv)|and)|agreement|royalt|freeware"
)
"""Matches the words of copyright and licence notices, in a lower-case text."""
_PARAGRAPH_END = lazy_pattern(r"\n[^\w\n]*+\n")
"""Matches a line without any word, such as a bare comment marker, which separates paragraphs."""


def find_legal_comments(text: str) -> Iterator[tuple[int, int]]:
    """Yield the start and end of each comment near the top of a file that has legal wording."""
    if not _LEGAL.search(text[:_LAST_START].lower()):
        return
    for match in _COMMENT.finditer(text, 0, _LAST_END):
        if match.start() > _LAST_START:
            return
        if match["comment"] and _LEGAL.search(match["comment"].lower()):
            yield match.span("comment")


def strip_licence_header(text: str) -> str:
    r"""Remove the copyright and licence paragraphs from the header comments of a source file.

    In each comment, everything from the first to the last legal paragraph is removed. The text is returned
    unchanged if nothing else would be left.

    >>> strip_licence_header("# Copyright Ann\n#\n# Adds.\nx = 1")
    '# Adds.\nx = 1'
    """
    parts = []
    position = 0
    for start, end in find_legal_comments(text):
        paragraphs = _PARAGRAPH_END.split(text[start:end])
        legal_indices = [
            index for index, paragraph in enumerate(paragraphs) if _LEGAL.search(paragraph.lower())
        ]
        kept_paragraphs = paragraphs[: legal_indices[0]] + paragraphs[legal_indices[-1] + 1 :]
        parts += [text[position:start], "\n".join(kept_paragraphs)]
        position = end
    stripped = "".join(parts) + text[position:]
    return stripped if stripped.strip() else text
