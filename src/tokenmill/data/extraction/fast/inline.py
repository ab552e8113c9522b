r"""Write superscripts, subscripts and inline code as TeX and Markdown.

``scan`` puts a *mark*, a control character, before the text of such an element, and the next control
character after it. A page's own control characters have become spaces by then.

>>> resolve_marks("10\x016\x02 tonnes of CO\x032\x04, by \x05sum(x)\x06")
'10^6 tonnes of CO2, by `sum(x)`'
"""

import re

from tokenmill.base.deferred import lazy_pattern

SUPERSCRIPT_MARK = 1
SUBSCRIPT_MARK = 3
CODE_MARK = 5
FOOTNOTE_MARK = 7
_MARK = lazy_pattern("[\1-\7]")
_SCRIPT = lazy_pattern("([\1\3])([^\1-\4]*)[\2\4]")
_CODE = lazy_pattern("\5( ?)([^\5\6]*)\6")
_SIMPLE_CODE = lazy_pattern("[^\5\6`]*+(?:\5(?! )[^\5\6`]++(?<=\\S)\6[^\5\6`]*+)*")
"""Matches a text whose inline code has no backticks and no spaces at its ends.

In such a text, each code mark can simply become a backtick.
"""
_FRACTION = lazy_pattern("(\\d?)\1(\\d+)\2[/\u2044]\3(\\d+)\4")
_BACKTICKS = lazy_pattern("`+")
_PRICE = lazy_pattern(r"[$€£] ?[\d,]+$")
_CHEMICAL = lazy_pattern(r"[A-Z][a-z]?\)?$")
_CITATION = lazy_pattern(r"\[[^\]]*\]")
_VARIABLE = lazy_pattern(r"(?<![\w'’.])[^\W\d]$")
_NAME_WITH_LETTER = lazy_pattern(r"[A-Z][a-z]+ [IVX]$")
"""Matches a name that ends in a Roman numeral, as in "World War I". That letter is not a variable."""
_WORDS = lazy_pattern(r"[^\[]*[^\W\d]{5}")
_RAISED_SUFFIXES = frozenset(["st", "nd", "rd", "th", "er", "re", "ème", "nde", "TM", "SM"])
"""Ordinal endings and trade marks, which are raised but are not exponents."""
_MAX_NESTING = 4
_MAX_SCRIPT_CHARACTERS = 30
"""Longest superscript or subscript. Anything longer is treated as small print."""


def resolve_marks(text: str) -> str:
    """Replace the marks in a block's text with TeX and Markdown syntax."""
    if "\1" in text or "\3" in text:
        text = _FRACTION.sub(lambda match: f"{match[1]} {match[2]}/{match[3]}".lstrip(), text)
        for _ in range(_MAX_NESTING):
            text = _SCRIPT.sub(_write_script, text)
    if "\5" in text:
        text = text.replace("\6\5", "")
        if _SIMPLE_CODE.fullmatch(text):
            text = text.replace("\5", "`").replace("\6", "`")
        else:
            text = _CODE.sub(_write_code, text)
    for mark in "\1\2\3\4\5\6\7":  # many times as fast as a regular expression
        if mark in text:
            text = text.replace(mark, "")
    return text


def fence_for(code: str, min_length: int) -> str:
    """Return a run of backticks longer than any in the code, and at least ``min_length`` long."""
    longest = max(map(len, _BACKTICKS.findall(code))) if "`" in code else 0
    return "`" * max(min_length, longest + 1)


def _write_code(match: re.Match[str]) -> str:
    """Return one piece of inline code between backticks, with its surrounding spaces outside them."""
    code = match[2].rstrip()
    if code and code == match[2] and "`" not in code:
        return f"{match[1]}`{code}`"
    fence = fence_for(code, 1) if code else ""
    padding = " " if len(fence) > 1 else ""
    return f"{match[1]}{fence}{padding}{code}{padding}{fence}{match[2][len(code) :]}"


def _write_script(match: re.Match[str]) -> str:
    """Return the text for one superscript or subscript, judging from its context what it is.

    Footnote references are dropped, and raised cents become decimals. Chemical indices and ordinal endings
    stay plain. Anything else gets TeX's ``^`` or ``_``.
    """
    is_raised = match[1] == chr(SUPERSCRIPT_MARK)
    script = _MARK.sub("", match[2]).strip()
    space = " " if match[2].endswith(" ") else ""
    before = match.string[max(match.start() - 12, 0) : match.start()]
    after = space or match.string[match.end() : match.end() + 1]
    is_linked = chr(FOOTNOTE_MARK) in match[2]
    is_variable = _VARIABLE.search(before) and not _NAME_WITH_LETTER.search(before)
    is_footnote = is_linked or (_CITATION.fullmatch(script) and not is_variable)
    if len(script) > _MAX_SCRIPT_CHARACTERS or (is_linked and _WORDS.match(script)):
        return f" {match[2]} "
    if is_raised and is_footnote:
        return " " if after.isalnum() and after.isascii() else space
    if is_raised and len(script) == 2 and script.isdigit() and _PRICE.search(before):
        return f".{script}{space}"
    is_chemical = not is_raised and script.isdigit() and _CHEMICAL.search(before) and not after.isdigit()
    is_suffix = script in _RAISED_SUFFIXES and not _VARIABLE.search(before)
    if is_chemical or is_suffix or not any(char.isalnum() or char in "+-−∞" for char in script):
        return match[2]
    needs_no_braces = (len(script) == 1 or script.isdigit()) and not after.isalnum()
    sign = "^" if is_raised else "_"
    argument = script if needs_no_braces else f"{{{script}}}"
    return f"{sign}{argument}{space}"
