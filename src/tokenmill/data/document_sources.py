"""Give every document its source, and count documents by source.

    plan: the source of each file ──> reader ──> Document.source ──> writer ──> "tokenmill_source": "news"
                                        ▲                                            │ in the stored metadata
                                        └────────────────────────────────────────────┘

``run_folder.source_names`` names the sources of files. A document keeps the first source that it gets.
"""

import operator
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import replace
from typing import TypeVar

from tokenmill.data.batches import Batch
from tokenmill.data.document import SOURCE_KEY, Document
from tokenmill.data.document_columns import DocumentColumns
from tokenmill.data.row_layout import has_column
from tokenmill.operations.sources import name_counter
from tokenmill.run_folder.reporting.telemetry import Counters
from tokenmill.run_folder.source_names import MAX_SOURCES

_MAX_REMEMBERED = 100_000
"""The number of a block's inputs whose source is remembered by their id."""
_Documents = TypeVar("_Documents", bound=Sequence[Document])
_get_source = operator.attrgetter("source")


def add_sources(batches: Iterable[Sequence[Document]], file_source: str) -> Iterator[Sequence[Document]]:
    """Yield the batches of one file, in which each document has its stored source or else ``file_source``."""
    for batch in batches:
        if type(batch) is not DocumentColumns:
            for document in batch:
                take_source(document, file_source)
            yield batch
        else:
            yield _add_to_columns(batch, file_source)


def take_source(document: Document, file_source: str = "") -> None:
    """Move the stored source from a document's metadata into its field ``source``."""
    metadata = document.metadata
    if SOURCE_KEY not in metadata:
        document.source = file_source
        return
    # In a table that ``--output`` has written, the source is also a column, which the row must keep.
    stored = metadata[SOURCE_KEY] if has_column(document.row_layout, SOURCE_KEY) else metadata.pop(SOURCE_KEY)
    document.source = _spell(stored, file_source)


def _spell(stored: object, file_source: str) -> str:
    """Return a stored source as a string. The reader of CSV parses a name such as 2024 as a number."""
    return file_source if stored is None or stored == "" else str(stored)


def _add_to_columns(rows: DocumentColumns, file_source: str) -> Sequence[Document]:
    """Return the rows with their source. Rows of several sources become separate documents."""
    records = rows.metadata.get("metadata")
    if records:
        stored = [record.get(SOURCE_KEY) for record in records]
    else:
        stored = list(rows.metadata.get(SOURCE_KEY, [None]))
    if stored.count(stored[0]) < len(stored):
        documents = list(rows)
        for document in documents:
            take_source(document, file_source)
        return documents

    metadata = rows.metadata
    if not has_column(rows.row_layout, SOURCE_KEY):
        metadata = {name: column for name, column in metadata.items() if name != SOURCE_KEY}
        for record in records or ():
            record.pop(SOURCE_KEY, None)
    return replace(rows, metadata=metadata, source=_spell(stored[0], file_source))


def list_sources(documents: Sequence[Document]) -> list[str]:
    """Return the distinct sources of some documents, without building those that are kept as columns."""
    if type(documents) is DocumentColumns:
        return [documents.source]
    return list(dict.fromkeys(map(_get_source, documents)))


def inherit_sources(
    run_block: Callable[[Iterator[Batch]], Iterator[Batch]], batches: Iterator[Batch]
) -> Iterator[Batch]:
    """Run a block, and give a source to the new documents that it builds.

    A new document gets the source of the input with the same id, or else that of the block's last input.
    """
    source_by_id: dict[str, str] = {}
    last_source = ""

    def remember(batch: Batch) -> Batch:
        nonlocal last_source
        if len(source_by_id) > _MAX_REMEMBERED:
            source_by_id.clear()
        for document in batch:
            last_source = document.source
            source_by_id[document.id] = last_source
        return batch

    for batch in run_block(map(remember, batches)):
        for document in batch:
            if not document.source:
                document.source = source_by_id.get(str(document.id), last_source)
        yield batch


class SourceCounts:
    """Counts what a shard reads, keeps and drops of each source. ``operations.sources`` has the names."""

    def __init__(self) -> None:
        self._counts: dict[str, Counter[str]] = {}  # what is counted -> source -> count

    def add(self, what: str, source: str, count: int = 1) -> None:
        """Add to one count of a source."""
        self._select(what)[source] += count

    def add_batch(self, what: str, batch: Sequence[Document]) -> None:
        """Count each document of a batch under its source."""
        counts = self._select(what)
        if type(batch) is DocumentColumns:
            counts[batch.source] += len(batch)
        elif len(batch) == 1:  # as in a pipeline that takes no batches, for which ``update`` would be slow
            counts[batch[0].source] += 1
        else:
            counts.update(map(_get_source, batch))

    def count_missing(self, what: str) -> None:
        """Count the documents that were read but not kept, for a job that does not count its drops."""
        self._counts[what] = self._select("read") - self._select("kept")

    def count_read(self, batches: Iterable[_Documents]) -> Iterator[_Documents]:
        """Yield the reader's batches unchanged, and count their documents."""
        for batch in batches:
            self.add_batch("read", batch)
            yield batch

    def _select(self, what: str) -> Counter[str]:
        if what not in self._counts:
            self._counts[what] = Counter()
        return self._counts[what]

    def write(self, counters: Counters) -> None:
        """Add the counts to a task's counters. Documents without a source are left out."""
        sources = dict.fromkeys(source for counts in self._counts.values() for source in counts if source)
        itemised = set(list(sources)[:MAX_SOURCES])  # another program may have written any number of them
        for what, counts in self._counts.items():
            for source, count in counts.items():
                if source:
                    counters.add(name_counter(source if source in itemised else "other", what), count)
