"""Typical time, memory and output of the deduplication jobs, from which the planner sizes shards.

The figures are for compressed documents of web text, on one core of a 2 GHz Xeon. In every function, ``over``
is the name of the input whose size the figures are relative to, and ``earlier`` the name of an optional input
from earlier documents.
"""

import math
from collections.abc import Sequence
from dataclasses import replace
from typing import Literal

from tokenmill.data.writers import WriterConfig
from tokenmill.run_folder.jobs.workload import Division, InputCost, Workload

Method = Literal["lines", "sentences", "tokens", "bytes"]
"""The unit in which repeated parts of documents are found. Tokens and bytes are for substrings."""

_DOCUMENT_BYTES = 930
"""Typical compressed size of a document."""
_PROCESS_BYTES = 400_000_000
"""Base memory of a process: Python, Numba and the compiled kernels."""
_SHARD_MEMORY_BYTES = 1_500_000_000
"""Memory that a shard's data may take on top of ``_PROCESS_BYTES``."""
_MAX_SHARD_BYTES = 2_000_000_000
_MAX_EXCHANGING_SHARDS = 10_000
"""Limit on the shards of a job whose every output file is read by every shard of the next job."""
_MAX_BLOOM_BYTES = 500_000_000_000
"""Limit on the total size of all shards' Bloom filter files, which the last shard reads in full."""
_FEW_BLOOM_SHARDS = 16
_MAX_SPARSE_SHARDS = 4000
_MAX_BLOOM_RANGES = 500
"""Limit on the shards of the merge job, each of which exchanges data with every shard of both passes."""
_MIN_RANGE_BYTES = 1_000_000_000
_GAP_BYTES = 4.0
"""Stored bytes per set bit of a sparse filter, for ten crawl dumps.

The figure is 3 for one dump, and 1 for a small corpus.
"""
BLOOM_GROUP_SHARE = 0.25
"""Size of a sparse filter's group of batches in memory, per byte of the shard's input.

With larger groups, the merge job needs fewer reads.
"""
_RANGE_SHARE = 0.07
"""Size of a Bloom filter per byte of its sparse filters: 1 / (8 ln 2) for a gap of 3, plus a margin."""
_BATCH_BYTES = 500_000_000
"""Memory for two batches of a sparse filter, which coexist while one replaces the other."""
_MAX_INDEX_SHARDS = 1000
"""Limit on the index job's shards, since each of them opens all files of an earlier index."""
_BLOOM_OVERHEAD = 1.125
"""Memory per byte of a Bloom filter. Counting its set bits takes an extra byte per 64-bit word."""
_ITEM_BYTES = {"document": _DOCUMENT_BYTES, "lines": 30.0, "ngrams": 2.0, "paragraphs": 2.0}
"""Compressed input bytes per item of a Bloom filter, by the filter's unit."""

SIGNATURE_BYTES = 200
"""Stored bytes of a document's signature with 14 bands."""
CLUSTERS_DIVISION = Division(
    min_bytes=100_000_000_000,  # below this, a single task takes under ten minutes
    shard_bytes=5_000_000_000,
    max_shards=64,  # in each stage, every shard reads from a file of every other
    seconds_per_gb=12.0,
    memory_per_byte=80 / SIGNATURE_BYTES,
    # 130 bytes if nine documents in ten are duplicates, 50 for a quarter.
    disk_per_byte=130 / SIGNATURE_BYTES,
)

# CPU seconds per GB, memory per byte, bytes written per byte
_HASHES = {
    "lines": (500.0, 2.0, 0.35),
    "sentences": (300.0, 3.0, 0.6),
    "tokens": (400.0, 11.0, 3.5),
    "bytes": (500.0, 25.0, 12.0),
}
_REPEATS = {
    "lines": (60.0, 5.0, 0.3),
    "sentences": (40.0, 4.0, 0.1),
    "bytes": (120.0, 10.0, 0.01),
}
# CPU seconds per GB, share of the bytes that is kept, share in dropped documents
_REMOVALS = {
    "documents": (110.0, 0.73, 0.27),
    "lines": (900.0, 0.7, 0.01),
    "sentences": (200.0, 0.85, 0.05),
    "tokens": (200.0, 0.8, 0.05),
    "bytes": (100.0, 0.8, 0.05),
    "bloom": (550.0, 0.8, 0.1),
}


