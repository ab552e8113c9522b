"""The deduplication job that joins pairs of duplicates into clusters and picks their survivors.

``run_clusters`` chooses one of three ways. It normally clusters in memory, in one process or in the ranks of
a gang. If one process has more documents than fit its memory, it goes range by range through scratch files
(``dedup.sweeps``). A very large job is divided among several shards, with these modules:

    divided     the steps of the clustering in several shards
    stages      lets the shards share these steps
    pair_files  reads the pairs
"""

import contextlib
import functools
import os
import tempfile
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass

import numpy as np

from tokenmill import storage
from tokenmill.config import values
from tokenmill.config.values import check_range
from tokenmill.data.block_inputs import pieces_of
from tokenmill.data.dedup import workloads
from tokenmill.data.dedup.clusters.divided import DividedClusters
from tokenmill.data.dedup.clusters.pair_files import read_pairs
from tokenmill.data.dedup.components import Pairs, components, send
from tokenmill.data.dedup.signatures import Ids, SignatureFiles
from tokenmill.data.dedup.survivors import SURVIVES, Clusters, SortKeyBlocks, choose, rows_of
from tokenmill.data.dedup.sweeps import Sweeps, range_documents
from tokenmill.data.dedup.tables import table_writer
from tokenmill.run_folder.jobs.job import Piece, Task
from tokenmill.run_folder.jobs.ports import Ports, ports, role
from tokenmill.run_folder.jobs.workload import divisible, workload
from tokenmill.run_folder.reporting.telemetry import Report

_NUM_POWERS = 64  # bins of the histogram of cluster sizes, one per power of two


@dataclass(frozen=True, kw_only=True)
class ClustersConfig:
    """Settings of the clustering."""

    pairs: str = "pairs"
    """Name of the input with the pairs."""
    signatures: str = "signatures"
    """Name of the input with the signatures that the pairs were made of."""
    memory_bytes: int = values.added(400_000_000)
    """Memory for the documents of one task, in bytes. More documents are clustered range by range.

    That goes through scratch files. The ranks of a gang and the shards of a divided job ignore this limit,
    and hold their whole share.
    """

    def __post_init__(self) -> None:
        check_range(self, "memory_bytes", at_least=1)


