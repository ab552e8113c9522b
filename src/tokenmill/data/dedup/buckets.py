"""The deduplication job that finds pairs of documents with the same hash in a band.

The bands and their 64-bit hashes form one integer range, which is split evenly among the job's shards. A
*row* is one document's hash in one band. For each band, a shard reads its range of rows from every signature
file, in steps that fit its memory. Exact hashes have 128 bits, whose second half is called the *check*. The
pairs that represent a group of equal documents depend only on their numbers, so the split changes no cluster.

The index of earlier documents is streamed past the rows of a step. If it were held in memory, each further
crawl would add both steps and files, and the files opened would grow with the square of the crawls.
"""

from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

import numpy as np
import numpy.typing as npt

from tokenmill import storage
from tokenmill.base.jit import compiled
from tokenmill.data.block_inputs import pieces_of
from tokenmill.data.dedup import workloads
from tokenmill.data.dedup.components import Pairs, forest
from tokenmill.data.dedup.signatures import (
    Band,
    Ids,
    Rows,
    SignatureFile,
    SignatureFiles,
    SystemPrompts,
    combine_system_prompts,
)
from tokenmill.data.dedup.tables import write_blocks
from tokenmill.errors import FormatError
from tokenmill.run_folder.jobs.job import Piece, Task
from tokenmill.run_folder.jobs.ports import Ports, ports, role
from tokenmill.run_folder.jobs.workload import workload

_ROW_BYTES = 64
"""Working memory per row: hashes, checks, numbers, the hash table and the pairs."""
_MIN_BLOCK_ROWS = 1024
_BLOCKS_IN_MEMORY = 8
"""A step has this many times as many rows as one block of the streamed index."""


@dataclass(frozen=True, kw_only=True)
class BucketsConfig:
    """Settings of the search for pairs."""

    signatures: str = "signatures"
    """Name of the input with the signatures."""
    index: str = ""
    """Name of the input with an index of earlier documents. Empty means no index."""
    memory_bytes: int = 1_000_000_000
    """Memory for hashes, in bytes. A shard that needs more is processed in several steps."""


@role("dedup_buckets")
@ports(lambda config: Ports(needs=(config.signatures, *filter(None, [config.index])), gives=("pairs",)))
@workload(lambda config: workloads.buckets(config.signatures, config.memory_bytes, config.index))
def run_buckets(config: BucketsConfig, task: Task) -> None:
    """Find the pairs of documents that agree in a band, for the shard's range of hashes.

    A document that matches the index is paired with itself.

    Raises:
        FormatError: the signatures, or the index, were made with different settings.
    """
    files = SignatureFiles(pieces_of(task, config.signatures))
    index = pieces_of(task, config.index) if config.index else ()
    check_index(files.settings, index)
    check_system_prompts(files.system_prompts, index)
    pair_arrays = [np.empty((0, 2), files.numbering.dtype)]
    num_matches = 0
    for band, first, last in ranges(files, task.shard.index, task.num_shards, config.memory_bytes):
        rows = rows_of(files, band, first, last)
        indexed_rows = concatenate_bands([], has_checks=True)
        if index and len(rows.hashes):
            indexed_rows = _select_common(rows, _stream_index(index, band, first, last, config.memory_bytes))
        pairs = pairs_of(rows, indexed_rows)
        num_matches += len(pairs)
        pair_arrays.append(pairs)
    # A spanning forest gives the same clusters with fewer pairs.
    pairs = forest(np.concatenate(pair_arrays), files.numbering.total)
    bits = 8 * files.numbering.dtype.itemsize
    with task.output(f"pairs/{task.shard_name}.table") as output:
        write_blocks(output, "pairs", [pairs], size=(len(pairs), 2), bits=bits)
    task.counters.add("buckets/matches", num_matches)
    task.counters.add("buckets/pairs", len(pairs))


