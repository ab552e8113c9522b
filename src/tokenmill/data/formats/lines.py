"""Read the lines of files with any compression and encoding, in bounded memory.

    file ── containers ── text_encoding ── split_lines ── lines of UTF-8 with their offsets

The readers of line-based formats build on this module. A *piece* is the byte range of a file that one shard
reads, and it owns the lines that begin in that range. Reading resumes after damage: a None block marks the
gap, and the partial line before it is discarded.
"""

import bisect
import io
import itertools
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from typing import BinaryIO, NamedTuple

from tokenmill import storage
from tokenmill.data.document import FRAME_BYTES, is_documents_file, read_frame, read_frames
from tokenmill.data.formats.account import Account
from tokenmill.data.formats.containers import BLOCK_BYTES, Blocks, decompress_blocks, zstd_blocks
from tokenmill.data.formats.packed_lines import PackedLines, concatenate_lines, find_lines, pack_line
from tokenmill.data.formats.reading import ReadContext, ReaderConfig
from tokenmill.data.formats.text_encoding import HEAD_BYTES, UTF8, TextForm, as_utf8, form_of, with_lf
from tokenmill.errors import FormatError
from tokenmill.run_folder.jobs.job import Piece

Line = bytes | memoryview


class LineBatch(NamedTuple):
    """The lines of a block and their start offsets. Each line ends in a line feed, even a file's last one."""

    positions: list[int]
    lines: PackedLines


def concatenate_batches(batches: Sequence[LineBatch]) -> LineBatch:
    """Return the lines of several batches as one batch."""
    positions = list(itertools.chain.from_iterable(batch.positions for batch in batches))
    return LineBatch(positions, concatenate_lines([batch.lines for batch in batches]))


def _unbatch(batches: Iterator[LineBatch]) -> Iterator[tuple[int, Line]]:
    for positions, lines in batches:
        yield from zip(positions, [line.removesuffix(b"\n") for line in lines], strict=True)


def split_lines(
    blocks: Blocks, position: int, max_bytes: int, on_long: Callable[[int], None], *, inside: bool = False
) -> Iterator[tuple[int, Line]]:
    """Yield the lines of ``split_line_batches`` without their ends, each with its offset."""
    return _unbatch(split_line_batches(blocks, position, max_bytes, on_long, inside=inside))


def split_line_batches(
    blocks: Blocks, position: int, max_bytes: int, on_long: Callable[[int], None], *, inside: bool = False
) -> Iterator[LineBatch]:
    """Yield the lines of a text in non-empty batches.

    Args:
        blocks: the text, cut at arbitrary points.
        position: the offset of the first block.
        max_bytes: the maximum length of a line. Longer lines are skipped.
        on_long: called with the offset of each longer line.
        inside: whether the text begins in the middle of a line, which belongs to another piece.
    """
    partial = _PartialLine(position, max_bytes, on_long, inside)
    for block in blocks:
        if block is None:
            partial.discard()
            continue
        for start in range(0, len(block), BLOCK_BYTES):
            for batch in _split_block(block[start : start + BLOCK_BYTES], partial):
                yield from _skip_long_lines(batch, max_bytes, on_long)
    if partial.num_bytes:
        yield from partial.line()


def _split_block(block: bytes, partial: "_PartialLine") -> Iterator[LineBatch]:
    """Yield the lines that end in a block, and leave an unfinished last line in ``partial``."""
    # First complete the line that began before this block.
    start = 0
    batches: list[LineBatch] = []
    if partial.num_bytes or partial.is_skipped:
        line_end = block.find(b"\n")
        partial.add(block if line_end < 0 else block[:line_end])
        if line_end < 0:
            return
        batches += partial.line()
        start = line_end + 1

    if lines := find_lines(block, start):
        positions = list(itertools.accumulate(lines.sizes.tolist(), initial=partial.position))
        partial.position = positions.pop()  # the offset after the last complete line
        batches.append(LineBatch(positions, lines))
    if batches:  # as a batch of its own, the completed line would cost as much as hundreds of others
        yield concatenate_batches(batches)
    if not block.endswith(b"\n"):
        partial.add(block[block.rfind(b"\n") + 1 :])


