"""The job that builds an index for incremental deduplication: signatures without their documents.

A later run passes it to ``buckets`` or ``gang``, and earlier outputs never change. The check drops a new
document if the index has enough of its bands. The rest of this text describes a run without the check, which
drops a whole cluster of new documents if any of them matches the index.

Running A, then B with A's index, keeps what A alone keeps, plus one document of each cluster of a joint run
that contains nothing from A. That is exact with ``scope: all``. With ``scope: survivors`` only matches with
survivors count, so a document that resembles only a dropped one of A is kept. If B links two survivors of A,
a joint run would keep one of them; here both remain.
"""

import sys
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, replace
from typing import Literal

import numpy as np
import numpy.typing as npt

from tokenmill import storage
from tokenmill.config.values import added
from tokenmill.data.block_inputs import pieces_of
from tokenmill.data.dedup import workloads
from tokenmill.data.dedup.buckets import (
    check_index,
    check_system_prompts,
    concatenate_bands,
    merge_sorted,
    ranges,
    read_index,
    rows_of,
    sort_distinct,
)
from tokenmill.data.dedup.check.records import read_records
from tokenmill.data.dedup.signatures import KEY, Band, Ids, SignatureFiles, Signatures, write_signatures
from tokenmill.data.dedup.survivors import SURVIVES
from tokenmill.data.dedup.tables import TableFile
from tokenmill.errors import ConfigError
from tokenmill.run_folder.jobs.job import Piece, Task
from tokenmill.run_folder.jobs.ports import Ports, ports, role
from tokenmill.run_folder.jobs.workload import workload

Bits = npt.NDArray[np.uint8]
_BLOCK_ROWS = 1 << 20


@dataclass(frozen=True, kw_only=True)
class DedupIndexConfig:
    """Settings of the job that builds a deduplication index."""

    signatures: str = "signatures"
    """Name of the input with the signatures. If empty, the job only merges earlier indexes."""
    leaving: str = "leaving"
    """Name of the input that lists the dropped documents: the clustering job's output ``leaving``."""
    index: str = ""
    """Name of the input with earlier indexes to merge into the new one. Empty means none."""
    scope: Literal["survivors", "all"] = "survivors"
    """Index the hashes of survivors only, or of all documents."""
    memory_bytes: int = 1_000_000_000
    """Memory for hashes, in bytes. A shard that needs more is processed in several steps."""
    is_checked: bool = added(False)
    """Whether ``leaving`` has the ``matches`` of the check. The recipe sets it when it adds the check."""


def _ports(config: DedupIndexConfig) -> Ports:
    leaving = [config.leaving] if config.signatures and config.scope == "survivors" else []
    inputs = filter(None, [config.signatures, config.index])
    return Ports(needs=(*inputs, *leaving), gives=("index",))


@role("dedup_tables")
@ports(_ports)
@workload(
    lambda config: workloads.index(config.signatures or config.index, config.memory_bytes, config.index)
)
def run_index(config: DedupIndexConfig, task: Task) -> None:
    """Write the index of signatures for the shard's range of hashes.

    Raises:
        ConfigError: the job has neither signatures nor an earlier index.
        FormatError: the signatures and indexes were made with different settings.
    """
    index = pieces_of(task, config.index) if config.index else ()
    signatures = pieces_of(task, config.signatures) if config.signatures else ()
    if not index and not signatures:
        raise ConfigError(
            "nothing to index: the job has neither signatures nor an earlier index",
            where=task.job.name,
            fix="name an input in the job's option `signatures` or `index`",
        )
    source = SignatureFiles(signatures or index)
    check_index(source.settings, index)
    system_prompts = check_system_prompts(source.system_prompts, index)
    leaving = pieces_of(task, config.leaving) if signatures and config.scope == "survivors" else ()
    numbers = _read_checked(leaving, source) if config.is_checked else _read_leaving(leaving)
    dropped = _dropped_bits(numbers, source.numbering.total)
    per_band: list[list[Band]] = [[] for _ in range(source.num_bands)]
    # Size the steps by the new signatures alone. Every step opens all files, so counting the earlier index
    # too would make the files opened grow with the square of the crawls. Its rows are held until the output
    # is written anyway.
    step_bytes = config.memory_bytes if signatures else sys.maxsize
    for band, first, last in ranges(source, task.shard.index, task.num_shards, step_bytes):
        parts = list(read_index(index, band, first, last))
        if signatures:
            parts.append(sort_distinct(_kept_rows(rows_of(source, band, first, last), dropped)))
        merged = merge_sorted(parts, first, last, config.memory_bytes) if index else parts
        for rows in merged:
            per_band[band].append(rows if source.has_checks else replace(rows, checks=rows.hashes))
        del parts, merged  # free them before the next step reads its rows
    bands = [concatenate_bands(parts, has_checks=source.has_checks) for parts in per_band]
    # An index is a signature file without documents.
    no_rows = np.empty((0, 4), np.uint64)
    signed = Signatures(
        settings=source.settings,
        bands=bands,
        documents=no_rows,
        runs=no_rows[:, :3],
        system_prompts=system_prompts,
    )
    with task.output(f"index/{task.shard_name}.table") as output:
        write_signatures(output, signed)
    task.counters.add("index/hashes", sum(len(band.hashes) for band in bands))


def _read_leaving(leaving: Sequence[Piece]) -> Iterator[Ids]:
    """Yield the numbers of the documents that the clustering job has dropped, in blocks."""
    for piece in leaving:
        with storage.open_input(piece.url) as file:
            yield from (block[:, 0] for block in TableFile(file, "leaving", piece.url).blocks(_BLOCK_ROWS))


def _read_checked(matches: Sequence[Piece], signatures: SignatureFiles) -> Iterator[Ids]:
    """Yield the numbers of the documents that the check has dropped, in blocks."""
    for first, documents in signatures.documents(0, signatures.numbering.total):
        keys = documents[:, KEY]
        rows = read_records("matches", matches, [(int(keys[0]), int(keys[-1]) + 1)]).rows
        yield first + np.searchsorted(keys, rows[rows[:, 2] < SURVIVES, 0])


def _dropped_bits(blocks: Iterable[Ids], total: int) -> Bits:
    """Return a bitmap with a set bit for each dropped document, in little-endian bit order."""
    bits = np.zeros(-(-total // 8), np.uint8)
    for numbers in blocks:
        np.bitwise_or.at(bits, numbers >> 3, (1 << (numbers & 7)).astype(np.uint8))
    return bits


def _kept_rows(rows: Band, dropped: Bits) -> Band:
    """Return the rows of the documents that are not dropped, without their document numbers."""
    is_kept = (dropped[rows.numbers >> 3] >> (rows.numbers & 7)) & 1 == 0
    return Band(hashes=rows.hashes[is_kept], checks=rows.checks[is_kept], numbers=rows.numbers[:0])
