"""Find the sizes of git objects and zip members without loading them into memory.

``sources`` uses this to refuse oversized files before reading them. dulwich always loads a whole object, and
``zipfile`` limits its output only for deflate. The header formats are described in git's gitformat-pack(5)
and gitformat-loose(5), and in section 5.8.8 of PKWARE's APPNOTE.
"""

import bz2
import copy
import lzma
import os
import zipfile
import zlib
from typing import Any

_HEAD_BYTES = 1024
_CHUNK_BYTES = 1 << 20
_OFFSET_DELTA = 6
"""The type of a packed git object that is a delta against the object at an offset in the same pack."""
_NAMED_DELTA = 7
"""The type of a packed git object that is a delta against the object with a given hash."""


def read_blob_size(store: Any, name: bytes) -> int:
    """Return the size in a git object's header, or 0 if the object is borrowed from another store."""
    for pack in store.packs:
        if name in pack:
            head = _read_head(pack.data.path, pack.index.object_offset(name))
            return _parse_packed_size(head, len(name) // 2)  # the name is a hash in hexadecimal
    path = os.path.join(store.path, name[:2].decode(), name[2:].decode())
    if not os.path.exists(path):
        return 0
    # A loose object begins with "TYPE SIZE" and a zero byte.
    start = zlib.decompressobj().decompress(_read_head(path, 0), 32)
    header, _, _ = start.partition(b"\0")
    _, _, size = header.partition(b" ")
    return int(size)


def _read_head(path: str, offset: int) -> bytes:
    with open(path, "rb") as file:
        file.seek(offset)
        return file.read(_HEAD_BYTES)


def _parse_packed_size(head: bytes, name_bytes: int) -> int:
    """Return the uncompressed size of an object in a git pack, given the start of its entry."""
    # The first number has the low 4 bits of the size, then 3 bits for the type, then the rest of the size.
    number, after_header = _take_number(head)
    object_type = (number >> 4) & 0b111
    if object_type not in (_OFFSET_DELTA, _NAMED_DELTA):
        return ((number >> 7) << 4) | (number & 0b1111)
    # A delta first names its base, by offset or by hash. Its data starts with the size of the base, and
    # then the size of the result.
    if object_type == _OFFSET_DELTA:
        _, compressed_delta = _take_number(after_header)
    else:
        compressed_delta = after_header[name_bytes:]
    delta = zlib.decompressobj().decompress(compressed_delta, 32)
    _, after_base_size = _take_number(delta)
    result_size, _ = _take_number(after_base_size)
    return result_size


def _take_number(data: bytes) -> tuple[int, bytes]:
    """Decode a little-endian number with seven bits per byte, and return it with the remaining bytes."""
    number = 0
    for index, byte in enumerate(data):
        number |= (byte & 127) << 7 * index
        if byte < 128:
            return number, data[index + 1 :]
    raise ValueError("the header of a git object is truncated")


def check_member_size(archive: zipfile.ZipFile, member: zipfile.ZipInfo) -> None:
    """Raise ``ValueError`` if a bzip2 or LZMA member of a zip file is far larger than it declares."""
    if member.compress_type not in (zipfile.ZIP_BZIP2, zipfile.ZIP_LZMA):
        return
    # Read the raw compressed bytes, and decompress them here with a limit on the output.
    raw_member = copy.copy(member)
    raw_member.compress_type = zipfile.ZIP_STORED
    raw_member.file_size = member.compress_size
    del raw_member.CRC  # the checksum is that of the decompressed bytes
    # LZMA without an end mark may give a few bytes too many.
    remaining_bytes = member.file_size + _CHUNK_BYTES
    with archive.open(raw_member) as file:
        decompressor: bz2.BZ2Decompressor | lzma.LZMADecompressor = bz2.BZ2Decompressor()
        if member.compress_type == zipfile.ZIP_LZMA:
            decompressor = lzma.LZMADecompressor(lzma.FORMAT_ALONE)
            # Build an .lzma header from the member's properties and an unknown size.
            decompressor.decompress(file.read(9)[4:] + b"\xff" * 8)
        while not decompressor.eof:
            chunk = file.read(_CHUNK_BYTES)
            if not chunk:
                break
            remaining_bytes -= len(decompressor.decompress(chunk, remaining_bytes))
            if not remaining_bytes:
                raise ValueError(
                    f"{member.filename!r} has more than the {member.file_size:,} bytes it declares"
                )
