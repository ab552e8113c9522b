"""Deduplicate in memory, without intermediate files between the documents and the clusters.

``minhash`` and ``exact`` run this as a *gang*, a job whose ranks run at the same time and communicate. Every
rank hashes its share of the documents. Band by band, an all-to-all sends each hash to the rank that owns its
range, which finds the pairs. Clustering then proceeds as in ``clusters``. The result equals that of the
file-based jobs.
"""

import functools
from collections.abc import Iterator, Sequence
from dataclasses import replace

import numpy as np

from tokenmill.data.block_inputs import pieces_of
from tokenmill.data.dedup.buckets import check_index, check_system_prompts, index_rows, pairs_of
from tokenmill.data.dedup.clusters import to_owners, write_clusters
from tokenmill.data.dedup.components import components, forest
from tokenmill.data.dedup.order import PriorityConfig
from tokenmill.data.dedup.signatures import Band, Numbering, Rows, Signatures, write_signatures
from tokenmill.data.dedup.signing import Hasher, sign_pieces
from tokenmill.data.dedup.survivors import choose
from tokenmill.data.readers import ReaderConfig
from tokenmill.run_folder.jobs.job import Piece, Task
from tokenmill.run_folder.listing.file_formats import is_splittable
from tokenmill.run_folder.task.world import TaskWorld

INDEX = "index"
"""Name of the input with an index of earlier documents, if the job has one."""
_SIGNING_SECONDS = 24 * 3600.0


def cluster_in_gang(
    task: Task,
    reader: ReaderConfig,
    hasher: Hasher,
    priority: PriorityConfig,
    *,
    saves_signatures: bool = False,
) -> None:
    """Hash and cluster the documents, as one rank of a gang.

    The job may have an input ``index`` of earlier documents. With ``saves_signatures``, each rank also writes
    the signatures of its share to the output ``signatures``.

    Raises:
        FormatError: the index was made with other settings.
    """
    world = task.world
    # Hashing can take hours, and some ranks finish much earlier. A long timeout is safe, because a rank that
    # dies ends the whole gang anyway.
    world.timeout_seconds = max(world.timeout_seconds, _SIGNING_SECONDS)
    index = task.inputs(INDEX)
    check_index(hasher.settings, index)
    document_inputs = [name for name in task.shard.inputs if name != INDEX]
    source = reader.input or (document_inputs[0] if len(document_inputs) == 1 else "")
    pieces = share_of(pieces_of(task, source), world.rank, world.world_size)
    signed = sign_pieces(task, pieces, reader, hasher, priority)
    check_system_prompts({task.job.name: signed.system_prompts}, index)
    task.tell(f"signatures of {len(signed.documents):,} documents computed")
    if saves_signatures:
        with task.output(f"signatures/{task.rank:05d}.table") as output:
            write_signatures(output, signed)

    # Find the pairs band by band. A self-pair marks a document that matches the index of earlier documents.
    numbering, bounds = _number(world, signed)
    dtype = numbering.dtype
    pairs = [np.empty((0, 2), dtype)]
    indexed_documents = [np.empty(0, dtype)]
    for band in range(hasher.num_bands):
        rows = _exchange(world, signed.bands[band], numbering, has_checks=hasher.has_checks)
        low = (world.rank << 64) // world.world_size
        high = ((world.rank + 1) << 64) // world.world_size
        band_pairs = pairs_of(rows, index_rows(index, band, low, high))
        indexed_documents.append(band_pairs[band_pairs[:, 0] == band_pairs[:, 1], 0])
        pairs.append(forest(band_pairs[band_pairs[:, 0] != band_pairs[:, 1]], numbering.total))
        task.tell(f"{band + 1} of {hasher.num_bands} bands searched for duplicate pairs")

    # Join the pairs into clusters, and choose the survivor of each.
    parents = components(world, bounds, pairs, dtype)
    read_documents_table = functools.partial(_sort_keys, bounds[world.rank], signed.documents)
    owned_indexed = to_owners(task, bounds, np.unique(np.concatenate(indexed_documents)))
    write_clusters(
        task,
        bounds,
        choose(world, bounds, parents, read_documents_table, owned_indexed),
        read_documents_table,
    )


def share_of(pieces: Sequence[Piece], rank: int, world_size: int) -> list[Piece]:
    """Return a rank's share of the input pieces, which are split evenly by bytes.

    A piece that cannot be split goes to the rank in whose range it begins.
    """
    total = sum(piece.end - piece.start for piece in pieces)
    low = total * rank // world_size
    high = total * (rank + 1) // world_size
    shares = []
    offset = 0
    for piece in pieces:
        size = piece.end - piece.start
        if size == 0 or not is_splittable(piece.name):
            # The last rank takes the empty files at the end.
            is_trailing = offset == total and rank == world_size - 1
            if low <= offset < high or is_trailing:
                shares.append(piece)
        else:
            start = max(low - offset, 0)
            end = min(high - offset, size)
            if start < end:
                shares.append(replace(piece, start=piece.start + start, end=piece.start + end))
        offset += size
    return shares


def _number(world: TaskWorld, signed: Signatures) -> tuple[Numbering, list[int]]:
    """Number the documents of all ranks, and return the numbering and each rank's bounds in it."""
    gathered = world.all_gather(signed.runs.tobytes())
    runs = [np.frombuffer(part, np.uint64).reshape(-1, 3) for part in gathered]
    counts = [int(part[:, 2].sum()) for part in runs]
    return Numbering(runs), [sum(counts[:rank]) for rank in range(world.world_size + 1)]


def _exchange(world: TaskWorld, band: Band, numbering: Numbering, *, has_checks: bool) -> Band:
    """Exchange a band's rows among all ranks, and return those in this rank's range of hashes."""
    edges = [(rank << 64) // world.world_size for rank in range(1, world.world_size)]
    splits = np.searchsorted(band.hashes, np.array(edges, np.uint64))
    numbers = numbering.ids(world.rank, band.numbers)
    hashes = np.concatenate(world.all_to_all(np.split(band.hashes, splits)))
    checks = np.concatenate(world.all_to_all(np.split(band.checks, splits))) if has_checks else hashes
    numbers = np.concatenate(world.all_to_all(np.split(numbers, splits)))
    return Band(hashes=hashes, checks=checks, numbers=numbers)


def _sort_keys(first: int, documents: Rows) -> Iterator[tuple[int, Rows]]:
    """Yield this rank's table of documents as a single block, with its first document's number."""
    yield first, documents
