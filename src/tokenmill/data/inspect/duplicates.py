"""Find dropped duplicates together with their survivors, which ``tokenmill inspect`` shows side by side."""

import heapq
import itertools
from collections.abc import Iterable, Iterator, Mapping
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
    survivors: dict[int, Document] = {}
    for reason, documents in kept.items():
        waiting: dict[str, list[int]] = {}
        for index, dropped in enumerate(shown):
            if dropped.metadata.get("reason") == reason and "duplicate_of" in dropped.metadata:
                waiting.setdefault(dropped.metadata["cluster_id"], []).append(index)
        ids = {shown[indices[0]].metadata["duplicate_of"] for indices in waiting.values()}
        for document in documents:
            if document.id in ids:  # ids need not be unique, so the cluster's id decides
                survivors |= dict.fromkeys(waiting.pop(_name_cluster(document), ()), document)
            if not waiting:
                break
    return [DuplicatePair(dropped, survivors.get(index)) for index, dropped in enumerate(shown)]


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
