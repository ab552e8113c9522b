"""Signature files: sorted band hashes of documents, and the sort keys that choose survivors.

The hashing jobs of deduplication write these files, and the later jobs read ranges of them.

Version 1, little-endian, 64-bit numbers unless noted::

    header      magic TMBANDS, version, bands, flags, system prompts; digest of the settings, documents, runs
    counts      rows of each band
    runs        first key, last key, number of documents: one run per piece of the input
    documents   key, priority, hash of the text, hash of the name; ascending keys within a run
    bands       per band: every 1024th hash; hashes, ascending; checks, if any; numbers (32 bits), if any

A *row* is one document's hash in one band. A *check* is the second half of a 128-bit hash. A *number* is a
document's index among the file's documents. Every 1024th hash serves as a *fence*, by which a reader finds a
range without reading the whole band. An index of earlier documents is such a file without documents and
numbers.

A document's job-wide number is its rank by key over all files. These numbers are dense, so they can index
arrays, and they do not depend on the sharding.
"""

import bisect
import enum
import itertools
import struct
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, BinaryIO

import numpy as np
import numpy.typing as npt

from tokenmill import storage
from tokenmill.data.document import ByteSink
from tokenmill.errors import FormatError, VersionError
from tokenmill.run_folder.jobs.job import Piece

Rows = npt.NDArray[np.uint64]
Ids = npt.NDArray[Any]
"""Numbers of documents: uint32 where these suffice, else uint64."""

VERSION = 1
_MAGIC = b"TMBANDS\0"
_HEADER = struct.Struct("<8sIIIIQQQ")
_HAS_CHECKS = 1
_HAS_NUMBERS = 2
_FENCE_ROWS = 1024  # rows from one fence to the next
_HEAD_BYTES = 1 << 12
KEY, PRIORITY, TEXT, NAME = range(4)
"""Indices of the columns in the table of documents."""


class SystemPrompts(enum.IntEnum):
    """The treatment of conversations' system prompts in a file's hashes."""

    IGNORED = 0
    """The documents may have some, but they were left out, as in files without this field."""
    ABSENT = 1
    HASHED = 2


def combine_system_prompts(by_file: Mapping[str, SystemPrompts]) -> SystemPrompts:
    """Return how several files together treat system prompts.

    Raises:
        FormatError: one file has hashed system prompts and another ignores them, so duplicates would stay.
    """
    files = {rule: name for name, rule in by_file.items() if rule != SystemPrompts.ABSENT}
    if len(files) > 1:
        raise FormatError(
            "signatures from before tokenmill 0.9 leave out system prompts, so they cannot be compared with "
            "newer ones of conversations that have a system prompt",
            where=files[SystemPrompts.IGNORED],
            fix="repeat the command that made these signatures with -o NEW_FOLDER, and use that run in its "
            "place, as in --earlier NEW_FOLDER",
        )
    return next(iter(files), SystemPrompts.ABSENT)


@dataclass(frozen=True, kw_only=True)
class Band:
    """Rows of one band, by ascending hash."""

    hashes: Rows
    checks: Rows
    """The second halves of 128-bit hashes. For 64-bit hashes, the array ``hashes`` itself."""
    numbers: Ids
    """The document number of each row. Empty in an index."""


@dataclass(frozen=True, kw_only=True)
class Signatures:
    """Contents of a signature file."""

    settings: int
    """Digest of the settings that made the hashes."""
    bands: Sequence[Band]
    documents: Rows
    """[documents, 4]: key, priority, hash of the text, hash of the name."""
    runs: Rows
    """[runs, 3]: first key, last key, number of documents."""
    system_prompts: SystemPrompts = SystemPrompts.IGNORED


