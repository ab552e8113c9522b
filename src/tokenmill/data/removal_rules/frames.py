"""Remove documents from a documents file without moving any of the other documents.

A documents file is JSON Lines in independent zstd frames. Deduplication identifies a document by its offset
in the uncompressed text, and a job's plan splits a file by compressed bytes, so both offsets must survive a
removal. A removed line therefore becomes a *gap* of spaces, which JSON ignores. The spaces go at the end of
the previous line, or at the start of the frame. A skippable zstd frame of zeros then pads the frame to its
former compressed size.

``tokenmill remove`` rewrites a file with ``cut_documents``. If the job that wrote the file is later
recomputed, it never sees some of the removed documents. Its ``LayoutWriter`` then places the lines where the
``FrameLayout`` of the rewritten file has them, and so writes the same bytes.
"""

import functools
import io
import struct
import tempfile
from collections.abc import Callable, Container, Iterator, Sequence
from dataclasses import asdict, dataclass
from typing import BinaryIO, cast

import zstandard

from tokenmill import storage
from tokenmill.data.document import (
    ByteSink,
    Document,
    DocumentWriter,
    Frame,
    read_frames,
    read_lines,
)
from tokenmill.data.removal_rules.later_jobs import read_run_rules
from tokenmill.run_folder.jobs.job import Task
from tokenmill.run_folder.removals import JOB_SUBFOLDER

_PADDING = struct.Struct("<II")
"""The header of a skippable zstd frame: its magic number and the size of its content."""
_PADDING_MAGIC = 0x184D2A51
_LEVELS = (3, 12, 19, 22)
"""The zstd levels that are tried in turn, until a frame fits into its former size."""
_Line = tuple[int, bytes]
"""A document's offset in the uncompressed text, and its JSON line including the newline."""


@dataclass(frozen=True, kw_only=True)
class FrameLayout:
    """The zstd frames and the blanked ranges of a documents file after a removal has rewritten it.

    It is stored in ``jobs/JOB/removed/NAME.json``.
    """

    num_bytes: int
    frames: Sequence[Sequence[int]]
    """The compressed and uncompressed size of each frame, up to the last frame with a document."""
    gaps: Sequence[Sequence[int]]
    """The offset and length of each run of spaces in the uncompressed text."""

    def dump(self) -> bytes:
        """Serialize the layout as JSON."""
        return storage.dump_json(asdict(self))


def locate_layout(name: str) -> str:
    """Return the path of an output file's ``FrameLayout``, relative to the job folder."""
    return f"{JOB_SUBFOLDER}/{name}.json"


def read_frame_lines(file: BinaryIO, frame: Frame) -> Iterator[_Line]:
    """Yield the offset and line of each document in a frame, stripping the gaps of earlier removals."""
    for position, line in read_lines(file, frame):
        if stripped := line.strip(b" \n"):
            yield position + line.index(stripped[:1]), stripped + b"\n"


def cut_documents(url: str, positions: Container[int], sink: ByteSink) -> FrameLayout:
    """Copy a documents file to ``sink`` with gaps for the lines at ``positions``, and return its layout."""
    with storage.open_input(url) as file:
        frames = read_frames(file) or []
        writer = _FrameWriter(sink, file.seek(0, io.SEEK_END))

        def read_stored(frame: Frame, raw: bytes) -> bytes:
            file.seek(frame.start)
            return file.read(frame.num_bytes)

        for frame in frames:
            lines = [
                (position, line)
                for position, line in read_frame_lines(file, frame)
                if position not in positions
            ]
            writer.add(frame.num_bytes, frame.raw_bytes, lines, functools.partial(read_stored, frame))
        return writer.close()


class _FrameWriter:
    """Writes a documents file whose frames, and whose total size, match given sizes."""

    def __init__(self, sink: ByteSink, num_bytes: int) -> None:
        self._writer = DocumentWriter(sink)
        self._num_bytes = num_bytes
        self._frames: list[tuple[int, int]] = []
        self._gaps: list[tuple[int, int]] = []
        self._empty: list[tuple[int, int]] = []
        """Pending frames without a document. At the end of the file they become padding, not a blank line."""
        self._start = 0
        """The offset of the next frame in the uncompressed text."""
        self._end_of_lines = 0
        """The offset after the last document's line in the uncompressed text."""

    def add(
        self, num_bytes: int, raw_bytes: int, lines: Sequence[_Line], store_whole: Callable[[bytes], bytes]
    ) -> None:
        """Add a frame with the given compressed and uncompressed sizes, filling its gaps with spaces.

        If the frame has no gap, ``store_whole`` is called with its text to get the compressed bytes.
        """
        frame_start = self._start
        frame_end = frame_start + raw_bytes
        self._start = frame_end
        if not lines:
            self._empty.append((num_bytes, raw_bytes))
            return

        # The pending frames without a document are not at the end of the file, so they become spaces.
        for empty_bytes, num_spaces in self._empty:
            self._put(_fit(b" " * num_spaces, empty_bytes), num_spaces)
        self._empty = []

        # Fill a gap at the frame's start with spaces, and pad each line up to the start of the next one.
        first_position, _ = lines[0]
        parts = [b" " * (first_position - frame_start)]
        next_positions = [*(position for position, _ in lines[1:]), frame_end]
        for (position, line), next_position in zip(lines, next_positions, strict=True):
            parts += [line[:-1].ljust(next_position - position - 1), b"\n"]
            self._note_gap(position)
            self._end_of_lines = position + len(line)
        raw = b"".join(parts)
        has_no_gap = sum(len(line) for _, line in lines) == raw_bytes
        self._put(store_whole(raw) if has_no_gap else _fit(raw, num_bytes), raw_bytes)

    def _note_gap(self, end: int) -> None:
        """Record a gap between the end of the last line and the offset ``end``, if there is one."""
        if end > self._end_of_lines:
            self._gaps.append((self._end_of_lines, end - self._end_of_lines))

    def _put(self, stored: bytes, raw_bytes: int) -> None:
        self._writer.write_frame(stored, raw_bytes)
        self._frames.append((len(stored), raw_bytes))

    def close(self) -> FrameLayout:
        """Pad the file to its target size, finish it, and return its layout."""
        self._note_gap(sum(raw_bytes for _, raw_bytes in self._frames))
        # The overhead includes the seek table's entry for the padding frame.
        used_bytes = sum(num_bytes for num_bytes, _ in self._frames) + _count_overhead(len(self._frames) + 1)
        padding_bytes = self._num_bytes - used_bytes
        if padding_bytes >= _PADDING.size:
            self._writer.write_frame(_pad(padding_bytes), 0)
        self._writer.close()
        return FrameLayout(num_bytes=self._num_bytes, frames=self._frames, gaps=self._gaps)


