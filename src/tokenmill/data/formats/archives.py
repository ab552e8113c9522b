"""Read the records of a web archive, which is either plain or compressed member by member.

``warc`` and ``arc`` supply the record syntax. A *piece* is the byte range of a file that one shard reads, and
it owns the records that begin in that range. In a compressed file, a record's offset is that of the gzip
member or zstd frame with its first byte, so a piece starts at its first member that begins with a record. A
plain file has no such boundaries, so every piece scans it from the start. After damage, reading resumes at
the next record.
"""

import io
import re
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from typing import BinaryIO

from tokenmill.data.formats.members import (
    DAMAGE,
    MemberCodec,
    MemberReader,
    RecordMark,
    detect_codec,
    find_member,
)
from tokenmill.data.formats.reading import ReadContext

_READ_BYTES = 1 << 16
_SCAN_BYTES = 1 << 20
_BLANK = b"\r\n\0"
"""Bytes allowed between records."""
_FIELD = re.compile(rb"^([^\s:][^:\n]*):(.*(?:\n[ \t].*)*)", re.MULTILINE)
_MAX_HEAD_BYTES = 1 << 20
_MAX_LINE_BYTES = 1 << 13


class Headers:
    """Case-insensitive header fields, parsed from lines that end in CRLF or LF.

    The values of a repeated field are joined by commas.
    """

    def __init__(self, head: bytes, encoding: str) -> None:
        self._values: dict[str, str] = {}
        repeated: dict[str, list[str]] = {}
        for name, value in _FIELD.findall(head):
            key = name.strip().lower().decode("latin-1")
            text = value.decode(encoding, "replace").strip()
            if "\n" in text:
                text = " ".join(map(str.strip, text.split("\n")))
            if key in self._values:
                repeated.setdefault(key, [self._values[key]]).append(text)
            else:
                self._values[key] = text
        for key, texts in repeated.items():
            self._values[key] = ", ".join(texts)

    def get(self, name: str, default: str = "") -> str:
        """Return the value of a header field, or ``default`` if the field is missing."""
        return self._values.get(name.lower(), default)


@dataclass(frozen=True, kw_only=True)
class Record:
    """An archive record, with the attributes of a fastwarc record that ``warc.page_of`` needs."""

    place: int
    """A number that identifies the record within its file, based on its offset."""
    headers: Headers
    content_length: int
    reader: io.BytesIO
    """The record's content block. It is empty if the block exceeds ``max_record_bytes``."""


@dataclass(frozen=True, kw_only=True)
class ArchiveLayout:
    """Record syntax of an archive format."""

    name: str
    """The format's name, which forms the fault reason ``not_NAME``."""
    mark: RecordMark
    opening: re.Pattern[bytes]
    """Matches a line end followed by the first line of a record."""
    read_head: Callable[["ArchiveStream"], tuple[Headers, int]]
    """Consumes a record's header, and returns its fields and the length of its block.

    It raises ValueError if no record begins there.
    """