@role("dedup_tables")
@ports(lambda config: Ports(needs=(config.pairs, config.signatures), gives=("clusters", "leaving")))
@workload(lambda config: workloads.clusters(config.signatures, config.memory_bytes))
@divisible(workloads.CLUSTERS_DIVISION)
def run_clusters(config: ClustersConfig, task: Task) -> None:
    """Join all pairs of duplicates into clusters, and choose the survivor of each.

    The job runs with the sharding mode ``whole`` (divided if it is large) or ``count``, or as a gang. The
    output ``clusters`` has rows of (key, cluster, size and flags) in the order of the keys. The output
    ``leaving`` has the numbers of the documents to drop.

    Raises:
        InputError: an input is missing.
        FormatError: the pairs were made from other signatures.
        StorageError: there is no space for scratch files.
    """
    files = SignatureFiles(pieces_of(task, config.signatures))
    world = task.world
    numbering = files.numbering
    pairs = pieces_of(task, config.pairs)
    max_documents = range_documents(config.memory_bytes)
    # Each shard sees the whole input only if the job is neither split by pieces nor repeated per folder.
    is_divided = task.num_shards > 1 and task.job.sharding.mode != "pieces" and not task.job.sharding.each
    if is_divided:
        _cluster_in_shards(task, files, pairs, _count_parts(files, pieces_of(task, config.signatures)))
        return
    if world.world_size == 1 and numbering.total > max_documents:
        _cluster_in_ranges(task, files, pairs, max_documents)
        return
    # Cluster in memory. Each rank owns a range of the documents, and reads its share of the pair files.
    bounds = [numbering.total * rank // world.world_size for rank in range(world.world_size + 1)]
    reader = PairsReader(pairs[world.rank :: world.world_size], numbering.total)
    parents = components(world, bounds, reader.blocks(), numbering.dtype)
    sort_keys = functools.partial(files.documents, bounds[world.rank], bounds[world.rank + 1])
    indexed_documents = to_owners(task, bounds, reader.old(numbering.dtype))
    write_clusters(task, bounds, choose(world, bounds, parents, sort_keys, indexed_documents), sort_keys)


def _count_parts(files: SignatureFiles, signatures: Sequence[Piece]) -> int:
    """Return how many ranges of documents each shard of the clustering job processes in turn.

    A shard's memory is planned from its input bytes. Short signatures mean more documents per byte, and so
    need several ranges.
    """
    num_bytes = sum(piece.num_bytes for piece in signatures)
    return max(1, round(files.numbering.total * workloads.SIGNATURE_BYTES / max(1, num_bytes)))


def _cluster_in_shards(task: Task, files: SignatureFiles, pairs: Sequence[Piece], num_own: int) -> None:
    """Cluster together with the job's other shards, and write this shard's ``num_own`` ranges."""
    divided = DividedClusters(files, pairs, num_own * task.num_shards)
    divided.compute(task)
    for part in range(num_own * task.shard.index, num_own * (task.shard.index + 1)):
        first, last = divided.find_bounds(part)
        _write_part(task, part, first, divided.load(part), functools.partial(files.documents, first, last))


def _cluster_in_ranges(task: Task, files: SignatureFiles, pairs: Sequence[Piece], width: int) -> None:
    """Cluster in one process, in ranges of at most ``width`` documents, using scratch files."""
    folder = tempfile.gettempdir()
    # Prefer the job's folder: a node's own temporary folder is often small, or is held in memory.
    if storage.is_local(task.job_url):
        folder = str(storage.local_path(task.job_url))
        os.makedirs(folder, exist_ok=True)
    with contextlib.closing(Sweeps(files, width, folder)) as sweeps:
        sweeps.descend(read_pairs(pairs, files.numbering.total))
        task.tell(f"{sweeps.num_members:,} documents are in clusters")
        _write(
            task, 0, sweeps.ascend(), sweeps.num_members, sweeps.num_survivors, files.numbering.dtype.itemsize
        )


class PairsReader:
    """Reads pair files block by block, and collects the documents that match an index."""

    def __init__(self, pieces: Sequence[Piece], total: int | None = None) -> None:
        self._pieces = pieces
        self._total = total
        self._old: list[Ids] = []

    def blocks(self) -> Iterator[Pairs]:
        """Yield all pairs, block by block."""
        for pairs in read_pairs(self._pieces, self._total):
            self._old.append(pairs[pairs[:, 0] == pairs[:, 1], 0])
            yield pairs

    def old(self, dtype: np.dtype[np.uint32] | np.dtype[np.uint64]) -> Ids:
        """Return the documents that match the index. Call this after ``blocks`` has been consumed."""
        return np.unique(np.concatenate([np.empty(0, dtype), *self._old]))


def to_owners(task: Task, bounds: Sequence[int], documents: Ids) -> Ids:
    """Send document numbers to the ranks that own them, and return those that this rank owns."""
    if task.world.world_size == 1:
        return documents
    parts, _ = send(task.world, bounds, documents, documents.reshape(-1, 1))
    return np.unique(np.concatenate(parts)[:, 0])


def write_clusters(task: Task, bounds: Sequence[int], clusters: Clusters, facts: SortKeyBlocks) -> None:
    """Write this rank's cluster members and dropped documents, and add them to the counters."""
    _write_part(task, task.rank, bounds[task.world.rank], clusters, facts)


def _write_part(task: Task, part: int, first: int, clusters: Clusters, facts: SortKeyBlocks) -> None:
    """Count the members and survivors of a range of documents, and write its two output files."""
    last = first + len(clusters.labels)
    survivors = clusters.state[~clusters.earlier, 0]
    num_survivors = int(np.count_nonzero((survivors >= first) & (survivors < last)))
    num_members = int(np.count_nonzero(clusters.labels))
    _write(task, part, [(first, clusters, facts)], num_members, num_survivors, clusters.labels.dtype.itemsize)


def _write(
    task: Task,
    part: int,
    ranges: Iterable[tuple[int, Clusters, SortKeyBlocks]],
    num_members: int,
    num_survivors: int,
    id_bytes: int,
) -> None:
    """Write the outputs ``clusters`` and ``leaving`` for one part, and report the cluster sizes.

    ``ranges`` yields the first document number, the clusters and the sort keys of each range in the part.
    """
    name = f"{part:05d}.table"
    num_leaving = num_members - num_survivors
    size_histogram = np.zeros(_NUM_POWERS, np.int64)
    num_earlier = 0
    with (
        task.output(f"clusters/{name}") as members,
        task.output(f"leaving/{name}") as leaving,
        table_writer(members, "clusters", size=(num_members, 3)) as write_members,
        table_writer(leaving, "leaving", size=(num_leaving, 1), bits=8 * id_bytes) as write_leaving,
    ):
        for first, clusters, facts in ranges:
            for documents, rows in rows_of(clusters, facts, first):
                write_members(rows)
                write_leaving(documents[rows[:, 2] < SURVIVES].reshape(-1, 1))
            # frexp gives floor(log2(size)) + 1, so a cluster's bin is the largest power of two in its size.
            size_histogram += np.bincount(np.frexp(clusters.own_sizes)[1] - 1, minlength=_NUM_POWERS)
            num_earlier += int(clusters.own_earlier.sum())
            del clusters  # free the memory before the next range is loaded
    task.counters.add("clusters/clusters", int(size_histogram[1:].sum()))
    task.counters.add("clusters/leaving", num_leaving)
    task.counters.add("clusters/of_earlier_documents", num_earlier)
    counts = enumerate(size_histogram.tolist())
    bars = [(f"{2**power} to {2 ** (power + 1) - 1}", count) for power, count in counts if count]
    report = Report()
    report.bars("Clusters by number of documents", unit="clusters", rows=bars)
    task.report.merge(report.figures)  # a shard may write several parts
