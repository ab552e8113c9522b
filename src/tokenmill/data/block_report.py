"""Add the counters, charts and example documents of a job's blocks to the job's report.

A *block* is one step of a document pipeline, such as a filter. The block runner and some dedup jobs collect a
few kept and dropped documents in ``Samples`` while they work. ``report_blocks`` then writes them with the
statistics of each block.
"""

from collections.abc import Sequence
from dataclasses import dataclass, field

from tokenmill.data.batches import Batch
from tokenmill.data.document import Document
from tokenmill.data.filters.base import Block
from tokenmill.data.formats.account import Account
from tokenmill.data.removal_rules.rules import Rules
from tokenmill.data.text.prose import CONTENT_KINDS, KINDS_KEY
from tokenmill.run_folder.jobs.job import Task
from tokenmill.run_folder.reporting.telemetry import Counters

_MAX_KEPT = 4
_MAX_REJECTS = 24
_MAX_PER_REASON = 2
_MAX_EXCERPT_CHARACTERS = 700
"""The number of characters of an example document that the report shows."""


@dataclass(kw_only=True)
class Samples:
    """Example documents for the report."""

    kept: list[dict[str, str]] = field(default_factory=list)
    """Excerpts of documents that passed all blocks."""
    rejected: list[dict[str, str]] = field(default_factory=list)
    """Excerpts of dropped documents, a few for each drop reason."""
    reasons: dict[str, int] = field(default_factory=dict)
    """The number of excerpts in ``rejected`` for each block and drop reason."""
    removals: Rules | None = None
    """The run's removal rules. A document that they match is never shown."""

    def _may_show(self, document: Document) -> bool:
        return self.removals is None or not self.removals.match(document)

    @property
    def needs_kept(self) -> bool:
        """True while there are too few examples of kept documents."""
        return len(self.kept) < _MAX_KEPT

    def needs_rejected(self, block: str, reason: str) -> bool:
        """Return whether there is room for another example of a block's drop reason."""
        return (
            len(self.rejected) < _MAX_REJECTS and self.reasons.get(f"{block}: {reason}", 0) < _MAX_PER_REASON
        )

    def keep_batch(self, batch: Batch) -> None:
        """Add kept documents to the examples, until there are enough."""
        if self.needs_kept:
            for document in batch:
                self.keep(document)

    def keep(self, document: Document) -> None:
        """Add a kept document to the examples, unless there are enough."""
        if self.needs_kept and self._may_show(document):
            self.kept.append(excerpt(document, ""))

    def reject(self, document: Document, block: str, reason: str) -> None:
        """Add a dropped document to the examples, unless the total or per-reason limit is reached."""
        if self.needs_rejected(block, reason) and self._may_show(document):
            note = f"{block}: {reason}"
            self.reasons[note] = self.reasons.get(note, 0) + 1
            self.rejected.append(excerpt(document, note))


def excerpt(document: Document, note: str) -> dict[str, str]:
    """Return the title and the start of a document's text, as an item of a report."""
    text = document.text
    if len(text) > _MAX_EXCERPT_CHARACTERS:
        text = f"{text[:_MAX_EXCERPT_CHARACTERS]} … ({len(text):,} characters)"
    item = {"title": document.url or document.id, "text": text, "note": note}
    # A block may have left a lone surrogate in the text, which cannot be stored as UTF-8.
    return {key: str(value).encode(errors="replace").decode() for key, value in item.items()}


def count_content_kinds(document: Document, outcome: str, counters: Counters) -> None:
    """Count a document under each kind of content, such as code or tables, that its metadata lists."""
    kinds = document.metadata.get(KINDS_KEY)
    if not isinstance(kinds, list):
        return
    for kind in kinds:
        if kind in CONTENT_KINDS:
            counters.add(f"content/{kind}/{outcome}", 1)


def report_blocks(task: Task, account: Account, blocks: Sequence[Block], samples: Samples) -> None:
    """Write each block's counters, and add the charts and the example documents to the job's report."""
    for block in blocks:
        block.tally.write(task.counters, block.name)
    funnel = [("read", account.documents)] + [(block.name, block.tally.documents_out) for block in blocks]
    task.report.bars("Documents after each block", unit="documents", rows=funnel)
    drops = [
        (f"{block.name}: {reason}", count)
        for block in blocks
        for reason, count in sorted(block.tally.dropped.items(), key=lambda item: (-item[1], item[0]))
    ]
    if drops:
        task.report.bars("Why documents were dropped", unit="documents", rows=drops, by_value=True)
    seconds = [(block.name, round(block.tally.seconds, 3)) for block in blocks]
    task.report.bars("CPU time in each block", unit="s", rows=seconds)
    task.report.texts("Kept documents", items=samples.kept)
    task.report.texts("Dropped documents", items=samples.rejected)
