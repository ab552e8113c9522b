"""Mark the exponents in the text of a file of Office 97 to 2003 (``.doc``, ``.xls`` or ``.ppt``).

The converter ignores superscripts, so 10⁶ would become 106. This module finds each such place in the file,
and then in the converted text by the words around it. Other superscripts, as in m², give no wrong number.

Sources: [MS-DOC]: sprmCIss. [MS-XLS]: Font, SST and XLUnicodeRichExtendedString. [MS-PPT]: StyleTextPropAtom,
TextPFException and TextCFException.
"""

import bisect
import io
import itertools
import re
import struct
from collections import Counter
from collections.abc import Iterator

from tokenmill.base.extras import optional
from tokenmill.data.formats.word_revisions import list_properties, list_runs, read_word_streams

_Border = tuple[str, str]
"""The text before the start of a superscript, and the text from that start on."""
_CONTEXT_CHARACTERS = 100
_FIRST_WORDS = re.compile(r"[^\s\x00-\x1f\ufffd]+(?: [^\s\x00-\x1f\ufffd]+){0,3}")
"""Matches up to four words. Control characters end paragraphs, cells and fields."""
_EXPONENT = re.compile(r"[0-9][-+0-9\u2013\u2212]")
"""Matches the character before a superscript and its first character, if they would join as a number."""
_OLE_SIGNATURE = b"\xd0\xcf\x11\xe0"
_WORD_SUPERSCRIPT = (0x2A48, 1)

_EXCEL_FONT = 0x0031
_EXCEL_STRINGS = 0x00FC
_EXCEL_CONTINUE = 0x003C
_IS_UTF_16 = 0x01
_HAS_PHONETICS = 0x04
_HAS_RUNS = 0x08

_SLIDE_ENCODINGS = {4000: "utf-16-le", 4008: "latin-1"}
"""The encoding of each type of record with a slide's text."""
_SLIDE_STYLES = 4001
_IS_CONTAINER = 0xF
# The masks of a style's optional fields, in their stored order, each with the field's size.
_FIELDS_BEFORE_TABS = {0xF: 2, 0x80: 2, 0x10: 2, 0x40: 2, 0x20: 4, 0x800: 2, 0x1000: 2, 0x2000: 2, 0x4000: 2,
                       0x100: 2, 0x400: 2, 0x8000: 2}  # fmt: skip
_HAS_TABS = 0x100000
_FIELDS_AFTER_TABS = {0x10000: 2, 0xE0000: 2, 0x200000: 2}
_FIELDS_BEFORE_POSITION = {
    0xFFFF: 2,
    0x10000: 2,
    0x200000: 2,
    0x400000: 2,
    0x800000: 2,
    0x20000: 2,
    0x40000: 4,
}
_HAS_POSITION = 0x80000


def mark_exponents(text: str, data: bytes) -> str | None:
    """Return the text that was converted from the file ``data``, with ``10^6`` where the file has 10⁶.

    Returns None if the words around an exponent do not identify its place in the text.
    """
    patterns = Counter(_build_pattern(*border) for border in _list_exponents(data))
    positions = []
    for pattern, num_exponents in patterns.items():
        found = [match.end() for match in re.finditer(pattern, text)]
        if len(found) != num_exponents:
            return None
        positions += found
    borders = [0, *sorted(set(positions)), len(text)]
    return "^".join(text[start:end] for start, end in itertools.pairwise(borders))


def _build_pattern(before: str, after: str) -> str:
    """Return a pattern for the words around an exponent, whose match ends where the exponent starts."""
    last_words = _FIRST_WORDS.findall(before[::-1])[0][::-1]
    next_words = _FIRST_WORDS.findall(after)[0]
    return rf"(?<!\d){re.escape(last_words)}(?={re.escape(next_words)}(?!\d))"


def _split_at(text: str, start: int) -> _Border:
    return text[max(0, start - _CONTEXT_CHARACTERS) : start], text[start : start + _CONTEXT_CHARACTERS]


def _list_exponents(data: bytes) -> list[_Border]:
    """Return the places where a raised number follows a digit. Only old Office files have any."""
    if not data.startswith(_OLE_SIGNATURE):
        return []
    olefile = optional("olefile", "reading office documents")
    try:
        with olefile.OleFileIO(io.BytesIO(data)) as container:
            if container.exists("Workbook"):
                borders = _list_excel_borders(container.openstream("Workbook").read())
            elif container.exists("PowerPoint Document"):
                borders = _list_slide_borders(container.openstream("PowerPoint Document").read())
            else:
                borders = _list_word_borders(*read_word_streams(container))
        return [(before, after) for before, after in borders if _EXPONENT.match(before[-1:] + after[:1])]
    except (OSError, ValueError, IndexError, struct.error):  # the converter judges whether it is damaged
        return []