def _in_memory(over: str, port: str, figures: tuple[float, float, float], more_bytes: int = 0) -> Workload:
    """Return the workload of a job that holds its shard's rows in memory.

    ``figures`` are the CPU seconds per GB, and the memory and the output per byte of input. ``more_bytes`` is
    additional memory that does not depend on the shard.
    """
    seconds_per_gb, memory_per_byte, written = figures
    return Workload(
        over=over,
        seconds_per_gb=seconds_per_gb,
        max_shard_bytes=min(_MAX_SHARD_BYTES, int(_SHARD_MEMORY_BYTES / memory_per_byte)),
        max_shards=_MAX_EXCHANGING_SHARDS,
        memory_bytes=_PROCESS_BYTES + more_bytes,
        memory_per_byte=memory_per_byte,
        outputs={port: written},
    )


def _signatures(over: str, seconds_per_gb: float, hash_bytes: int) -> Workload:
    """Return the workload of a hashing job that stores ``hash_bytes`` of hashes per document."""
    output_per_byte = (32 + hash_bytes) / _DOCUMENT_BYTES  # a document's sort keys take 32 bytes
    return _in_memory(over, "signatures", (seconds_per_gb, 3 * output_per_byte, output_per_byte))


def minhash(over: str, num_bands: int, rows_per_band: int) -> Workload:
    """Workload of MinHash signatures."""
    return _signatures(over, 120 + 0.2 * num_bands * rows_per_band, 12 * num_bands)


def together(over: str, num_bands: int, rows_per_band: int, *, saves_signatures: bool = False) -> Workload:
    """Workload of the job that hashes and clusters documents in memory."""
    signing = minhash(over, num_bands, rows_per_band)
    saved = signing.outputs if saves_signatures else {}
    return replace(signing, max_shards=1, outputs={"clusters": 0.01, "leaving": 0.001, **saved})


def exact_hashes(over: str) -> Workload:
    """Workload of hashes of contents, URLs or ids."""
    return _signatures(over, 55.0, 20)


def buckets(over: str, memory_bytes: int, earlier: str = "") -> Workload:
    """Workload of the search for pairs, which holds the rows of one step and the pairs of all steps."""
    base = _in_memory(over, "pairs", (10.0, 1.5, 0.12), memory_bytes)
    return replace(base, other_inputs={earlier: InputCost(seconds_per_gb=10.0)}) if earlier else base


def index(over: str, memory_bytes: int, earlier: str = "") -> Workload:
    """Workload of building an index of signatures, which also merges the index ``earlier``."""
    if not earlier:
        return _in_memory(over, "index", (25.0, 1.5, 0.4), memory_bytes)
    # A shard holds its part of the earlier index, the merged steps, and their concatenation.
    cost = InputCost(seconds_per_gb=25.0, memory_per_byte=3.0, outputs={"index": 1.0})
    if earlier == over:  # the job has no signatures, and only merges earlier indexes
        merging = _in_memory(over, "index", (cost.seconds_per_gb, cost.memory_per_byte, 1.0), memory_bytes)
        return replace(merging, max_shards=_MAX_INDEX_SHARDS, other_inputs={})
    base = _in_memory(over, "index", (25.0, 1.5, 0.4), memory_bytes)
    return replace(base, max_shards=_MAX_INDEX_SHARDS, other_inputs={earlier: cost})


def clusters(over: str, memory_bytes: int) -> Workload:
    """Workload of the clustering in one task."""
    return Workload(
        over=over,
        seconds_per_gb=3.5,
        max_shards=1,
        memory_bytes=_PROCESS_BYTES + memory_bytes,
        outputs={"clusters": 0.05, "leaving": 0.005},
    )


def ngrams(over: str) -> Workload:
    """Workload of storing the n-grams of candidates, if two documents in five are in a cluster."""
    return _in_memory(over, "ngrams", (60.0, 4.0, 0.6))


def matches(over: str, earlier: str) -> Workload:
    """Workload of comparing the members of clusters."""
    cost = InputCost(seconds_per_gb=15.0, memory_per_byte=6.0)
    base = _in_memory(over, "matches", (cost.seconds_per_gb, cost.memory_per_byte, 0.05))
    return replace(base, other_inputs={earlier: cost})


def links(earlier: Sequence[str]) -> Workload:
    """Workload of linking clusters to earlier documents. Every shard reads all members of such clusters."""
    return Workload(
        over="signatures",
        seconds_per_gb=30.0,
        max_shards=_MAX_INDEX_SHARDS,
        memory_bytes=_PROCESS_BYTES + _SHARD_MEMORY_BYTES,
        memory_per_byte=1.5,
        outputs={"wanted": 0.1, "bands": 0.1},
        other_inputs=dict.fromkeys(earlier, InputCost(seconds_per_gb=20.0)),
    )


def hashes(over: str, method: Method, port: str) -> Workload:
    """Workload of the hashing job of line, sentence or substring deduplication."""
    return _in_memory(over, port, _HASHES[method])


