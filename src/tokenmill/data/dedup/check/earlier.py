"""Find the documents of earlier runs with which the check compares a cluster.

    signatures, clusters ──> run_links ──> wanted ──> run_ngrams ──> ngrams ──> matches
    earlier signatures ──────────┘  └────> bands ───────────────────────────────────┘

``run_links`` finds the earlier documents that share a band with a new one. ``run_ngrams`` searches the
documents that the earlier runs have kept for those that are *wanted*, so an earlier duplicate is not found
and displaces nothing. If an earlier text is gone, because its output was deleted or the document was taken
down, the shared *bands* stand for it. Both outputs are tables:

    wanted    hash of the name, hash of the text, cluster
    bands     cluster, band hash, 1 for an earlier document or 0, hash of its text or the new document's key
"""

import functools
from collections import defaultdict
from collections.abc import Iterator, Sequence
from dataclasses import dataclass

import numpy as np
from numpy.typing import NDArray

from tokenmill import storage
from tokenmill.data.block_inputs import pieces_of
from tokenmill.data.dedup import workloads
from tokenmill.data.dedup.buckets import BucketsConfig, ranges, rows_of
from tokenmill.data.dedup.check.ngrams import MemberNgrams, NgramsConfig, read_again, select_documents
from tokenmill.data.dedup.order import hash_contents, hash_names
from tokenmill.data.dedup.signatures import KEY, NAME, TEXT, Rows, SignatureFile, SignatureFiles
from tokenmill.data.dedup.survivors import EARLIER
from tokenmill.data.dedup.tables import read_table, sort_rows, write_table
from tokenmill.data.removal_rules.record import read_removals
from tokenmill.data.text.plain import encode_plain_forms
from tokenmill.run_folder.files.paths import find_run
from tokenmill.run_folder.jobs.job import Piece, Task
from tokenmill.run_folder.jobs.ports import Ports, ports, role
from tokenmill.run_folder.jobs.preloads import Preloads
from tokenmill.run_folder.jobs.workload import workload

UNKNOWN_TEXT = 0
"""Stands for the hash of the text in an index, which does not say whose bands it has."""
_MAX_SHARING_TEXTS = 8
"""A band that more earlier texts share may come from a template, and so says little about any one of them."""


@dataclass(frozen=True, kw_only=True)
class LinksConfig:
    """Names of the inputs with the signatures of earlier documents. An empty name means no such input."""

    earlier: str = ""
    """Signatures that earlier runs have saved, and whose kept documents can be read."""
    signed_again: str = ""
    """Signatures that this run has computed from the documents of earlier runs."""
    index: str = ""
    """Signatures or an index of documents whose texts are gone."""

    @property
    def inputs(self) -> tuple[str, ...]:
        """The names of the inputs that the job has."""
        return tuple(filter(None, (self.earlier, self.signed_again, self.index)))


@role("dedup_tables")
@ports(lambda config: Ports(needs=("signatures", "clusters", *config.inputs), gives=("wanted", "bands")))
@workload(lambda config: workloads.links(config.inputs))
def run_links(config: LinksConfig, task: Task) -> None:
    """Link clusters to the earlier documents that share a band with a member, for a range of hashes."""
    files = SignatureFiles(pieces_of(task, "signatures"))
    members = _read_flagged_members(files, pieces_of(task, "clusters"))
    earlier_files = [
        (piece, name != config.index) for name in config.inputs for piece in pieces_of(task, name)
    ]
    read_removed = functools.cache(_read_removed)
    wanted = [np.empty((0, 3), np.uint64)]
    bands = [np.empty((0, 4), np.uint64)]
    for band, first, last in ranges(files, task.shard.index, task.num_shards, BucketsConfig.memory_bytes):
        if not len(members):
            break
        rows = rows_of(files, band, first, last)
        positions, is_member = _search(members[:, 0], rows.numbers.astype(np.uint64))
        order = np.argsort(rows.hashes[is_member], kind="stable")
        hashes = rows.hashes[is_member][order]
        _, keys, clusters = members[positions[is_member][order]].T
        unread_hashes = [hashes[:0]]
        for piece, has_texts in earlier_files:
            positions, names, texts = _find_earlier(piece, hashes, band, first, last)
            is_gone = np.ones(len(positions), np.bool_)
            if has_texts:
                removed = read_removed(find_run(piece.url))
                is_gone = np.isin(names, removed) | np.isin(names ^ texts, removed)
            # All new documents with one band hash are in one cluster, so the first of them stands for all.
            wanted.append(np.column_stack([names, texts, clusters[positions]])[~is_gone])
            gone = positions[is_gone]
            bands.append(
                np.column_stack([clusters[gone], hashes[gone], np.ones_like(hashes[gone]), texts[is_gone]])
            )
            unread_hashes.append(hashes[gone])
        new_bands = np.column_stack([clusters, hashes, np.zeros_like(keys), keys])
        bands.append(new_bands[np.isin(hashes, np.concatenate(unread_hashes))])
        wanted = [np.unique(np.concatenate(wanted), axis=0)]
    for port, table in (("wanted", wanted[0]), ("bands", sort_rows(np.concatenate(bands)))):
        with task.output(f"{port}/{task.shard_name}.table") as output:
            write_table(output, port, table)


def _search(ordered: Rows, values: Rows) -> tuple[NDArray[np.intp], NDArray[np.bool_]]:
    """Return the first position of each value in a sorted array, and a mask of the values that occur."""
    positions = np.searchsorted(ordered, values)
    return positions, positions < np.searchsorted(ordered, values, side="right")


