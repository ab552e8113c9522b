"""Measure the characters of a PDF page, and join accents to the letters that they are drawn on.

TeX and other programs draw an accent as a separate glyph, so only its position ties it to a letter. ``pdf``
calls this module for each page. Distances in *em* are relative to the font size.
"""

import ctypes
import functools
import math
import re
import struct
import unicodedata
from collections.abc import Callable, Sequence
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
_MONOSPACE = re.compile(rb"mono(?!type)|courier|consol|menlo|typewriter|nimbusmon|(cm|sf)tt", re.IGNORECASE)
_NAME_BYTES = 256  # buffer size for a font's name
_MEASURES = struct.Struct("2d6f4f")
"""A buffer for the results of PDFium: a character's origin, its matrix and its box."""
_POINT = struct.Struct("2d")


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
        self._get_origin = _bind(raw, "FPDFText_GetCharOrigin")
        self._get_matrix = _bind(raw, "FPDFText_GetMatrix")
        self._get_box = _bind(raw, "FPDFText_GetLooseCharBox")
        self._get_font_size = _bind(raw, "FPDFText_GetFontSize")
        self._page = ctypes.byref(handle.contents)
        self._buffer = ctypes.create_string_buffer(_MEASURES.size)
        self._x = ctypes.byref(self._buffer)
        self._y = ctypes.byref(self._buffer, struct.calcsize("d"))
        self._matrix = ctypes.byref(self._buffer, struct.calcsize("2d"))
        self._box = ctypes.byref(self._buffer, struct.calcsize("2d6f"))

    def __missing__(self, index: int) -> Glyph:
        """Measure a character."""
        page = self._page
        self._get_origin(page, index, self._x, self._y)
        self._get_matrix(page, index, self._matrix)
        self._get_box(page, index, self._box)
        x, y, a, b, c, d, _, _, left, top, right, bottom = _MEASURES.unpack(self._buffer)
        # Rotate the box and the origin into the character's writing direction.
        angle = math.atan2(b, a)
        cos = math.cos(angle)
        sin = math.sin(angle)
        start = left * cos + bottom * sin
        end = right * cos + top * sin
        if end < start:
            start, end = end, start
        size = abs(self._get_font_size(page, index)) * math.hypot(c, d)
        glyph = self[index] = Glyph(start, end, y * cos - x * sin, size)
        return glyph

    def has_gap(self, visible: Sequence[int], min_gap: float) -> bool:
        """Return whether the last character of a word and the first of the next are over ``min_gap`` apart.

        ``visible`` holds the indices of a line's characters, without white space.
        """
        get_origin = self._get_origin
        page = self._page
        x = self._x
        y = self._y
        buffer = self._buffer
        for first, second in pairwise(visible):
            if second - first > 1:  # white space was skipped, so a new word begins
                get_origin(page, first, x, y)
                origin = _POINT.unpack_from(buffer)
                get_origin(page, second, x, y)
                if math.dist(origin, _POINT.unpack_from(buffer)) > min_gap:
                    return True
        return False

    def is_monospaced(self, index: int) -> bool:
        """Return whether the name of a character's font says that it is monospaced."""
        name = ctypes.create_string_buffer(_NAME_BYTES)
        self.raw.FPDFText_GetFontInfo(self.handle, index, name, _NAME_BYTES, None)
        return _is_monospaced_font(name.value)


@functools.cache
def _bind(raw: Any, name: str) -> Callable[..., Any]:
    """Return a function of PDFium without the checks of its arguments, which cost more than the call.

    Its arguments must be C ints, or pointers from ``ctypes.byref``.
    """
    function = getattr(raw, name)
    address = ctypes.cast(function, ctypes.c_void_p).value
    assert address is not None
    bound = ctypes.PYFUNCTYPE(function.restype)(address)
    bound.argtypes = None  # type: ignore[assignment]
    return bound


@functools.lru_cache(maxsize=256)
def _is_monospaced_font(name: bytes) -> bool:
    return bool(_MONOSPACE.search(name))


def join_accents(text: str, glyphs: Glyphs) -> tuple[str, Sequence[int]]:
    """Combine each accent with the letter that it is drawn on. An accent next to a letter stays.

    Returns:
        The new text, and the index of the glyph of each of its characters.
    """
    if not _ACCENT.search(text):
        return text, range(len(text))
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
        if (
            second == first + 1
            or changed.isdisjoint(range(first, second + 1))
            or not "".join(parts[first + 1 : second])
        ):
            continue
        if glyphs[first].is_level_with(glyphs[second]):
            is_apart = glyphs[second].left - glyphs[first].right > MIN_WORD_GAP_EM * glyphs[first].size
            parts[first + 1 : second] = [" " if is_apart else ""] + [""] * (second - first - 2)
    return "".join(parts), [index for index, part in enumerate(parts) for _ in part]


def _find_letter(text: str, glyphs: Glyphs, index: int) -> int | None:
    """Return the index of the letter above or below which an accent is drawn, or None."""
    accent = glyphs[index]
    middle = accent.middle
    offsets = {}
    for other in range(max(0, index - _MAX_DISTANCE), min(len(text), index + _MAX_DISTANCE)):
        if not text[other].isalpha() or text[other] in _MARKS:
            continue
        letter = glyphs[other]
        is_stacked = letter.left < middle < letter.right and accent.left < letter.middle < accent.right
        if is_stacked and accent.is_level_with(letter):
            offsets[other] = abs(letter.middle - middle)
    return min(offsets, key=offsets.__getitem__, default=None)