class ArchiveStream:
    """A buffered reader of an archive from ``offset`` on, which tracks the file offsets of records."""

    def __init__(self, file: BinaryIO, offset: int, mark: RecordMark, packing: MemberCodec | None) -> None:
        self._members = MemberReader(file, offset, mark, packing) if packing else None
        self._file = self._members or file
        self._data = b""
        self._position = 0  # the read position in ``_data``
        self._buffer_start = 0 if packing else offset  # the stream position of the start of ``_data``
        self._error: Exception | None = None  # damage, which is raised once the buffer is used up
        if not packing:
            self._num_bytes = file.seek(0, io.SEEK_END)
            file.seek(offset)

    def peek(self, num_bytes: int) -> bytes:
        """Return the next bytes without consuming them. There are fewer at the end of the file.

        Raises:
            DAMAGE: a member is damaged and the buffer is empty.
        """
        while len(self._data) - self._position < num_bytes and self._fill():
            pass
        if self._position == len(self._data) and self._error:
            raise self._error
        return self._data[self._position : self._position + num_bytes]

    def _fill(self) -> bool:
        """Read more data into the buffer, and return whether there was any."""
        if self._error:
            return False
        try:
            more = self._file.read(_READ_BYTES)
        except DAMAGE as error:
            self._error = error
            return False
        self._buffer_start += self._position
        self._data = self._data[self._position :] + more
        self._position = 0
        return bool(more)

    def take(self, num_bytes: int) -> bytes:
        """Consume and return the next bytes. There are fewer at the end of the file.

        Raises:
            DAMAGE: a member within the range is damaged.
        """
        parts: list[memoryview] = []
        while num_bytes > 0 and self.peek(1):
            part = memoryview(self._data)[self._position : self._position + num_bytes]
            parts.append(part)
            self._position += len(part)
            num_bytes -= len(part)
        return b"".join(parts)

    def skip(self, num_bytes: int) -> int:
        """Skip up to ``num_bytes`` bytes, and return how many were skipped."""
        # In a plain file, seek past data that is not in the buffer.
        if not self._members and num_bytes > len(self._data) - self._position:
            position = self._buffer_start + self._position
            self._buffer_start = self._file.seek(min(position + num_bytes, self._num_bytes))
            self._data = b""
            self._position = 0
            return self._buffer_start - position
        left = num_bytes
        while left > 0:
            part = self.peek(min(left, _READ_BYTES))
            if not part:
                break
            self._position += len(part)
            left -= len(part)
        return num_bytes - left

    def take_match(self, pattern: re.Pattern[bytes]) -> re.Match[bytes] | None:
        """Consume the next bytes if they match a pattern, and return the match or None."""
        while True:
            match = pattern.match(self._data, self._position)
            if match or len(self._data) - self._position >= _MAX_HEAD_BYTES or not self._fill():
                break
        if match:
            self._position = match.end()
        return match

    def pass_blank(self) -> None:
        """Skip line ends and padding."""
        byte = self.peek(1)
        while byte and byte in _BLANK:
            self._position += 1
            byte = self.peek(1)

    @property
    def start(self) -> int:
        """The file offset of a record that begins here. In a compressed file, it is its member's offset."""
        position = self._buffer_start + self._position
        return self._members.member_of(position) if self._members else position

    @property
    def member(self) -> int:
        """The file offset of the current compressed member, or -1 in a plain file."""
        return self._members.member if self._members else -1

    @property
    def garbage(self) -> int:
        """The file offset of garbage bytes after a member, or -1 if there are none."""
        return self._members.garbage if self._members else -1

    @property
    def is_cut_off(self) -> bool:
        """Whether the file ends within a member."""
        return self._members is not None and self._members.is_cut_off


def read_records(file: BinaryIO, source: ReadContext, layout: ArchiveLayout) -> Iterator[Record]:
    """Yield the records that begin in a byte range of an archive, counting and skipping any damage."""
    codec = detect_codec(file)
    offset = _first_offset(file, source, layout, codec)
    last_fault_offset = -1
    while offset is not None and offset < source.piece.end:
        scan = _Scan(ArchiveStream(file, offset, layout.mark, codec), source, layout)
        yield from scan.records()
        if not scan.fault:
            return
        # Count the damage once, and start a new scan at the next record after it.
        fault_offset = scan.record_start if codec is None else max(scan.stream.member, scan.stream.garbage)
        if fault_offset != last_fault_offset and _must_count_fault(file, scan, fault_offset, codec):
            source.fault(scan.fault, f"byte {fault_offset}", scan.detail)
        last_fault_offset = fault_offset  # the next scan may run into the same damage
        search_start = max(scan.record_start, offset, scan.stream.garbage) + 1
        offset = (
            find_member(file, search_start, layout.mark, codec)
            if codec
            else _find_plain(file, search_start, layout.opening)
        )


