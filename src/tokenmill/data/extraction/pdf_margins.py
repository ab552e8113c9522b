"""Remove running headers, footers and page numbers from a PDF. In doubt, a line is kept.

A *running line* is set apart at the top or foot of a page, where other pages have no body text, and it
repeats at that height. Only one of its numbers may change, and only in step with the pages. That number's
*offset* is its value minus the page's index, which is the same on all pages. ``pdf`` calls this module before
it joins the lines into text.
"""

import re
import statistics
from bisect import bisect_left, bisect_right
from collections import Counter, defaultdict
from collections.abc import Sequence
from itertools import pairwise

from tokenmill.data.extraction.pdf_layout import Page, PdfLine

_ROMAN_UNITS = ("", "i", "ii", "iii", "iv", "v", "vi", "vii", "viii", "ix")
_ROMAN = {"x" * (value // 10) + _ROMAN_UNITS[value % 10]: value for value in range(1, 40)}
_NUMBER = re.compile(rf"\d{{1,9}}|\b(?:{'|'.join(_ROMAN)})\b")
_PAGE_WORD = r"(?i:page|p\.|seite|p[aá]gina|strona|strana|sida|side|sayfa|стр\.|страница|עמוד|صفحة)"
_PAGE_NUMBER = re.compile(
    rf"[-–— ]*({_PAGE_WORD} )?(?:\d{{1,3}}|[ivx]{{1,5}})( ?(?:/|of) ?\d{{1,4}})?[-–— ]*"
)
_COUNTED_THING = re.compile(rf"(?<!\w)(?!{_PAGE_WORD} )[^\W\d]+(?:[:.]? #?|#?)\Z|#\Z")
"""Matches a word before a number, which shows that the number counts something other than pages."""
_NUMBERED_TITLE = re.compile(r"\d+[.)] \w")
_LABEL = re.compile(
    r"(?i)(?:question|answer|exercise|problem|solution|task|step|example|figure|table|total)(?::| \d+\b)"
)
"""Labels that forms and exams repeat at the same place on every page, but that are content."""
_MAX_RUNNING_LINES = 3
"""Maximum number of lines in one header or footer."""
_MAX_RUNNING_CHARACTERS = 500
_MIN_REPEATS = 3
_MIN_MARGIN_EM = 1.7
"""Minimum distance between the baselines of a header and the body, in font sizes."""
_MIN_MARGIN_STEPS = 1.2
"""The same distance as a multiple of the body's line spacing, which is wide in tables and drafts."""

_LineOnPage = tuple[int, PdfLine]
"""The index of a page, and a line on that page."""
_Numbering = tuple[str, int, str]
"""A possible page number in a line: the text before it, its offset from the page index, the text after it."""


def without_running_lines(pages: Sequence[Page]) -> list[Page]:
    """Return the pages without headers, footers and page numbers."""
    characters_by_size: Counter[int] = Counter()
    for line in (line for page in pages for line in page):
        characters_by_size[round(line.size)] += len(line.text)
    body_size = max(characters_by_size, key=characters_by_size.__getitem__, default=0)
    max_size = 1.3 * body_size  # larger lines are headings

    # Group the candidate lines by their height on the page, in steps of two points.
    candidates_by_height: defaultdict[int, list[_LineOnPage]] = defaultdict(list)
    body_heights = []
    for page_index, page in enumerate(pages):
        margin_lines = {*_margin_lines(page, 1), *_margin_lines(page, -1)}
        body_heights.append([round(line.baseline / 2) for line in page if line not in margin_lines])
        for line in margin_lines:
            if (
                line.size <= max_size
                and len(line.text) <= _MAX_RUNNING_CHARACTERS
                and not _LABEL.match(line.text)
            ):
                candidates_by_height[round(line.baseline / 2)].append((page_index, line))
    body_bottoms = sorted(min(heights) for heights in body_heights if heights)
    body_tops = sorted(max(heights) for heights in body_heights if heights)
    all_candidates = [candidate for candidates in candidates_by_height.values() for candidate in candidates]
    running = _find_page_numbers(all_candidates, len(pages))

    # Repeated lines are running lines only if they outnumber the pages whose body text covers their height.
    min_repeats = 2 if len(pages) <= _MIN_REPEATS + 1 else _MIN_REPEATS
    for height, candidates in candidates_by_height.items():
        num_covering = bisect_right(body_bottoms, height) - bisect_left(body_tops, height)
        repeated = _find_repeated(candidates, min_repeats)
        if len(repeated) > num_covering:
            running |= repeated
    return [[line for line in page if (index, line) not in running] for index, page in enumerate(pages)]


def _margin_lines(page: Page, sign: int) -> list[PdfLine]:
    """Return the lines that a gap sets apart at the foot (``sign`` is 1) or top (-1) of a page."""
    lines = sorted(page, key=lambda line: sign * line.baseline)  # from the edge inwards
    steps = [abs(outer.baseline - inner.baseline) for outer, inner in pairwise(lines)]
    body_steps = [step for step in steps[1:-1] if step > 1]
    spacing = statistics.median_low(body_steps) if len(body_steps) > 2 else 0.0
    for index, step in enumerate(steps[:_MAX_RUNNING_LINES]):
        line = lines[index]
        min_step = _MIN_MARGIN_STEPS * spacing
        # A wide gap sets nothing apart if it is about the body's own line spacing.
        is_next_row = spacing / _MIN_MARGIN_STEPS < step <= min_step and not _PAGE_NUMBER.fullmatch(line.text)
        if step > _MIN_MARGIN_EM * line.size:
            return [] if is_next_row else lines[: index + 1]
    return lines if len(lines) == 1 else []


def _numberings(page_index: int, line: PdfLine) -> list[_Numbering]:
    """Return (text before, offset, text after) for each number in a line that may be its page number.

    The offset is the number minus ``page_index``.
    """
    numberings = []
    for match in _NUMBER.finditer(line.text):
        before = line.text[: match.start()]
        counts_other = _COUNTED_THING.search(before) or _NUMBERED_TITLE.match(line.text, match.start())
        if line.is_at_edge or line.has_cells or not counts_other:
            value = _ROMAN.get(match[0]) or int(match[0])
            numberings.append((before, value - page_index, line.text[match.end() :]))
    return numberings


def _find_page_numbers(candidates: Sequence[_LineOnPage], num_pages: int) -> set[_LineOnPage]:
    """Return the lines that hold only a page number.

    The number must come with a word such as "page", rise in step with a nearby page, or equal the page's
    position. In a file of one page, it is enough that it is at the edge.
    """
    offsets_by_line = {
        (page_index, line): {offset for _, offset, _ in _numberings(page_index, line)}
        for page_index, line in candidates
    }
    page_offsets = {(index, offset) for (index, _), offsets in offsets_by_line.items() for offset in offsets}
    page_numbers = set()
    for (page_index, line), offsets in offsets_by_line.items():
        match = _PAGE_NUMBER.fullmatch(line.text)
        if not match:
            continue
        has_page_word = bool(match[1])
        is_in_step = any(
            (page_index + step, offset) in page_offsets for offset in offsets for step in (-2, -1, 1, 2)
        )
        equals_position = 1 in offsets  # page indices start at 0
        if has_page_word or is_in_step or equals_position or (num_pages == 1 and line.is_at_edge):
            page_numbers.add((page_index, line))
    return page_numbers


def _find_repeated(candidates: Sequence[_LineOnPage], min_repeats: int) -> set[_LineOnPage]:
    """Return the lines at one height that repeat on at least ``min_repeats`` pages.

    The headers of short chapters are included if their page numbers fit those of the repeated lines.
    """
    # Lines are alike if they have the same text, or differ only in a number that rises with the pages.
    groups: defaultdict[str | _Numbering, set[_LineOnPage]] = defaultdict(set)
    for page_index, line in candidates:
        if any(map(str.isalnum, line.text)):
            groups[line.text].add((page_index, line))
        for numbering in _numberings(page_index, line):
            groups[numbering].add((page_index, line))
    keys = [key for key, group in groups.items() if len({index for index, _ in group}) >= min_repeats]

    # Add the lines that start or end with a number at the same offset, however rarely they repeat.
    offsets = {key[1] for key in keys if isinstance(key, tuple)}
    for key in groups:
        if isinstance(key, tuple):
            before, offset, after = key
            if offset in offsets and not (before and after):
                keys.append(key)
    repeated = {candidate for key in keys for candidate in groups[key]}

    # Among lines that mostly differ, such as totals or titles, some are alike by chance.
    is_mostly_repeated = 3 * len(repeated) >= 2 * len(candidates)
    return {(index, line) for index, line in repeated if line.is_at_edge or is_mostly_repeated}