def _skip_long_lines(batch: LineBatch, max_bytes: int, on_long: Callable[[int], None]) -> Iterator[LineBatch]:
    if batch.lines.sizes.max() - 1 <= max_bytes:
        yield batch
        return
    for position, line in zip(batch.positions, batch.lines, strict=True):
        if len(line) - 1 <= max_bytes:
            yield LineBatch([position], find_lines(line))
        else:
            on_long(position)


class _PartialLine:
    """A line whose end has not been read yet.

    Attributes:
        position: the offset at which the line begins.
        num_bytes: the length of the line so far.
        is_skipped: whether the line is too long, or belongs to another piece.
    """

    def __init__(self, position: int, max_bytes: int, on_long: Callable[[int], None], inside: bool) -> None:
        self._max_bytes = max_bytes
        self._on_long = on_long
        self.position = position
        self.num_bytes = 0
        self.is_skipped = inside
        self._parts: list[bytes] = []

    def add(self, part: bytes) -> None:
        self.num_bytes += len(part)
        if self.num_bytes > self._max_bytes and not self.is_skipped:
            self._on_long(self.position)
            self._parts = []
            self.is_skipped = True
        if not self.is_skipped:
            self._parts.append(part)

    def line(self) -> Iterator[LineBatch]:
        """Yield the complete line unless it is skipped, and advance past it."""
        position = self.position
        parts = self._parts
        is_skipped = self.is_skipped
        self.discard()
        self.position += 1  # for the line feed
        if not is_skipped:
            yield LineBatch([position], pack_line(parts))

    def discard(self) -> None:
        """Discard the line's bytes so far, and begin a new line after them."""
        self.position += self.num_bytes
        self.num_bytes = 0
        self._parts = []
        self.is_skipped = False


@dataclass(frozen=True, kw_only=True)
class StoredText:
    """The decoded text of a file."""

    head: bytes
    """The start of the text, in UTF-8."""
    whole: Blocks | None
    """The whole text in UTF-8, for a file that cannot be split between shards.

    It is empty unless the shard reads the start of the file. It is None if reading can start at any byte.
    """
    form: TextForm = UTF8

    def blocks(self, file: BinaryIO) -> Blocks:
        """Return the whole text in UTF-8, whether or not the file can be split."""
        if self.whole is not None:
            return self.whole
        file.seek(0)
        return as_utf8(_plain_blocks(file), self.form)


def stored_text(file: BinaryIO, source: ReadContext) -> StoredText:
    """Open the text of a plain or compressed file, in a Unicode encoding or the configured one.

    Only a plain UTF-8 file can be split between shards. The text of any other file goes to the shard that
    reads the file's start.
    """
    decompressed = decompress_blocks(file, source)  # None for a plain file
    if decompressed is not None and not source.is_first:
        return StoredText(head=b"", whole=iter(()))

    # The start of the text has the byte order mark, if any, and shows the line ends.
    file.seek(0)
    head_blocks = _head_blocks(_plain_blocks(file) if decompressed is None else decompressed)
    head = b"".join(block for block in head_blocks if block)[:HEAD_BYTES]
    form = form_of(head, source.config.encoding, source.piece.url)
    utf8_head = next(as_utf8(iter([head]), form)) or b""
    is_splittable = decompressed is None and form.encoding == "utf-8"
    if is_splittable:
        return StoredText(head=utf8_head, whole=None, form=form)
    if not source.is_first:
        return StoredText(head=utf8_head, whole=iter(()))

    storage.expect(file, 0, None)  # the file is read to its end
    later_blocks = _plain_blocks(file) if decompressed is None else decompressed
    blocks = itertools.chain(head_blocks, later_blocks)
    return StoredText(head=utf8_head, whole=as_utf8(blocks, form), form=form)


def _head_blocks(blocks: Blocks) -> list[bytes | None]:
    """Take enough leading blocks to cover ``HEAD_BYTES``, or all blocks of a shorter text."""
    leading: list[bytes | None] = []
    num_missing_bytes = HEAD_BYTES
    while num_missing_bytes > 0:
        block = next(blocks, b"")
        if block == b"":
            break
        leading.append(block)
        num_missing_bytes -= len(block or b"")
    return leading