def _list_word_borders(document: bytes, table: bytes) -> Iterator[_Border]:
    """Yield the text around the start of each superscript."""
    raised = [
        run for run in list_runs(document, table) if _WORD_SUPERSCRIPT in list_properties(run.properties)
    ]
    for start in {run.start for run in raised} - {run.end for run in raised}:
        # A text has one or two bytes for each character. In the second case, a digit ends with a zero byte.
        encoding, width = ("cp1252", 1) if document[start - 1] else ("utf-16-le", 2)
        before = document[max(0, start - width * _CONTEXT_CHARACTERS) : start]
        after = document[start : start + width * _CONTEXT_CHARACTERS]
        yield before.decode(encoding, "replace"), after.decode(encoding, "replace")


def _list_excel_borders(stream: bytes) -> Iterator[_Border]:
    """Yield the text around the start of each superscript within a cell's text."""
    is_raised: list[bool] = []  # for each font
    string_records: list[bytes] = []
    file = io.BytesIO(stream)
    while header := file.read(4):
        record_type, num_bytes = struct.unpack("<HH", header)
        record = file.read(num_bytes)
        if record_type == _EXCEL_STRINGS or (string_records and record_type == _EXCEL_CONTINUE):
            string_records.append(record)
        elif string_records:
            break
        elif record_type == _EXCEL_FONT:
            is_raised.append(record[8] == 1)
    if not any(is_raised) or not string_records:
        return
    is_raised.insert(4, False)  # no font has the number 4
    for text, runs in _read_excel_strings(string_records):
        yield from (_split_at(text, start) for start, font in runs if start and is_raised[font])


def _read_excel_strings(records: list[bytes]) -> Iterator[tuple[str, list[tuple[int, ...]]]]:
    """Yield each string of the shared table, with the start and the font of each of its runs."""
    file = io.BytesIO(b"".join(records))
    record_ends = [0]
    for record in records:
        record_ends.append(record_ends[-1] + len(record))
    file.seek(8)  # two counts
    while header := file.read(3):
        num_characters, flags = struct.unpack("<HB", header)
        num_runs = int.from_bytes(file.read(2 if flags & _HAS_RUNS else 0), "little")
        phonetic_bytes = int.from_bytes(file.read(4 if flags & _HAS_PHONETICS else 0), "little")
        codes: list[int] = []
        while True:
            width = 2 if flags & _IS_UTF_16 else 1
            room = record_ends[bisect.bisect_left(record_ends, file.tell())] - file.tell()
            count = min(num_characters - len(codes), room // width)
            codes += struct.unpack(f"<{count}{'H' if width == 2 else 'B'}", file.read(count * width))
            if len(codes) == num_characters:
                break
            flags = file.read(1)[0]  # a string that continues in the next record states its width again
        yield "".join(map(chr, codes)), list(struct.iter_unpack("<HH", file.read(4 * num_runs)))
        file.read(phonetic_bytes)


def _list_slide_borders(stream: bytes) -> Iterator[_Border]:
    """Yield the text around the start of each superscript in a presentation."""
    text = ""
    file = io.BytesIO(stream)
    while header := file.read(8):
        version, record_type, num_bytes = struct.unpack("<HHI", header)
        if version & _IS_CONTAINER == _IS_CONTAINER:  # its records follow
            text = ""
            continue
        record = file.read(num_bytes)
        if record_type in _SLIDE_ENCODINGS:
            text = record.decode(_SLIDE_ENCODINGS[record_type], "replace")
        elif record_type == _SLIDE_STYLES and text:
            yield from (_split_at(text, start) for start in _list_raised_starts(record, len(text)) if start)
            text = ""


def _list_raised_starts(styles: bytes, num_characters: int) -> Iterator[int]:
    """Yield the start of each raised run of characters. The runs of the paragraphs come first."""
    file = io.BytesIO(styles)
    start = 0
    while start <= num_characters:  # the runs also cover a final line end
        length, _, mask = struct.unpack("<IHI", file.read(10))
        _skip_fields(file, mask, _FIELDS_BEFORE_TABS)
        if mask & _HAS_TABS:
            file.read(4 * int.from_bytes(file.read(2), "little"))
        _skip_fields(file, mask, _FIELDS_AFTER_TABS)
        start += length
    start = 0
    while start < num_characters:
        length, mask = struct.unpack("<II", file.read(8))
        _skip_fields(file, mask, _FIELDS_BEFORE_POSITION)
        if mask & _HAS_POSITION and int.from_bytes(file.read(2), "little", signed=True) > 0:
            yield start
        start += length


def _skip_fields(file: io.BytesIO, mask: int, sizes: dict[int, int]) -> None:
    file.read(sum(size for bits, size in sizes.items() if mask & bits))
