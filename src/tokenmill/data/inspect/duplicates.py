"""Find dropped duplicates together with their survivors, which ``tokenmill inspect`` shows side by side."""

import heapq
import itertools
from collections.abc import Iterable, Iterator
from typing import NamedTuple

from tokenmill.data.document import Document
from tokenmill.run_folder.jobs.job import Piece
from tokenmill.run_folder.ledger import JobFolder

_NUM_PAIRS = 20


class DuplicatePair(NamedTuple):
    """A dropped document, and the one that was kept in its place."""

    dropped: Document
    survivor: Document | None
    """None if the survivor was not among the documents that were read."""


def find_pairs(rejected: Iterable[Document], kept: Iterable[Document]) -> list[DuplicatePair]:
    """Return the least similar of the dropped duplicates, which show best whether the threshold is right."""
    duplicates = (document for document in rejected if "duplicate_similarity" in document.metadata)
    shown = heapq.nsmallest(
        _NUM_PAIRS, duplicates, key=lambda document: (document.metadata["duplicate_similarity"], document.id)
    )
    wanted = {_name_survivor(document) for document in shown if "duplicate_of" in document.metadata}
    survivors: dict[tuple[str, str], Document] = {}
    for document in kept if wanted else ():
        for name in wanted & {(document.id, ""), (document.id, str(document.metadata.get("cluster_id")))}:
            survivors.setdefault(name, document)
        if len(survivors) == len(wanted):
            break
    return [DuplicatePair(document, survivors.get(_name_survivor(document))) for document in shown]


def _name_survivor(dropped: Document) -> tuple[str, str]:
    """Return the survivor's id and, since ids need not be unique, its cluster if it is of the same run."""
    metadata = dropped.metadata
    cluster = metadata.get("cluster_id") if metadata.get("reason") == "duplicate" else ""
    return str(metadata.get("duplicate_of")), str(cluster)


def list_earlier_files(folder: JobFolder) -> Iterator[Piece]:
    """Yield the files of earlier runs' documents with which the check before a filter has compared."""
    parents = (JobFolder(source.folder) for source in folder.sources.values() if source.port == "matches")
    sources = filter(None, (parent.sources.get("earlier_ngrams") for parent in parents))
    readers = (JobFolder(source.folder) for source in sources)
    return itertools.chain.from_iterable(reader.list_planned_pieces("documents") for reader in readers)