def ranges(
    files: SignatureFiles, part: int, num_parts: int, memory_bytes: int
) -> Iterator[tuple[int, int, int]]:
    """Yield the steps for one of ``num_parts`` shards, as (band, first hash, end hash).

    Each range of hashes is narrow enough that its expected rows fit into ``memory_bytes``.
    """
    # Number all (band, hash) pairs as band * 2**64 + hash. This shard has the numbers from low to high.
    total = files.num_bands << 64
    low = total * part // num_parts
    high = total * (part + 1) // num_parts
    rows_per_hash = files.rows / total
    max_width = max(1, int(memory_bytes / _ROW_BYTES / rows_per_hash)) if rows_per_hash else total
    for band in range(low >> 64, -(-high >> 64)):
        first = max(low - (band << 64), 0)
        last = min(high - (band << 64), 1 << 64)
        num_steps = -(-(last - first) // max_width)
        for step in range(num_steps):
            size = last - first
            yield band, first + size * step // num_steps, first + size * (step + 1) // num_steps


def rows_of(files: SignatureFiles, band: int, first: int, last: int) -> Band:
    """Read one band's rows in a range of hashes from all files, with job-wide document numbers."""
    parts = [
        Band(hashes=rows.hashes, checks=rows.checks, numbers=files.numbering.ids(file, rows.numbers))
        for file, rows in files.bands(band, first, last)
    ]
    return concatenate_bands(parts, has_checks=files.has_checks, dtype=files.numbering.dtype)


def concatenate_bands(parts: Sequence[Band], *, has_checks: bool, dtype: Any = np.uint32) -> Band:
    """Concatenate band rows, including the second halves of 128-bit hashes if ``has_checks``."""
    empty = np.empty(0, np.uint64)
    hashes = np.concatenate([empty, *(part.hashes for part in parts)])
    return Band(
        hashes=hashes,
        checks=np.concatenate([empty, *(part.checks for part in parts)]) if has_checks else hashes,
        numbers=np.concatenate([np.empty(0, dtype), *(part.numbers for part in parts)]),
    )


def pairs_of(rows: Band, index: Band) -> Pairs:
    """Return the pairs of documents with equal hashes, plus a self-pair for each match in the index."""
    pairs = matches(rows.hashes, rows.checks, rows.numbers)
    if not len(index.hashes):
        return pairs
    indexed_documents = rows.numbers[members(rows.hashes, rows.checks, index.hashes, index.checks)]
    return np.concatenate([pairs, np.stack([indexed_documents, indexed_documents], axis=1)])


@compiled
def matches(hashes: Rows, checks: Rows, numbers: Ids) -> Pairs:
    """Pair each row's document with the document of the first row that has the same hash.

    The low bits of the hashes address a hash table, so they must be evenly distributed.
    """
    size = 16
    while size < 2 * len(hashes):
        size *= 2
    slots = np.zeros(size, np.uint32)  # row + 1; 0 is empty
    pairs = np.empty((len(hashes), 2), numbers.dtype)
    count = 0
    mask = np.uint64(size - 1)
    for row in range(len(hashes)):
        slot = hashes[row] & mask
        other = slots[slot]
        while other and (hashes[other - 1] != hashes[row] or checks[other - 1] != checks[row]):
            slot = (slot + np.uint64(1)) & mask
            other = slots[slot]
        if other:
            pairs[count, 0] = numbers[other - 1]
            pairs[count, 1] = numbers[row]
            count += 1
        else:
            slots[slot] = row + 1
    return pairs[:count].copy()


@compiled
def members(hashes: Rows, checks: Rows, index: Rows, index_checks: Rows) -> npt.NDArray[np.bool_]:
    """Return a mask of the rows that occur in a sorted index, comparing both hashes and checks."""
    is_member = np.zeros(len(hashes), np.bool_)
    starts = np.searchsorted(index, hashes)
    for row in range(len(hashes)):
        position = starts[row]
        while position < len(index) and index[position] == hashes[row] and not is_member[row]:
            is_member[row] = index_checks[position] == checks[row]
            position += 1
    return is_member


def _stream_index(
    index: Sequence[Piece], band: int, first: int, last: int, memory_bytes: int
) -> Iterator[Band]:
    max_rows = max(_MIN_BLOCK_ROWS, memory_bytes // (_ROW_BYTES * _BLOCKS_IN_MEMORY))
    for piece in index:
        with storage.open_input(piece.url) as file:
            yield from SignatureFile(file, piece.url).read_blocks(band, first, last, max_rows)


def _select_common(rows: Band, blocks: Iterable[Band]) -> Band:
    """Return the distinct hashes of ``rows`` that also occur in any of the blocks, ascending."""
    distinct = sort_distinct(rows)
    is_common = np.zeros(len(distinct.hashes), np.bool_)
    for block in blocks:
        positions = np.searchsorted(distinct.hashes, block.hashes)
        ends = np.searchsorted(distinct.hashes, block.hashes, side="right")
        # The loop runs more than once only if two 128-bit hashes agree in their first half.
        while (has_candidate := positions < ends).any():
            candidates = positions[has_candidate]
            is_common[candidates[distinct.checks[candidates] == block.checks[has_candidate]]] = True
            positions += 1
    return Band(
        hashes=distinct.hashes[is_common], checks=distinct.checks[is_common], numbers=distinct.numbers
    )


def sort_distinct(rows: Band) -> Band:
    """Return the distinct hashes of the rows in ascending order, without document numbers."""
    order = np.lexsort((rows.checks, rows.hashes))
    hashes = rows.hashes[order]
    checks = rows.checks[order]
    is_new = np.ones(len(hashes), np.bool_)
    is_new[1:] = (hashes[1:] != hashes[:-1]) | (checks[1:] != checks[:-1])
    return Band(hashes=hashes[is_new], checks=checks[is_new], numbers=np.empty(0, rows.numbers.dtype))


def merge_sorted(parts: Sequence[Band], first: int, last: int, memory_bytes: int) -> Iterator[Band]:
    """Merge sorted parts with hashes in [first, last), and yield their distinct hashes in order.

    The range is processed in steps that fit into ``memory_bytes``.
    """
    num_steps = 1 + sum(len(part.hashes) for part in parts) * _ROW_BYTES // max(_ROW_BYTES, memory_bytes)
    edges = np.array([first + (last - first) * step // num_steps for step in range(num_steps)], np.uint64)
    cuts = [[*np.searchsorted(part.hashes, edges), len(part.hashes)] for part in parts]
    for step in range(num_steps):
        rows = []
        for part, cut in zip(parts, cuts, strict=True):
            in_step = slice(cut[step], cut[step + 1])
            rows.append(
                Band(hashes=part.hashes[in_step], checks=part.checks[in_step], numbers=part.numbers[:0])
            )
        yield sort_distinct(concatenate_bands(rows, has_checks=True))


def read_index(index: Sequence[Piece], band: int, first: int, last: int) -> Iterator[Band]:
    """Yield the rows in a range of hashes from each file of an index that has any."""
    for piece in index:
        with storage.open_input(piece.url) as file:
            rows = SignatureFile(file, piece.url).band(band, first, last)
        if len(rows.hashes):
            yield rows


def index_rows(index: tuple[Piece, ...], band: int, first: int, last: int) -> Band:
    """Return the rows in a range of hashes from all files of an index, in ascending order."""
    rows = concatenate_bands(list(read_index(index, band, first, last)), has_checks=True)
    order = np.lexsort((rows.checks, rows.hashes))
    return Band(hashes=rows.hashes[order], checks=rows.checks[order], numbers=rows.numbers)


def settings_of(piece: Piece) -> int:
    """Return the digest of the settings with which a signature or index file was made."""
    with storage.open_input(piece.url) as file:
        settings: int = SignatureFile(file, piece.url).settings
    return settings


def check_system_prompts(signed: Mapping[str, SystemPrompts], index: Sequence[Piece]) -> SystemPrompts:
    """Return how signature files and an index treat system prompts, or raise FormatError if they differ."""
    by_file = dict(signed)
    for piece in index:
        with storage.open_input(piece.url) as file:
            by_file[piece.url] = SignatureFile(file, piece.url).system_prompts
    return combine_system_prompts(by_file)


def check_index(settings: int, index: tuple[Piece, ...]) -> None:
    """Raise FormatError if an index was made with other settings."""
    for piece in index:
        if (index_settings := settings_of(piece)) != settings:
            raise FormatError(
                "the index and the signatures were made with different settings",
                where=piece.url,
                expected=f"{settings:016x}",
                got=f"{index_settings:016x}",
                fix="make the signatures with the settings of the index (numbers_alike: true for an index "
                "that treats all numbers as equal; hash_bits and exact_words as in the job that made it); "
                "or build a new index",
            )
