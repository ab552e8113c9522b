"""Write the kept blocks of a page as Markdown: one line each, with fenced code, tables and lists.

This is the last step of the ``fast`` extractor. The converters of office files and wiki pages also use it,
through ``write_whole_page``.
"""

import itertools
import re
from collections.abc import Iterator

import numpy as np
import numpy.typing as npt

from tokenmill.data.extraction.fast.block_text import block_texts, drop_repeats, find_runs
from tokenmill.data.extraction.fast.features import (
    Floats,
)
from tokenmill.data.extraction.fast.grid import find_tables
from tokenmill.data.extraction.fast.inline import fence_for
from tokenmill.data.extraction.fast.lists import find_markers
from tokenmill.data.extraction.fast.scan import ScannedPage, scan

_CODE_LINE = re.compile(r"[{}>]$|\w\(|\w ?= ?\S|^(?:#|//|<|return\b|else\b|end\b|import )|^\S+(?: \S+)?;$")
_SENTENCE_WORD = re.compile(r"(?<!\S)[^\W\d_]+[,.]?(?!\S)")
# Mail archives and old sites put whole texts into <pre>. Such a text is not fenced, so that filters judge it
# as prose, if it has this many words, this share of ordinary words, and this many words per line.
_MIN_PROSE_WORDS = 80
_MIN_PROSE_SHARE = 0.85
_MIN_LINE_WORDS = 6
_MAX_BLANK_LINES = 4
_MAX_ATTRIBUTION = 50  # characters of a line such as "Ann said:"
# Code that is typed as ordinary lines needs this many lines, each shorter than this many bytes.
_MIN_LISTING_LINES = 3
_MAX_LISTING_BYTES = 160


def write_whole_page(html: str) -> str:
    """Return all the text of a page that has no boilerplate, such as a converted document."""
    page = scan(html)
    if not len(page.blocks):
        return ""
    is_kept = np.ones(len(page.blocks), np.bool_)
    return write_text(page, is_kept, is_kept.astype(np.float32), tables=True, keeps_repeats=True)


def write_text(
    page: ScannedPage,
    is_kept: npt.NDArray[np.bool_],
    lengths: Floats,
    tables: bool,
    *,
    keeps_repeats: bool = False,
) -> str:
    """Return the kept blocks as Markdown.

    A data table is kept whole if ``tables`` is true and at least half of its text, measured by ``lengths``,
    is in kept blocks. Otherwise it is dropped whole. Repeated paragraphs are dropped unless ``keeps_repeats``
    is true.
    """
    is_code = page.blocks["is_code"] > 0
    is_prose = is_kept & ~is_code
    # The finished text of each listing and table, under the index of its first block.
    formatted = dict(_find_listings(page, is_kept & is_code))
    for start, end, text in _find_indented_code(page, is_kept):
        is_prose[start:end] = False
        formatted[start] = text
    for start, end, text in find_tables(page, is_kept):
        is_prose[start:end] = False
        formatted |= dict.fromkeys(range(start, end), "")
        if tables and 2 * lengths[start:end][is_kept[start:end]].sum() >= lengths[start:end].sum():
            formatted[start] = text

    # Each remaining block becomes one line.
    prose = np.flatnonzero(is_prose)
    lines = dict(zip(prose.tolist(), block_texts(page, prose), strict=True))
    lines = {index: line for index, line in lines.items() if line}  # from here on, an empty line is a repeat
    if not keeps_repeats:
        drop_repeats(page, lines)
    for index, line in lines.items():
        if line.startswith("```") and not line.strip("`").count("`"):  # escape it, or it would open a fence
            lines[index] = f"\\{line}"
        elif not line:
            # Drop "Ann said:" together with her repeated words, or the reply would look like hers.
            before = lines.get(index - 1, "")
            if len(before) < _MAX_ATTRIBUTION and before.endswith(":"):
                lines[index - 1] = ""

    # Put everything in page order, and add the markers of list items.
    lines |= formatted
    order = sorted(index for index, line in lines.items() if line)
    for index, marker in find_markers(page, np.array(order, np.intp)).items():
        if index not in formatted:
            lines[index] = marker + lines[index].removeprefix(marker.lstrip())
        elif "." in marker:  # a listing or table gets no dash, and its number goes on a separate line
            lines[index] = f"{marker.rstrip()}\n{lines[index]}"
    return "\n".join(lines[index] for index in order)


