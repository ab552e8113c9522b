"""Extract the text of a PDF file with PDFium. This module runs in the extraction child process.

It reads each page's lines with their positions, and passes them to ``pdf_margins`` and ``pdf_layout``. PDFium
gives characters in the order in which the file draws them, which nearly always is the reading order. There is
no OCR: a page that is only an image is counted as scanned.
"""

import contextlib
import math
import re
import unicodedata
from collections.abc import Callable, Sequence
from itertools import compress, pairwise
from typing import Any

import orjson

from tokenmill.base.extras import optional
from tokenmill.data.extraction.pdf_direction import (
    RIGHT_TO_LEFT,
    find_fault,
    is_mostly_right_to_left,
    logical_text,
)
from tokenmill.data.extraction.pdf_glyphs import MAX_RAISE_EM, Glyph, Glyphs, join_accents
from tokenmill.data.extraction.pdf_layout import PdfLine, text_of
from tokenmill.data.extraction.pdf_margins import without_running_lines

_LINE = re.compile(r"[^\s\x02][^\r\n\x02]*\x02?")
"""Matches a line. PDFium replaces a hyphen and the line end after it with U+0002."""
_BLANK = re.compile(r"[^\S ]")
_IS_VISIBLE = bytes(code != ord(" ") for code in range(256))
_SURROGATE_OR_LIGATURE = re.compile("[\ud800-\udfff\ufb00-\ufb06]")
_UNMAPPED = re.compile("[\x00-\x08\x0e-\x1f\x7f-\x9f\ue000-\uf8ff\ufffd-\uffff]")
"""Characters of fonts that do not map their glyphs to Unicode."""
_LIGATURE = re.compile("[\ufb00-\ufb06]")
_MAX_UNMAPPED_SHARE = 0.2
_MAX_STAMP_CHARACTERS = 50
"""The most text that a page may have and still count as a scan, such as a scanner's stamp."""
_MIN_IMAGE_SHARE = 0.5
"""Minimum share of a page that top-level images must cover for the page to count as an image."""
_MIN_CELL_GAP_EM = 2.5  # a wider gap between words marks a line as having table cells
_EDGE_POINTS = 68
"""Distance from a page's top or bottom within which a line is at the edge: just under an inch."""
_TAIL_BYTES = 2048  # searched for the header at a file's start, and for the end marker at its end


class _NoTextError(Exception):
    """The file yields no document. The arguments are the drop reason and a detail for the user."""


def pdf_extractor(options: frozenset[str]) -> Callable[[bytes], str]:
    """Build a function that converts the bytes of a PDF file to a JSON result.

    The result has ``text`` and the counts of pages and removed lines, or else ``reason`` and ``detail``.

    Args:
        options: must include ``max_pages=N``.
    """
    pdfium = optional("pypdfium2", "reading PDF files")
    max_pages = next(int(item.partition("=")[2]) for item in options if item.startswith("max_pages="))

    def extract(data: bytes) -> str:
        try:
            result = _read(pdfium, data, max_pages)
        except _NoTextError as error:
            result = {"reason": error.args[0], "detail": error.args[1]}
        except pdfium.PdfiumError as error:
            is_locked = error.err_code in (pdfium.raw.FPDF_ERR_PASSWORD, pdfium.raw.FPDF_ERR_SECURITY)
            if is_locked:
                reason = "encrypted"
            elif _lacks_end(data):
                reason = "truncated"
            else:
                reason = "damaged"
            result = {"reason": reason, "detail": str(error)}
        return orjson.dumps(result).decode()

    return extract


def _lacks_end(data: bytes) -> bool:
    """Return whether the data starts as a PDF file but lacks the end marker."""
    return b"%PDF-" in data[:_TAIL_BYTES] and b"%%EOF" not in data[-_TAIL_BYTES:]


