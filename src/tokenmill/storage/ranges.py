"""Read a remote file as a seekable file, with few requests and few wasted bytes.

``RangeReader`` serves reads from a cache of fixed-size blocks. The blocks come from *streams*, each of which
is one open request for a byte range::

    read ──> blocks in a cache ──> open streams ──> RangeSource: S3, HTTP, …

A caller that knows which *span* it will read can announce it, and gets it in one request. Outside the span,
requests grow while reading is sequential, so that a header costs little and a whole file takes few requests.
"""

import contextlib
import io
from collections import OrderedDict
from collections.abc import Callable, Generator, Iterator
from dataclasses import dataclass
from typing import Any, BinaryIO, Protocol

from tokenmill.errors import InputError, NetworkError, StorageError
from tokenmill.storage.versions import FileState, size_of, tag_of

BLOCK_BYTES = 1 << 16
_MAX_CACHED_BLOCKS = 256
_MAX_GAP_BYTES = 8 << 20
"""The longest gap that a stream reads through. That is cheaper than a request, and fills the cache."""
_MAX_STREAMS = 4
"""The maximum number of open streams while a span is announced.

Reads alternate between the columns of a large Parquet row group, so several streams stay open.
"""
_FIRST_REQUEST_BYTES = 1 << 20
_MAX_REQUEST_BYTES = 1 << 28
_SLACK_BYTES = 2 * BLOCK_BYTES
"""The extra bytes to request beyond an announced byte range, whose last record may end after it."""
Blocks = Generator[bytes, None, None]
Check = Callable[[FileState], None]


class RangeSource(Protocol):
    """A remote file that can be read by byte ranges.

    A missing file raises ``FileNotFoundError``, and a forbidden one ``PermissionError``.
    """

    def state(self) -> FileState:
        """Return the file's size and ETag."""

    def blocks(self, start: int, end: int, check: Check) -> Blocks:
        """Yield the bytes [start, end) in blocks of ``BLOCK_BYTES``, shorter only at the file's end.

        ``check`` is called with the state in each response, before any of its bytes are yielded.
        """

    def close(self) -> None:
        """Release the source's resources."""


@contextlib.contextmanager
def input_errors(url: str) -> Iterator[None]:
    """Convert errors of opening a file to ``InputError``."""
    try:
        yield
    except FileNotFoundError as error:
        raise InputError("file not found", where=url, fix="check the path, or put the file back") from error
    except IsADirectoryError as error:
        raise InputError(
            "the path is a folder, but a file is needed", where=url, fix="name the file"
        ) from error
    except PermissionError as error:
        raise InputError(
            "file not readable", where=url, got=str(error), fix="check its permissions"
        ) from error


@dataclass(eq=False)
class _Stream:
    """An open range request, with the position of its next block."""

    blocks: Blocks
    position: int
    end: int


