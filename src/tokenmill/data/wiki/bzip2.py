"""Read the blocks of a bzip2 file, starting at any byte offset.

``chunks`` uses this to split one large dump among many shards. Each block is compressed independently and has
its own checksum. It starts with a 48-bit mark, which may be at any bit offset, and a different mark ends a
stream. Searching for these marks needs no index, and works for files of one stream as well as of many.
"""

import bz2
from collections.abc import Iterator
from dataclasses import dataclass, replace
from typing import BinaryIO

MAX_BLOCK_BYTES = 1_200_000
"""Upper limit on a block's stored size. It holds at most 900,000 symbols, and compression adds little."""
_BLOCK_MARK = 0x314159265359
_END_MARK = 0x177245385090
_MARK_BITS = 48
_CHECKSUM_BITS = 32
_WINDOW_BYTES = 7
"""Number of bytes that contain a mark at any bit shift."""
_PATTERNS = [
    ((mark << (8 - shift)).to_bytes(_WINDOW_BYTES)[1:-1], mark, shift)
    for mark in (_BLOCK_MARK, _END_MARK)
    for shift in range(8)
]
"""For each mark and bit shift: the bytes that the mark covers completely, the mark and the shift."""
_MAX_STREAM_GAP = 16
"""Maximum non-zero bytes between two streams: the end mark, a checksum and the next stream's header."""
_READ_BYTES = 1 << 17


@dataclass(frozen=True, kw_only=True)
class Bzip2Block:
    """One decompressed block of a bzip2 file, or a damaged range of the file."""

    start_bit: int
    end_bit: int
    text: bytes | None
    """The decompressed bytes, or None if the range is damaged."""


@dataclass(frozen=True, kw_only=True)
class _Segment:
    """The bits from one mark to the next."""

    start_bit: int
    end_bit: int
    is_block: bool
    data: bytes
    """The bytes that contain these bits. Empty if the segment is too long to be a block."""


def is_bzip2(file: BinaryIO) -> bool:
    """Return whether a file starts with a bzip2 header."""
    file.seek(0)
    head = file.read(10)
    return head.startswith(b"BZh") and int.from_bytes(head[4:]) in (_BLOCK_MARK, _END_MARK)


def read_blocks(file: BinaryIO, start: int) -> Iterator[Bzip2Block]:
    """Yield the blocks that start at or after byte ``start``, omitting one that the file's end cuts off."""
    segments = _read_segments(file, start)
    segment = next(segments, None)
    while segment is not None:
        text = _decompress(segment)
        if text is not None:
            if text:  # the gap between two streams gives b""
                yield Bzip2Block(start_bit=segment.start_bit, end_bit=segment.end_bit, text=text)
            segment = next(segments, None)
            continue
        following = next(segments, None)
        # Compressed data can contain a mark by chance, so retry with the next segment appended.
        if following is not None and segment.is_block:
            data = segment.data[: following.start_bit // 8 - segment.start_bit // 8] + following.data
            joined = replace(segment, end_bit=following.end_bit, data=data)
            if text := _decompress(joined):
                segment = joined
                following = next(segments, None)
        yield Bzip2Block(start_bit=segment.start_bit, end_bit=segment.end_bit, text=text)
        segment = following


def _read_segments(file: BinaryIO, start: int) -> Iterator[_Segment]:
    """Yield the segments between consecutive marks, from byte ``start`` on."""
    file.seek(start)
    buffer = b""
    base = start  # the buffer's offset in the file
    num_searched = 0  # the bytes of the buffer that were searched for marks
    segment_start_bit = -1  # the position of the last mark in the file, or -1 before the first one
    is_block = False
    while data := file.read(_READ_BYTES):
        buffer += data
        for bit_in_buffer, mark in _find_marks(buffer, num_searched):
            mark_bit = 8 * base + bit_in_buffer
            if segment_start_bit >= 0:
                # The index is negative if the segment was too long, and its start was dropped.
                start_index = segment_start_bit // 8 - base
                segment_data = buffer[start_index : (bit_in_buffer + 7) // 8] if start_index >= 0 else b""
                yield _Segment(
                    start_bit=segment_start_bit, end_bit=mark_bit, is_block=is_block, data=segment_data
                )
            segment_start_bit = mark_bit
            is_block = mark == _BLOCK_MARK
        # Drop the buffer up to the last mark. If that segment is already too long for a block, drop
        # everything that was searched.
        num_searched = max(0, len(buffer) - _WINDOW_BYTES + 1)
        num_dropped = segment_start_bit // 8 - base
        if num_dropped < 0 or len(buffer) - num_dropped > MAX_BLOCK_BYTES:
            num_dropped = num_searched
        buffer = buffer[num_dropped:]
        base += num_dropped
        num_searched -= num_dropped


def _find_marks(data: bytes, start: int) -> list[tuple[int, int]]:
    """Return the bit offset and the value of each mark that starts at or after byte ``start``, in order."""
    found = []
    for pattern, mark, shift in _PATTERNS:
        index = start
        while (index := data.find(pattern, index + 1, len(data) - 1)) >= 0:
            # The pattern has only the mark's whole bytes, so check all of its bits, starting one byte
            # earlier.
            window = int.from_bytes(data[index - 1 : index - 1 + _WINDOW_BYTES])
            if (window >> (8 - shift)) % (1 << _MARK_BITS) == mark:
                found.append((8 * (index - 1) + shift, mark))
    return sorted(found)


def _decompress(segment: _Segment) -> bytes | None:
    """Decompress a segment by wrapping it in a stream of its own, or return None if it is damaged."""
    if not segment.data:
        return None
    if not segment.is_block:  # zeros between streams are padding
        return b"" if len(segment.data) - segment.data.count(0) <= _MAX_STREAM_GAP else None
    num_bits = segment.end_bit - segment.start_bit
    if num_bits < _MARK_BITS + _CHECKSUM_BITS:
        return None
    # Cut the segment's bits out of its bytes. Then append an end mark and a checksum, and prepend a header.
    bits = (int.from_bytes(segment.data) >> (-segment.end_bit % 8)) & ((1 << num_bits) - 1)
    # The checksum of a stream of one block is that of the block.
    checksum = (bits >> (num_bits - _MARK_BITS - _CHECKSUM_BITS)) % (1 << _CHECKSUM_BITS)
    bits = (bits << _MARK_BITS | _END_MARK) << _CHECKSUM_BITS | checksum
    num_bits += _MARK_BITS + _CHECKSUM_BITS
    try:
        return bz2.decompress(b"BZh9" + (bits << (-num_bits % 8)).to_bytes((num_bits + 7) // 8))
    except (OSError, ValueError):
        return None