def _read(pdfium: Any, data: bytes, max_pages: int) -> dict[str, Any]:
    """Return the text and the page counts of a PDF file, or raise ``_NoTextError``."""
    with pdfium.PdfDocument(data) as document:
        # PDFium may open a truncated file, and then silently misses pages and fonts.
        if _lacks_end(data) and not pdfium.raw.FPDF_DocumentHasValidCrossReferenceTable(document):
            raise _NoTextError("truncated", "no %%EOF")
        if len(document) > max_pages:
            raise _NoTextError("too_many_pages", f"{len(document):,} pages")
        contents = [_read_page(pdfium.raw, page) for page in document]
        raw_pages = [lines for lines, _ in contents]
        pages = without_running_lines(raw_pages)
        scanned = {
            index
            for index, (_, num_characters) in enumerate(contents)
            if sum(len(line.text) for line in pages[index]) <= _MAX_STAMP_CHARACTERS
            and _is_image_page(pdfium.raw, document, index, num_characters=num_characters)
        }

    # Refuse a file that has only scanned pages. Blank pages do not count.
    num_scanned = len(scanned)
    num_not_blank = sum(bool(lines) or index in scanned for index, lines in enumerate(raw_pages))
    if num_scanned and num_scanned == num_not_blank:
        raise _NoTextError("scan", f"{num_scanned} of {len(pages)} pages are images")

    # Build the text, and refuse the file if the text is unreadable or empty.
    text, num_unmapped = _UNMAPPED.subn("", text_of(pages))
    if num_unmapped > _MAX_UNMAPPED_SHARE * (len(text) + num_unmapped):
        raise _NoTextError("garbled", "its fonts do not map to Unicode")
    text = "\n".join(line.rstrip() for line in text.split("\n"))
    text = re.sub(r"\n{3,}", "\n\n", text).strip()
    if not text:
        raise _NoTextError("no_text", f"{len(pages)} pages")
    if fault := find_fault(text):
        raise _NoTextError(fault, "its right-to-left words cannot be read")
    num_running = sum(map(len, raw_pages)) - sum(map(len, pages))  # headers, footers and page numbers
    return {"text": text, "pages": len(pages), "scanned_pages": num_scanned, "running_lines": num_running}


def _read_page(raw: Any, page: Any) -> tuple[list[PdfLine], int]:
    """Return the lines of a page, and its number of characters.

    ``raw`` is PDFium's C interface, ``pypdfium2.raw``.
    """
    characters = page.get_textpage()
    text = _read_characters(raw, characters)
    left, bottom, right, top = page.get_bbox()
    # The baselines of the page's foot and head as the reader sees them, by the page's rotation in degrees.
    edges_by_rotation = {0: (bottom, top), 90: (-right, -left), 180: (-top, -bottom), 270: (left, right)}
    foot, head = edges_by_rotation[page.get_rotation()]
    lines = _read_lines(text, Glyphs(raw, characters.raw))
    page.close()
    for index, line in enumerate(lines):
        if not foot + _EDGE_POINTS < line.baseline < head - _EDGE_POINTS:
            lines[index] = line._replace(is_at_edge=True)
    return lines, len(text)


def _read_characters(raw: Any, characters: Any) -> str:
    """Return the text of one of PDFium's text pages, with one character for each glyph index."""

    def read_one(index: int) -> str:
        code = raw.FPDFText_GetUnicode(characters.raw, index)
        return chr(code) if code < 0x110000 else "\ufffd"

    text = characters.get_text_range()
    num_characters = characters.count_chars()
    # PDFium's text leaves out some characters, such as control codes. Its indices are then of no use.
    if len(text) != num_characters:
        return "".join(map(read_one, range(num_characters)))
    # U+FFFE stands for a hyphen at the end of a line, or for a glyph without a code.
    return re.sub("\ufffe", lambda match: read_one(match.start()), text)


def _is_image_page(raw: Any, document: Any, index: int, *, num_characters: int) -> bool:
    """Return whether images cover much of a page, or the page has a nested image and hardly any text."""
    with contextlib.closing(document[index]) as page:
        boxes = [image.get_bounds() for image in page.get_objects([raw.FPDF_PAGEOBJ_IMAGE], max_depth=1)]
        # An image nested in a form has its bounds in the form's units, so only its presence can be checked.
        if not boxes and num_characters <= _MAX_STAMP_CHARACTERS:
            return any(True for _ in page.get_objects([raw.FPDF_PAGEOBJ_IMAGE]))
        page_area: float = math.prod(page.get_size())
    area: float = sum((right - left) * (top - bottom) for left, bottom, right, top in boxes)
    return area >= _MIN_IMAGE_SHARE * page_area


def _read_lines(text: str, glyphs: Glyphs) -> list[PdfLine]:
    """Split a page's text into lines with their positions.

    The positions on a right-to-left page are mirrored, so that its lines also begin at the left.
    """
    text, glyph_indices = join_accents(text, glyphs)
    has_right_to_left = bool(RIGHT_TO_LEFT.search(text))
    is_right_to_left = has_right_to_left and is_mostly_right_to_left(text)
    # One byte for each character, which is 0 for white space.
    is_visible = _BLANK.sub(" ", text).encode("ascii", "replace").translate(_IS_VISIBLE)
    lines: list[PdfLine] = []
    for row in _group_into_rows(text, glyphs, glyph_indices):
        span = slice(row[0].start(), row[-1].end())
        if has_right_to_left and RIGHT_TO_LEFT.search(text[span]):
            lines.append(_build_right_to_left_line(glyphs, text[span], glyph_indices[span], is_right_to_left))
            continue
        for match in row:
            start, end = match.span()
            visible = list(compress(glyph_indices[start:end], is_visible[start:end]))
            line = _build_line(glyphs, match[0].rstrip(), visible)
            if lines and _is_same_row(lines[-1], line):
                line = _merge(lines.pop(), line)
            lines.append(line)
    if is_right_to_left:
        return [line._replace(left=-line.right, right=-line.left) for line in lines]
    return lines


