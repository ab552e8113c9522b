"""Documents files without some documents, in which nothing else has moved.

Deduplication names a document by its offset in the raw text, and a plan cuts a file by stored bytes. So a
removed line becomes spaces, which JSON ignores: at the end of the line before it, or at the start of its
frame. A skippable frame of zeros then fills the frame up to its former size.

A job that is computed again never sees some of these documents. It puts its lines where the ``FrameLayout``
of the rewritten file has them, and so writes the same bytes.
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

__all__: list[str] = []

_PADDING = struct.Struct("<II")
_PADDING_MAGIC = 0x184D2A51
_LEVELS = (3, 12, 19, 22)
"""Tried in turn until a frame fits into its former size."""
_Line = tuple[int, bytes]
"""Offset in the raw text, and a document's JSON with its newline."""


@dataclass(frozen=True, kw_only=True)
class FrameLayout:
    """The places of the lines of a rewritten file: ``jobs/JOB/removed/NAME.json``."""

    num_bytes: int
    frames: Sequence[Sequence[int]]
    """Stored and raw bytes of each, up to the last that has a document."""
    gaps: Sequence[Sequence[int]]
    """Offset and length of each run of spaces."""

    def dump(self) -> bytes:
        """Return the bytes of its file."""
        return storage.dump_json(asdict(self))


def locate_layout(name: str) -> str:
    """Return the path of an output's layout below its job's folder."""
    return f"{JOB_SUBFOLDER}/{name}.json"


def read_frame_lines(file: BinaryIO, frame: Frame) -> Iterator[_Line]:
    """Yield the documents of a frame, without the spaces of earlier removals."""
    for position, line in read_lines(file, frame):
        if stripped := line.strip(b" \n"):
            yield position + line.index(stripped[:1]), stripped + b"\n"


def cut_documents(url: str, positions: Container[int], sink: ByteSink) -> FrameLayout:
    """Copy a documents file without the lines at some offsets."""
    with storage.open_input(url) as file:
        frames = read_frames(file) or []
        writer = _FrameWriter(sink, file.seek(0, io.SEEK_END))

        def read_stored(frame: Frame, raw: bytes) -> bytes:
            file.seek(frame.start)
            return file.read(frame.num_bytes)

        for frame in frames:
            lines = [line for line in read_frame_lines(file, frame) if line[0] not in positions]
            writer.add(frame.num_bytes, frame.raw_bytes, lines, functools.partial(read_stored, frame))
        return writer.close()


class _FrameWriter:
    """Writes frames of given sizes into a file of a given size."""

    def __init__(self, sink: ByteSink, num_bytes: int) -> None:
        self._writer = DocumentWriter(sink)
        self._num_bytes = num_bytes
        self._frames: list[tuple[int, int]] = []
        self._gaps: list[tuple[int, int]] = []
        self._empty: list[tuple[int, int]] = []
        """Frames without a document; at the end of a file they become padding, not a blank line."""
        self._start = 0
        self._end_of_lines = 0

    def add(
        self, num_bytes: int, raw_bytes: int, lines: Sequence[_Line], store_whole: Callable[[bytes], bytes]
    ) -> None:
        """Add a frame; ``store_whole`` gives the stored bytes of one without a gap."""
        start = self._start
        self._start += raw_bytes
        if not lines:
            self._empty.append((num_bytes, raw_bytes))
            return
        for empty_bytes, num_spaces in self._empty:
            self._put(_fit(b" " * num_spaces, empty_bytes), num_spaces)
        self._empty = []
        parts = [b" " * (lines[0][0] - start)]
        ends = [*(position for position, _ in lines[1:]), self._start]
        for (position, line), end in zip(lines, ends, strict=True):
            parts += [line[:-1].ljust(end - position - 1), b"\n"]
            self._note_gap(position)
            self._end_of_lines = position + len(line)
        raw = b"".join(parts)
        is_whole = sum(len(line) for _, line in lines) == raw_bytes
        self._put(store_whole(raw) if is_whole else _fit(raw, num_bytes), raw_bytes)

    def _note_gap(self, end: int) -> None:
        if end > self._end_of_lines:
            self._gaps.append((self._end_of_lines, end - self._end_of_lines))

    def _put(self, stored: bytes, raw_bytes: int) -> None:
        self._writer.write_frame(stored, raw_bytes)
        self._frames.append((len(stored), raw_bytes))

    def close(self) -> FrameLayout:
        """Fill the file up to its size, and finish it."""
        self._note_gap(sum(raw_bytes for _, raw_bytes in self._frames))
        used = sum(num_bytes for num_bytes, _ in self._frames) + _count_overhead(len(self._frames) + 1)
        if self._num_bytes - used >= _PADDING.size:
            self._writer.write_frame(_pad(self._num_bytes - used), 0)
        self._writer.close()
        return FrameLayout(num_bytes=self._num_bytes, frames=self._frames, gaps=self._gaps)


def _count_overhead(num_frames: int) -> int:
    """Return the bytes of the header and the seek table of a file."""
    sink = io.BytesIO()
    writer = DocumentWriter(sink)
    for _ in range(num_frames):
        writer.write_frame(b"", 0)
    writer.close()
    return sink.tell()


def _pad(num_bytes: int) -> bytes:
    return _PADDING.pack(_PADDING_MAGIC, num_bytes - _PADDING.size).ljust(num_bytes, b"\0")


def _compress(level: int, raw: bytes) -> bytes:
    return zstandard.ZstdCompressor(level=level, write_checksum=True).compress(raw)


def _fit(raw: bytes, num_bytes: int) -> bytes:
    """Compress a frame to a size; it is larger only if less text compresses worse at every level."""
    for level in _LEVELS:
        stored = _compress(level, raw)
        if len(stored) == num_bytes:
            break
        if len(stored) + _PADDING.size <= num_bytes:
            return stored + _pad(num_bytes - len(stored))
    return stored


def read_layout(task: Task, name: str) -> FrameLayout | None:
    """Return the layout that a removal has left for an output of a task's job, if there is one."""
    url = storage.join(task.job_url, locate_layout(name))
    return FrameLayout(**storage.read_json(url)) if read_run_rules(task) and storage.exists(url) else None


class LayoutWriter:
    """A ``DocumentWriter`` that follows a layout, if the documents turn out to be those of that."""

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
        """Add a document; returns its bytes with those of the gaps beside it."""
        before = self._position
        self._skip_gap()
        self._position += self._writer.write(document)
        self._skip_gap()
        return self._position - before

    def _skip_gap(self) -> None:
        self._num_gaps += self._position in self._gaps
        self._position += self._gaps.get(self._position, 0)

    def abandon(self) -> None:
        """Stop without finishing the file."""
        self._spool.close()

    def close(self) -> None:
        """Write the file."""
        with self._spool:
            self._writer.close()
            raw_bytes = sum(raw_bytes for _, raw_bytes in self._layout.frames)
            if (self._position, self._num_gaps) == (raw_bytes, len(self._gaps)) and self._fits_frames():
                self._follow_layout()
                return
            self._warn(
                "the documents differ from those that a removal has left, and are written without gaps"
            )
            self._spool.seek(0)
            while block := self._spool.read(1 << 20):
                self._sink.write(block)

    def _fits_frames(self) -> bool:
        return all(not lines or lines[-1][0] + len(lines[-1][1]) <= end for end, lines in self._group_lines())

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