def _count_overhead(num_frames: int) -> int:
    """Return the combined size of the header and the seek table of a file with ``num_frames`` frames."""
    sink = io.BytesIO()
    writer = DocumentWriter(sink)
    for _ in range(num_frames):
        writer.write_frame(b"", 0)
    writer.close()
    return sink.tell()


def _pad(num_bytes: int) -> bytes:
    """Return a skippable zstd frame of exactly ``num_bytes`` bytes."""
    return _PADDING.pack(_PADDING_MAGIC, num_bytes - _PADDING.size).ljust(num_bytes, b"\0")


def _compress(level: int, raw: bytes) -> bytes:
    return zstandard.ZstdCompressor(level=level, write_checksum=True).compress(raw)


def _fit(raw: bytes, num_bytes: int) -> bytes:
    """Compress a frame and pad it to exactly ``num_bytes``.

    The size differs only if the frame fits at none of the levels, although it has less text than before.
    """
    for level in _LEVELS:
        stored = _compress(level, raw)
        if len(stored) == num_bytes:
            break
        if len(stored) + _PADDING.size <= num_bytes:
            return stored + _pad(num_bytes - len(stored))
    return stored


def read_layout(task: Task, name: str) -> FrameLayout | None:
    """Return the ``FrameLayout`` that a removal has stored for an output of the task's job, or None."""
    url = storage.join(task.job_url, locate_layout(name))
    return FrameLayout(**storage.read_json(url)) if read_run_rules(task) and storage.exists(url) else None


class LayoutWriter:
    """A document writer that reproduces the frames and gaps of a file that a removal has rewritten.

    The documents are spooled to a temporary file. If they do not fit the layout in the end, the writer warns
    and writes them without gaps.
    """

    def __init__(
        self, sink: ByteSink, layout: FrameLayout, *, level: int, warn: Callable[[str], None]
    ) -> None:
        self._sink = sink
        self._layout = layout
        self._level = level
        self._warn = warn
        self._spool = cast("BinaryIO", tempfile.TemporaryFile())  # noqa: SIM115 - until close or abandon
        self._writer = DocumentWriter(self._spool, level=level)
        self._gaps = {position: length for position, length in layout.gaps}  # noqa: C416 - rows are lists
        self._position = 0
        self._num_gaps = 0

    def write(self, document: Document) -> int:
        """Add a document, and return its size in bytes, with any removed lines' space next to it."""
        before = self._position
        self._skip_gap()
        self._position += self._writer.write(document)
        self._skip_gap()
        return self._position - before

    def _skip_gap(self) -> None:
        if self._position in self._gaps:
            self._num_gaps += 1
            self._position += self._gaps[self._position]

    def abandon(self) -> None:
        """Stop without finishing the file."""
        self._spool.close()

    def close(self) -> None:
        """Write the spooled documents to the sink, following the layout if they fit it."""
        with self._spool:
            self._writer.close()
            expected_raw_bytes = sum(raw_bytes for _, raw_bytes in self._layout.frames)
            has_same_size = self._position == expected_raw_bytes
            has_met_all_gaps = self._num_gaps == len(self._gaps)
            if has_same_size and has_met_all_gaps and self._fits_frames():
                self._follow_layout()
                return
            self._warn(
                "the recomputed documents differ from those that the file held after a removal, so they are "
                "written without gaps for the removed documents"
            )
            self._spool.seek(0)
            while block := self._spool.read(1 << 20):
                self._sink.write(block)

    def _fits_frames(self) -> bool:
        """Return whether every line ends inside the frame in which it starts."""
        for frame_end, lines in self._group_lines():
            if lines:
                last_position, last_line = lines[-1]
                if last_position + len(last_line) > frame_end:
                    return False
        return True

    def _follow_layout(self) -> None:
        writer = _FrameWriter(self._sink, self._layout.num_bytes)
        for (num_bytes, raw_bytes), (_, lines) in zip(self._layout.frames, self._group_lines(), strict=True):
            writer.add(num_bytes, raw_bytes, lines, functools.partial(_compress, self._level))
        writer.close()

    def _group_lines(self) -> Iterator[tuple[int, list[_Line]]]:
        """Yield the end of each frame of the layout, and the lines that begin in it."""
        frames = read_frames(self._spool) or []
        lines = (line for frame in frames for _, line in read_lines(self._spool, frame))
        position = self._gaps.get(0, 0)
        end = 0
        for _, raw_bytes in self._layout.frames:
            end += raw_bytes
            group = []
            while position < end:
                line = next(lines)
                group.append((position, line))
                position += len(line)
                position += self._gaps.get(position, 0)
            yield end, group
