r"""Find the code, tables and formulas in a Markdown text, in linear time.

Filters use these *spans* to keep rules for prose away from them. Code is fenced, indented or between
backticks, as in CommonMark. A table is two or more lines between bars. A formula is TeX between its usual
delimiters. Dollar signs follow Pandoc's rule, so that prices are not taken for formulas.

The scan jumps from one *mark*, such as a backtick, a bar or a dollar sign, to the next, and calls that mark's
reader to see whether a span starts there.

>>> text = "Pay $5 or $6 for `row[0]`, where $x_{1}$ is\n```\nfirst()\n```"
>>> [(span.kind, text[span.start : span.end]) for span in find_spans(text)]
[('code', '`row[0]`'), ('formulas', '$x_{1}$'), ('code', '```\nfirst()\n```')]
"""

import re
from collections.abc import Callable, Iterable
from typing import NamedTuple

from tokenmill.base.deferred import lazy_pattern

CODE = "code"
TABLES = "tables"
FORMULAS = "formulas"

_GIVE_UP = -1
"""A reader's result for a fence that is never closed. No more code is searched for after it.

A stray fence must not hide the rest of the text from the filters.
"""
_MAX_INDENT = 64
_MAX_ENVIRONMENT = 8000
"""Maximum length of a TeX environment in characters. It bounds the search for a missing end."""
_TICKS = lazy_pattern("`+")
_OPENING_FENCE = lazy_pattern(r"`{3,}[^`\n]*\n")
_CLOSING_FENCE = lazy_pattern(r"\n[ \t]*(`{3,})[ \t]*(?=\r?\n|\Z)")
_OPENING_TILDES = lazy_pattern(
    r"(?:(~{3,}) ?[{.]{0,2}[a-z][\w+#-]*\}?|(?<=[\n:]\n)(~{3,}))[ \t]*\r?\n(?![\r\n])"
)
"""Matches a fence with a language, or after a blank line or a colon. Other tildes may underline a title."""
_TILDE_LINE = lazy_pattern(r"\n[ \t]*(~{3,})[ \t]*(?=\r?\n|\Z)")
_INDENTED = lazy_pattern(r"(?:\n++(?: {4}|\t)[^\n]*+)++")
_CODE_LINE = lazy_pattern(
    r"[{}]$|\);$|\w\(.*\):?$|^[\w.\[\]* ]{1,40} [-+*:]?= |^(?:>>>|\$) |^(?:#include|import|return|def)\b"
)
"""Matches a stripped line that looks like code, unlike the indented lines of a quotation or a poem."""
_CONTAINER = lazy_pattern(r"^ *+(?:> *+|(?:[-*+]|[0-9]{1,9}[.)]) ++)++\Z", re.MULTILINE)
"""Matches the markers of block quotes and list items at the start of a line."""
_NEXT_LINE = lazy_pattern(r"\n([^\r\n]*)\r?")
_INLINE_CODE = lazy_pattern(r"(`{1,8})[^`\n](?:[^\n]{0,2000}?[^`\n])??\1(?!`)")
_NEXT_SIMPLE_CODE = lazy_pattern(r"[^`]*+((?<![A-Za-z])`[^`'\n]{1,2000}+`)(?!`)")
"""Matches the next backtick if it clearly starts inline code. Manuals have hundreds of these a page."""
_QUOTATION = lazy_pattern(r"`+[^'`]*[^'`\s]'+[.,;:)]? [^'`]*(?<=[ (])`+")
"""Matches the text between two quotations in the style `this', which only looks like inline code."""
_APOSTROPHE = lazy_pattern(r"(?<=[A-Za-z])`(?:[stdm]|ll|re|ve) ")
"""Matches a backtick that is used as an apostrophe."""
_ROW = lazy_pattern(r"(?:\r?\n[ \t]*)?\|[^\n]*\|[ \t]*(?=\r?\n|\Z)")
"""Matches a line between bars, with the line end before it."""
_LINE_END = lazy_pattern(r"[ \t]*(?:\r?\n|\Z)")
_DISPLAY = lazy_pattern(r"\$\$(?!\$)((?:[^$\\]|\\.|\$(?!\$)){1,8000})\$\$", re.DOTALL)
"""Matches a formula between double dollar signs."""
_INLINE = lazy_pattern(r"\$((?:[^$\\\n`]|\\.){1,2000})\$(?![0-9])")
"""Matches a formula between single dollar signs, unless a digit follows."""
_BRACKETS = lazy_pattern(
    r"\\\((?:[^\\]|\\[^()]){1,8000}\\\)|\\\[(?:[^\\]|\\[^\[\]]){1,8000}\\\]|\\begin(\{[A-Za-z]{1,20}\*?\})"
)
"""Matches a formula in TeX's brackets, or the start of an environment, whose name is group 1."""
_SCRIPT = lazy_pattern(r"[\^_]\{(?:[^{}\n]|\{[^{}\n]{0,200}\}){1,200}\}")
"""Matches a TeX superscript or subscript in braces, such as x^{2} outside of dollar signs."""
_TEX = lazy_pattern(r"\\[A-Za-z]|[\^_]\{|\^[\w-]")
"""Matches a TeX command, a superscript or a subscript."""
_PRICE = lazy_pattern(r"[0-9][0-9.,]*[A-Za-z]{0,2} \(?[A-Za-z]{2}")
"""Matches an amount followed by a word, such as "5 or"."""
_WORDS = lazy_pattern(r"[^\W\d_]{3}[,.:]?\s[^\W\d_]{3}")
"""Matches two consecutive words, which suggest prose."""


