"""Pairs to clusters and survivors; in one process, or as a gang whose ranks own a range of documents each."""

import functools
from collections.abc import Iterator, Sequence
from dataclasses import dataclass

import numpy as np

from tokenmill import storage
from tokenmill.data.dedup.components import Pairs, components, send
from tokenmill.data.dedup.signatures import Ids, SignatureFiles
from tokenmill.data.dedup.survivors import SURVIVES, Clusters, SortKeyBlocks, choose, rows_of
from tokenmill.data.dedup.tables import TableFile, write_blocks
from tokenmill.data.pipeline import pieces_of
from tokenmill.executors.job import Piece, Task
from tokenmill.executors.ports import Ports, ports

_BLOCK_PAIRS = 1 << 20


@dataclass(frozen=True, kw_only=True)
class ClustersConfig:
    """Settings of the clustering."""

    pairs: str = "pairs"
    """Name of the input with the pairs."""
    signatures: str = "signatures"
    """Name of the input with the signatures that the pairs were made of."""


@ports(lambda config: Ports(needs=(config.pairs, config.signatures), gives=("clusters", "leaving")))
def run_clusters(config: ClustersConfig, task: Task) -> None:
    """Entry: clusters of all pairs; for one task (sharding whole), or a gang.

    Writes rows (key, cluster, size and flags) in order of keys, and the numbers of the dropped documents.

    Raises:
        InputError: an input is missing.
    """
    files = SignatureFiles(pieces_of(task, config.signatures))
    world, numbering = task.world, files.numbering
    bounds = [numbering.total * rank // world.world_size for rank in range(world.world_size + 1)]
    reader = PairsReader(pieces_of(task, config.pairs)[world.rank :: world.world_size])
    parents = components(world, bounds, reader.blocks(), numbering.dtype)
    facts = functools.partial(files.documents, bounds[world.rank], bounds[world.rank + 1])
    old = to_owners(task, bounds, reader.old(numbering.dtype))
    write_clusters(task, bounds, choose(world, bounds, parents, facts, old), facts)


class PairsReader:
    """Reads pair files block by block, and collects the documents that match an index."""

    def __init__(self, pieces: Sequence[Piece]) -> None:
        self._pieces = pieces
        self._old: list[Ids] = []

    def blocks(self) -> Iterator[Pairs]:
        """All pairs."""
        for piece in self._pieces:
            with storage.open_input(piece.url) as file:
                table = TableFile(file, "pairs", piece.url)
                for start in range(0, table.group_rows, _BLOCK_PAIRS):
                    pairs = table.read(start, min(start + _BLOCK_PAIRS, table.group_rows))
                    self._old.append(pairs[pairs[:, 0] == pairs[:, 1], 0])
                    yield pairs

    def old(self, dtype: np.dtype[np.uint32] | np.dtype[np.uint64]) -> Ids:
        """Documents that match an index; call it after ``blocks``."""
        return np.unique(np.concatenate([np.empty(0, dtype), *self._old]))


def to_owners(task: Task, bounds: Sequence[int], documents: Ids) -> Ids:
    """Send document numbers to the ranks that own them; returns this rank's."""
    if task.world.world_size == 1:
        return documents
    parts, _ = send(task.world, bounds, documents, documents.reshape(-1, 1))
    return np.unique(np.concatenate(parts)[:, 0])


def write_clusters(task: Task, bounds: Sequence[int], clusters: Clusters, facts: SortKeyBlocks) -> None:
    """Write and count a rank's part of the outcome."""
    first, bits = bounds[task.world.rank], 8 * clusters.labels.dtype.itemsize
    leaving = [np.empty((0, 1), clusters.labels.dtype)]

    def blocks() -> Iterator[Pairs]:
        for documents, rows in rows_of(clusters, facts, first):
            leaving.append(documents[rows[:, 2] < SURVIVES].reshape(-1, 1))
            yield rows

    name = f"{task.rank:05d}.table"
    with task.output(f"clusters/{name}") as output:
        write_blocks(output, "clusters", blocks(), size=(int(np.count_nonzero(clusters.labels)), 3))
    num_leaving = sum(map(len, leaving))
    with task.output(f"leaving/{name}") as output:
        write_blocks(output, "leaving", leaving, size=(num_leaving, 1), bits=bits)
    sizes = clusters.own_sizes
    task.counters.add("clusters/clusters", int((sizes > 1).sum()))
    task.counters.add("clusters/leaving", num_leaving)
    task.counters.add("clusters/of_earlier_documents", int(clusters.own_earlier.sum()))
    counts = [int((sizes >> power == 1).sum()) for power in range(32)]
    rows = [(f"{2**power} to {2 ** (power + 1) - 1}", count) for power, count in enumerate(counts) if count]
    task.report.bars("Clusters by number of documents", unit="clusters", rows=rows)