def _first_offset(
    file: BinaryIO, source: ReadContext, layout: ArchiveLayout, codec: MemberCodec | None
) -> int | None:
    """Return the offset at which the reader of a byte range starts, or None if it has nothing to read.

    If the file is not an archive of this format, the reader of its first range counts it as broken.
    """
    if codec and not source.is_first:
        return find_member(file, source.piece.start, layout.mark, codec)
    try:
        head = ArchiveStream(file, 0, layout.mark, codec).peek(layout.mark.num_bytes)
    except DAMAGE:
        return 0
    if not head or layout.mark.matches(head):
        return 0
    found = find_member(file, 0, layout.mark, codec) if codec else None
    if found is None and source.is_first:
        source.account.fault(f"not_{layout.name}", source.piece.url, repr(head[:40]))
    return found


class _Scan:
    """One pass over consecutive records, up to the end of the shard's byte range or the next damage.

    Attributes:
        record_start: the offset of the current or last record.
        is_inside: whether the scan is in the middle of that record.
        fault: the reason why the scan ended early, or "" if it did not.
        detail: the error message for that fault.
    """

    def __init__(self, stream: ArchiveStream, source: ReadContext, layout: ArchiveLayout) -> None:
        self.stream = stream
        self.source = source
        self.layout = layout
        self.record_start = -1
        self._index = 0  # numbers the records that share one compressed member
        self.is_inside = False
        self.fault = self.detail = ""

    def records(self) -> Iterator[Record]:
        """Yield the records that begin in the byte range, and set ``fault`` if damage ends the scan."""
        try:
            while self._has_next():
                record = self._read()
                if record is not None:
                    yield record
        except EOFError as error:
            self.fault = "cut_off"
            self.detail = str(error)
        except (*DAMAGE, ValueError) as error:
            self.fault = "damaged"
            self.detail = str(error)
        if self.stream.garbage >= 0:
            self.fault = "garbage"

    def _has_next(self) -> bool:
        """Move to the next record, and return whether one begins before the end of the byte range."""
        self.stream.pass_blank()
        if not self.stream.peek(1):
            if self.stream.is_cut_off:
                raise EOFError("the file ends within a compressed member")
            return False
        start = self.stream.start
        if start >= self.source.piece.end:
            return False
        self._index = self._index + 1 if start == self.record_start else 0
        self.record_start = start
        self.is_inside = True
        return True

    def _read(self) -> Record | None:
        """Read the record that begins here. Returns None if it begins before this shard's byte range."""
        headers, num_bytes = self.layout.read_head(self.stream)
        is_read = (
            self.record_start >= self.source.piece.start and num_bytes <= self.source.config.max_record_bytes
        )
        block = self.stream.take(num_bytes) if is_read else b""
        num_read = len(block) if is_read else self.stream.skip(num_bytes)
        if num_read < num_bytes:
            raise EOFError(f"a record of {num_bytes} bytes is truncated after {num_read} bytes")
        self._end_member()
        self.is_inside = False
        if self.record_start < self.source.piece.start:
            return None
        place = self.record_start + self._index
        return Record(place=place, headers=headers, content_length=num_bytes, reader=io.BytesIO(block))

    def _end_member(self) -> None:
        """Read to the end of the member, so that its checksum is verified."""
        member = self.stream.member
        try:
            self.stream.pass_blank()
        except DAMAGE:
            if self.stream.member == member:  # damage in the next member is not this record's
                raise


def _must_count_fault(file: BinaryIO, scan: _Scan, offset: int, codec: MemberCodec | None) -> bool:
    """Return whether the reader of this byte range must count the damage at ``offset``.

    Neighbouring ranges can run into the same damage, and only one of them may count it.
    """
    piece = scan.source.piece
    mark = scan.layout.mark
    if codec is None:
        return piece.start <= offset < piece.end
    return scan.is_inside or offset < piece.end or not mark.matches(codec.probe(file, offset, mark.num_bytes))


def _find_plain(file: BinaryIO, start: int, opening: re.Pattern[bytes]) -> int | None:
    """Return the offset of the next record in an uncompressed file, or None if there is none."""
    file.seek(start)
    window = b""
    offset = start
    while block := file.read(_SCAN_BYTES):
        window += block
        match = opening.search(window)
        if match:
            return offset + match.start() + 1
        kept = window[-_MAX_LINE_BYTES:]  # a record's first line may span two blocks
        offset += len(window) - len(kept)
        window = kept
    return None
