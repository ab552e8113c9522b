"""Read the pages of ARC files, the predecessor of WARC.

Each record begins with a line of fields, of which the last is the length of the body. That line is translated
into WARC headers, so that ``warc`` does the rest. The format is described in Internet Archive, "Arc File
Format", version 1 (1996).
"""

import re
from collections.abc import Iterator
from typing import BinaryIO

from tokenmill.base.deferred import lazy_pattern
from tokenmill.data.document import Document
from tokenmill.data.formats.archives import ArchiveLayout, ArchiveStream, Headers
from tokenmill.data.formats.members import RecordMark
from tokenmill.data.formats.reading import ReadContext
from tokenmill.data.formats.warc import pages_of

# The fields are the URL, the IP address, the date, optional further fields, and the length.
_FIELDS = rb"([A-Za-z][A-Za-z0-9+.-]*:[^\n]*) ([0-9A-Fa-f.:]+) (\d{14}) (?:[^\n]* )?(\d+)\r?\n"
_LINE = lazy_pattern(rb"\s*" + _FIELDS)
MARK = RecordMark(lambda text: _LINE.match(text) is not None, 2048)


def _read_head(text: ArchiveStream) -> tuple[Headers, int]:
    """Read a record's first line, and return the equivalent WARC headers and the body's length."""
    match = text.take_match(_LINE)
    if match is None:
        # The bytes are not quoted, since they may be part of a page with personal data.
        raise ValueError("expected the start of an ARC record")
    url, _, date, num_bytes = match.groups()
    kind = b"arc_header" if url.startswith(b"filedesc:") else b"response"
    date = re.sub(rb"(....)(..)(..)(..)(..)(..)", rb"\1-\2-\3T\4:\5:\6Z", date)
    head = b"WARC-Type: %b\nWARC-Target-URI: %b\nWARC-Date: %b\n" % (kind, url, date)
    return Headers(head, "utf-8"), int(num_bytes)


_LAYOUT = ArchiveLayout(
    name="arc", mark=MARK, opening=lazy_pattern(rb"\n(?=" + _FIELDS + rb")"), read_head=_read_head
)


def read_arc(file: BinaryIO, source: ReadContext) -> Iterator[Document]:
    """Yield the HTML pages of the records that begin in a byte range of a plain or gzipped ARC file."""
    yield from pages_of(file, source, _LAYOUT)
