"""Streaming decompression of gzip, zstd, bzip2 and xz files in bounded memory.

The file readers get their bytes from here. The compression is detected from the first bytes and not from the
name, since browsers unpack downloads and keep the name. After damage in gzip or zstd, reading resumes at the
next member or frame, and a None block marks the gap.
"""

import bz2
import lzma
from collections.abc import Callable, Iterator
from typing import Any, BinaryIO

import zstandard

from tokenmill.data.formats.members import (
    DAMAGE,
    MAX_ZSTD_WINDOW_BYTES,
    Gzip,
    MemberReader,
    RecordMark,
    Zstd,
    find_member,
)
from tokenmill.data.formats.reading import ReadContext

Blocks = Iterator[bytes | None]
BLOCK_BYTES = 1 << 18
_FEED_BYTES = 1 << 16
_TEXT = RecordMark(bool, 1 << 12)
"""Matches any text, which distinguishes a real member from a chance occurrence of its magic bytes."""
_NO_RECORDS = RecordMark(lambda text: False, 0)
_BZIP2_HEAD = (b"1AY&SY", b"\x17rE8P\x90")
"""Bytes 5 to 10 of a bzip2 file: the magic number of a data block, or of the end of the stream."""
_XZ_MAGIC = b"\xfd7zXZ\0"


def decompress_blocks(file: BinaryIO, source: ReadContext) -> Blocks | None:
    """Return an iterator over a file's decompressed blocks, or None if the file is not compressed."""
    file.seek(0)
    head = file.read(16)
    file.seek(0)
    if head.startswith(Gzip.magic):
        return _gzip_blocks(file, source)
    if head.startswith(Zstd.openings):
        return zstd_blocks(file, source)
    if head.startswith(b"BZh") and head[4:10] in _BZIP2_HEAD:
        return _stream_blocks(file, source, bz2.BZ2Decompressor)
    if head.startswith(_XZ_MAGIC):
        return _stream_blocks(file, source, lzma.LZMADecompressor)
    return None


def read_whole(file: BinaryIO, source: ReadContext, max_bytes: int) -> bytes:
    """Return the content of a plain or compressed file. Reading stops once it exceeds ``max_bytes``."""
    blocks = decompress_blocks(file, source)
    if blocks is None:
        return file.read(max_bytes + 1)
    buffer = bytearray()
    for block in filter(None, blocks):
        buffer += block
        if len(buffer) > max_bytes:
            break
    return bytes(buffer)


def _stream_blocks(file: BinaryIO, source: ReadContext, make_decoder: Callable[[], Any]) -> Blocks:
    """Decompress consecutive bzip2 or xz streams. Reading ends at the first damage."""
    pending = file.read(_FEED_BYTES)
    while pending:
        start = file.tell() - len(pending)
        decoder = make_decoder()
        while not decoder.eof:
            needs_read = decoder.needs_input and not pending
            if needs_read:
                pending = file.read(_FEED_BYTES)
            if needs_read and not pending:
                source.fault("cut_off", f"byte {start}", "the file ends within a stream")
                return
            try:
                text = decoder.decompress(pending, BLOCK_BYTES)
                pending = b""
            except (OSError, lzma.LZMAError) as error:
                source.fault("damaged", f"byte {start}", str(error))
                source.lose(file.tell(), None)
                return
            if text:
                yield text
        pending = (decoder.unused_data or file.read(_FEED_BYTES)).lstrip(b"\0")  # zeros are padding


def zstd_blocks(file: BinaryIO, source: ReadContext) -> Blocks:
    """Decompress consecutive zstd frames. After damage, yield None and resume at the next frame."""
    start: int | None = file.tell()
    while start is not None:
        file.seek(start)
        frames = _Frames(file, start)
        try:
            while text := frames.read():
                yield text
            return
        except EOFError as error:
            source.fault("cut_off", f"byte {frames.start}", str(error))
        except zstandard.ZstdError as error:
            source.fault("damaged", f"byte {frames.start}", str(error))
        # Yield what was decompressed before the damage, mark the gap, and look for the next frame.
        if frames.num_buffered:
            yield frames.take()
        yield None
        failure_offset = file.tell()
        start = find_member(file, frames.start + 1, _TEXT, Zstd(file))
        source.lose(failure_offset, start)


class _Frames:
    """A decompressor for consecutive zstd frames, which tracks where the current frame begins.

    Attributes:
        start: the file offset of the current frame.
        num_buffered: the number of decompressed bytes that were not returned yet.
    """

    def __init__(self, file: BinaryIO, start: int) -> None:
        self._file = file
        self._offset = start
        self._pending = b""
        self._zstd = zstandard.ZstdDecompressor(max_window_size=MAX_ZSTD_WINDOW_BYTES)
        self._decoder = self._zstd.decompressobj()
        self.start = start
        self.num_buffered = 0
        self._parts: list[bytes] = []

    def take(self) -> bytes:
        """Return and clear the buffered text."""
        parts = self._parts
        self._parts = []
        self.num_buffered = 0
        return b"".join(parts)

    def read(self) -> bytes:
        """Return the next block of decompressed bytes, or b"" at the end of the file.

        Raises:
            zstandard.ZstdError: the frame is damaged.
            EOFError: the file ends within a frame.
        """
        while self.num_buffered < BLOCK_BYTES:
            if not self._pending:
                self._pending = self._file.read(Zstd.read_bytes)
                self._offset += len(self._pending)
            if not self._pending:
                if self._offset > self.start:
                    raise EOFError("the file ends within a frame")
                break
            text = self._decoder.decompress(self._pending)
            if text:
                self._parts.append(text)
                self.num_buffered += len(text)
            self._pending = self._decoder.unused_data if self._decoder.eof else b""
            if self._decoder.eof:
                self.start = self._offset - len(self._pending)
                self._decoder = self._zstd.decompressobj()
        return self.take()


def _gzip_blocks(file: BinaryIO, source: ReadContext) -> Blocks:
    """Decompress consecutive gzip members. After damage, yield None and resume at the next member."""
    start: int | None = 0
    while start is not None:
        reader = MemberReader(file, start, _NO_RECORDS)
        try:
            while text := reader.read(BLOCK_BYTES):
                yield text
        except DAMAGE as error:
            source.fault("damaged", f"byte {reader.member}", str(error))
        else:
            if reader.is_cut_off:
                source.fault("cut_off", f"byte {reader.member}", "the file ends within a gzip member")
            elif reader.garbage >= 0:
                source.fault("garbage", f"byte {reader.garbage}", "unexpected bytes between gzip members")
            else:
                return
        yield None
        failure_offset = file.tell()
        start = find_member(file, max(reader.member, reader.garbage) + 1, _TEXT)
        source.lose(failure_offset, start)
