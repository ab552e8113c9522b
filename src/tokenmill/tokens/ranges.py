"""Read byte ranges of any number of files, with bounded file descriptors and memory.

    a local file     is memory-mapped; a process keeps only the newest few maps
    a remote object  is read by range requests, through one page cache for the whole process

Token shards are read through this module. Both kinds of file are thread-safe, and raise an error if they find
that the file has changed since it was opened.
"""

import mmap
import os
import threading
import weakref
from collections import OrderedDict
from collections.abc import Callable, Hashable, Sequence
from concurrent.futures import ThreadPoolExecutor
from typing import BinaryIO, Protocol, TypeVar

import numpy as np
from numpy.typing import NDArray

from tokenmill import storage
from tokenmill.errors import StorageError
from tokenmill.storage.names import FileRange

MAX_MAPS = 64
"""Maximum number of local files that stay mapped. Each map holds a file descriptor."""
MAX_CACHED_BYTES = 32 << 20
"""Maximum bytes of remote objects that the cache keeps."""
NUM_READERS = 16
"""Number of threads that read from a remote store concurrently."""
_PAGE_BYTES = 1 << 15
_MAX_PAGED_BYTES = 1 << 20
"""A longer range is fetched and cached as a whole, not page by page."""
_MAX_REQUEST_BYTES = 64 << 20

_Bytes = NDArray[np.uint8]
_Item = TypeVar("_Item")
_Result = TypeVar("_Result")


class RangedFile(Protocol):
    """A file whose byte ranges can be read, and which does not need to be closed."""

    num_bytes: int
    tail: bytes
    """The file's last bytes, as read when it was opened."""

    def head(self, count: int) -> bytes:
        """Return the file's first ``count`` bytes."""

    def view(self, start: int, end: int) -> _Bytes:
        """Return the bytes [start, end) as a read-only array.

        Raises:
            InputError: the file no longer exists.
            StorageError: the file has changed, or its store does not respond.
        """


def open_ranges(url: str, *, tail_bytes: int, tail: FileRange | None = None) -> RangedFile:
    """Open a file for range reads, and read its last ``tail_bytes`` bytes.

    For a remote file, an already fetched ``tail`` saves that request. Raises ``InputError`` if the file does
    not exist.
    """
    if storage.is_local(url):
        return _LocalFile(url, tail_bytes)
    return _RemoteFile(url, tail or storage.read_range(url, -tail_bytes, tail_bytes))


def map_reads(read: Callable[[_Item], _Result], items: Sequence[_Item], *, is_remote: bool) -> list[_Result]:
    """Return ``read(item)`` for each item in order, using a thread pool if the reads are remote."""
    if not is_remote or len(items) < 2:
        return [read(item) for item in items]
    # The first read runs alone. Otherwise every thread would find no connection, and make its own client.
    first = read(items[0])
    pool = ThreadPoolExecutor(NUM_READERS, "reader")
    try:
        return [first, *pool.map(read, items[1:])]
    finally:
        pool.shutdown(cancel_futures=True)


def _changed(url: str) -> StorageError:
    return StorageError(
        "a file changed while it was being read",
        where=url,
        fix="restore the file, and do not change inputs while a run reads them; then tokenmill resume",
    )


_lock = threading.Lock()
_maps: "weakref.WeakKeyDictionary[_LocalFile, _Bytes]" = weakref.WeakKeyDictionary()
"""The mapped local files, oldest first. An evicted map stays open while an array refers to it."""