def _group_into_rows(text: str, glyphs: Glyphs, glyph_indices: Sequence[int]) -> list[list[re.Match[str]]]:
    """Group the lines that PDFium reports into rows: consecutive lines that start at the same height."""

    def first_glyph(match: re.Match[str]) -> Glyph:
        return glyphs[glyph_indices[match.start()]]

    rows: list[list[re.Match[str]]] = []
    for match in _LINE.finditer(text):
        if not rows or not first_glyph(match).is_level_with(first_glyph(rows[-1][0])):
            rows.append([])
        rows[-1].append(match)
    return rows


def _build_right_to_left_line(
    glyphs: Glyphs, text: str, indices: Sequence[int], is_right_to_left: bool
) -> PdfLine:
    """Build a line that has right-to-left letters. ``is_right_to_left`` is its page's direction."""
    pairs = list(zip(text.replace("\x02", "-"), indices, strict=True))
    characters = [(character, glyphs[index]) for character, index in pairs]
    ordered_text = logical_text(
        characters, is_right_to_left=is_right_to_left or is_mostly_right_to_left(text)
    )
    # Measure the line in its printed order, from left to right.
    pairs.sort(key=lambda pair: glyphs[pair[1]].middle)
    visible = [index for character, index in pairs if not character.isspace()]
    max_gap = max((glyphs[b].left - glyphs[a].left for a, b in pairwise(visible)), default=0.0)
    return _measure_line(glyphs, ordered_text, visible, lambda _, min_gap: max_gap > min_gap)


def _build_line(glyphs: Glyphs, text: str, visible: Sequence[int]) -> PdfLine:
    """Build a left-to-right line, and restore the hyphen at its end that PDFium replaced."""
    if text.endswith("\x02") and glyphs.raw.FPDFText_IsHyphen(glyphs.handle, visible[-1]):
        text = text[:-1] + "-"
    return _measure_line(glyphs, text, visible, glyphs.has_gap)


def _measure_line(
    glyphs: Glyphs, text: str, visible: Sequence[int], has_gap: Callable[[Sequence[int], float], bool]
) -> PdfLine:
    """Build a line, taking its position, size and font from its first, middle and last glyph.

    Args:
        glyphs: the glyphs of the page.
        text: the line's text.
        visible: the glyph indices of the line's characters, without white space.
        has_gap: tests whether these characters have a gap that is wider than a given distance.
    """
    samples = (visible[0], visible[len(visible) // 2], visible[-1])
    lefts, rights, baselines, sizes = zip(*map(glyphs.__getitem__, samples), strict=True)
    if _SURROGATE_OR_LIGATURE.search(text):
        # Combine surrogate pairs into single characters, and replace ligatures by their letters.
        text = text.encode("utf-16", "surrogatepass").decode("utf-16", "replace")
        text = _LIGATURE.sub(lambda match: unicodedata.normalize("NFKC", match[0]), text)
    return PdfLine(
        text=text,
        left=min(lefts),
        right=max(rights),
        baseline=sorted(baselines)[1],  # the median of the three
        size=max(sorted(sizes)[1], 1.0),
        is_code=all(map(glyphs.is_monospaced, samples)),
        has_cells=has_gap(visible, _MIN_CELL_GAP_EM * max(sizes)),
        is_at_edge=False,
    )


def _is_same_row(first: PdfLine, second: PdfLine) -> bool:
    """Return whether two lines are one that PDFium has broken at a superscript or subscript."""
    size = max(first.size, second.size)
    return (
        abs(first.baseline - second.baseline) < MAX_RAISE_EM * size and abs(second.left - first.right) < size
    )


def _merge(first: PdfLine, second: PdfLine) -> PdfLine:
    """Join two pieces of one printed line. The longer piece decides the baseline, size and font."""
    longer = max(first, second, key=lambda line: len(line.text))
    space = " " if second.left - first.right > 0.15 * longer.size else ""
    return longer._replace(text=first.text + space + second.text, left=first.left, right=second.right)
