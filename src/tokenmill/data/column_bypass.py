"""Filter and write rows as columns, without a ``Document`` for each.

    reader ──> ColumnBypass ──> other batches, as documents ──> filter ──> writers
                    └─────────> ``judge_columns`` ───────────────────────> writers

For a table of short texts, building and counting the documents would cost more than writing them. The outputs
and counters are the same on both paths.
"""

import operator
import time
from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import replace
from typing import Any, NamedTuple

from tokenmill.data.batches import Batch
from tokenmill.data.block_report import Samples
from tokenmill.data.column_lines import dump_columns
from tokenmill.data.document import Document
from tokenmill.data.document_columns import DocumentColumns, list_records
from tokenmill.data.document_sources import SourceCounts
from tokenmill.data.filters.base import Filter
from tokenmill.data.packed_texts import pack_texts
from tokenmill.data.text.prose import KINDS_KEY
from tokenmill.data.writers import PortWriter


class RowVerdict(NamedTuple):
    """A filter's decision about one row of a batch."""

    row: int
    annotations: dict[str, Any]
    """The values to add to the row's metadata."""
    reason: str | None
    """The reason for dropping the row, or None to keep it."""


class ColumnFilter(Filter):
    """A filter that can also judge a batch of rows from its columns. It changes no text."""

    annotated_keys: tuple[str, ...] = ()
    """The metadata keys that the filter may add."""

    def judge_columns(self, rows: DocumentColumns) -> list[RowVerdict]:
        """Decide as ``judge`` would, and return the verdicts in order. Other rows are kept unchanged."""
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

        # Rows without metadata share one empty dict, so a row's dict is replaced and never changed.
        records = list_records(rows.metadata, len(rows)) if rows.metadata else [{}] * len(rows)
        is_kept = [True] * len(rows)
        for row, annotations, reason in verdicts:
            if reason is None:
                records[row] = records[row] | annotations
            else:
                records[row] = {
                    **records[row],
                    **annotations,
                    "rejected_by": self._block.name,
                    "reason": reason,
                }
                is_kept[row] = False
        rows = replace(rows, texts=texts, metadata={"metadata": records})
        kept = rows.select(is_kept)
        dropped = rows.select(list(map(operator.not_, is_kept)))
        self._kept.write_lines(dump_columns(kept))
        if self._rejected is not None:
            self._rejected.write_lines(dump_columns(dropped))

        self._sources.add_batch("kept", kept)
        tally.documents_in += len(rows)
        tally.documents_out += len(kept)
        tally.bytes_in += int(texts.sizes.sum())
        tally.bytes_out += int(pack_texts(kept.texts).sizes.sum())
        self._record_drops(dropped, [reason for _, _, reason in verdicts if reason is not None])

    def _record_drops(self, dropped: DocumentColumns, reasons: Sequence[str]) -> None:
        """Count the dropped rows by reason, and offer them to the report while it lacks examples."""
        block = self._block
        counts = Counter(reasons)
        for reason, count in counts.items():
            block.tally.dropped[reason] = block.tally.dropped.get(reason, 0) + count
            self._sources.add(f"rejected/{block.name}/{reason}", dropped.source, count)
        if any(self._samples.needs_rejected(block.name, reason) for reason in counts):
            for document, reason in zip(dropped, reasons, strict=True):
                self._samples.reject(document, block.name, reason)
