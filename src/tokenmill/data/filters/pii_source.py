"""Further checks for the matches of the block ``pii`` in code, beyond ``pii_rules.is_personal_in_code``.

The programming language is not known, so a match's own line decides whether it is in a string or a comment.
Outside these, anything that could be an expression is left alone, since a placeholder would change the
program or break its syntax.
"""

import re
from collections import defaultdict
from collections.abc import Iterator, Sequence

from tokenmill.base.deferred import lazy_pattern
from tokenmill.data.filters.pii_rules import Span

_MAX_LINE = 200
_STRING = lazy_pattern(
    r"""\\.|"(?:[^"\\]|\\.)*+"|'(?:[^'\\]|\\.)*+'|(["'#]|/\*|(?<!\S)//|^\s*(?:\*|--|[;%]) )"""
)
"""Matches a closed string, or captures the start of an unclosed string or of a comment in group 1."""
_ESCAPE = lazy_pattern(r"x[0-9A-Fa-f]{2}|u[0-9A-Fa-f]{4}|U[0-9A-Fa-f]{8}|[0-7]{1,3}|[abfnrtv]")
_STRING_PREFIX = lazy_pattern(r"(?:[bfru]|[bf]r|r[bf])'", re.I)
_PRODUCT = lazy_pattern(r"[^\W\d][\w.+%-]*@[\w.-]+(?<!\.com|\.org|\.edu|\.gov)")
"""Matches an e-mail address that could also be a matrix product, such as ``x@self.weight``."""
_OPERAND_BEFORE = lazy_pattern(
    r"(?:^|[=(\[{,:+*/@&|-]|\s[<>]|\b(?:return|yield|assert|if|else|in|and|or|not))\s*\Z"
)
_FIELD_SIGNS = ("%", "$", "\\")
"""Characters that begin a placeholder in a format string, as in "%s@mail.org"."""
_MAIL_CUE = lazy_pattern(r"mail|author|maintainer|contact|copyright|-by:", re.I)
_ARITHMETIC = lazy_pattern(r"(?!.*[\d)] +[\d(])(?!.*\..*\.)[\d\s()./+-]+")
_PHONE_CUE = lazy_pattern(
    r"(?<![a-z])(?:tel|fax|mobile|whatsapp)(?![a-z])|(?<!micro)(?<!head)(?<!\bi)phone|telefon"
    r"|\bтел\b|телефон|电话",
    re.I,
)
_WEAK_PHONE_CUE = lazy_pattern(r"(?<![a-z])(?:cell|call)(?![a-z])", re.I)
"""Matches words that may announce a telephone number, but are too common in code for a plain integer."""
_EXAMPLE_CUE = lazy_pattern(r"example|sample|test|dummy|fake|placeholder|assert|e\.g\.", re.I)
_EXAMPLE_DIGITS = lazy_pattern(r"12345|23456|98765|(\d)\1{5}|^1?\d{3}555\d{4}$")
_EXAMPLE_IBANS = lazy_pattern(r"DE8937040044|GB29NWBK6016|GB82WEST|NL91ABNA0417|FR1420041010|BE6853900754")
_VALUE_START = r"(?:(?<![0-9A-Za-z_])(?<![0-9]\.)|(?<=\\[nrt]))"
_VALUE_CONTINUES = lazy_pattern(r"[0-9A-Za-z_]|\.[0-9]")
_HEAD_LENGTH = 5
"""Number of leading characters by which values are looked up. No personal value is shorter."""


def trim_email(text: str, start: int, end: int, *, is_source: bool) -> Span:
    r"""Return an address's span without a leading escape sequence or string prefix of the code.

    >>> trim_email(r"\nann@mail.org", 1, 14, is_source=True)
    (2, 14)
    """
    local_end = text.index("@", start) - 1
    prefix = _STRING_PREFIX.match(text, start, local_end)
    if prefix:
        start = prefix.end()
    elif is_source and text[start - 1 : start] == "\\":
        escape = _ESCAPE.match(text, start, local_end)
        start = escape.end() if escape else start
    if is_source:
        start = max(start, text.rfind("'", start, local_end) + 1)
    return start, end


