"""The file formats of a sparse Bloom filter, which no task holds in memory as a whole.

A *sparse filter* lists the bits that the documents of one shard set, batch by batch. A file of *answers* says
for a range of bits which of those were set before their batch. Ranges consist of *cells*, equal parts of the
filter, so that a sparse filter can be read by range without knowing how many ranges there will be.
Consecutive batches form a *group*, which is stored cell by cell, so that a range takes one read of it.

Both are of version 1 and little endian, and their numbers are uint64. They begin with magic (``TMSPARS`` or
``TMANSWR``, and a zero), version (uint32), four zeros, SHA-256 of the settings, and SHA-256 of the pieces of
the shard (zeros in answers). They end with three numbers::

    sparse    for each group, cell and batch: the gaps between the batch's ascending positions, as LEB128
              for each border of cells and each batch: bytes of the batch's gaps so far, position before it
              for each batch the offset of its group
              for each batch its last document key
              batches, fingerprint (64 bits of the SHA-256 of all before these three), size of the file
    answers   for each shard its fingerprint, and for each batch: the number of answers, and a bit for each
              for each shard its offset; the end of the last
              shards, set bits of the range, size of the file
"""

import hashlib
import io
import itertools
import struct
from collections.abc import Iterator, Sequence
from typing import BinaryIO

import numpy as np

from tokenmill import storage
from tokenmill.data.dedup.bloom.kernels import Bits, Flags, Positions, decode_gaps, encode_gaps, insert
from tokenmill.data.dedup.workloads import BLOOM_GROUP_SHARE
from tokenmill.data.text.mapped import BinaryFormat, unpack_header
from tokenmill.errors import ConfigError, FormatError
from tokenmill.run_folder.jobs.job import Piece

SUFFIX = ".sparse"
NUM_CELLS = 2048
SETTINGS_FIX = (
    "give all jobs the same bloom settings; with earlier filters, also use their expected_items "
    "(counter bloom/expected_items_max); a filter that treats all numbers as equal needs numbers_alike: true"
)
_BATCH_POSITIONS = 1 << 24
"""Bit positions per batch, which bounds the memory of both passes. Smaller batches have larger gaps."""
_HEADER = struct.Struct("<8sI4x32s32s")
_TRAILER = struct.Struct("<QQQ")
_SPARSE = BinaryFormat(name="a sparse Bloom filter", magic=b"TMSPARS\0", version=1, header=_HEADER)
_ANSWERS = BinaryFormat(name="a file of Bloom answers", magic=b"TMANSWR\0", version=1, header=_HEADER)