class _LocalFile:
    """A memory-mapped ``RangedFile``, which is mapped at its first read and again after an eviction."""

    def __init__(self, url: str, tail_bytes: int) -> None:
        self._url = url
        self._tail_bytes = tail_bytes
        with storage.open_input(url) as file:
            self.num_bytes, self.tail = self._read_size_and_tail(file)

    def _read_size_and_tail(self, file: BinaryIO) -> tuple[int, bytes]:
        size = os.fstat(file.fileno()).st_size
        return size, os.pread(file.fileno(), self._tail_bytes, max(0, size - self._tail_bytes))

    def head(self, count: int) -> bytes:
        with storage.open_input(self._url) as file:
            return os.pread(file.fileno(), count, 0)

    def view(self, start: int, end: int) -> _Bytes:
        mapped = _maps.get(self)
        return (self._map() if mapped is None else mapped)[start:end]

    def _map(self) -> _Bytes:
        with storage.open_input(self._url) as file:
            # Compare size and tail, not the modification time: files on scratch are touched to keep them from
            # being purged.
            if self._read_size_and_tail(file) != (self.num_bytes, self.tail):
                raise _changed(self._url)
            buffer = mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_READ)
        mapped: _Bytes = np.ndarray(self.num_bytes, np.uint8, buffer)
        with _lock:
            _maps[self] = mapped
            for oldest in list(_maps)[:-MAX_MAPS]:
                del _maps[oldest]
        return mapped


class _Cache:
    """An LRU cache of byte strings, limited to ``MAX_CACHED_BYTES``."""

    def __init__(self) -> None:
        self._items: OrderedDict[Hashable, bytes] = OrderedDict()
        self._num_bytes = 0

    def get(self, key: Hashable) -> bytes:
        """Return the cached bytes, or empty bytes if the key is missing."""
        with _lock:
            if key in self._items:
                self._items.move_to_end(key)
            return self._items.get(key, b"")

    def put(self, key: Hashable, data: bytes) -> None:
        with _lock:
            self._num_bytes += len(data) - len(self._items.get(key, b""))
            self._items[key] = data
            while self._num_bytes > MAX_CACHED_BYTES:
                self._num_bytes -= len(self._items.popitem(last=False)[1])


_cache = _Cache()


class _RemoteFile:
    """A ``RangedFile`` that is read with range requests, through the process's page cache."""

    def __init__(self, url: str, tail: FileRange) -> None:
        self.num_bytes = tail.num_bytes
        self.tail = tail.data
        self._url = url
        self._version = tail.version
        self._key = object()  # identifies this file's entries in the cache

    def head(self, count: int) -> bytes:
        return self._fetch(0, min(count, self.num_bytes))

    def view(self, start: int, end: int) -> _Bytes:
        if end <= start:
            return np.frombuffer(b"", np.uint8)
        if end - start > _MAX_PAGED_BYTES:
            data = _cache.get((self._key, start, end))
            if not data:
                data = self._fetch(start, end)
                if len(data) <= MAX_CACHED_BYTES:
                    _cache.put((self._key, start, end), data)
            return np.frombuffer(data, np.uint8)
        first_page = start // _PAGE_BYTES
        data = b"".join(self._pages(range(first_page, (end - 1) // _PAGE_BYTES + 1)))
        return np.frombuffer(data, np.uint8, end - start, start - first_page * _PAGE_BYTES)

    def _pages(self, numbers: range) -> list[bytes]:
        """Return consecutive pages, fetching all the uncached ones with one read."""
        pages = {number: _cache.get((self._key, number)) for number in numbers}
        if missing := [number for number, page in pages.items() if not page]:
            data = self._fetch(missing[0] * _PAGE_BYTES, min((missing[-1] + 1) * _PAGE_BYTES, self.num_bytes))
            for number in missing:
                offset = (number - missing[0]) * _PAGE_BYTES
                pages[number] = data[offset : offset + _PAGE_BYTES]
                _cache.put((self._key, number), pages[number])
        return list(pages.values())

    def _fetch(self, start: int, end: int) -> bytes:
        parts = []
        for first in range(start, end, _MAX_REQUEST_BYTES):
            part = storage.read_range(self._url, first, min(_MAX_REQUEST_BYTES, end - first))
            if (part.num_bytes, part.version) != (self.num_bytes, self._version):
                raise _changed(self._url)
            parts.append(part.data)
        return b"".join(parts)
