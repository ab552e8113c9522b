"""Filter and write rows as columns, without a ``Document`` for each.

    reader ──> ColumnBypass ──> other batches, as documents ──> filter ──> writers
                    └─────────> ``judge_columns`` ───────────────────────> writers

For a table of short texts, building and counting the documents would cost more than writing them. The outputs
and counters are the same on both paths.
"""

import time
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import replace
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

from tokenmill.data.batches import Batch
from tokenmill.data.block_report import Samples
from tokenmill.data.column_lines import build_stored_metadata, dump_columns
from tokenmill.data.document import Document
from tokenmill.data.document_columns import Columns, DocumentColumns
from tokenmill.data.document_sources import SourceCounts
from tokenmill.data.filters.base import Filter
from tokenmill.data.packed_texts import pack_texts
from tokenmill.data.text.prose import KINDS_KEY
from tokenmill.data.writers import PortWriter


class RowsVerdict(NamedTuple):
    """A filter's decision about some rows of a batch."""

    rows: NDArray[np.intp]
    annotations: Columns
    """For each key to add to the rows' metadata, a column with the values of these rows."""
    reason: str | None
    """The reason for dropping the rows, or None to keep them."""


class ColumnFilter(Filter):
    """A filter that can also judge a batch of rows from its columns. It changes no text."""

    annotated_keys: tuple[str, ...] = ()
    """The metadata keys that the filter may add."""

    def judge_columns(self, rows: DocumentColumns) -> list[RowsVerdict]:
        """Decide as ``judge`` would, about each row at most once. The other rows are kept unchanged."""
        raise NotImplementedError


class ColumnBypass:
    """Runs a job's only filter on the batches that the reader has kept as columns, and writes the results."""

    def __init__(
        self,
        block: ColumnFilter,
        kept: PortWriter,
        rejected: PortWriter | None,
        samples: Samples,
        sources: SourceCounts,
    ) -> None:
        self._block = block
        self._kept = kept
        self._rejected = rejected
        self._samples = samples
        self._sources = sources
        # A column with one of these names would have to be moved, unpacked or counted for each document.
        self._special_keys = {"metadata", KINDS_KEY, "rejected_by", "reason", *block.annotated_keys}

    def divert(self, batches: Iterable[Sequence[Document]]) -> Iterator[Batch]:
        """Filter and write the batches that need no documents, and yield the others.

        The caller must write each yielded batch before it takes the next, to keep the order of the input.
        """
        for batch in batches:
            if type(batch) is DocumentColumns and self._can_divert(batch):
                self._filter(batch)
            else:
                yield list(batch)

    def _can_divert(self, rows: DocumentColumns) -> bool:
        """Return whether neither the report nor the writers need a batch's rows as separate documents."""
        if self._samples.needs_kept or not self._kept.takes_batches:
            return False
        if self._rejected is not None and not self._rejected.takes_batches:
            return False
        has_joined_text = rows.row_layout is not None and bool(rows.row_layout.text_from)
        return not has_joined_text and self._special_keys.isdisjoint(rows.metadata)

    def _filter(self, rows: DocumentColumns) -> None:
        """Judge a batch, write its kept and dropped rows, and count them."""
        tally = self._block.tally
        texts = pack_texts(rows.texts)
        started = time.thread_time()
        verdicts = self._block.judge_columns(rows)
        tally.seconds += time.thread_time() - started

        records = build_stored_metadata(rows, rows.metadata, len(rows))
        is_kept = np.ones(len(rows), np.bool_)
        for verdict in verdicts:
            for row, record in zip(verdict.rows.tolist(), self._annotate(rows, verdict), strict=True):
                records[row] = record
            is_kept[verdict.rows] = verdict.reason is None
        stored = replace(rows, texts=texts, metadata={"metadata": records})
        kept = stored.select(is_kept.tolist())
        self._kept.write_lines(dump_columns(kept))
        if self._rejected is not None:
            self._rejected.write_lines(dump_columns(stored.select((~is_kept).tolist())))

        self._sources.add_batch("kept", kept)
        tally.documents_in += len(rows)
        tally.documents_out += len(kept)
        tally.bytes_in += int(texts.sizes.sum())
        tally.bytes_out += int(pack_texts(kept.texts).sizes.sum())
        self._record_drops(rows, verdicts)

    def _annotate(self, rows: DocumentColumns, verdict: RowsVerdict) -> list[object]:
        """Return the metadata to store for the rows of a verdict."""
        indices = verdict.rows.tolist()
        columns: dict[str, Sequence[object]] = {
            name: [column[row] for row in indices] for name, column in rows.metadata.items()
        }
        columns |= verdict.annotations
        if verdict.reason is not None:
            columns["rejected_by"] = [self._block.name] * len(indices)
            columns["reason"] = [verdict.reason] * len(indices)
        return build_stored_metadata(rows, columns, len(indices))

    def _record_drops(self, rows: DocumentColumns, verdicts: Sequence[RowsVerdict]) -> None:
        """Count the dropped rows by reason, and offer them to the report while it lacks examples."""
        block = self._block
        examples = []
        for indices, _, reason in verdicts:
            if reason is None:
                continue
            block.tally.dropped[reason] = block.tally.dropped.get(reason, 0) + len(indices)
            self._sources.add(f"rejected/{block.name}/{reason}", rows.source, len(indices))
            if self._samples.needs_rejected(block.name, reason):
                examples += [(row, reason) for row in indices.tolist()]
        for row, reason in sorted(examples):
            if self._samples.needs_rejected(block.name, reason):
                self._samples.reject(rows[row], block.name, reason)
