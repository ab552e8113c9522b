"""Many lines in a few buffers, since a ``bytes`` object for each line costs more than a kernel's parsing."""

import functools
import io
from collections.abc import Iterator, Sequence
from typing import overload

import numpy as np

from tokenmill.data.packed_texts import Offsets


class PackedLines(Sequence[bytes]):
    """Lines that each end in a line feed, and that are copied out of their buffers only on access.

    Args:
        parts: buffers that together hold the lines. A line may span several of them.
        sizes: the size of each line, with its line feed.
    """

    def __init__(self, parts: Sequence[bytes | memoryview], sizes: Offsets) -> None:
        self.parts = parts
        self.sizes = sizes

    @functools.cached_property
    def data(self) -> bytes:
        """All lines, one after the other."""
        data = b"".join(self.parts)
        self.parts = [data]  # which frees the other buffers
        return data

    @functools.cached_property
    def _ends(self) -> Offsets:
        return self.sizes.cumsum()

    def __len__(self) -> int:
        return len(self.sizes)

    def __iter__(self) -> Iterator[bytes]:
        return io.BytesIO(self.data)

    @overload
    def __getitem__(self, index: int) -> bytes: ...

    @overload
    def __getitem__(self, index: slice) -> "PackedLines": ...

    def __getitem__(self, index: int | slice) -> "bytes | PackedLines":
        ends = self._ends[index]
        starts = ends - self.sizes[index]
        if not isinstance(index, slice):
            return self.data[starts:ends]
        spans = zip(starts.tolist(), ends.tolist(), strict=True)
        return PackedLines([self.data[start:end] for start, end in spans], self.sizes[index])


def find_lines(text: bytes, start: int = 0) -> PackedLines:
    r"""Return the lines of a text from an offset on, but not a last line without a line feed.

    >>> list(find_lines(b"a\n\nbc\nd"))
    [b'a\n', b'\n', b'bc\n']
    """
    stream = io.BytesIO(text)
    stream.seek(start)
    # Each line is freed at once, so all use the same memory. That is faster than a search with NumPy.
    sizes = np.fromiter(map(len, stream), np.int64)
    end = text.rfind(b"\n") + 1
    return PackedLines([memoryview(text)[start:end]], sizes if end == len(text) else sizes[:-1])


def pack_line(parts: Sequence[bytes]) -> PackedLines:
    """Return a single line, given its parts without the line feed."""
    return PackedLines([*parts, b"\n"], np.array([sum(map(len, parts)) + 1], np.int64))


def concatenate_lines(groups: Sequence[PackedLines]) -> PackedLines:
    """Return the lines of all groups, without copying them."""
    parts = [part for group in groups for part in group.parts]
    return PackedLines(parts, np.concatenate([group.sizes for group in groups]))
