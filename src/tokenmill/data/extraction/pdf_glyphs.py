"""Measure the characters of a PDF page, and join accents to the letters that they are drawn on.

TeX and other programs draw an accent as a separate glyph, so only its position ties it to a letter. ``pdf``
calls this module for each page. Distances in *em* are relative to the font size.
"""

import ctypes
import math
import re
import unicodedata
from collections.abc import Sequence
from itertools import pairwise
from typing import Any, NamedTuple

MAX_RAISE_EM = 0.6
"""Largest distance between baselines within one line, as for a superscript."""
_MARKS = {accent: unicodedata.normalize("NFKD", accent)[1] for accent in "´¨¯¸˘˙˚˛˜˝"} | dict(
    zip("`^ˆ~ˇˉ", "\u0300\u0302\u0302\u0303\u030c\u0304", strict=True)
)
"""Maps each spacing accent to its combining mark."""
_ACCENT = re.compile(f"[{re.escape(''.join(_MARKS))}]")
MIN_WORD_GAP_EM = 0.08
"""Smallest gap between words. It is less than a space, since slanted letters reach into the gap."""
_DOTTED = str.maketrans("ıȷ", "ij")
_MAX_DISTANCE = 120
"""Search range for an accent's letter, in characters. PDFium may report the accent much later."""


class Glyph(NamedTuple):
    """A character's position in points, along its own writing direction, so that pages may be rotated."""

    left: float
    right: float
    baseline: float
    size: float

    @property
    def middle(self) -> float:
        """Return the position halfway between the glyph's left and right edges."""
        return (self.left + self.right) / 2

    def is_level_with(self, other: "Glyph") -> bool:
        """Return whether this glyph and another are on the same line."""
        return abs(self.baseline - other.baseline) < MAX_RAISE_EM * max(self.size, other.size)


class Glyphs(dict[int, Glyph]):
    """The glyphs of PDFium's text page ``handle`` by index. Each is measured when it is first needed."""

    def __init__(self, raw: Any, handle: Any) -> None:
        super().__init__()
        self.raw = raw
        self.handle = handle

    def __missing__(self, index: int) -> Glyph:
        """Measure a character."""
        raw = self.raw
        handle = self.handle
        matrix = raw.FS_MATRIX()
        box = raw.FS_RECTF()
        x = ctypes.c_double()
        y = ctypes.c_double()
        raw.FPDFText_GetMatrix(handle, index, matrix)
        raw.FPDFText_GetCharOrigin(handle, index, x, y)
        raw.FPDFText_GetLooseCharBox(handle, index, box)
        # Rotate the box and the origin into the character's writing direction.
        angle = math.atan2(matrix.b, matrix.a)
        cos = math.cos(angle)
        sin = math.sin(angle)
        left, right = sorted([box.left * cos + box.bottom * sin, box.right * cos + box.top * sin])
        size = abs(raw.FPDFText_GetFontSize(handle, index)) * math.hypot(matrix.c, matrix.d)
        self[index] = Glyph(left, right, y.value * cos - x.value * sin, size)
        return self[index]


def join_accents(text: str, glyphs: Glyphs) -> tuple[str, Sequence[int]]:
    """Combine each accent with the letter that it is drawn on. An accent next to a letter stays.

    Returns:
        The new text, and the index of the glyph of each of its characters.
    """
    # One string for each glyph, so that a position in this list stays a glyph index while strings change.
    parts = list(text)
    changed: set[int] = set()
    for match in _ACCENT.finditer(text):
        letter_index = _find_letter(text, glyphs, match.start())
        if letter_index is not None:
            parts[letter_index] = unicodedata.normalize(
                "NFC", parts[letter_index].translate(_DOTTED) + _MARKS[match[0]]
            )
            parts[match.start()] = ""
            changed |= {letter_index, match.start()}
    if not changed:
        return text, range(len(text))
    # PDFium mistakes the moves to an accent and back for spaces or line ends. So decide from the positions
    # whether there is a space.
    for first, second in pairwise(index for index, part in enumerate(parts) if part.strip()):
        if changed.isdisjoint(range(first, second + 1)) or not "".join(parts[first + 1 : second]):
            continue
        if glyphs[first].is_level_with(glyphs[second]):
            is_apart = glyphs[second].left - glyphs[first].right > MIN_WORD_GAP_EM * glyphs[first].size
            parts[first + 1 : second] = [" " if is_apart else ""] + [""] * (second - first - 2)
    return "".join(parts), [index for index, part in enumerate(parts) for _ in part]


def _find_letter(text: str, glyphs: Glyphs, index: int) -> int | None:
    """Return the index of the letter above or below which an accent is drawn, or None."""
    accent = glyphs[index]
    offsets = {
        other: abs(glyphs[other].middle - accent.middle)
        for other in range(max(0, index - _MAX_DISTANCE), min(len(text), index + _MAX_DISTANCE))
        if text[other].isalpha()
        and text[other] not in _MARKS
        and glyphs[other].left < accent.middle < glyphs[other].right
        and accent.left < glyphs[other].middle < accent.right
        and accent.is_level_with(glyphs[other])
    }
    return min(offsets, key=offsets.__getitem__, default=None)