def is_example(kind: str, text: str, start: int, end: int) -> bool:
    """Return whether a telephone number or an IBAN in code is only an example, or some other number."""
    before = _line_before(text, start)
    value = re.sub(r"\W", "", text[start:end])
    if kind == "ibans":
        return bool(_EXAMPLE_CUE.search(before) or _EXAMPLE_IBANS.match(value) or "1234567" in value)
    if kind == "phones":
        is_grouped = not text[start:end].isdigit()
        has_cue = _PHONE_CUE.search(before) or (is_grouped and _WEAK_PHONE_CUE.search(before))
        return not has_cue or bool(_EXAMPLE_CUE.search(before) or _EXAMPLE_DIGITS.search(value))
    return False


def is_syntax(kind: str, text: str, start: int, end: int) -> bool:
    """Return whether a match in a source file may be code, instead of text in a string or a comment."""
    before = _line_before(text, start)
    value = text[start:end]
    if before.endswith(_FIELD_SIGNS):
        return True
    is_in_string_or_comment = any(match[1] for match in _STRING.finditer(before))
    # A number may be arithmetic, and an e-mail address may be a matrix product.
    if kind != "emails":
        return not is_in_string_or_comment and kind != "addresses" and bool(_ARITHMETIC.fullmatch(value))
    if not _PRODUCT.fullmatch(value):
        return False
    if is_in_string_or_comment:
        return before.endswith("{")  # an expression in a format string
    return bool(_OPERAND_BEFORE.search(before)) and not _MAIL_CUE.search(before)


def spread_over_file(kind: str, text: str, matches: Sequence[Span], personal: Sequence[Span]) -> list[Span]:
    """Return the spans of all occurrences of the values that are personal somewhere in a file.

    Replacing all of them keeps equal values equal. A value that may be code in one place cannot be replaced
    there, so it is left alone everywhere.
    """
    values = {text[start:end].lower() for start, end in personal}
    occurrences = defaultdict(list)
    for start, end in (*matches, *_find_between(text, matches, values)):
        occurrences[text[start:end].lower()].append((start, end))
    return sorted(span for value in values for span in _select_replaceable(kind, text, occurrences[value]))


def _select_replaceable(kind: str, text: str, places: list[Span]) -> list[Span]:
    """Return the occurrences of one value that can be replaced."""
    if not any(is_syntax(kind, text, *span) for span in places):
        return places
    # In a docstring, "Ann <ann@mail.de>" looks like a matrix product. Replace it anyway if some line calls
    # the value an address.
    if kind == "emails" and any(_MAIL_CUE.search(_line_before(text, start)) for start, _ in places):
        return [span for span in places if not text.endswith(_FIELD_SIGNS, 0, span[0])]
    return []


def _find_between(text: str, matches: Sequence[Span], values: set[str]) -> Iterator[Span]:
    """Yield the occurrences of ``values`` between ``matches``, which no rule matched by their context.

    One pass over the text finds all values.
    """
    lengths_by_head = defaultdict(set)
    for value in values:
        lengths_by_head[value[:_HEAD_LENGTH]].add(len(value))
    initials = re.escape("".join(sorted({value[0] for value in values})))
    possible_starts = re.compile(f"{_VALUE_START}(?i:[{initials}])")
    position = 0
    # Search the gap before each match. An empty match at the text's end adds the last gap.
    for gap_end, match_end in (*matches, (len(text), len(text))):
        for start in map(re.Match.start, possible_starts.finditer(text, position, gap_end)):
            ends = [
                start + length
                for length in lengths_by_head.get(text[start : start + _HEAD_LENGTH].lower(), ())
                if text[start : start + length].lower() in values
                and not _VALUE_CONTINUES.match(text, start + length)
            ]
            if ends and position <= start and max(ends) <= gap_end:
                position = max(ends)
                yield start, position
        position = match_end


def _line_before(text: str, start: int) -> str:
    return text[max(0, start - _MAX_LINE) : start].rpartition("\n")[2]
