"""Turn the printed lines of a PDF into running text, joining paragraphs and hyphenated words.

``pdf`` calls ``text_of`` with the lines of all pages. First, each pair of lines gets a separator: a line end,
an empty line, or a carriage return (CR) where a paragraph was merely wrapped. ``_unwrap`` then removes the
CRs.

Positions are in points, upwards from the foot of the page. Distances are compared in font sizes (em).
"""

import re
from collections import Counter
from collections.abc import Iterator, Sequence
from itertools import groupby, pairwise
from typing import NamedTuple

# The start of a list item or of a reference: a bullet, a dash, "a) ", "1. " or "[1] ".
_ITEM = re.compile(r"[•◦▪■●○‣∙·*\uf0a7\uf0b7]|[-–] |\(?(?:\d{1,2}|[a-z])\) |\d{1,2}\. |\[\w+\] [A-Z]")
_CAPTION = re.compile(r"(?:Figure|Fig\.|Table) [\d.]+: ")
_LEADER = re.compile(r"\.(?: ?\.){4,} ?")
"""Dots between an entry of a table of contents and its page number."""
_SENTENCE_ENDS = tuple(".!?\u061f:。！？：")
_CLOSING_MARKS = "\"'”’»)"
_UNSPACED = re.compile("[\u0e00-\u0eff\u1780-\u17ff\u3000-\u30ff\u3400-\u9fff\uff00-\uffef]")
"""Scripts without spaces between words."""
_WORD = re.compile(r"\w+(?:-\w+)*")
_BROKEN_WORD = re.compile(r"\b(\w++)([-\u2010\xad])\r(\w+)")
_HYPHENS = ("-", "\u2010", "\xad")
_CONJUNCTIONS = ("and", "und", "oder")
"""Words after a suspended hyphen, as in "pre- and postwar"."""
_MIN_COLUMN_EM = 12  # a narrower line does not count as wrapped
_NUM_NEIGHBOURS = 4
"""Number of lines before and after a line from which the width of its column is estimated."""
_MAX_INDENT = 40


class PdfLine(NamedTuple):
    """One printed line."""

    text: str
    left: float
    right: float
    baseline: float
    size: float
    """Font size."""
    is_code: bool = False
    """Whether the line's font is monospaced."""
    has_cells: bool = False
    """Whether the line has a wide gap, as the rows of tables do."""
    is_at_edge: bool = True
    """Whether the line is nearer to the top or the foot of the page than body text usually is."""


Page = Sequence[PdfLine]


def text_of(pages: Sequence[Page]) -> str:
    """Join the lines of all pages into a text with one line per paragraph.

    Paragraphs continue across columns and pages. Code keeps its line breaks.
    """
    lines = [line for page in pages for line in page]
    if not lines:
        return ""
    margins = [_right_margin(page, index) for page in pages for index in range(len(page))]
    # The normal line spacing is the most frequent plausible step between baselines.
    step_counts = Counter(round((a.baseline - b.baseline) / a.size, 1) for a, b in pairwise(lines))
    spacing = max(
        (step for step in step_counts if 0.9 <= step <= 3), key=step_counts.__getitem__, default=1.2
    )
    # If everything is monospaced, the font does not mean code.
    is_all_monospaced = all(line.is_code for line in lines)
    texts = [line.text for line in lines] if is_all_monospaced else list(_indented(lines))
    parts = [texts[0]]
    for index, (first, second) in enumerate(pairwise(lines)):
        separator = _separator(first, second, margins[index], spacing)
        if separator == "\r" and first.is_code and second.is_code and not is_all_monospaced:
            separator = "\n"
        parts += [separator, second.text if separator == "\r" else texts[index + 1]]
    *entries, rest = _LEADER.split(_unwrap("".join(parts)))
    return "".join(entry.removesuffix(" ") + " " for entry in entries) + rest


def _indented(lines: Sequence[PdfLine]) -> Iterator[str]:
    """Yield the text of each line, with the indentation of code converted to spaces."""
    for is_code, group in groupby(lines, lambda line: line.is_code):
        block = list(group)
        left = min(line.left for line in block)
        for line in block:
            indent = (line.left - left) / (0.6 * line.size)  # a monospaced character is about 0.6 em wide
            yield " " * round(indent) + line.text if is_code and indent < _MAX_INDENT else line.text


