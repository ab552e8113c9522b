"""Parse a GGUF file into plain metadata values and packed tensors (ggml repository, docs/gguf.md).

A packed tensor is still in the file's number format, which usually is a quantised block format.
``gguf.reader`` builds a model from these tensors, and ``models.stored`` reads the metadata.

The ``gguf`` package has a reader too, but it takes seconds to parse a vocabulary and dequantises few rows at
a time. This module therefore uses that package only for its block formats.
"""

import math
import mmap
import re
import struct
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import numpy as np
import numpy.typing as npt

from tokenmill.errors import FormatError, MissingExtraError
from tokenmill.storage.git_lfs import refuse_pointer_file

_MAGIC = b"GGUF"
_VERSIONS = (2, 3)
_STRUCT_CODES = {0: "B", 1: "b", 2: "H", 3: "h", 4: "I", 5: "i", 6: "f", 7: "?", 10: "Q", 11: "q", 12: "d"}
"""The ``struct`` format character of each numeric GGUF value type."""
# The GGUF value types that are not numbers.
_STRING = 8
_ARRAY = 9
_UNQUANTISED_DTYPES = {0: np.float32, 1: np.float16}
"""The NumPy dtype of each GGML tensor type that needs no dequantisation."""
_CHUNK_BYTES = 1 << 22
"""Number of packed bytes that are dequantised at once."""
_MAX_DIMS = 4
_read_length = struct.Struct("<Q").unpack_from


def parts_of(url: str) -> list[str]:
    """Return the URLs of all parts of a split GGUF model, or just ``url`` if it is not split.

    >>> parts_of("big-00002-of-00002.gguf")
    ['big-00001-of-00002.gguf', 'big-00002-of-00002.gguf']
    >>> parts_of("small.gguf")
    ['small.gguf']
    """
    match = re.fullmatch(r"(.*)-\d{5}-of-(\d{5})\.gguf", url)
    if not match:
        return [url]
    return [f"{match[1]}-{number:05d}-of-{match[2]}.gguf" for number in range(1, int(match[2]) + 1)]


def library() -> Any:
    """Import and return the ``gguf`` package, or raise MissingExtraError if it is not installed."""
    try:
        import gguf
        import gguf.quants
    except ImportError as error:
        raise MissingExtraError.of("gguf", "gguf", "models.gguf") from error
    return gguf


