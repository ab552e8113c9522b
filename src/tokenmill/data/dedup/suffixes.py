"""Suffix files: the units of many documents and the sorted positions of their windows.

Substring deduplication (``substrings``) writes and searches these files.

A *unit* is a token id or a byte, a *window* the first ``window`` units of a suffix, within one document.
Positions are sorted by the whole suffix, so equal windows are adjacent.

Version 1, little endian:

    0    magic           8 bytes   TMSUFFIX
    8    version         uint32    1
    12   unit_bytes      uint32    1, 2 or 4
    16   window          uint64    units
    24   num_documents   uint64
    32   num_units       uint64    below 2 ** 31
    40   num_suffixes    uint64
    48   tokenizer       32 bytes  SHA-256 of the tokenizer.json; zeros: units are bytes
    80   made            uint32    how texts were compared: see ``compared``; 0 for raw texts
    84   zeros           44 bytes
    128  units           num_units · unit_bytes, then zeros up to a multiple of 8
    …    keys            num_documents · uint64
    …    ends            num_documents · uint64: one past the last unit of each document
    …    suffixes        num_suffixes · int32: positions with a whole window before their document's end

Manber and Myers 1993, "Suffix arrays: a new method for on-line string searches", SIAM J. Computing 22(5).
"""

import struct
from collections.abc import Sequence
from typing import Any

import numpy as np
import numpy.typing as npt

from tokenmill.base.extras import optional
from tokenmill.base.jit import compiled
from tokenmill.data.document import ByteSink
from tokenmill.data.text.mapped import BinaryFormat, map_format
from tokenmill.errors import ConfigError, FormatError

Units = npt.NDArray[Any]
Places = npt.NDArray[np.int64]
Digits = npt.NDArray[np.uint64]

VERSION = 1
_HEADER = struct.Struct("<8sIIQQQQ32sI44x")
_FORMAT = BinaryFormat(name="a suffix file", magic=b"TMSUFFIX", version=VERSION, header=_HEADER)
_MAX_BYTES = (1 << 31) - 1
_MAX_SAMPLES = 100_000
_GOLDEN = (5**0.5 - 1) / 2


def sort_suffixes(units: Units, ends: npt.NDArray[np.uint64], window: int) -> npt.NDArray[np.int32]:
    """Return the suffix array of the units, restricted to positions that start a whole window.

    Args:
        units: [units] uint8, uint16 or uint32.
        ends: [documents]: one past the last unit of each document.
        window: the number of units in a window, which must end within its document.

    Raises:
        ConfigError: too many units for one file.
        MissingExtraError: pydivsufsort is not installed.
    """
    width = min(units.itemsize, 3)  # vocabularies end below 2 ** 24
    if len(units) * width > _MAX_BYTES:
        raise ConfigError(
            "too much text for one suffix array",
            expected=f"at most {_MAX_BYTES // width} units",
            got=f"{len(units)} units",
            fix=f"--set jobs.JOB.sharding.target_bytes={_MAX_BYTES // 2}, or less",
        )
    divsufsort = optional("pydivsufsort", "suffix arrays").divsufsort
    # divsufsort sorts bytes. So write each unit in big-endian order, which preserves the order of the units,
    # and keep only the suffixes that start at a unit.
    columns = units.astype(units.dtype.newbyteorder(">")).view(np.uint8).reshape(-1, units.itemsize)
    text = np.ascontiguousarray(columns[:, units.itemsize - width :]).reshape(-1)
    positions = divsufsort(text) if len(text) else np.empty(0, np.int32)
    if width > 1:
        positions = positions[positions % width == 0] // width
    has_window = np.ones(len(units), bool)
    starts = np.append(np.uint64(0), ends[:-1]).astype(np.int64)
    for start, end in zip(starts.tolist(), ends.tolist(), strict=False):
        has_window[max(start, end - window + 1) : end] = False
    return np.asarray(positions[has_window[positions]], np.int32)


def write_suffixes(
    sink: ByteSink,
    units: Units,
    documents: tuple[npt.NDArray[np.uint64], npt.NDArray[np.uint64]],
    *,
    window: int,
    tokenizer_sha256: str = "",
    made: int = 0,
) -> int:
    """Sort the suffixes, write a suffix file, and return the number of suffixes.

    Args:
        sink: output stream.
        units: [units] uint8, uint16 or uint32.
        documents: the documents' keys, and one past the last unit of each.
        window: the number of units in a window.
        tokenizer_sha256: the tokenizer's SHA-256 in hexadecimal, or empty if the units are bytes.
        made: the flags of ``compared`` that say in which form the texts are compared.

    Raises:
        ConfigError: too many units for one file.
    """
    keys, ends = documents
    suffixes = sort_suffixes(units, ends, window)
    counts = (window, len(keys), len(units), len(suffixes))
    sha256 = bytes.fromhex(tokenizer_sha256)
    sink.write(_HEADER.pack(_FORMAT.magic, VERSION, units.itemsize, *counts, sha256, made))
    sink.write(units.astype(units.dtype.newbyteorder("<"), copy=False).tobytes())
    sink.write(bytes(-units.nbytes % 8))
    sink.write(keys.astype("<u8").tobytes() + ends.astype("<u8").tobytes())
    sink.write(suffixes.astype("<i4", copy=False).tobytes())
    return len(suffixes)


