"""Open binary files as byte arrays, and check their headers.

Local files are memory-mapped, so that the processes of a node share them. Classifiers, Bloom filters, suffix
arrays and URL lists are loaded this way.
"""

import struct
from dataclasses import dataclass
from typing import Any

import numpy as np
import numpy.typing as npt

from tokenmill import storage
from tokenmill.errors import FormatError, VersionError


@dataclass(frozen=True, kw_only=True)
class BinaryFormat:
    """A binary file format that begins with a magic number and a version."""

    name: str
    """The format's name for error messages, including its article ("a" or "an")."""
    magic: bytes
    """The first eight bytes."""
    version: int
    """The one version that this code reads."""
    header: struct.Struct
    """The layout of the header. Its first two fields are the magic number and the version."""


def map_format(url: str, kind: BinaryFormat) -> tuple[tuple[Any, ...], npt.NDArray[np.uint8]]:
    """Map a file of a given format, and return its header fields after the version, and all its bytes.

    Raises:
        InputError: the file is missing, a folder, or not readable.
        FormatError: the file has another format, or is shorter than its header.
        VersionError: the file has another version.
    """
    stored = map_file(url)
    return unpack_header(bytes(stored[: kind.header.size]), url, kind), stored


def unpack_header(stored: bytes, url: str, kind: BinaryFormat) -> tuple[Any, ...]:
    """Check the magic number and the version in a file's first bytes, and return the other header fields.

    Raises:
        FormatError: the file has another format, or is shorter than its header.
        VersionError: the file has another version.
    """
    if len(stored) < kind.header.size or stored[:8] != kind.magic:
        raise FormatError(f"this is not {kind.name}", where=url, got=repr(stored[:8]))
    _, version, *fields = kind.header.unpack_from(stored)
    if version != kind.version:
        raise VersionError(
            f"the file is {kind.name} in another version of the format than this release reads",
            where=url,
            expected=str(kind.version),
            got=str(version),
        )
    return tuple(fields)


def map_file(url: str) -> npt.NDArray[np.uint8]:
    """Return a file's bytes, memory-mapped if the file is local and otherwise read completely.

    Raises:
        InputError: the file is missing, a folder, or not readable.
    """
    if not storage.is_local(url):
        return np.frombuffer(storage.read_bytes(url), np.uint8)
    with storage.open_input(url) as file:
        if not file.seek(0, 2):
            return np.empty(0, np.uint8)  # an empty file cannot be mapped
        # Return a plain ndarray view, because slicing an np.memmap is several times slower.
        return np.asarray(np.memmap(file, np.uint8, "r"))
