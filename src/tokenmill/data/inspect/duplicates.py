"""Find dropped duplicates together with their survivors, which ``inspect`` and ``ui`` show side by side."""

import heapq
import itertools
from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import NamedTuple

from tokenmill.data.dedup.order import hash_contents, hash_names
from tokenmill.data.dedup.survivors import name_clusters
from tokenmill.data.document import Document
from tokenmill.data.text.plain import encode_plain_forms
from tokenmill.run_folder.jobs.job import Piece
from tokenmill.run_folder.ledger import JobFolder

_NUM_PAIRS = 20


class DuplicatePair(NamedTuple):
    """A dropped document, and the one that was kept in its place."""

    dropped: Document
    survivor: Document | None
    """None if the survivor was not among the documents that were read."""


def find_pairs(rejected: Iterable[Document], kept: Mapping[str, Iterable[Document]]) -> list[DuplicatePair]:
    """Return the least similar of the dropped duplicates, which show best whether the threshold is right.

    ``kept`` has the documents among which the survivors are, for each reason of a drop.
    """
    duplicates = (document for document in rejected if "duplicate_similarity" in document.metadata)
    shown = heapq.nsmallest(
        _NUM_PAIRS, duplicates, key=lambda document: (document.metadata["duplicate_similarity"], document.id)
    )
    survivors: dict[str, Document] = {}
    for reason, documents in kept.items():
        search = SurvivorSearch([dropped for dropped in shown if dropped.metadata.get("reason") == reason])
        search.look_through(documents)
        survivors |= search.found
    return [DuplicatePair(dropped, survivors.get(dropped.metadata["cluster_id"])) for dropped in shown]


class SurvivorSearch:
    """A search for the survivors of some dropped duplicates.

    Attributes:
        waiting: the id of each survivor that has not been found yet, by ``cluster_id``. The id is None for a
            job without the check, which records only the cluster.
        found: the survivors by ``cluster_id``.
    """

    def __init__(self, duplicates: Sequence[Document]) -> None:
        self.waiting: dict[str, str | None] = {}
        for metadata in (dropped.metadata for dropped in duplicates):
            # A survivor in an earlier run does not have the cluster's id, so only its own id can find it.
            can_be_found = "duplicate_of" in metadata or metadata.get("reason") == "duplicate"
            if can_be_found and "cluster_id" in metadata:
                self.waiting[metadata["cluster_id"]] = metadata.get("duplicate_of")
        self.found: dict[str, Document] = {}

    def look_through(self, documents: Iterable[Document]) -> None:
        """Take the survivors from ``documents``, and stop reading once none is missing."""
        if not self.waiting:
            return
        ids = set(self.waiting.values())
        for document in documents:
            if document.id in ids:  # ids need not be unique, so the cluster's id decides
                cluster = _name_cluster(document)
            elif None in ids:
                cluster = str(document.metadata.get("cluster_id"))
            else:
                continue
            if cluster in self.waiting:
                del self.waiting[cluster]
                self.found[cluster] = document
            if not self.waiting:
                return


def _name_cluster(survivor: Document) -> str:
    """Return the ``cluster_id`` of the documents that are dropped for a survivor."""
    text_hashes = hash_contents(encode_plain_forms([survivor]))[:, 0]
    return f"{name_clusters(text_hashes, hash_names([survivor])[:, 0])[0]:016x}"


def list_earlier_files(folder: JobFolder) -> Iterator[Piece]:
    """Yield the files of earlier runs' documents with which the check before a filter has compared."""
    parents = (JobFolder(source.folder) for source in folder.sources.values() if source.port == "matches")
    sources = filter(None, (parent.sources.get("earlier_ngrams") for parent in parents))
    readers = (JobFolder(source.folder) for source in sources)
    return itertools.chain.from_iterable(reader.list_planned_pieces("documents") for reader in readers)