class RangeReader(io.RawIOBase):
    """A seekable reader of a remote file, which sends requests only when data or the size is needed.

    It reports failed reads as tokenmill errors, since the readers of file formats would mistake an
    ``OSError`` for a damaged file.

    Args:
        source: the remote file.
        url: the file's URL, for messages.
        version: the version that the file must have. If empty, any version is accepted.
    """

    def __init__(self, source: RangeSource, url: str, version: str = "") -> None:
        super().__init__()
        self.name = url
        self._source = source
        self._version = version
        self._state: FileState | None = None
        self._position = 0
        self._span: range | None = None
        self._request_bytes = 0
        self._cache: OrderedDict[int, bytes] = OrderedDict()
        self._streams: list[_Stream] = []

    def expect(self, start: int, end: int) -> None:
        """Announce that the bytes [start, end) will be read, and few others."""
        # Include the byte before `start`, since a reader of lines checks whether it is a line end.
        self._span = range(start - 1 - (start - 1) % BLOCK_BYTES, end)

    def readable(self) -> bool:
        """Return True, since the file can be read."""
        return True

    def seekable(self) -> bool:
        """Return True, since the file supports seeking."""
        return True

    def tell(self) -> int:
        """Return the current position in bytes."""
        return self._position

    def seek(self, offset: int, whence: int = io.SEEK_SET) -> int:
        """Move to a position in bytes."""
        base = 0
        if whence == io.SEEK_CUR:
            base = self._position
        elif whence == io.SEEK_END:
            base = self._num_bytes()
        self._position = max(0, base + offset)
        return self._position

    def readinto(self, buffer: Any) -> int:
        """Read some bytes into a buffer, and return their number, which is 0 at the end of the file.

        Raises:
            InputError: there is no such file, it may not be read, or it is of another version.
            StorageError: the file changed while it was read, or the server does not answer.
        """
        view = memoryview(buffer).cast("B")
        offset = self._position % BLOCK_BYTES
        stop = offset + len(view)
        block = self._block(self._position - offset, wanted_bytes=stop)
        data = block[offset:stop]
        view[: len(data)] = data
        self._position += len(data)
        return len(data)

    def readall(self) -> bytes:
        """Read from the current position to the end of the file."""
        return b"".join(iter(lambda: self.read(BLOCK_BYTES), b""))

    def close(self) -> None:
        """Close the open requests and the source, and drop the cache."""
        while self._streams:
            self._streams.pop().blocks.close()
        self._cache.clear()
        self._source.close()
        super().close()

    def _num_bytes(self) -> int:
        """Return the file's size, avoiding an extra request where possible."""
        if self._state is None:
            recorded_size = size_of(self._version)
            if recorded_size is not None:
                return recorded_size  # the first read verifies it
        if self._state is None and self._span is not None:
            self._block(0, 1)  # readers start at the first block anyway, so this costs no extra request
        if self._state is None:
            with input_errors(self.name):
                self._check(self._source.state())
        assert self._state is not None
        return self._state.num_bytes

    def _check(self, state: FileState) -> None:
        """Check a response's file state against the required version and against earlier responses."""
        state.check(self.name, self._version)
        if self._state is not None and not state.matches(self._state.version):
            raise StorageError(
                "a file changed while it was being read",
                where=self.name,
                expected=f"size and tag {self._state.version}",
                got=state.version,
                fix="do not modify inputs while a run reads them; then tokenmill resume",
            )
        self._state = state

    def _block(self, start: int, wanted_bytes: int) -> bytes:
        """Return the block that starts at byte ``start``, which is empty beyond the end of the file."""
        if start in self._cache:
            self._cache.move_to_end(start)
            return self._cache[start]
        if self._state is not None and start >= self._state.num_bytes:
            return b""
        # Continue the closest open stream that will reach this block soon, or else open a new one.
        nearby_streams = [
            candidate
            for candidate in self._streams
            if start - _MAX_GAP_BYTES <= candidate.position <= start < candidate.end
        ]
        stream = (
            max(nearby_streams, key=lambda candidate: candidate.position)
            if nearby_streams
            else self._request(start, wanted_bytes)
        )
        # Read up to the wanted block. The stream is closed afterwards, unless it has more to deliver.
        self._streams = [other for other in self._streams if other is not stream]
        with input_errors(self.name), contextlib.ExitStack() as cleanup:
            cleanup.callback(stream.blocks.close)
            while stream.position <= start:
                block = next(stream.blocks, b"")
                if not block:
                    break
                self._keep(stream.position, block)
                stream.position += BLOCK_BYTES
            if start < stream.position < stream.end:  # it has more blocks, so keep it open
                cleanup.pop_all()
                self._streams.append(stream)
        return self._cache.get(start, b"")

    def _keep(self, start: int, block: bytes) -> None:
        """Add a block to the cache, evicting the least recently used block if the cache is full."""
        self._cache[start] = block
        self._cache.move_to_end(start)
        if len(self._cache) > _MAX_CACHED_BLOCKS:
            self._cache.popitem(last=False)

    def _request(self, start: int, wanted_bytes: int) -> _Stream:
        """Open a new stream at byte ``start``, ending at the next cached block at the latest."""
        if self._span is not None and start in self._span:
            end = self._span.stop + _SLACK_BYTES
            self._request_bytes = 0
        else:
            min_bytes = _FIRST_REQUEST_BYTES if self._span is None else BLOCK_BYTES
            # Requests grow fourfold while reading is sequential, that is, while the previous block is cached.
            grown_bytes = 4 * self._request_bytes if start - BLOCK_BYTES in self._cache else 0
            self._request_bytes = min(max(min_bytes, grown_bytes), _MAX_REQUEST_BYTES)
            end = start + max(self._request_bytes, wanted_bytes)
        end += -end % BLOCK_BYTES  # round up to whole blocks
        later_cached_starts = (cached_start for cached_start in self._cache if cached_start > start)
        end = min([end, *later_cached_starts])
        # Make room by closing the least recently used streams.
        max_streams = 1 if self._span is None else _MAX_STREAMS
        while len(self._streams) >= max_streams:
            self._streams.pop(0).blocks.close()
        return _Stream(self._source.blocks(start, end, self._check), start, end)


class OpenedFile:
    """A file opened by fsspec, as a ``RangeSource``. Its read failures become ``NetworkError``."""

    def __init__(self, file: BinaryIO, url: str) -> None:
        self._file = file
        self._url = url

    def state(self) -> FileState:
        """Return the file's size, and its ETag if the file system has one."""
        details = getattr(self._file, "details", None) or {}
        return FileState(
            num_bytes=self._file.seek(0, io.SEEK_END), tag=tag_of(str(details.get("etag") or ""))
        )

    def blocks(self, start: int, end: int, check: Check) -> Blocks:
        """Yield the bytes [start, end) in blocks."""
        state = self.state()
        check(state)
        for position in range(start, min(end, state.num_bytes), BLOCK_BYTES):
            try:
                yield self._read(position, min(BLOCK_BYTES, state.num_bytes - position))
            except (FileNotFoundError, PermissionError):
                raise
            except Exception as error:  # every file system has errors of its own
                raise NetworkError(
                    "a remote file could not be read",
                    where=f"{self._url} at byte {position}",
                    got=f"{type(error).__name__}: {error}",
                    fix="check the network, then tokenmill resume RUN",
                ) from error

    def _read(self, position: int, num_bytes: int) -> bytes:
        self._file.seek(position)
        block = self._file.read(num_bytes)
        if len(block) < num_bytes:
            raise EOFError(f"{len(block)} of {num_bytes} bytes")
        return block

    def close(self) -> None:
        """Close the file."""
        self._file.close()