def count_cell_words(num_bits: int) -> int:
    """Return the size in 64-bit words of one of the ``NUM_CELLS`` equal ranges of a Bloom filter.

    The last ranges may be beyond the filter's end.
    """
    return -(-num_bits // (64 * NUM_CELLS))


def _digest_pieces(pieces: Sequence[Piece]) -> bytes:
    spans = np.array([(piece.file_index, piece.start, piece.end) for piece in pieces], "<u8")
    return hashlib.sha256(spans.tobytes()).digest()


def _write_trailer(output: storage.OutputFile, count: int, summary: int) -> None:
    output.write(_TRAILER.pack(count, summary, output.num_bytes + _TRAILER.size))


class _File:
    """An open sparse filter or file of answers, with its header and trailer checked.

    Attributes:
        count: the number of batches of a sparse filter, or the number of shards in a file of answers.
        summary: the fingerprint of a sparse filter, or the number of set bits in the answers' range.
    """

    def __init__(self, file: BinaryIO, url: str, kind: BinaryFormat, settings: bytes) -> None:
        self._file = file
        self.url = url
        stored_settings, self.pieces = unpack_header(file.read(_HEADER.size), url, kind)
        if stored_settings != settings:
            raise FormatError(f"{kind.name} was made with other settings", where=url, fix=SETTINGS_FIX)
        self._end = file.seek(0, 2) - _TRAILER.size
        self.count, self.summary, size = _TRAILER.unpack(self.read(self._end, self._end + _TRAILER.size))
        if size != self._end + _TRAILER.size:
            raise FormatError(f"{kind.name} is truncated", where=url, fix="tokenmill verify RUN --repair")

    def read(self, start: int, end: int) -> bytes:
        if not 0 <= start <= end <= self._end + _TRAILER.size:
            raise _damaged(self.url)
        self._file.seek(start)
        return self._file.read(end - start)

    def read_numbers(self, back: int, count: int) -> list[int]:
        """Read ``count`` uint64 values that start ``back`` values before the trailer."""
        start = self._end - 8 * back
        return list(struct.unpack(f"<{count}Q", self.read(start, start + 8 * count)))

    def read_batches(self, cells: range, num_bits: int) -> Iterator[Positions]:
        """Yield the sorted bit positions that each batch of documents sets in a range of the filter.

        The filter is divided into ``NUM_CELLS`` equal cells, and ``cells`` selects some of them. The
        positions are relative to the start of the first selected cell.
        """
        num_batches = self.count
        # The table of borders has NUM_CELLS + 1 rows, with two numbers per batch. The batches' group offsets
        # and last keys follow it, and together take as much space as one more row.
        row_bytes = 16 * num_batches
        first_row_offset = self._end - (NUM_CELLS + 2 - cells.start) * row_bytes
        rows = self.read(first_row_offset, first_row_offset + (len(cells) + 1) * row_bytes)
        borders = np.frombuffer(rows, "<u8").reshape(-1, num_batches, 2)
        group_offsets = np.array(self.read_numbers(2 * num_batches, num_batches), np.uint64)
        batches = itertools.chain.from_iterable(
            self._read_group(int(offset), borders[:, group_offsets == offset, 0])
            for offset in np.unique(group_offsets)
        )
        cell_bits = 64 * count_cell_words(num_bits)
        first_bit = cells.start * cell_bits
        end_bit = min(num_bits, cells.stop * cell_bits)
        for gaps, previous_position in zip(batches, borders[0, :, 1].tolist(), strict=True):
            # The position before the first gap may be below ``first_bit``. The unsigned sum wraps around.
            origin = np.uint64((previous_position - first_bit) % 2**64)
            positions = decode_gaps(np.frombuffer(gaps, np.uint8), origin)
            # The kernels do not check bounds, so reject positions outside the cells here.
            if len(positions) and first_bit + int(positions.max()) >= end_bit:
                raise _damaged(self.url)
            yield positions

    def _read_group(self, start: int, offsets: Positions) -> Iterator[bytes]:
        """Yield the gaps of each batch of a group, given their offsets as [borders, batches]."""
        data = memoryview(self.read(start + int(offsets[0].sum()), start + int(offsets[-1].sum())))
        # The group is stored cell by cell. Find each batch's byte range in every cell, and join these ranges.
        sizes = np.diff(offsets, axis=0)
        ends = sizes.cumsum().reshape(sizes.shape)
        for spans in np.stack([ends - sizes, ends]).T:
            yield b"".join(data[first:end] for first, end in spans.tolist())


class SparseWriter:
    """Writes the sparse filter of a shard's pieces."""

    def __init__(
        self, output: storage.OutputFile, settings: bytes, num_bits: int, pieces: Sequence[Piece]
    ) -> None:
        self._output = output
        self._cell_bits = np.uint64(64 * count_cell_words(num_bits))
        self._batch = bytearray()
        self._key = 0
        self._group: list[bytes] = []
        self._group_bytes = BLOOM_GROUP_SHARE * sum(piece.end - piece.start for piece in pieces)
        self._group_starts: list[int] = []
        self._borders: list[Positions] = []
        self._last_keys: list[int] = []
        output.write(_HEADER.pack(_SPARSE.magic, _SPARSE.version, settings, _digest_pieces(pieces)))

    def add(self, positions: Positions, key: int) -> None:
        """Add the bits of the next document."""
        if len(self._batch) >= 8 * _BATCH_POSITIONS:
            self._end_batch()
            if sum(map(len, self._group)) >= self._group_bytes:
                self._write_group()
        self._batch += positions.tobytes()
        self._key = key

    def finish(self) -> None:
        """Write the last group, and the end of the file."""
        self._end_batch()
        self._write_group()
        self._output.write(np.hstack(self._borders).astype("<u8", copy=False).tobytes())
        self._output.write(np.array([self._group_starts, self._last_keys], "<u8").tobytes())
        _write_trailer(self._output, len(self._last_keys), int(self._output.sha256[:16], 16))

    def _write_group(self) -> None:
        batches = list(zip(self._group, self._borders[-len(self._group) :], strict=True))
        for cell in range(NUM_CELLS):
            parts = (gaps[borders[cell, 0] : borders[cell + 1, 0]] for gaps, borders in batches)
            self._output.write(b"".join(parts))
        self._group = []

    def _end_batch(self) -> None:
        positions = np.frombuffer(self._batch, np.uint64)
        positions.sort()
        gaps, borders = encode_gaps(positions, self._cell_bits, NUM_CELLS)
        self._group.append(gaps.tobytes())
        self._group_starts.append(self._output.num_bytes)
        self._borders.append(borders)
        self._last_keys.append(self._key)
        self._batch = bytearray()


def insert_sparse(url: str, settings: bytes, num_bits: int, bits: Bits, cells: range) -> None:
    """Set the bits that a sparse filter lists in ``bits``, which holds only the given cells."""
    with storage.open_input(url) as file:
        for positions in _File(file, url, _SPARSE, settings).read_batches(cells, num_bits):
            insert(bits, positions.reshape(-1, 1))


def write_answers(
    output: storage.OutputFile,
    filters: Sequence[Piece],
    settings: bytes,
    num_bits: int,
    bits: Bits,
    cells: range,
) -> None:
    """Replay all shards' sparse filters in order, and write which of their bits were already set.

    ``bits`` holds only the given cells, and is updated in place.
    """
    output.write(_HEADER.pack(_ANSWERS.magic, _ANSWERS.version, settings, b""))
    offsets = [output.num_bytes]
    for piece in _in_order(filters):
        with storage.open_input(piece.url) as file:
            stored = _File(file, piece.url, _SPARSE, settings)
            output.write(stored.summary.to_bytes(8, "little"))
            for positions in stored.read_batches(cells, num_bits):
                answers = insert(bits, positions.reshape(-1, 1))
                output.write(len(answers).to_bytes(8, "little") + np.packbits(answers).tobytes())
        offsets.append(output.num_bytes)
    output.write(np.array(offsets, "<u8").tobytes())
    _write_trailer(output, len(filters), int(np.bitwise_count(bits).sum()))


def _in_order(files: Sequence[Piece]) -> list[Piece]:
    """Sort files by the numbers in their names, even if those have outgrown their zero padding."""
    return sorted(files, key=lambda piece: (len(piece.name), piece.name))


class ShardAnswers:
    """For each bit that one shard's documents set, whether an earlier batch of documents had set it.

    These *answers* are collected from the files that the shards of the merge job wrote.

    Attributes:
        num_set: the number of set bits in the whole filter after the last shard.
    """

    def __init__(
        self, filters: Sequence[Piece], answers: Sequence[Piece], settings: bytes, shard: int
    ) -> None:
        if shard >= len(filters):
            raise _other_shards(filters[-1].url)
        self._url = _in_order(filters)[shard].url
        self._settings = settings
        self._ranges: list[io.BytesIO] = []
        self.num_set = 0
        for piece in _in_order(answers):
            with storage.open_input(piece.url) as file:
                stored = _File(file, piece.url, _ANSWERS, settings)
                if stored.count != len(filters):
                    raise _other_answers(piece.url)
                start, end = stored.read_numbers(stored.count + 1 - shard, 2)  # this shard's byte range
                self._ranges.append(io.BytesIO(stored.read(start, end)))
                self.num_set += stored.summary

    def read_batches(self, pieces: Sequence[Piece], num_bits: int) -> Iterator[tuple[int, Positions, Bits]]:
        """Yield each batch's last key, its bit positions, and a bitmap of which were set before it."""
        with storage.open_input(self._url) as file:
            stored = _File(file, self._url, _SPARSE, self._settings)
            if stored.pieces != _digest_pieces(pieces):
                raise _other_shards(self._url)
            if any(int.from_bytes(stream.read(8), "little") != stored.summary for stream in self._ranges):
                raise _other_answers(self._url)
            last_keys = stored.read_numbers(stored.count, stored.count)
            for key, positions in zip(
                last_keys, stored.read_batches(range(NUM_CELLS), num_bits), strict=True
            ):
                answers = np.concatenate([_read_answers(stream) for stream in self._ranges])
                if len(answers) != len(positions):
                    raise _other_answers(self._url)
                padded = np.pad(answers, (0, -len(answers) % 64))
                yield key, positions, np.packbits(padded, bitorder="little").view("<u8")


def _read_answers(stream: BinaryIO) -> Flags:
    count = int.from_bytes(stream.read(8), "little")
    return np.unpackbits(np.frombuffer(stream.read(-(-count // 8)), np.uint8), count=count).view(np.bool_)


def _damaged(url: str) -> FormatError:
    fix = "tokenmill verify RUN --repair"
    return FormatError("a file of a sparse Bloom filter is damaged", where=url, fix=fix)


def _other_shards(url: str) -> ConfigError:
    fix = "give the run_fill and run_filter jobs the same documents and the same sharding"
    return ConfigError("the sparse Bloom filters do not match this job's shards", where=url, fix=fix)


def _other_answers(url: str) -> FormatError:
    fix = "give this job the filters that the run_merge job reads, and that job's whole `answers` output"
    return FormatError("the merge job's answers were made from different sparse filters", where=url, fix=fix)
