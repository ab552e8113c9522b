"""A temporary file of byte strings that can be read back in the order of their keys.

The code reader and the grouping of source files use it to sort more data than should be held in memory.
"""

import contextlib
import tempfile
from collections.abc import Iterator
from typing import IO, Generic, TypeVar

_MAX_MEMORY_BYTES = 64_000_000
_Key = TypeVar("_Key", str, tuple[int, str, str, int])


class Spool(Generic[_Key]):
    """A map whose keys are in memory and whose values are in a file. Adding a key again replaces it."""

    def __init__(self, file: IO[bytes]) -> None:
        self._file = file
        self._num_bytes = 0
        self._places: dict[_Key, tuple[int, int]] = {}  # the offset and size of each value in the file

    def add(self, key: _Key, data: bytes) -> None:
        """Store a value. All values must be added before the first one is read."""
        self._places[key] = (self._num_bytes, len(data))
        self._num_bytes += self._file.write(data)

    def sorted_keys(self) -> list[_Key]:
        """Return all keys in order."""
        return sorted(self._places)

    def read(self, key: _Key) -> bytes:
        """Return the value of a key."""
        start, size = self._places[key]
        self._file.seek(start)
        return self._file.read(size)


@contextlib.contextmanager
def temporary_file() -> Iterator[IO[bytes]]:
    """Open a temporary file for a ``Spool``. It stays in memory until it grows large."""
    with tempfile.SpooledTemporaryFile(_MAX_MEMORY_BYTES) as file:
        yield file
