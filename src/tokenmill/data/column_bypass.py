"""Take the rows that a filter need not judge from the reader to the writer, without a ``Document`` for each.

    reader ──> split ──> judged documents ──> filter ──> merge ──> writer
                 └─────> the other rows, as columns ───────┘

Deduplication judges only the members of clusters. For the other rows of a table of short texts, building and
counting the documents would cost more than writing them.
"""

import itertools
from collections.abc import Iterable, Iterator, Sequence
from typing import Protocol, runtime_checkable

from tokenmill.data.batches import Batch
from tokenmill.data.block_report import Samples
from tokenmill.data.document import Document
from tokenmill.data.document_columns import DocumentColumns, list_records
from tokenmill.data.text.prose import KINDS_KEY
from tokenmill.data.writers import PortWriter

__all__: list[str] = []


@runtime_checkable
class ColumnFilter(Protocol):
    """A filter that can decide from the columns of a batch which rows it must judge."""

    def mark_judged_rows(self, rows: DocumentColumns) -> list[bool]:
        """Return a mask of the rows that need ``judge``. The other rows are kept unchanged."""

    def count_unjudged_rows(self, rows: DocumentColumns, is_judged: Sequence[bool]) -> None:
        """Add the rows that did not need ``judge`` to the filter's counters."""


class ColumnBypass:
    """Splits each batch before a job's only filter, and merges it again for the writer.

    The filter must yield exactly one batch for each batch that it gets.
    """

    def __init__(self, block: ColumnFilter, writer: PortWriter, samples: Samples) -> None:
        self._block = block
        self._writer = writer
        self._samples = samples
        self._rows: DocumentColumns | None = None  # the batch that is in the filter, if it was split
        self._is_judged: list[bool] = []
        self._is_enabled = True

    def split(self, batches: Iterable[Sequence[Document]]) -> Iterator[Batch]:
        """Yield the documents of each batch that the filter must see."""
        for batch in batches:
            if type(batch) is DocumentColumns and self._can_split(batch):
                self._rows = batch
                self._is_judged = self._block.mark_judged_rows(batch)
                yield batch.select(self._is_judged).build_documents()
            else:
                self._rows = None
                yield list(batch)

    def _can_split(self, rows: DocumentColumns) -> bool:
        """Return whether neither the report nor the writer needs a batch's rows as separate documents."""
        if not self._is_enabled or self._samples.needs_kept:
            return False
        has_joined_text = rows.row_layout is not None and bool(rows.row_layout.text_from)
        return not has_joined_text and rows.metadata.keys().isdisjoint(("metadata", KINDS_KEY))

    def write(self, kept: Batch) -> Batch:
        """Write the filter's kept documents with the other rows of their batch, if the writer can do that.

        Returns the documents that the caller must still write, in the order of the input.
        """
        rows = self._rows
        if rows is None:
            return kept
        kept_by_position = {document.position: document for document in kept}
        is_written = self._writer.try_batch(self._merge(rows, kept_by_position))
        # Count after writing: each string now has its UTF-8 cached, so its size costs no second encoding.
        self._block.count_unjudged_rows(rows, self._is_judged)
        if is_written:
            return []
        self._is_enabled = False  # the writer will probably refuse the next batches too
        return [
            kept_by_position.get(document.position, document)
            for document, is_judged in zip(rows, self._is_judged, strict=True)
            if not is_judged or document.position in kept_by_position
        ]

    def _merge(self, rows: DocumentColumns, kept_by_position: dict[int, Document]) -> Iterator[Document]:
        """Yield the kept documents and the rows that were not judged, in the order of the input.

        All these rows are yielded in one ``Document``, so each must be serialised before the next is taken.
        """
        shared = Document("", "", row_layout=rows.row_layout)
        records = list_records(rows.metadata, len(rows)) if rows.metadata else itertools.repeat({})
        cells = zip(self._is_judged, rows.positions, rows.ids, rows.texts, rows.urls, records, strict=False)
        for is_judged, position, name, text, url, metadata in cells:
            if not is_judged:
                shared.id = name
                shared.text = text
                shared.url = url
                shared.metadata = metadata
                yield shared
            elif position in kept_by_position:
                yield kept_by_position[position]