class Span(NamedTuple):
    """A piece of code, a table or a formula, with its delimiters: ``text[start:end]``."""

    start: int
    end: int
    kind: str
    is_block: bool
    """Whether the span occupies whole lines, rather than being inline."""


def find_spans(text: str) -> list[Span]:
    """Return the spans of code, tables and formulas in a text, in order. Nested spans are not listed."""
    return _scan(text, _READERS)


def find_code(text: str) -> list[Span]:
    """Return the spans of fenced and inline code in a text, in order, including code in table cells."""
    return _scan(text, "`")


def _scan(text: str, marks: Iterable[str]) -> list[Span]:
    """Return the spans that begin with one of the ``marks``, in order."""
    # Keep the next position of each mark. One ``str.find`` per mark is many times faster than one regular
    # expression for all of them.
    next_positions = {mark: position for mark in marks if (position := text.find(mark)) >= 0}
    spans = []
    scanned_end = 0
    while next_positions:
        mark = min(next_positions, key=next_positions.__getitem__)
        if next_positions[mark] >= scanned_end:  # otherwise the mark is in text that was already consumed
            result = _READERS[mark](text, next_positions[mark])
            if result == _GIVE_UP:
                del next_positions[mark]
                continue
            if isinstance(result, Span):
                spans.append(result)
                scanned_end = result.end
            else:
                scanned_end = result
            if mark == "`":  # read the simple inline code up to the next other mark at once
                other_positions = [position for other, position in next_positions.items() if other != mark]
                limit = min(other_positions, default=len(text))
                scanned_end = _read_simple_code(text, scanned_end, limit, spans)
        next_positions[mark] = text.find(mark, scanned_end)
        if next_positions[mark] < 0:
            del next_positions[mark]
    return spans


def _read_simple_code(text: str, position: int, limit: int, spans: list[Span]) -> int:
    """Append the plain inline code between ``position`` and ``limit`` to ``spans``, and return its end.

    This is a fast path for runs of inline code that no other mark interrupts.
    """
    find = _NEXT_SIMPLE_CODE.match
    make = tuple.__new__  # Span's own constructor would take as long as the match
    while match := find(text, position, limit):
        start, position = match.span(1)
        spans.append(make(Span, (start, position, CODE, False)))
    return position


def _begins_line(text: str, position: int) -> bool:
    """Return whether only indentation precedes a position on its line."""
    before = text[max(0, position - _MAX_INDENT) : position].rstrip(" \t")
    return before.endswith("\n") or (position <= _MAX_INDENT and before in ("", "\ufeff"))


def _read_code(text: str, start: int) -> Span | int:
    """Return the fenced or inline code that begins at a backtick, or the offset to continue from."""
    ticks = _TICKS.match(text, start)
    assert ticks
    is_fence = _OPENING_FENCE.match(text, start)
    if is_fence and _begins_line(text, start):
        end = _find_closing_fence(text, ticks)
        return Span(start, end, CODE, True) if end else _GIVE_UP
    if is_fence:  # it does not begin its line, but may be in a list item or a block quote
        end = _find_nested_end(text, start, ticks[0])
        if end:
            return Span(start, end, CODE, True)
    match = _INLINE_CODE.match(text, start)
    if not match or _QUOTATION.fullmatch(match[0]) or _APOSTROPHE.match(text, start):
        return ticks.end()
    return Span(start, match.end(), CODE, False)


def _find_closing_fence(text: str, opening: re.Match[str]) -> int:
    """Return the end of the fence that closes ``opening``, or 0 if there is none."""
    line_end = text.find("\n", opening.end())
    while line_end >= 0:
        # Only lines with enough backticks are tried.
        ticks_start = text.find(opening[0], line_end)
        if ticks_start < 0:
            break
        if fence := _CLOSING_FENCE.match(text, text.rfind("\n", line_end, ticks_start)):
            return fence.end()
        line_end = text.find("\n", ticks_start)
    return 0


