"""Split marked text into sentences, so that ``layout`` can leave out a sentence with a lost template.

A missed boundary costs a good sentence, but a false boundary leaves half of a broken sentence in the text. So
a sentence is ended only where that is nearly certain. This needs no list of abbreviations for any language.
"""

import functools
import re
import unicodedata
from collections.abc import Iterator

from tokenmill.base.extras import optional
from tokenmill.data.wiki import marks

_MIN_LAST_WORD = 4
"""Minimum characters of a word before a full stop that ends a sentence.

A shorter word may be an abbreviation, an initial or a German ordinal.
"""
_SPACE = f" \xa0\u202f{marks.NOTHING}"
_CLOSING = {
    "(": ")）",
    "（": ")）",
    "[": "]",
    "「": "」",
    "『": "』",
    "«": "»",
    "„": "“”",
    "“": "”",
    '"': '"',
}
_QUOTATION_ENDS = '»“”"'
_GAP = re.compile(f"[{_SPACE}]*")


@functools.cache
def _compile_signs() -> re.Pattern[str]:
    """Return a pattern for brackets, quotation marks and runs of sentence terminals (the group ``stop``)."""
    brackets = re.escape("".join([*_CLOSING, *_CLOSING.values()]))
    regex = optional("regex", "reading MediaWiki dumps")
    signs: re.Pattern[str] = regex.compile(rf"(?P<stop>\p{{Sentence_Terminal}}+)|[{brackets}]")
    return signs


def split_sentences(marked: str) -> Iterator[str]:
    """Yield the sentences of a line with their trailing spaces, never splitting brackets or quotations.

    >>> list(split_sentences("Am 3. Mai kam Dr. Ott (wirklich. Ja) wieder. 雨だ。晴れた。"))
    ['Am 3. Mai kam Dr. Ott (wirklich. Ja) wieder. ', '雨だ。', '晴れた。']
    """
    start = 0
    awaited: list[str] = []  # the closing characters of the brackets and quotations that are open
    stop: re.Match[str] | None = None
    for sign in _compile_signs().finditer(marked):
        if sign["stop"]:
            stop = sign
        elif awaited and sign[0] in awaited[-1]:
            awaited.pop()
        elif sign[0] in _CLOSING:
            awaited.append(_CLOSING[sign[0]])
        if awaited or stop is None:
            continue
        # A sentence may end at the terminal itself, or at a closing quotation mark right after it.
        ends_quotation = sign[0] in _QUOTATION_ENDS and _GAP.fullmatch(marked, stop.end(), sign.start())
        end = _find_next_sentence(marked, stop, sign.end()) if sign is stop or ends_quotation else 0
        if end:
            yield marked[start:end]
            start = end
        stop = None
    if start < len(marked):
        yield marked[start:]


def _find_next_sentence(marked: str, stop: re.Match[str], end: int) -> int:
    """Return the offset at which the next sentence starts, or 0 if it is not certain that one starts.

    ``stop`` is the match of a sentence terminal. ``end`` is the offset after it, or after the quotation mark
    that follows it.
    """
    gap = _GAP.match(marked, end)
    assert gap is not None
    if not stop[0].isascii():  # such as 。, which needs no space
        return 0 if stop[0] == "．" and marked[end : end + 1].isdigit() else gap.end()
    following = marked[gap.end() : gap.end() + 1]
    if " " not in gap[0] or is_continuation(following) or following in ",;:":
        return 0
    word_end = marked[max(0, stop.start() - _MIN_LAST_WORD) : stop.start()]
    # Removed markup next to the terminal is a footnote, which is a sure sign that the sentence ends.
    if not word_end or marks.NOTHING in word_end[-1] + gap[0]:
        return gap.end()
    if following == marks.LOST:  # it is unknown whether the lost template starts with a capital
        return 0
    may_be_abbreviation = stop[0] == "." and unicodedata.category(word_end[-1]) in ("Lu", "Ll", "Nd")
    # A capitalised word of just the minimum length, such as "Prof.", may still be an abbreviation.
    is_long = len(word_end) == _MIN_LAST_WORD and word_end.isalnum() and not word_end.istitle()
    return 0 if may_be_abbreviation and not is_long else gap.end()


def is_continuation(marked: str) -> bool:
    """Return whether a text starts with a lower-case letter, and so continues a sentence.

    The test uses title case, because Georgian does not capitalise its sentences.
    """
    return marked[:1] != marked[:1].title()


def is_unfinished(marked: str) -> bool:
    """Return whether a line ends in the middle of a sentence."""
    last = marked.rstrip(f"{_SPACE}'")[-1:]
    return last.isalnum() or last in (",", "、", "，", "(", "（")