def _right_margin(page: Page, index: int) -> float:
    """Estimate the right margin of a line's column from the neighbouring lines."""
    line = page[index]
    left = line.left
    right = line.right
    near = page[max(0, index - _NUM_NEIGHBOURS) : index + _NUM_NEIGHBOURS + 1]
    rights = [other.right for other in near if other.left < right and other.right > left]
    tolerance = 0.1 * line.size
    is_justified = len([other for other in rights if abs(other - right) < tolerance]) > 2
    return right if is_justified else max(rights, default=right)


def _separator(first: PdfLine, second: PdfLine, margin: float, spacing: float) -> str:
    """Return the separator between two lines: CR for a wrapped paragraph, or one or two line ends.

    ``margin`` is the right margin of the first line's column, and ``spacing`` the normal line spacing in em.
    """
    em = first.size
    step = (first.baseline - second.baseline) / em
    is_next_column = step < -1
    ends_sentence = first.text.rstrip(_CLOSING_MARKS).endswith(_SENTENCE_ENDS)
    # A change of font size, a caption, a vertical gap, or a column that ends with a sentence.
    is_other_element = abs(second.size - em) > 0.15 * em or _CAPTION.match(second.text)
    if is_other_element or step > 1.2 * spacing or (is_next_column and ends_sentence):
        return "\n\n"
    # A hyphenated word.
    if first.text.endswith(_HYPHENS) and first.text[-2:-1].isalpha() and second.text[0].isalpha():
        return "\r"
    # A table row, a list item, an entry of a table of contents, or text at the same height.
    if second.has_cells or _ITEM.match(second.text) or _LEADER.search(first.text) or abs(step) < 0.5:
        return "\n"
    # An indented line after the end of a sentence.
    if ends_sentence and second.left - first.left > 0.8 * em and not _ITEM.match(first.text):
        return "\n" if second.is_code else "\n\n"
    # A line was wrapped if the next word did not fit. In mid-sentence, it is enough that it barely fitted.
    next_word_length = 1 if _UNSPACED.match(second.text) else len(second.text.split(maxsplit=1)[0])
    next_word_width = (next_word_length + 1) * (second.right - second.left) / len(second.text)
    needed_width = next_word_width + (0 if ends_sentence else 2 * em)
    if first.right + needed_width > margin and first.right - first.left > _MIN_COLUMN_EM * em:
        return "\r"
    return "\n\n" if is_next_column else "\n"


def _unwrap(text: str) -> str:
    r"""Join the lines that end in CR; the spelling elsewhere in the text decides whether a hyphen stays.

    >>> _unwrap("A hy-\rphen in well-\rknown\rwords is well-known.")
    'A hyphen in well-known words is well-known.'
    """
    # Every fourth part is the text between two broken words. The others are a head, a hyphen and a tail.
    parts = _BROKEN_WORD.split(text)
    if len(parts) > 1:
        word_counts = _count_words(" ".join(parts[::4]).lower())
        for index in range(1, len(parts), 4):
            head, hyphen, tail = parts[index : index + 3]
            parts[index + 1] = "" if hyphen == "\xad" else _choose_joint(head, tail, word_counts)
    text = "".join(parts).replace("\xad", "")
    # A wrapped line is joined with a space, except within a script without spaces or after a hyphen or dash.
    unspaced = _UNSPACED.pattern
    return re.sub(rf"\r(?:(?<={unspaced}\r)(?={unspaced})|(?<=\S[-—]\r))", "", text).replace("\r", " ")


def _count_words(text: str) -> Counter[str]:
    """Count the words of a text. The pattern runs only once for each distinct string between spaces."""
    word_counts: Counter[str] = Counter()
    for chunk, count in Counter(text.split()).items():
        for word in _WORD.findall(chunk):
            word_counts[word] += count
    return word_counts


def _choose_joint(head: str, tail: str, word_counts: Counter[str]) -> str:
    """Return what stands between the two parts of a word that was broken at a hyphen."""
    changes_case = head[-1].isupper() != tail[0].isupper()
    head = head.lower()
    tail = tail.lower()
    num_hyphenated = word_counts[f"{head}-{tail}"]
    if word_counts[head + tail] > num_hyphenated:
        return ""
    if tail in _CONJUNCTIONS:
        return "- "
    is_compound = (
        num_hyphenated
        or not (head + tail).isalpha()
        or changes_case
        or all(len(part) > 3 and word_counts[part] for part in (head, tail))
    )
    return "-" if is_compound else ""