def text_lines(url: str) -> Iterator[str]:
    """Yield the lines of a whole text file, plain or compressed, without their line ends."""
    with storage.open_input(url) as file:
        size = file.seek(0, io.SEEK_END)
        piece = Piece(url=url, name=url, file_index=0, start=0, end=size, num_bytes=size)
        for _, line in read_lines_of(
            file, ReadContext(piece=piece, config=ReaderConfig(), account=Account())
        ):
            yield bytes(line).decode("utf-8", "replace").rstrip("\r")


def read_lines_of(file: BinaryIO, source: ReadContext) -> Iterator[tuple[int, Line]]:
    """Yield the lines that begin in a shard's byte range of a file, in UTF-8, each with its offset.

    A plain UTF-8 file can be split at any byte, and a documents file at any frame. Other files are read whole
    by the shard that reads their start.
    """
    if is_documents_file(file):
        yield from _unbatch(read_frame_lines(file, source))
    else:
        yield from lines_of(stored_text(file, source), file, source)


def lines_of(text: StoredText, file: BinaryIO, source: ReadContext) -> Iterator[tuple[int, Line]]:
    """Yield the lines of ``read_line_batches`` without their ends, each with its offset."""
    return _unbatch(read_line_batches(text, file, source))


def read_line_batches(text: StoredText, file: BinaryIO, source: ReadContext) -> Iterator[LineBatch]:
    """Yield the lines of a text that begin in a shard's byte range of the file, in batches."""
    piece = source.piece
    if text.whole is not None:
        yield from _split(text.whole, 0, source)
        return
    # Start one byte early and skip to the first line end, so that a line that begins exactly at the start of
    # the piece is kept.
    start = max(text.form.mark_bytes, piece.start - 1)
    file.seek(start)
    blocks = with_lf(_plain_blocks(file)) if text.form.ends_with_cr else _plain_blocks(file)
    starts_inside_line = piece.start > text.form.mark_bytes
    for positions, lines in _split(blocks, start, source, inside=starts_inside_line, end=piece.end):
        num_in_piece = bisect.bisect_left(positions, piece.end)
        if num_in_piece == len(lines):
            yield LineBatch(positions, lines)
            continue
        if num_in_piece:
            yield LineBatch(positions[:num_in_piece], lines[:num_in_piece])
        return


def _split(
    blocks: Blocks, position: int, source: ReadContext, *, inside: bool = False, end: int | None = None
) -> Iterator[LineBatch]:
    """Split blocks into lines, counting the lines that are too long.

    A long line that begins at ``end`` or later is left for its own piece to count.
    """
    max_bytes = source.config.max_line_bytes

    def on_long(at: int) -> None:
        if end is None or at < end:
            source.fault("too_long", f"text byte {at}", f"more than {max_bytes} bytes")

    return split_line_batches(blocks, position, max_bytes, on_long, inside=inside)


def _plain_blocks(file: BinaryIO) -> Blocks:
    while block := file.read(BLOCK_BYTES):
        yield block


def read_frame_lines(file: BinaryIO, source: ReadContext) -> Iterator[LineBatch]:
    """Yield the lines of the zstd frames of a documents file that begin in a shard's byte range."""
    try:
        frames = read_frames(file) or []
    except FormatError as error:
        yield from _recover_lines(file, source, error.what)
        return
    for frame in frames:
        if not source.piece.start <= frame.start < source.piece.end:
            continue
        if frame.raw_bytes > max(FRAME_BYTES, source.config.max_line_bytes):  # only a single line is so long
            source.fault("too_long", f"text byte {frame.position}", f"{frame.raw_bytes} bytes")
            continue
        try:
            raw = read_frame(file, frame)
        except FormatError as error:
            source.fault("damaged", f"byte {frame.start}", str(error))
            continue
        # Removed documents were overwritten with spaces, so that the others keep their positions.
        lines = raw.lstrip(b" ")
        yield from _split(iter((lines,)), frame.position + len(raw) - len(lines), source)


def _recover_lines(file: BinaryIO, source: ReadContext, table_error: str) -> Iterator[LineBatch]:
    """Yield the lines of a documents file whose seek table is unreadable.

    The file counts as at least one fault, even if all its frames can be read.
    """
    if not source.is_first:
        return
    num_broken_before = sum(source.account.broken.values())
    file.seek(0)
    yield from _split(zstd_blocks(file, source), 0, source)
    if sum(source.account.broken.values()) == num_broken_before:
        source.fault("cut_off", "its end", table_error)