def _find_nested_end(text: str, start: int, fence: str) -> int:
    """Return the end of fenced code inside a list item or a block quote, or 0 if there is none."""
    markers = _CONTAINER.search(text, max(0, start - _MAX_INDENT), start)
    if not markers:
        return 0
    # The following lines repeat the ">" of block quotes, and have spaces in place of list markers.
    prefix = re.sub("[^>]", " ", markers[0])
    for line in _NEXT_LINE.finditer(text, start):
        if not line[1].ljust(len(prefix)).startswith(prefix):
            break
        content = line[1][len(prefix) :].strip()
        if content.startswith(fence) and not content.strip("`"):
            return line.end(1)
        # Stop at another opening fence, or each such fence would search the same lines again.
        if content.startswith("```"):
            break
    return 0


def _read_tildes(text: str, start: int) -> Span | int:
    """Return the code whose fence of tildes begins at ``start``, or the offset to continue from."""
    opening = _OPENING_TILDES.match(text, start) if _begins_line(text, start) else None
    if not opening:
        return start + 3
    for closing in _TILDE_LINE.finditer(text, opening.end() - 1):
        if len(closing[1]) >= len(opening[1] or opening[2]):
            return Span(start, closing.end(), CODE, True)
    return _GIVE_UP


def _read_indented(text: str, start: int) -> Span | int:
    """Return the indented code after the blank line at ``start``, or the offset to continue from."""
    # Only the first paragraph of an indented block is tried, which keeps the scan linear.
    previous_line = text[text.rfind("\n", 0, start) + 1 : start]
    block = _INDENTED.match(text, start) if previous_line[:4].strip() and previous_line[0] != "\t" else None
    if not block or "```" in block[0]:
        return start + 2
    lines = [line.strip() for line in block[0].split("\n") if line.strip()]
    num_code_lines = sum(bool(_CODE_LINE.search(line[-200:])) for line in lines)
    if not lines or 2 * num_code_lines < len(lines):
        return start + 2
    return Span(block.end() - len(block[0].lstrip()), start + len(block[0].rstrip()), CODE, True)


def _read_table(text: str, start: int) -> Span | int:
    if not _begins_line(text, start):
        return start + 1
    end = start
    while row := _ROW.match(text, end):
        end = row.end()
    has_several_rows = text.find("\n", start, end) >= 0
    return Span(start, end, TABLES, True) if has_several_rows else start + 1


def _read_dollars(text: str, start: int) -> Span | int:
    is_display = text.startswith("$$", start)
    match = (_DISPLAY if is_display else _INLINE).match(text, start)
    if match and (_TEX.search(match[1]) or _is_plain_formula(match, is_display)):
        return _formula(text, start, match.end())
    return start + (2 if is_display else 1)


def _is_plain_formula(match: re.Match[str], is_display: bool) -> bool:
    """Return whether dollar signs enclose a formula like ``$a + b$``, rather than prices or variables."""
    inner = match[1]
    text = match.string
    if _WORDS.search(inner) or _PRICE.match(inner) or not inner.strip(" -"):
        return False
    if is_display:
        return True
    # In "$A/$B", the second sign starts a variable. In "5$ + 6$", the first one ends a price.
    is_name_next = text[match.end() : match.end() + 1].isalpha() and not inner[-1].isalnum()
    follows_digit = text[match.start() - 1 : match.start()].isdigit()
    return inner == inner.strip() and not follows_digit and not is_name_next


def _read_tex(text: str, start: int) -> Span | int:
    match = _BRACKETS.match(text, start)
    if not match:  # skip an escaped dollar sign or backslash as a whole
        return start + (2 if text.startswith(("\\$", "\\\\"), start) else 1)
    environment = match[1]
    if not environment:
        return _formula(text, start, match.end())
    closing = f"\\end{environment}"
    end = text.find(closing, start, start + _MAX_ENVIRONMENT)
    return _formula(text, start, end + len(closing)) if end >= 0 else match.end()


def _read_script(text: str, start: int) -> Span | int:
    # The mark is the brace, so the "^" or "_" is one character before it.
    match = _SCRIPT.match(text, max(0, start - 1))
    return Span(match.start(), match.end(), FORMULAS, False) if match else start + 1


def _formula(text: str, start: int, end: int) -> Span | int:
    if text.find("```", start, end) >= 0:  # a stray delimiter must not swallow half of a code block
        return start + 2
    is_block = bool(_LINE_END.match(text, end)) and _begins_line(text, start)
    return Span(start, end, FORMULAS, is_block)


_READERS: dict[str, Callable[[str, int], Span | int]] = {
    "`": _read_code,
    "~~~": _read_tildes,
    "\n\n    ": _read_indented,
    "\n\n\t": _read_indented,
    "|": _read_table,
    "$": _read_dollars,
    "\\": _read_tex,
    "{": _read_script,
}
"""The reader for each mark. It returns the span that starts there, or the offset to continue from."""