def write_signatures(sink: ByteSink, signed: Signatures) -> None:
    """Write a file of signatures, or an index if it has no documents."""
    first_band = signed.bands[0]
    flags = 0
    if first_band.checks is not first_band.hashes:
        flags |= _HAS_CHECKS
    if len(signed.documents):
        flags |= _HAS_NUMBERS
    head = (_MAGIC, VERSION, len(signed.bands), flags, signed.system_prompts)
    sink.write(_HEADER.pack(*head, signed.settings, len(signed.documents), len(signed.runs)))
    counts = np.array([len(band.hashes) for band in signed.bands], "<u8")
    for part in (counts, signed.runs, signed.documents):
        sink.write(np.ascontiguousarray(part, "<u8").tobytes())
    for band in signed.bands:
        sink.write(np.ascontiguousarray(band.hashes[::_FENCE_ROWS], "<u8").tobytes())
        sink.write(np.ascontiguousarray(band.hashes, "<u8").tobytes())
        if flags & _HAS_CHECKS:
            sink.write(np.ascontiguousarray(band.checks, "<u8").tobytes())
        if flags & _HAS_NUMBERS:
            sink.write(np.ascontiguousarray(band.numbers, "<u4").tobytes())


class SignatureFile:
    """An open signature file, from which ranges can be read. ``where`` names it in errors.

    Attributes:
        settings: digest of the settings.
        system_prompts: how system prompts have entered the hashes.
        counts: the number of rows in each band.
        runs: [runs, 3]: first key, last key, number of documents.

    Raises:
        FormatError: the file is not a signature file, or is cut off.
        VersionError: the file has a newer format version.
    """

    def __init__(self, file: BinaryIO, where: str) -> None:
        self._file = file
        self.where = where
        head = file.read(_HEAD_BYTES)
        if len(head) < _HEADER.size or not head.startswith(_MAGIC):
            raise FormatError("the file is not a signature file", where=where, got=repr(head[:8]))
        _, version, num_bands, self._flags, prompts, self.settings, self.num_documents, num_runs = (
            _HEADER.unpack_from(head)
        )
        if version > VERSION:
            raise VersionError(
                "the signature file has a newer format version",
                where=where,
                expected=str(VERSION),
                got=str(version),
            )
        # The counts and the runs follow the header, and may extend beyond the bytes that were read.
        table_bytes = 8 * (num_bands + 3 * num_runs)
        tables = head[_HEADER.size : _HEADER.size + table_bytes]
        if len(tables) < table_bytes:
            tables += file.read(table_bytes - len(tables))
        if len(tables) < table_bytes:
            raise FormatError("a signature file is truncated", where=where, got=f"{len(tables)} bytes")
        self.counts: list[int] = np.frombuffer(tables, "<u8", num_bands).tolist()
        self.system_prompts = SystemPrompts(prompts) if any(self.counts) else SystemPrompts.ABSENT
        self.runs: Rows = np.frombuffer(tables, "<u8", 3 * num_runs, 8 * num_bands).reshape(-1, 3)
        self._documents_at = _HEADER.size + table_bytes
        # Compute the offset of each band. A document takes 32 bytes, and a band has its fences and then its
        # rows.
        self._starts = [self._documents_at + 32 * self.num_documents]
        for count in self.counts:
            self._starts.append(self._starts[-1] + 8 * -(-count // _FENCE_ROWS) + self._row_bytes * count)
        if (size := file.seek(0, 2)) != self._starts[-1]:
            raise FormatError(
                "a signature file is truncated",
                where=where,
                expected=f"{self._starts[-1]} bytes",
                got=f"{size} bytes",
            )

    @property
    def has_checks(self) -> bool:
        """True if hashes have 128 bits."""
        return bool(self._flags & _HAS_CHECKS)

    @property
    def _row_bytes(self) -> int:
        return 8 + (8 if self._flags & _HAS_CHECKS else 0) + (4 if self._flags & _HAS_NUMBERS else 0)

    def documents(self, start: int, end: int) -> Rows:
        """Read the sort keys of the documents [start, end), as an array of shape [documents, 4]."""
        return self._read(self._documents_at + 32 * start, 4 * (end - start), "<u8").reshape(-1, 4)

    def band(self, band: int, first: int, last: int) -> Band:
        """Read the rows of a band whose hashes are in [first, last)."""
        return self._read_rows(band, first, last, *self._find_rows(band, first, last))

    def read_blocks(self, band: int, first: int, last: int, max_rows: int) -> Iterator[Band]:
        """Yield a band's rows with hashes in [first, last), in blocks of at most ``max_rows``."""
        low, high = self._find_rows(band, first, last)
        for start in range(low, high, max_rows):
            yield self._read_rows(band, first, last, start, min(start + max_rows, high))

    def _find_rows(self, band: int, first: int, last: int) -> tuple[int, int]:
        """Return a range of rows that includes all hashes in [first, last), found from every 1024th hash."""
        count = self.counts[band]
        fences = self._read(self._starts[band], -(-count // _FENCE_ROWS), "<u8")
        # Start one fence earlier, since rows with the hash ``first`` may precede a fence of the same value.
        low = max(0, _FENCE_ROWS * (_lower_bound(fences, first) - 1))
        return low, min(count, _FENCE_ROWS * _lower_bound(fences, last))

    def _read_rows(self, band: int, first: int, last: int, low: int, high: int) -> Band:
        """Return those of the rows [low, high) that have hashes in [first, last)."""
        count = self.counts[band]
        hashes_at = self._starts[band] + 8 * -(-count // _FENCE_ROWS)
        hashes = self._read(hashes_at + 8 * low, high - low, "<u8")
        begin = _lower_bound(hashes, first)
        end = _lower_bound(hashes, last)
        hashes = hashes[begin:end]
        checks = hashes
        checks_at = hashes_at + 8 * count
        numbers_at = checks_at
        if self.has_checks:
            checks = self._read(checks_at + 8 * (low + begin), end - begin, "<u8")
            numbers_at = checks_at + 8 * count
        num_numbers = end - begin if self._flags & _HAS_NUMBERS else 0
        numbers = self._read(numbers_at + 4 * (low + begin), num_numbers, "<u4")
        return Band(hashes=hashes, checks=checks, numbers=numbers)

    def _read(self, start: int, count: int, dtype: str) -> npt.NDArray[Any]:
        self._file.seek(start)
        return np.frombuffer(self._file.read(count * int(dtype[-1])), dtype)


def _lower_bound(hashes: Rows, value: int) -> int:
    """Return the index of the first hash that is at least ``value``, which may be 2 ** 64."""
    return len(hashes) if value >= 1 << 64 else int(np.searchsorted(hashes, np.uint64(value)))


@dataclass(frozen=True, kw_only=True)
class KeyRun:
    """A sequence of documents with ascending keys that are contiguous in a signature file."""

    file: int
    """Index of the file."""
    start: int
    """The number of the run's first document within its file."""
    first: int
    """The job-wide number of the run's first document."""
    count: int


class Numbering:
    """Assigns job-wide document numbers, in the order of the keys over all signature files.

    Args:
        runs: for each file, a [runs, 3] array of first key, last key and number of documents.

    Attributes:
        total: the number of documents.
        runs: all runs in the order of their keys.

    Raises:
        FormatError: two runs overlap, which means that a document was hashed twice.
    """

    def __init__(self, runs: Sequence[Rows]) -> None:
        entries: list[tuple[int, int, int, int, int]] = []
        for file, rows in enumerate(runs):
            start = 0
            for first_key, last_key, count in rows.tolist():
                entries.append((first_key, last_key, file, start, count))
                start += count
        entries.sort()
        self.total = 0
        self.runs = list[KeyRun]()
        previous_last_key = -1
        previous_file = -1
        for first_key, last_key, file, start, count in entries:
            if first_key <= previous_last_key:
                raise FormatError(
                    "the same documents were hashed twice for deduplication",
                    where=f"files {previous_file} and {file} of the signatures",
                    fix="make sure that the input of signatures covers each document only once",
                )
            self.runs.append(KeyRun(file=file, start=start, first=self.total, count=count))
            self.total += count
            previous_last_key = last_key
            previous_file = file
        self._of_file: dict[int, list[KeyRun]] = {}
        for run in self.runs:
            self._of_file.setdefault(run.file, []).append(run)

    @property
    def dtype(self) -> np.dtype[np.uint32] | np.dtype[np.uint64]:
        """Smallest integer type that fits all document numbers."""
        return np.dtype(np.uint32) if self.total < 1 << 32 else np.dtype(np.uint64)

    def ids(self, file: int, numbers: Ids) -> Ids:
        """Convert a file's document numbers to job-wide ones."""
        runs = self._of_file.get(file, [])
        if len({run.first - run.start for run in runs}) == 1:  # usually a file's runs are consecutive
            return (numbers.astype(np.int64) + (runs[0].first - runs[0].start)).astype(self.dtype)
        runs = sorted(runs, key=lambda run: run.start)
        starts = np.array([run.start for run in runs], np.int64)
        shifts = np.array([run.first - run.start for run in runs], np.int64)
        indices = np.searchsorted(starts, numbers, side="right") - 1
        return (numbers.astype(np.int64) + shifts[indices]).astype(self.dtype)


class SignatureFiles:
    """All signature files of a job. Only one of them is open at a time.

    Attributes:
        settings: digest of the settings.
        system_prompts: for each file's URL, how system prompts have entered its hashes.
        num_bands: the number of bands, or 1 if there are no files.
        rows: the number of rows in all bands and files.
        has_checks: whether hashes have 128 bits.
        numbering: the job-wide document numbers.

    Raises:
        FormatError: the files were made with different settings.
    """

    def __init__(self, pieces: Sequence[Piece]) -> None:
        self._pieces = pieces
        runs: list[Rows] = []
        self.settings = 0
        self.system_prompts: dict[str, SystemPrompts] = {}
        self.num_bands = 1
        self.rows = 0
        self.has_checks = False
        for piece in pieces:
            with storage.open_input(piece.url) as file:
                signed = SignatureFile(file, piece.url)
            if runs and signed.settings != self.settings:
                raise FormatError(
                    "the signature files were made with different settings",
                    where=f"{pieces[0].url} and {piece.url}",
                    fix="make all of them with the same settings; if two releases made them, give their job "
                    "a new name in the recipe, so that it makes all of them again",
                )
            self.settings = signed.settings
            self.system_prompts[piece.url] = signed.system_prompts
            self.num_bands = len(signed.counts)
            self.has_checks = self.has_checks or signed.has_checks
            self.rows += sum(signed.counts)
            runs.append(signed.runs)
        self.numbering = Numbering(runs)

    def bands(self, band: int, first: int, last: int) -> Iterator[tuple[int, Band]]:
        """Yield the index of each file, with its rows of a band whose hashes are in [first, last)."""
        for index, piece in enumerate(self._pieces):
            with storage.open_input(piece.url) as file:
                yield index, SignatureFile(file, piece.url).band(band, first, last)

    def documents(self, first: int, last: int, most: int = 1 << 18) -> Iterator[tuple[int, Rows]]:
        """Yield the sort keys of the job's documents [first, last), in blocks of at most ``most``.

        Each block comes with the job-wide number of its first document.
        """
        runs = self.numbering.runs
        begin = bisect.bisect_right(runs, first, key=lambda run: run.first + run.count)
        end = bisect.bisect_left(runs, last, key=lambda run: run.first)
        for index, file_runs in itertools.groupby(runs[begin:end], key=lambda run: run.file):
            with storage.open_input(self._pieces[index].url) as file:
                signed = SignatureFile(file, self._pieces[index].url)
                for run in file_runs:
                    yield from _blocks_of(signed, run, first, last, most)


def _blocks_of(
    signed: SignatureFile, run: KeyRun, first: int, last: int, most: int
) -> Iterator[tuple[int, Rows]]:
    """Yield the sort keys of one run's documents in [first, last), with each block's first number."""
    high = min(last, run.first + run.count)
    shift = run.start - run.first
    for start in range(max(first, run.first), high, most):
        yield start, signed.documents(start + shift, min(start + most, high) + shift)