@dataclass(frozen=True, kw_only=True)
class PackedTensor:
    """A tensor's raw bytes in a GGUF file, with its shape and number format."""

    shape: tuple[int, ...]
    """The shape in torch's order, which is the reverse of the order in the file."""
    kind: int
    """The number format, as a value of ``gguf.GGMLQuantizationType``."""
    data: npt.NDArray[np.uint8]

    def unpacked(self) -> npt.NDArray[np.float32]:
        """Return the values dequantised to float32, or raise ValueError for an unknown block format."""
        if self.kind in _UNQUANTISED_DTYPES:
            return self.data.view(_UNQUANTISED_DTYPES[self.kind]).astype(np.float32).reshape(self.shape)
        name = library().GGMLQuantizationType(self.kind).name
        block_format = getattr(library().quants, name, None)
        if block_format is None:
            raise ValueError(f"the gguf package cannot dequantise {name}")
        block_format.init_grid()
        num_rows = math.prod(self.shape[:-1])
        rows = self.data.reshape(num_rows, -1)
        values = np.empty((num_rows, self.shape[-1]), dtype=np.float32)
        rows_per_chunk = max(_CHUNK_BYTES // rows.shape[1], 1)
        for start in range(0, num_rows, rows_per_chunk):
            values[start : start + rows_per_chunk] = block_format.dequantize_rows(
                rows[start : start + rows_per_chunk]
            )
        return values.reshape(self.shape)


class GgufFile:
    """A memory-mapped GGUF file.

    Raises:
        FormatError: the file is not in the GGUF format, or is truncated.
        MissingExtraError: the ``gguf`` package is not installed.

    Attributes:
        metadata: the metadata by key, as plain Python values.
        tensors: the packed tensors by name.
    """

    def __init__(self, path: Path | str, *, where: str) -> None:
        sizes = library().GGML_QUANT_SIZES
        try:
            with Path(path).open("rb") as file:
                self._data = mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_READ)
            if self._data[:4] != _MAGIC:
                raise ValueError(f"the file begins with {self._data[:4]!r}, not with {_MAGIC!r}")
            self._offset = 4
            version = self._number("I")
            if version not in _VERSIONS:
                raise ValueError(f"GGUF version {version}, but only versions {_VERSIONS} are supported")
            # The header continues with two counts, the metadata, and a description of each tensor.
            num_tensors = self._number("Q")
            num_values = self._number("Q")
            self.metadata: Mapping[str, Any] = {
                self._string(): self._typed_value(self._number("I")) for _ in range(num_values)
            }
            infos = [self._tensor_info() for _ in range(num_tensors)]
            alignment = int(self.metadata.get("general.alignment", 32))
            # The tensor data start at the next multiple of the alignment.
            data_start = -(-self._offset // alignment) * alignment
            self.tensors = {
                name: self._tensor(shape, kind, data_start + offset, sizes)
                for name, shape, kind, offset in infos
            }
        except (
            ValueError,
            struct.error,
            KeyError,
            TypeError,
            ArithmeticError,
            MemoryError,
            RecursionError,
        ) as error:
            # A Git LFS pointer in place of the file gets a more specific error.
            refuse_pointer_file(path, where)
            problem = "not a GGUF file, or a truncated one"
            raise FormatError(problem, where=where, got=str(error)) from error

    def release_pages(self) -> None:
        """Drop the file's pages from this process's resident memory.

        The tensors stay valid, and their pages are read again when they are needed.
        """
        self._data.madvise(mmap.MADV_DONTNEED)

    def _tensor(
        self, shape: tuple[int, ...], kind: int, start: int, sizes: Mapping[int, tuple[int, int]]
    ) -> PackedTensor:
        """Return the tensor whose data begin at the byte offset ``start``, without copying them.

        ``sizes`` holds the number of weights and of bytes in one block of each number format.
        """
        weights_per_block, bytes_per_block = sizes[kind]
        size = math.prod(shape) // weights_per_block * bytes_per_block
        return PackedTensor(
            shape=shape, kind=kind, data=np.frombuffer(self._data, np.uint8, count=size, offset=start)
        )

    def _tensor_info(self) -> tuple[str, tuple[int, ...], int, int]:
        """Read the description of the next tensor, and return its name, shape, format and offset."""
        name = self._string()
        num_dims = self._number("I")
        if num_dims > _MAX_DIMS:
            raise ValueError(f"a tensor has {num_dims} dims, but GGUF allows at most {_MAX_DIMS}")
        shape = tuple(self._number("Q") for _ in range(num_dims))[::-1]
        return name, shape, self._number("I"), self._number("Q")

    def _number(self, code: str) -> Any:
        """Read the next number, whose type is the ``struct`` format character ``code``."""
        [value] = struct.unpack_from(f"<{code}", self._data, self._offset)
        self._offset += struct.calcsize(code)
        return value

    def _string(self) -> str:
        return self._strings(1)[0]

    def _strings(self, count: int) -> list[str]:
        """Read the next ``count`` strings, each an 8-byte length followed by UTF-8 text.

        The loop calls no helper methods, because a vocabulary has hundreds of thousands of strings.
        """
        data = self._data
        size = len(data)
        end = self._offset
        strings = []
        for _ in range(count):
            start = end + 8
            end = start + _read_length(data, end)[0]
            if end > size:
                raise ValueError("the file ends in the middle of a string")
            strings.append(data[start:end].decode())
        self._offset = end
        return strings

    def _typed_value(self, kind: int) -> Any:
        """Read the next metadata value, which has the GGUF value type ``kind``."""
        if kind == _STRING:
            return self._string()
        if kind != _ARRAY:
            return self._number(_STRUCT_CODES[kind])
        # An array starts with the type and the number of its items.
        kind = self._number("I")
        length = self._number("Q")
        if kind == _STRING:
            return self._strings(length)
        if kind not in _STRUCT_CODES:
            return [self._typed_value(kind) for _ in range(length)]
        code = f"<{length}{_STRUCT_CODES[kind]}"
        values = struct.unpack_from(code, self._data, self._offset)
        self._offset += struct.calcsize(code)
        return list(values)
