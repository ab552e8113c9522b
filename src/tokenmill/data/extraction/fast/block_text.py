"""Convert the blocks of a scanned page to strings, for the modules that lay out the text."""

import itertools

import numpy as np
import numpy.typing as npt

from tokenmill.data.extraction.fast.attributes import parse_attributes, unescape
from tokenmill.data.extraction.fast.inline import resolve_marks
from tokenmill.data.extraction.fast.markup import HIDDEN
from tokenmill.data.extraction.fast.names import group_bits
from tokenmill.data.extraction.fast.picking import HARD, copy_texts
from tokenmill.data.extraction.fast.scan import ScannedPage

_MIN_REPEAT = 60  # characters of the shortest paragraph that can count as repeated
_HEAD = 50  # characters at the start of a hidden paragraph that are compared
_INVISIBLE = "\xad\u200b\ufeff\x7f"
_HARD = chr(HARD)
_NUMBERED = group_bits("numbered")


def block_texts(page: ScannedPage, indices: npt.NDArray[np.intp]) -> list[str]:
    """Return the texts of the given distinct blocks, with their character references resolved."""
    indices = np.ascontiguousarray(indices, np.intp)
    output = np.empty(len(page.text) + len(indices), np.uint8)
    size = copy_texts(page.text, page.blocks, indices, output)
    texts = str(output.data[:size], "utf-8").split("\0")[:-1]
    # The kernel writes only a marker for a block that it cannot convert. Convert those blocks in Python.
    if _HARD in texts:
        unconverted = [position for position, text in enumerate(texts) if text == _HARD]
        data = page.text.data
        block_indices = indices[unconverted]
        starts = page.blocks["start"][block_indices].tolist()
        ends = page.blocks["end"][block_indices].tolist()
        code_flags = page.blocks["is_code"][block_indices].tolist()
        for position, start, end, is_code in zip(unconverted, starts, ends, code_flags, strict=True):
            texts[position] = _plain(str(data[start:end], "utf-8"), is_code)
    return texts


def _plain(text: str, is_code: bool) -> str:
    """Resolve a block's references and inline marks, and normalise its white space."""
    if "&" in text:
        text = unescape(text)
    if text.isprintable() and not is_code:
        return text.strip()
    text = resolve_marks(text)
    if not is_code and text.isprintable() and "  " not in text:
        return text.strip()
    for character in _INVISIBLE:
        text = text.replace(character, "")
    if is_code:
        return "\n".join(map(str.rstrip, text.split("\n"))).strip("\n")
    return " ".join(text.split())


def drop_repeats(page: ScannedPage, lines: dict[int, str]) -> None:
    """Blank out repeated paragraphs in ``lines``, and hidden ones that start like another paragraph.

    Pages often hold second copies for other screen sizes and for search engines.
    """
    long_indices = [index for index, line in lines.items() if len(line) >= _MIN_REPEAT and "\n" not in line]
    hidden_flags = (page.elements["inherited"][page.blocks["element"][long_indices]] & HIDDEN).tolist()
    seen: set[str] = set()
    for is_hidden, index in sorted(zip(hidden_flags, long_indices, strict=True)):  # visible paragraphs first
        line = lines[index]
        head = line[:_HEAD]
        if (head if is_hidden else line) in seen:
            lines[index] = ""
        seen.update((line, head))


def read_numbering(page: ScannedPage, indices: npt.NDArray[np.intp]) -> dict[int, dict[str, str]]:
    """Parse the attributes of the elements that have a numeric attribute, such as ``colspan``.

    The result maps the index of each such element among ``indices`` to all of its attributes.
    """
    indices = indices[page.elements["groups"][indices] & _NUMBERED > 0]
    starts, ends = (page.elements[name][indices].tolist() for name in ("source", "source_end"))
    tag_spans = zip(indices.tolist(), starts, ends, strict=True)
    return {index: parse_attributes(page.source[start:end].tobytes()) for index, start, end in tag_spans}


def find_runs(values: npt.NDArray[np.generic]) -> list[tuple[int, int]]:
    """Return the start and end of each run of equal values other than zero."""
    if not values.any():
        return []
    edges = [0, *(np.flatnonzero(values[1:] != values[:-1]) + 1).tolist(), len(values)]
    return [(start, end) for start, end in itertools.pairwise(edges) if values[start]]
