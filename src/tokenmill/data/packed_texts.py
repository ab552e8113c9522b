"""Many texts in one array of UTF-8, so that a kernel can process all of them in a single call."""

from collections.abc import Iterator, Sequence
from typing import overload

import numpy as np
import numpy.typing as npt

Bytes = npt.NDArray[np.uint8]
Offsets = npt.NDArray[np.int64]


class PackedTexts(Sequence[str]):
    """A sequence of texts that are decoded on each access. Text i is ``data[starts[i] : ends[i]]``.

    Without ``starts``, the texts follow each other from the start of ``data``.
    """

    def __init__(self, data: Bytes, ends: Offsets, starts: Offsets | None = None) -> None:
        if starts is None:
            starts = np.zeros_like(ends)
            starts[1:] = ends[:-1]
        data.flags.writeable = False  # so that kernels compile for one array type
        self.data = data
        self.starts = np.ascontiguousarray(starts)
        self.ends = np.ascontiguousarray(ends)

    def __len__(self) -> int:
        return len(self.ends)

    def __iter__(self) -> Iterator[str]:
        data = self.data.data
        for start, end in zip(self.starts.tolist(), self.ends.tolist(), strict=True):
            yield str(data[start:end], "utf-8", "surrogatepass")

    @overload
    def __getitem__(self, index: int) -> str: ...

    @overload
    def __getitem__(self, index: slice) -> "PackedTexts": ...

    def __getitem__(self, index: int | slice) -> "str | PackedTexts":
        if isinstance(index, slice):
            return PackedTexts(self.data, self.ends[index], self.starts[index])
        return str(self.data[self.starts[index] : self.ends[index]].data, "utf-8", "surrogatepass")

    def select(self, mask: Sequence[bool]) -> "PackedTexts":
        """Return the texts for which ``mask`` is True, without copying their bytes."""
        is_selected = np.frombuffer(bytes(mask), np.bool_)
        return PackedTexts(self.data, self.ends[is_selected], self.starts[is_selected])

    @property
    def sizes(self) -> Offsets:
        """The size of each text in bytes."""
        return self.ends - self.starts


def pack_texts(texts: Sequence[str | bytes]) -> PackedTexts:
    """Encode and join texts, keeping lone surrogates. Texts that are packed already are returned unchanged.

    >>> pack_texts(["né", b"", "a"]).ends.tolist()
    [3, 3, 4]
    """
    if type(texts) is PackedTexts:
        return texts
    try:
        encoded = list(map(str.encode, texts))  # type: ignore[arg-type]
    except (TypeError, UnicodeEncodeError):  # a text is encoded already, or has a lone surrogate
        encoded = [
            text if isinstance(text, bytes) else text.encode("utf-8", "surrogatepass") for text in texts
        ]
    ends = np.fromiter(map(len, encoded), np.int64, len(encoded)).cumsum()
    return PackedTexts(np.frombuffer(b"".join(encoded), np.uint8), ends)


def measure_lengths(texts: Sequence[str]) -> Offsets:
    """Return the length of each text: in bytes if the texts are packed, and otherwise in characters."""
    return texts.sizes if type(texts) is PackedTexts else np.fromiter(map(len, texts), np.int64, len(texts))
