"""Decompress files that consist of independent members, such as web archives.

A *member* is a part of a file that can be decompressed on its own: a gzip member or a zstd frame. The archive
readers start at the first member that begins with a record, and after damage they resume at the next such
member. Members are found by searching for their magic bytes, and test-decompressing each hit.

See ISO 28500:2017 (WARC 1.1), annex D, RFC 1952 and RFC 8878. In IIPC's "WARC compression with Zstandard",
the first frame may hold the dictionary of all other frames.
"""

import bisect
import io
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any, BinaryIO, Protocol

import zstandard

try:
    from zlib_ng import zlib_ng as zlib  # it inflates twice as fast
except ImportError:  # the base install reads gzip too
    import zlib


DAMAGE = (zlib.error, zstandard.ZstdError)
"""Errors that damaged members raise."""
MAX_ZSTD_WINDOW_BYTES = 1 << 31
"""The window size of ``zstd --long=31``, the largest that zstd writes. The library's default is 128 MiB.

A reader needs this much memory only for a file that has such a window and at least as much data.
"""
_SCAN_BYTES = 1 << 16
"""The size of the blocks in which a file is searched for a member's magic bytes."""
_PROBE_BYTES = 1 << 12
"""The number of compressed bytes that are read to test a possible gzip member."""
_ZSTD_MAGIC = b"\x28\xb5\x2f\xfd"
_SKIPPABLE_MAGICS = tuple(bytes((number,)) + b"\x2a\x4d\x18" for number in range(0x50, 0x60))
"""The magic numbers of zstd's skippable frames."""
_DICTIONARY_MAGIC = b"\x5d\x2a\x4d\x18"
"""The magic number of the skippable frame that holds a WARC file's dictionary."""
_MAX_DICTIONARY_BYTES = 1 << 26


@dataclass(frozen=True)
class RecordMark:
    """A test for whether decompressed data begins with a record."""

    matches: Callable[[bytes], bool]
    """Returns whether the given bytes begin with a record."""
    num_bytes: int
    """The number of decompressed bytes that ``matches`` needs."""


WARC_MARK = RecordMark(lambda text: text.lstrip(b"\r\n").startswith(b"WARC/"), 16)


class MemberCodec(Protocol):
    """A compression format whose files consist of independent members."""

    magic: bytes
    """The first bytes of a member that holds data."""
    openings: tuple[bytes, ...]
    """The possible first bytes of any member, including skippable ones. All have the same length."""
    read_bytes: int
    """Compressed bytes to decompress at a time."""

    def decoder(self) -> Any:
        """Return a new decoder for one member, with the interface of ``zlib.decompressobj``."""

    def probe(self, file: BinaryIO, offset: int, num_bytes: int) -> bytes:
        """Return the first decompressed bytes of the member at ``offset``, or b"" if it is invalid."""


class Gzip:
    """The codec for gzip members."""

    magic = b"\x1f\x8b\x08"
    openings: tuple[bytes, ...] = (magic,)
    read_bytes = 1 << 16

    def decoder(self) -> Any:
        """Return a new decoder for one gzip member."""
        return zlib.decompressobj(31)  # wbits of 16 + 15 select the gzip header and the largest window

    def probe(self, file: BinaryIO, offset: int, num_bytes: int) -> bytes:
        """Return the first decompressed bytes of the member at ``offset``, or b"" if it is invalid."""
        file.seek(offset)
        try:
            return bytes(self.decoder().decompress(file.read(_PROBE_BYTES), num_bytes))
        except zlib.error:
            return b""


GZIP = Gzip()


class Zstd:
    """The codec for zstd frames. It uses the dictionary at the start of the file, if there is one."""

    magic = _ZSTD_MAGIC
    openings: tuple[bytes, ...] = (magic, *_SKIPPABLE_MAGICS)
    read_bytes = 1 << 9  # run-length encoding may expand 32,768-fold

    def __init__(self, file: BinaryIO) -> None:
        dictionary = _read_dictionary(file)
        self._zstd = zstandard.ZstdDecompressor(
            zstandard.ZstdCompressionDict(dictionary) if dictionary else None,
            max_window_size=MAX_ZSTD_WINDOW_BYTES,
        )

    def decoder(self) -> Any:
        """Return a new decoder for one zstd frame."""
        return _Frame(self._zstd.decompressobj())

    def probe(self, file: BinaryIO, offset: int, num_bytes: int) -> bytes:
        """Return the first decompressed bytes of the frame at ``offset``, or b"" if it is invalid."""
        file.seek(offset)
        decoder = self._zstd.decompressobj()
        text = b""
        try:
            while len(text) < num_bytes and not decoder.eof:
                data = file.read(self.read_bytes)
                if not data:
                    break
                text += decoder.decompress(data)
        except zstandard.ZstdError:
            return b""
        return text[:num_bytes]


class _Frame:
    """A zstd decoder with the interface of ``zlib.decompressobj``. It ignores ``max_length``."""

    unconsumed_tail = b""

    def __init__(self, decoder: Any) -> None:
        self._decoder = decoder

    @property
    def eof(self) -> bool:
        return bool(self._decoder.eof)

    @property
    def unused_data(self) -> bytes:
        return bytes(self._decoder.unused_data)

    def decompress(self, data: bytes, max_length: int) -> bytes:
        return bytes(self._decoder.decompress(data))