def repeats(over: str, method: Literal["lines", "sentences", "bytes"]) -> Workload:
    """Workload of the search for repeats. Token substrings use the figures for ``bytes``."""
    return replace(_in_memory(over, "repeats", _REPEATS[method]), max_shards=Workload.max_shards)


def removal(over: str, method: Method | Literal["documents", "bloom"], writer: WriterConfig) -> Workload:
    """Workload of the job that removes duplicates from the documents."""
    seconds_per_gb, kept, dropped = _REMOVALS[method]
    return Workload(
        over=over,
        seconds_per_gb=seconds_per_gb,
        memory_bytes=_PROCESS_BYTES,
        memory_per_byte=0.3,
        outputs={writer.port: kept} | ({writer.rejected_port: dropped} if writer.rejected_port else {}),
        drops_duplicates=True,
    )


def bloom_filter(over: str, num_bits: int, writer: WriterConfig) -> Workload:
    """Workload of the second Bloom pass. It has few shards, since each holds a whole filter."""
    return replace(
        removal(over, "bloom", writer),
        max_shards=min(1000, max(_FEW_BLOOM_SHARDS, 8 * _MAX_BLOOM_BYTES // max(1, num_bits))),
        memory_bytes=_PROCESS_BYTES + int(_BLOOM_OVERHEAD * num_bits / 8),
        memory_per_byte=0.0,
    )


def bloom_count(over: str) -> Workload:
    """Workload of counting the items for a Bloom filter.

    Its shards are limited, because every shard of both passes reads all of its output files.
    """
    return Workload(over=over, seconds_per_gb=100.0, max_shards=500, outputs={"counts": 0.0})


def with_counted_bloom(workload: Workload, unit: str, rate: float, *, is_whole: bool = False) -> Workload:
    """Adjust a Bloom pass's workload for a filter that is sized from the counts of the whole input.

    ``rate`` is the false positive rate, and ``is_whole`` means that the job has a single shard.
    """
    num_shards = 1 if is_whole else _FEW_BLOOM_SHARDS
    # An optimal Bloom filter takes -ln(rate) / ln(2) ** 2 bits per item. Convert that to bytes per byte of
    # input.
    filter_share = -math.log(rate) / math.log(2) ** 2 / 8 / _ITEM_BYTES[unit]
    return replace(
        workload, max_shards=num_shards, memory_per_byte=_BLOOM_OVERHEAD * num_shards * filter_share
    )


def bloom_fill(over: str, num_bits: int) -> Workload:
    """Workload of the first Bloom pass, which must have the same shards as the second."""
    second = bloom_filter(over, num_bits, WriterConfig())
    return replace(second, outputs={"filters": 0.0}, drops_duplicates=False)


def sparse_bloom_filter(over: str, writer: WriterConfig) -> Workload:
    """Workload of the second Bloom pass with sparse filters.

    A shard holds one group of batches in memory, and the merge job's results for its bits.
    """
    return replace(
        removal(over, "bloom", writer),
        max_shards=_MAX_SPARSE_SHARDS,
        memory_bytes=_PROCESS_BYTES + _BATCH_BYTES,
        memory_per_byte=0.5 + BLOOM_GROUP_SHARE,
    )


def sparse_bloom_fill(over: str, unit: str, rate: float) -> Workload:
    """Workload of the first Bloom pass with sparse filters. It must have the shards of the second."""
    # Each item sets -log2(rate) bits, and each bit is stored as one gap.
    written = -math.log2(rate) * _GAP_BYTES / _ITEM_BYTES[unit]
    second = sparse_bloom_filter(over, WriterConfig())
    return replace(
        second, memory_per_byte=BLOOM_GROUP_SHARE, outputs={"filters": written}, drops_duplicates=False
    )


def find_bloom_range_bytes(shard_bytes: float) -> int:
    """Return how many bytes of the filter a merge shard may hold, given its share of the input."""
    return int(_MIN_RANGE_BYTES + _RANGE_SHARE * shard_bytes)


def bloom_merge(over: str, earlier: str) -> Workload:
    """Workload of merging sparse filters."""
    cost = InputCost(seconds_per_gb=10.0)
    return Workload(
        over=over,
        seconds_per_gb=cost.seconds_per_gb,
        max_shards=_MAX_BLOOM_RANGES,
        memory_bytes=_PROCESS_BYTES + int(_BLOOM_OVERHEAD * _MIN_RANGE_BYTES),
        memory_per_byte=_BLOOM_OVERHEAD * _RANGE_SHARE,
        outputs={"answers": 1 / (8 * _GAP_BYTES)},
        other_inputs={earlier: cost} if earlier else {},
    )
