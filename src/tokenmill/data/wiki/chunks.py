"""Read the XML of a MediaWiki dump in chunks, from the start of a piece on, however it is stored.

A piece is the byte range of a file that one shard reads. The wiki reader passes these chunks to ``pages``.
Plain UTF-8 and bzip2 files can be read from any offset. Other files are read completely by their first piece.
The first piece also checks the end of the file, so that a truncated download is already reported by the first
shard.
"""

import itertools
from collections import deque
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from typing import BinaryIO

from tokenmill import storage
from tokenmill.data.formats.containers import BLOCK_BYTES, Blocks
from tokenmill.data.formats.lines import stored_text
from tokenmill.data.formats.reading import ReadContext
from tokenmill.data.formats.text_encoding import HEAD_BYTES, form_of
from tokenmill.data.wiki.bzip2 import MAX_BLOCK_BYTES, is_bzip2, read_blocks

_MAX_HEAD_BYTES = 1 << 20
_TAIL_BYTES = 1 << 12
_BITS_PER_POSITION = 2
"""Number of compressed bits that one unit of a document's position represents.

Positions have 40 bits, which then suffice for 275 GB. No distinct page compresses to less than this.
"""


@dataclass(frozen=True, kw_only=True)
class XmlChunk:
    """A consecutive part of a dump's XML."""

    text: bytes | None
    """The XML, or None for a gap that damage has caused."""
    position: int
    """The chunk's byte offset. For a bzip2 block, the file offset in units of ``_BITS_PER_POSITION``."""
    is_own: bool = True
    """Whether the pages that start in this chunk belong to the piece that is being read."""
    is_block: bool = False
    """Whether the chunk is a bzip2 block.

    In a block, a page's position is the chunk's position plus the page's number in the block. In any other
    chunk, it is the chunk's position plus the page's byte offset in the chunk.
    """


def open_dump(file: BinaryIO, source: ReadContext) -> tuple[bytes, Iterator[XmlChunk]] | None:
    """Return the dump's header (the XML before the first page) and the piece's chunks.

    Returns None if the file cannot be split, and another piece reads all of it.
    """
    if is_bzip2(file):
        head = b"".join(_take_head(block.text for block in read_blocks(file, 0)))
        if (
            not head
            or form_of(head[:HEAD_BYTES], source.config.encoding, source.piece.url).encoding == "utf-8"
        ):
            return head, _read_bzip2_chunks(file, source)
    text = stored_text(file, source)
    # `whole` is None for a file that can be read from any offset.
    if text.whole is None:
        file.seek(0)
        head = b"".join(_take_head(iter(lambda: file.read(HEAD_BYTES), b"")))
        return head, _read_plain_chunks(file, source)
    if not source.is_first:
        return None
    leading = _take_head(text.whole)
    return b"".join(leading), _read_whole_file(itertools.chain(leading, text.whole), source)


def _take_head(blocks: Iterable[bytes | None]) -> list[bytes]:
    """Return the first blocks of a dump, up to the one that ends its header.

    The result is empty if one of these blocks is damaged.
    """
    leading = []
    num_bytes = 0
    for block in blocks:
        if block is None:
            return []
        leading.append(block)
        num_bytes += len(block)
        if b"<page>" in block or b"</siteinfo>" in block or num_bytes > _MAX_HEAD_BYTES:
            break
    return leading


def _read_plain_chunks(file: BinaryIO, source: ReadContext) -> Iterator[XmlChunk]:
    """Yield the chunks of an uncompressed UTF-8 file, from the start of the piece on.

    The chunks continue past the end of the piece, so that the caller can finish the piece's last page.
    """
    piece = source.piece
    if source.is_first:
        file.seek(max(0, piece.num_bytes - _TAIL_BYTES))
        _check_end(file.read(), source)
    storage.expect(file, piece.start, piece.end + BLOCK_BYTES)
    position = file.seek(piece.start)
    while True:
        is_own = position < piece.end
        # No chunk crosses the end of the piece.
        num_bytes = min(BLOCK_BYTES, piece.end - position) if is_own else BLOCK_BYTES
        text = file.read(num_bytes)
        if not text:
            return
        yield XmlChunk(text=text, position=position, is_own=is_own)
        position += len(text)


def _read_bzip2_chunks(file: BinaryIO, source: ReadContext) -> Iterator[XmlChunk]:
    """Yield one chunk per bzip2 block from the piece's start on, and report the piece's damaged blocks."""
    piece = source.piece
    if source.is_first:
        blocks = read_blocks(file, max(0, piece.num_bytes - MAX_BLOCK_BYTES))
        tails = deque(((block.text or b"")[-_TAIL_BYTES:] for block in blocks), _TAIL_BYTES)
        _check_end(b"".join(tails), source)
    storage.expect(file, piece.start, piece.end + MAX_BLOCK_BYTES)
    for block in read_blocks(file, piece.start):
        start = block.start_bit // 8
        is_own = start < piece.end
        if block.text is None and is_own:
            source.fault("damaged", f"byte {start}", "a bzip2 block cannot be decompressed")
            source.lose(start, block.end_bit // 8)
        yield XmlChunk(
            text=block.text, position=block.start_bit // _BITS_PER_POSITION, is_own=is_own, is_block=True
        )


def _read_whole_file(blocks: Blocks, source: ReadContext) -> Iterator[XmlChunk]:
    """Yield all chunks of a file that cannot be split, and then check that the dump is complete."""
    position = 0
    tail = b""
    for text in blocks:
        yield XmlChunk(text=text, position=position)
        position += len(text or b"")
        tail = (tail + (text or b""))[-_TAIL_BYTES:]
    is_reported = any(where.startswith(f"{source.piece.url} at ") for where in source.account.lost_files)
    if not is_reported:  # the decompressor may already have reported the truncation
        _check_end(tail, source)


def _check_end(tail: bytes, source: ReadContext) -> None:
    """Report a truncated dump if its last bytes lack the closing tag."""
    if b"</mediawiki>" not in tail[-_TAIL_BYTES:]:
        source.fault("cut_off", "its end", "the dump does not end with </mediawiki>")