class SuffixFile:
    """A suffix file opened for reading. A local file is memory-mapped.

    Attributes:
        window: the number of units in a window.
        tokenizer_sha256: the tokenizer's SHA-256 in hexadecimal, or zeros if the units are bytes.
        made: the flags of ``compared`` that say in which form the texts were compared.
        units: the token ids or bytes of all documents.
        keys: the key of each document.
        ends: one past the last unit of each document.
        suffixes: the positions of the windows, in sorted order.

    Raises:
        FormatError: the file is not a suffix file, or is truncated.
        VersionError: the file has another format version.
    """

    def __init__(self, url: str) -> None:
        self.url = url
        header, file_bytes = map_format(url, _FORMAT)
        unit_bytes, window, num_documents, num_units, num_suffixes, sha256, self.made = header
        keys_start = _HEADER.size + num_units * unit_bytes + -num_units * unit_bytes % 8
        suffixes_start = keys_start + 16 * num_documents
        expected = suffixes_start + 4 * num_suffixes
        if unit_bytes not in (1, 2, 4) or len(file_bytes) != expected:
            raise FormatError(
                "a suffix file is truncated or damaged",
                where=url,
                expected=f"{expected} bytes",
                got=f"{len(file_bytes)} bytes",
            )
        self.window = int(window)
        self.tokenizer_sha256 = sha256.hex()
        self.units: Units = file_bytes[_HEADER.size :][: num_units * unit_bytes].view(f"<u{unit_bytes}")
        tables = file_bytes[keys_start:suffixes_start].view("<u8").reshape(2, num_documents)
        self.keys: npt.NDArray[np.uint64] = tables[0]
        self.ends: npt.NDArray[np.uint64] = tables[1]
        self.suffixes: npt.NDArray[np.int32] = file_bytes[suffixes_start:].view("<i4")

    def locate(self, places: Places) -> tuple[npt.NDArray[np.uint64], Places]:
        """Return the document key and the offset within that document for each position in ``units``."""
        indices = np.searchsorted(self.ends, places.astype(np.uint64), side="right")
        starts = np.append(np.uint64(0), self.ends)[indices].astype(np.int64)
        return self.keys[indices], places - starts


def open_suffixes(urls: Sequence[str]) -> list[SuffixFile]:
    """Open suffix files, and check that they were all made with the same settings.

    Raises:
        FormatError: they differ in their units, tokenizer or window, or one is damaged.
        VersionError: one is of another version.
    """
    files = [SuffixFile(url) for url in urls]
    for file in files:
        actual, expected = (
            f"windows of {item.window} units of {item.units.itemsize} bytes, {item.tokenizer_sha256[:12]}, "
            f"texts {'in plain form' if item.made else 'as they were saved'}"
            for item in (file, files[0])
        )
        if actual != expected:
            raise FormatError(
                "the suffix files were made with different settings, and do not belong together",
                where=file.url,
                expected=expected,
                got=actual,
            )
    return files


def borders(files: Sequence[SuffixFile], num_parts: int, samples_per_part: int = 64) -> list[Units]:
    """Choose up to ``num_parts - 1`` windows that split all sorted windows into similar parts.

    The borders are quantiles of a sample from all files.
    """
    total = sum(len(file.suffixes) for file in files)
    samples: list[bytes] = []
    num_samples = min(num_parts * samples_per_part, max(_MAX_SAMPLES, 8 * num_parts))
    step = max(1, total // max(1, num_samples))
    # In big-endian order, windows sort as bytes in the same way as by their units.
    sortable = files[0].units.dtype.newbyteorder(">") if files else np.dtype(np.uint8)
    for index, file in enumerate(files):
        # A file may have fewer suffixes than one step. So start each file at a different phase, spread evenly
        # by the golden ratio.
        places = file.suffixes[int(step * ((0.5 + index * _GOLDEN) % 1)) :: step].tolist()
        samples += [file.units[start : start + file.window].astype(sortable).tobytes() for start in places]
    samples.sort()
    chosen = [samples[len(samples) * part // num_parts] for part in range(1, num_parts) if samples]
    return [np.frombuffer(window, sortable).astype(files[0].units.dtype) for window in chosen]


def places_between(file: SuffixFile, low: Units | None, high: Units | None) -> Places:
    """Return the positions of a file's windows in [low, high), in sorted order. None means no limit."""
    start = 0 if low is None else int(first_suffix(file.units, file.suffixes, low))
    end = len(file.suffixes) if high is None else int(first_suffix(file.units, file.suffixes, high))
    return file.suffixes[start:end].astype(np.int64)


@compiled
def first_suffix(units: Units, suffixes: npt.NDArray[np.int32], window: Units) -> int:
    """Return the index of the first sorted suffix that is not less than ``window``."""
    low = 0
    high = len(suffixes)
    while low < high:
        middle = (low + high) // 2
        position = suffixes[middle]
        is_below = False
        for index in range(len(window)):
            if units[position + index] != window[index]:
                is_below = units[position + index] < window[index]
                break
        if is_below:
            low = middle + 1
        else:
            high = middle
    return low


@compiled
def digits_at(units: Units, places: Places, depth: int, count: int, bits: int) -> Digits:
    """Pack ``count`` units of each window, from unit ``depth`` on, into an order-preserving integer.

    ``places`` are the starts of the windows. A unit has ``bits`` bits; ``count * bits`` is at most 64.
    """
    values = np.empty(len(places), np.uint64)
    for index in range(len(places)):
        value = np.uint64(0)
        for position in range(places[index] + depth, places[index] + depth + count):
            value = (value << np.uint64(bits)) | np.uint64(units[position])
        values[index] = value
    return values


@compiled
def tail_hashes(units: Units, places: Places, depth: int, window: int) -> Digits:
    """Return a hash of the units [depth, window) of each window. ``places`` are the windows' starts."""
    values = np.empty(len(places), np.uint64)
    for index in range(len(places)):
        value = np.uint64(0xA4093822299F31D0)
        for position in range(places[index] + depth, places[index] + window):
            value = (value ^ np.uint64(units[position])) * np.uint64(0x9FB21C651E98DF25)
            value ^= value >> np.uint64(32)
        values[index] = value
    return values
