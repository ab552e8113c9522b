"""Detect an exponent in a file of Office 97 to 2003 (``.doc``, ``.xls`` or ``.ppt``).

The converter ignores superscripts, so 10⁶ would become 106, and ``office`` skips such a file. Other
superscripts, as in m² or 1ˢᵗ, give no wrong number and do not count.

Sources: [MS-DOC]: sprmCIss. [MS-XLS]: Font, SST and XLUnicodeRichExtendedString. [MS-PPT]: StyleTextPropAtom,
TextPFException and TextCFException.
"""

import bisect
import io
import re
import struct
from collections.abc import Iterator

from tokenmill.data.formats.word_revisions import list_properties, list_runs, read_word_streams
from tokenmill.native import optional

__all__: list[str] = []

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


def has_exponent(data: bytes) -> bool:
    """Return whether a digit in an old Office file is followed by a raised number. False for other files."""
    if not data.startswith(_OLE_SIGNATURE):
        return False
    olefile = optional("olefile", "reading office documents")
    try:
        with olefile.OleFileIO(io.BytesIO(data)) as container:
            if container.exists("Workbook"):
                borders = _list_excel_borders(container.openstream("Workbook").read())
            elif container.exists("PowerPoint Document"):
                borders = _list_slide_borders(container.openstream("PowerPoint Document").read())
            else:
                borders = _list_word_borders(*read_word_streams(container))
        return any(map(_EXPONENT.match, borders))
    except (OSError, ValueError, IndexError, struct.error):  # the converter judges whether it is damaged
        return False


def _list_word_borders(document: bytes, table: bytes) -> Iterator[str]:
    """Yield the two characters around the start of each superscript."""
    raised = [
        run for run in list_runs(document, table) if _WORD_SUPERSCRIPT in list_properties(run.properties)
    ]
    for start in {run.start for run in raised} - {run.end for run in raised}:
        # A text has one or two bytes for each character. In the second case, a digit ends with a zero byte.
        if document[start - 1]:
            yield document[start - 1 : start + 1].decode("cp1252", "replace")
        else:
            yield document[start - 2 : start + 2].decode("utf-16-le", "replace")


def _list_excel_borders(stream: bytes) -> Iterator[str]:
    """Yield the two characters around the start of each superscript within a cell's text."""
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
        yield from (text[start - 1 : start + 1] for start, font in runs if start and is_raised[font])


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


def _list_slide_borders(stream: bytes) -> Iterator[str]:
    """Yield the two characters around the start of each superscript in a presentation."""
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
            yield from (
                text[start - 1 : start + 1] for start in _list_raised_starts(record, len(text)) if start
            )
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