def _find_listings(page: ScannedPage, is_code: npt.NDArray[np.bool_]) -> Iterator[tuple[int, str]]:
    """Yield the first block and the text of each code listing.

    Syntax highlighters often make a block of each line, so neighbouring blocks are joined.
    """
    if not is_code.any():
        return
    remaining = iter(block_texts(page, np.flatnonzero(is_code)))
    # A listing is a run of code blocks with the same path. Adding 1 keeps a path of 0 from counting as no
    # code.
    for start, end in find_runs((page.elements["path"][page.blocks["holder"]] + 1) * is_code):
        texts = list(itertools.islice(remaining, end - start))
        if len(texts) > 1 and not any("\n" in text for text in texts):
            texts = [_join_lines(page, page.blocks["holder"][start:end], texts)]
        yield start, "\n".join(text if _is_prose(text) else _fenced(text) for text in texts if text)


def _join_lines(page: ScannedPage, holders: npt.NDArray[np.int32], lines: list[str]) -> str:
    """Join the lines of a listing, counting a similar element between two of them as a blank line."""
    styles = page.elements["style"]
    line_elements = holders[0] + np.flatnonzero(styles[holders[0] : holders[-1]] == styles[holders[0]])
    gaps = np.diff(line_elements.searchsorted(holders)).clip(1, _MAX_BLANK_LINES + 1).tolist()
    return "".join("\n" * gap + line for gap, line in zip([0, *gaps], lines, strict=True))


def _find_indented_code(page: ScannedPage, is_kept: npt.NDArray[np.bool_]) -> Iterator[tuple[int, int, str]]:
    """Yield (first block, end, text) for code in ordinary lines indented with no-break spaces."""
    blocks = page.blocks
    indents = blocks["indent"]
    if not (indents[is_kept] > 1).any():
        return
    # A line of code is short, visible, not already marked as code, and does not end in a period.
    is_line = (blocks["end"] - blocks["start"] < _MAX_LISTING_BYTES) & (blocks["is_code"] == 0)
    is_line &= (page.elements["num_unseen"][blocks["element"]] == 0) & (
        page.text[blocks["end"] - 1] != ord(".")
    )
    for start, end in find_runs(page.elements["path"][blocks["holder"]] * is_line):
        if end - start < _MIN_LISTING_LINES or indents[start:end].max() <= 1 or not is_kept[start:end].any():
            continue
        lines = block_texts(page, np.arange(start, end))
        looks_like_code = np.array([bool(_CODE_LINE.search(line)) for line in lines])
        # Trim the run to its first and last line that is indented or looks like code.
        first, last = np.flatnonzero(looks_like_code | (indents[start:end] > 1))[[0, -1]].tolist()
        if 2 * looks_like_code.sum() > max(last - first, _MIN_LISTING_LINES):
            code = "\n".join(" " * indents[start + place] + lines[place] for place in range(first, last + 1))
            yield start + first, start + last + 1, _fenced(code)


def _is_prose(text: str) -> bool:
    """Return whether preformatted text is ordinary prose, which should not be fenced as code."""
    num_words = len(text.split())
    if num_words < max(_MIN_PROSE_WORDS, _MIN_LINE_WORDS * (text.count("\n") - text.count("\n\n"))):
        return False
    return len(_SENTENCE_WORD.findall(text)) >= _MIN_PROSE_SHARE * num_words


def _fenced(code: str) -> str:
    fence = fence_for(code, 3)
    return f"{fence}\n{code}\n{fence}"
