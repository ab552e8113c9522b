"""Detect text that was deleted with tracked changes in a file of Word 97 to 2003 (``.doc``).

Such text stays in the file, and only its character formatting marks it as deleted. The converter does not
read that mark, so ``office`` skips these files.

Source: [MS-DOC], Word (.doc) Binary File Format: Fib, PlcBteChpx, ChpxFkp, Clx and Sprm.
"""

import io
import struct
from collections.abc import Iterator
from typing import Any, NamedTuple

from tokenmill.base.extras import optional

# The header of the stream WordDocument.
_VERSION_OFFSET = 0x02
_WORD_97 = 0xC0
_FLAGS_OFFSET = 0x0A
_IS_FAST_SAVED = 0x0004
_USES_TABLE_1 = 0x0200
_PAGE_LIST_OFFSET = 0xFA
_AUTHORS_OFFSET = 0x232

_PAGE_BYTES = 512
_PAGE_NUMBER_MASK = 0x3FFFFF
_DELETED = 0x0800
"""The code of the property that marks deleted text, sprmCFRMarkDel."""
_OPERAND_BYTES = (1, 1, 2, 4, 2, 2, 0, 3)
"""The size of a property's value, by the top three bits of its code. 0 means that a byte gives the size."""


class TextRun(NamedTuple):
    """A run of formatted characters, with its byte offsets in the stream WordDocument."""

    start: int
    end: int
    properties: bytes


def may_have_deleted_text(data: bytes) -> bool:
    """Return whether a ``.doc`` file marks text as deleted, or has formatting that cannot be checked."""
    olefile = optional("olefile", "reading office documents")
    try:
        with olefile.OleFileIO(io.BytesIO(data)) as container:
            document, table = read_word_streams(container)
        (version,) = struct.unpack_from("<H", document, _VERSION_OFFSET)
        (flags,) = struct.unpack_from("<H", document, _FLAGS_OFFSET)
        # A fast save appends changes of formatting elsewhere. There, any author of a revision counts.
        if version < _WORD_97 or (flags & _IS_FAST_SAVED and _has_revision_authors(document, table)):
            return True
        return any(_marks_deletion(run.properties) for run in list_runs(document, table))
    except (OSError, ValueError, IndexError, struct.error):
        return True


def read_word_streams(container: Any) -> tuple[bytes, bytes]:
    """Return the stream WordDocument of an open OLE file, and the stream with its tables."""
    document = container.openstream("WordDocument").read()
    (flags,) = struct.unpack_from("<H", document, _FLAGS_OFFSET)
    return document, container.openstream("1Table" if flags & _USES_TABLE_1 else "0Table").read()


def _has_revision_authors(document: bytes, table: bytes) -> bool:
    """Return whether the list of authors has more than its fixed first entry, "Unknown"."""
    start, num_bytes = struct.unpack_from("<II", document, _AUTHORS_OFFSET)
    return bool(num_bytes and struct.unpack_from("<H", table, start + 2)[0] > 1)


def list_runs(document: bytes, table: bytes) -> Iterator[TextRun]:
    """Yield each run of formatted characters."""
    # The list has the N + 1 borders of the pages' texts, and then the numbers of the N pages.
    start, num_bytes = struct.unpack_from("<II", document, _PAGE_LIST_OFFSET)
    num_pages = num_bytes // 8
    if not num_pages:
        return
    for number in set(struct.unpack_from(f"<{num_pages}I", table, start + 4 * (num_pages + 1))):
        page_start = (number & _PAGE_NUMBER_MASK) * _PAGE_BYTES
        page = document[page_start : page_start + _PAGE_BYTES]
        # A page has the borders of its runs, then half the offset of each run's properties. It ends with
        # the number of runs.
        num_runs = page[_PAGE_BYTES - 1]
        for index, half_offset in enumerate(page[4 * (num_runs + 1) :][:num_runs]):
            if half_offset:
                run_start, run_end = struct.unpack_from("<II", page, 4 * index)
                yield TextRun(run_start, run_end, page[2 * half_offset + 1 :][: page[2 * half_offset]])


def _marks_deletion(properties: bytes) -> bool:
    # The value 0x01 is "on", and 0x81 "the opposite of the style".
    return any(code == _DELETED and value & 1 for code, value in list_properties(properties))


def list_properties(properties: bytes) -> Iterator[tuple[int, int]]:
    """Yield the code of each property of a run, with the first byte of its value."""
    offset = 0
    while offset + 2 < len(properties):
        code, first_byte = struct.unpack_from("<HB", properties, offset)
        yield code, first_byte
        offset += 2 + (_OPERAND_BYTES[code >> 13] or 1 + first_byte)