def _read_dictionary(file: BinaryIO) -> bytes:
    """Return the zstd dictionary in a file's first frame, or b"" if there is none.

    The dictionary may itself be compressed.
    """
    file.seek(0)
    head = file.read(8)  # a skippable frame begins with 4 magic bytes and a 4-byte length
    num_bytes = int.from_bytes(head[4:], "little")
    if not head.startswith(_DICTIONARY_MAGIC) or num_bytes > _MAX_DICTIONARY_BYTES:
        return b""
    data = file.read(num_bytes)
    if not data.startswith(_ZSTD_MAGIC):
        return data
    try:
        return zstandard.ZstdDecompressor().stream_reader(data).read(_MAX_DICTIONARY_BYTES)
    except zstandard.ZstdError:
        return b""  # every frame then fails, and is counted


def detect_codec(file: BinaryIO) -> MemberCodec | None:
    """Return the codec that a file's first bytes indicate, or None if the file is not compressed."""
    file.seek(0)
    head = file.read(4)
    if head.startswith(Gzip.openings):
        return Gzip()
    return Zstd(file) if head.startswith(Zstd.openings) else None


class MemberReader:
    """A file-like reader that decompresses consecutive gzip members or zstd frames from ``offset`` on.

    It remembers the offsets of the members that begin with a record.

    Attributes:
        member: the file offset of the current member.
        garbage: the file offset of garbage bytes after a member, or -1 if there are none.
    """

    def __init__(
        self, file: BinaryIO, offset: int, mark: RecordMark = WARC_MARK, packing: MemberCodec = GZIP
    ) -> None:
        file.seek(offset)
        self._file = file
        self._pending = b""  # compressed bytes that were read but not yet decoded
        self._offset = offset  # the file offset after the last compressed byte that was read
        self._mark = mark
        self._packing = packing
        self._decoder = packing.decoder()
        self._unread_text = io.BytesIO()  # decompressed bytes that ``read`` has not returned yet
        self._text_position = 0
        self.member = offset
        self._is_fresh = True  # the current member has not produced any data yet
        # For each remembered member, its position in the decompressed data and its offset in the file.
        self._starts = [0]
        self._offsets = [offset]
        self.garbage = -1

    @property
    def is_cut_off(self) -> bool:
        """True if the file ends within a member."""
        return not self._decoder.eof

    def tell(self) -> int:
        """Return the number of decompressed bytes that were read so far."""
        return self._text_position

    def seek(self, offset: int, whence: int = io.SEEK_SET) -> int:
        """Seek forward.

        Raises:
            OSError: the target is before the current position, or relative to the end.
        """
        target = offset + (self._text_position if whence == io.SEEK_CUR else 0)
        if target < self._text_position or whence == io.SEEK_END:
            raise OSError("compressed data can only be read forward")
        while self._text_position < target and self.read(target - self._text_position):
            pass
        return self._text_position

    def close(self) -> None:
        """Do nothing, since the caller owns the file."""

    def read(self, size: int = -1) -> bytes:
        """Return decompressed bytes of the current member, or of the next one if it has ended.

        Returns b"" at the end of the file.

        Raises:
            DAMAGE: the member is damaged.
        """
        text = self._unread_text.read(size)
        if not text:
            self._unread_text = io.BytesIO(self._decompress_more(max(size, 0)))
            text = self._unread_text.read(size)
        self._text_position += len(text)
        return text

    def _decompress_more(self, size: int) -> bytes:
        """Return the next decompressed bytes, or b"" at the end of the file or at garbage.

        For gzip, a ``size`` above 0 limits their number.
        """
        while True:
            if self._decoder.eof and not self._next_member():
                return b""
            if not self._pending:
                self._pending = self._file.read(self._packing.read_bytes)
                self._offset += len(self._pending)
                if not self._pending:
                    return b""
            text: bytes = self._decoder.decompress(self._pending, size)
            self._pending = self._decoder.unused_data if self._decoder.eof else self._decoder.unconsumed_tail
            if text:
                self._remember_member(text)
                return text

    def _remember_member(self, text: bytes) -> None:
        """Remember the current member if it begins with a record, so that a reader could start there."""
        if self._is_fresh and self.member > self._offsets[-1]:
            if len(text) < self._mark.num_bytes:
                text = self._packing.probe(self._file, self.member, self._mark.num_bytes)
                self._file.seek(self._offset)
            if self._mark.matches(text):
                self._starts.append(self._text_position)
                self._offsets.append(self.member)
        self._is_fresh = False

    def _next_member(self) -> bool:
        """Move to the next member, and return False if the file ends or continues with garbage."""
        openings = self._packing.openings
        while len(self._pending) < len(openings[0]):
            more = self._file.read(self._packing.read_bytes)
            if not more:
                break
            self._pending += more
            self._offset += len(more)
        start = self._offset - len(self._pending)
        if not self._pending.startswith(openings):
            self.garbage = start if self._pending.strip(b"\0") else -1  # zeros are padding
            return False
        self._decoder = self._packing.decoder()
        self.member = start
        self._is_fresh = True
        return True

    def member_of(self, position: int) -> int:
        """Return the file offset of the last remembered member at or before a decompressed position."""
        return self._offsets[bisect.bisect_right(self._starts, position) - 1]


def find_member(
    file: BinaryIO, start: int, mark: RecordMark = WARC_MARK, packing: MemberCodec = GZIP
) -> int | None:
    """Return the offset of the first member from ``start`` on that begins with a record, or None."""
    file.seek(start)
    window = b""
    magic = packing.magic
    offset = start
    while block := file.read(_SCAN_BYTES):
        window += block
        index = window.find(magic)
        while index >= 0:
            if mark.matches(packing.probe(file, offset + index, mark.num_bytes)):
                return offset + index
            index = window.find(magic, index + 1)
        # Keep the end of the window, since the magic bytes may span two blocks. Probing has moved the file
        # position, so restore it.
        overlap = window[-(len(magic) - 1) :]
        offset += len(window) - len(overlap)
        window = overlap
        file.seek(offset + len(overlap))
    return None