def _read_flagged_members(files: SignatureFiles, clusters: Sequence[Piece]) -> Rows:
    """Return the number, key and cluster of each member of a cluster that matches earlier signatures."""
    parts = [np.empty((0, 3), np.uint64)]
    for piece in clusters:
        rows = read_table(piece.url, "clusters")
        parts.append(rows[rows[:, 2] & np.uint64(EARLIER) != 0])
    flagged = sort_rows(np.concatenate(parts))
    keys = np.ascontiguousarray(flagged[:, 0])
    members = np.empty((len(flagged), 3), np.uint64, order="F")  # the first column is searched
    members[:, 1:] = flagged[:, :2]
    for first, documents in files.documents(0, files.numbering.total if len(keys) else 0):
        positions, is_flagged = _search(keys, documents[:, KEY])
        members[positions[is_flagged], 0] = first + np.flatnonzero(is_flagged)
    return members


def _find_earlier(
    piece: Piece, hashes: Rows, band: int, first: int, last: int
) -> tuple[NDArray[np.intp], Rows, Rows]:
    """Find the rows of an earlier file that have one of the sorted ``hashes``, which are in [first, last).

    Returns each row's position in ``hashes``, and the hashes of its document's name and text.
    """
    with storage.open_input(piece.url) as file:
        signed = SignatureFile(file, piece.url)
        rows = signed.band(band, first, last)
        positions, is_shared = _search(hashes, rows.hashes)
        documents = np.full((np.count_nonzero(is_shared), 4), UNKNOWN_TEXT, np.uint64)
        if signed.num_documents and len(documents):
            numbers = rows.numbers[is_shared]
            lowest = int(numbers.min())
            documents = signed.documents(lowest, int(numbers.max()) + 1)[numbers - lowest]
    return positions[is_shared], documents[:, NAME], documents[:, TEXT]


def _read_removed(run_url: str) -> Rows:
    """Return the ``removal.earlier.hash_signed`` values of the documents that were taken down in a run."""
    removals = read_removals(run_url) if run_url else ()
    return np.array([int(digest, 16) for removal in removals for digest in removal.signed], np.uint64)


@role("dedup_tables")
@ports(lambda config: Ports(needs=(config.reader.input, "wanted"), gives=("ngrams",)))
@workload(lambda config: workloads.ngrams(config.reader.input))
@Preloads(("pyarrow.parquet",))
def run_ngrams(config: NgramsConfig, task: Task) -> None:
    """Write the n-grams of the shard's earlier documents that are linked to a cluster."""
    wanted = np.empty((0, 3), np.uint64)
    for piece in pieces_of(task, "wanted"):
        wanted = np.unique(np.concatenate([wanted, read_table(piece.url, "wanted")]), axis=0)
    names = np.ascontiguousarray(wanted[:, 0])
    identities = names ^ wanted[:, 1]
    order = np.argsort(identities, kind="stable")
    identities = identities[order]
    clusters = wanted[order, 2]

    collected = MemberNgrams(config)
    for batch in read_again(task, config.reader, num_wanted=len(wanted)):
        # Names are quick to hash, but need not be unique. So the texts decide among those that remain.
        batch_names = hash_names(batch)[:, 0]
        _, is_named = _search(names, batch_names)
        if not is_named.any():
            continue
        documents = list(select_documents(batch, is_named))
        found = batch_names[is_named] ^ hash_contents(encode_plain_forms(documents))[:, 0]
        spans = zip(identities.searchsorted(found), identities.searchsorted(found, "right"), strict=True)
        links = [(index, row) for index, (start, end) in enumerate(spans) for row in range(start, end)]
        if links:
            collected.add([documents[index] for index, _ in links], clusters[[row for _, row in links]])
    collected.write(task)


def compare_bands(bands: Rows, num_bands: int, min_shared: float) -> Iterator[tuple[int, int, int]]:
    """Yield the new documents that share at least ``min_shared`` bands with one earlier text.

    ``bands`` has the rows of whole clusters, from tables of that kind. Each result is a document's key, the
    hash of the earlier text, and the number of bands that they share.
    """
    bands = bands[np.lexsort((bands[:, 3], bands[:, 0]))]
    for cluster_rows in np.split(bands, np.flatnonzero(bands[1:, 0] != bands[:-1, 0]) + 1):
        new_bands: dict[int, set[int]] = defaultdict(set)
        earlier_bands: dict[int, set[int]] = defaultdict(set)
        texts_by_band: dict[int, list[int]] = defaultdict(list)
        for _, band, is_earlier, owner in cluster_rows.tolist():
            if is_earlier and band not in earlier_bands[owner]:
                texts_by_band[band].append(owner)
            (earlier_bands if is_earlier else new_bands)[owner].add(band)
        rare_bands = {band for band, texts in texts_by_band.items() if len(texts) <= _MAX_SHARING_TEXTS}
        for key, own_bands in new_bands.items():
            candidates = {text for band in own_bands for text in texts_by_band[band][:_MAX_SHARING_TEXTS]}
            num_shared, text = max((len(own_bands & earlier_bands[text]), text) for text in candidates)
            num_rare = len(own_bands & earlier_bands[text] & rare_bands)
            if num_rare >= min_shared or num_shared >= max(min_shared, num_bands / 2):
                yield key, text, num_shared
