"""Running blocks over the documents of a shard, for the pipeline job and every other job that filters.

    reader ──> block ──> block ──> port of the kept documents
                 └─────────┴─────> port of the rejected ones, each with its block and reason

Documents travel in batches. An ``Account`` counts what the reader has read and skipped, and a
``DocumentGuard`` handles the documents on which a block fails.

This module imports no built-in block, so that a job loads only those that it uses.
"""

import contextlib
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace

from tokenmill.data.batches import MAX_BATCH_DOCUMENTS, Batch
from tokenmill.data.block_inputs import pieces_of
from tokenmill.data.document import EXTENSION, Document
from tokenmill.data.filters.base import Block
from tokenmill.data.filters.custom import CustomBlock, block_of
from tokenmill.data.guard import DocumentGuard
from tokenmill.data.readers import (
    Account,
    ReaderConfig,
    account_of,
    choose_row_mode,
    read_batches,
    report_reading,
)
from tokenmill.data.removal_rules.later_jobs import read_run_rules
from tokenmill.data.removal_rules.rules import Rules
from tokenmill.data.text.prose import CONTENT_KINDS, KINDS_KEY
from tokenmill.data.writers import PortWriter, WriterConfig
from tokenmill.errors import FormatError
from tokenmill.run_folder.jobs.job import Task
from tokenmill.run_folder.task.document_watch import shorten
from tokenmill.telemetry import Counters

__all__: list[str] = []

_MAX_KEPT = 4
_MAX_REJECTS = 24
_MAX_PER_REASON = 2
_EXCERPT = 700


def run_blocks(
    task: Task,
    blocks: Sequence[Block | CustomBlock],
    *,
    reader: ReaderConfig,
    writer: WriterConfig,
    selects_rows: bool = False,
) -> None:
    """Pass the shard's documents through blocks, write them, and report.

    A block may be any object with a ``judge`` or ``process`` method. If nothing can change the documents of
    another job, the outputs refer to that job's files; they are still read, for the counters.
    With ``selects_rows``, the blocks change no text, and so get the rows of a table whole.
    """
    steps = [block if isinstance(block, Block) else block_of(block) for block in blocks]
    _make_names_unique(steps)
    account = account_of(task)
    if selects_rows:
        account.row_mode = choose_row_mode(task, reader)
    samples = Samples(removals=read_run_rules(task))
    # The writers, not the reader, apply the lists of `tokenmill remove`. They see a page as that command did,
    # without the boilerplate that may match a list.
    account.is_removed = None
    pieces = pieces_of(task, reader.input)
    max_documents = MAX_BATCH_DOCUMENTS if all(block.takes_batches for block in steps) else 1
    batches = read_batches(pieces, reader, account, max_documents=max_documents)
    with contextlib.ExitStack() as stack:
        kept: PortWriter | None = None
        rejected: PortWriter | None = None
        if _changes_nothing(task, steps, reader, writer):
            for piece in (piece for piece in pieces if piece.start == 0):  # other shards have the rest
                task.refer(piece, f"{writer.port}/{piece.name.partition('/')[2]}")
        else:
            kept = stack.enter_context(PortWriter(task, writer.port, writer))
        if writer.rejected_port:
            config = replace(writer, format="documents")
            rejected = stack.enter_context(PortWriter(task, writer.rejected_port, config, skip_empty=True))
        _Outputs(task, kept, rejected, samples).drain(batches, steps)
        report_reading(task, account)  # may reject the input, so it runs before the files are finalised
    _report(task, account, steps, samples)


def _changes_nothing(task: Task, blocks: Sequence[Block], reader: ReaderConfig, writer: WriterConfig) -> bool:
    """Whether the job would only copy documents files of its run; the same for all its shards."""
    name, sharding = reader.input or next(iter(task.shard.inputs)), task.job.sharding
    is_cut = (
        sharding.mode == "pieces"
        and not sharding.each
        and (sharding.over == name or len(task.job.inputs) == 1)
    )
    return (
        task.referable.get(name) == frozenset([EXTENSION])
        and (is_cut or task.num_shards == 1)  # else several shards read the same file
        and task.world_size == 1
        and all(block.changes_nothing for block in blocks)
        and reader == ReaderConfig(input=reader.input)
        and writer == WriterConfig(port=writer.port, rejected_port=writer.rejected_port)
    )


class _Outputs:
    """Writes the kept and the dropped documents, both in an order that does not depend on the batches."""

    def __init__(
        self, task: Task, kept: PortWriter | None, rejected: PortWriter | None, samples: "Samples"
    ) -> None:
        self._task = task
        self._kept = kept
        self._rejected = rejected
        self._samples = samples
        self._guard = DocumentGuard(task, "writer")
        self._is_holding = False
        self._held: dict[int, tuple[str, str]] = {}
        """Block and reason for each dropped document of the current batch, by the object's ``id``."""

    def drain(self, batches: Iterator[Batch], blocks: Sequence[Block]) -> None:
        """Pass all batches through the blocks, and write the results."""
        # This only chains generators. The last loop pulls each batch through all the blocks.
        batches = self._reject_in_order(batches)
        for block in blocks:
            block.on_drop = self._drop
            block.document_guard = DocumentGuard(self._task, block.name, block.drop_failed)
            batches = block.run_batches(batches)
        for batch in batches:
            self._keep(batch)

    def _reject_in_order(self, batches: Iterator[Batch]) -> Iterator[Batch]:
        """Pass batches on, and write the dropped documents of each once all blocks have seen it."""
        for batch in batches:
            self._is_holding = len(batch) > 1
            yield batch
            self._is_holding = False
            for document in batch:
                if verdict := self._held.pop(id(document), None):
                    self._drop(document, *verdict)
            assert not self._held, "a block that takes batches has dropped a document that it was not given"

    def _drop(self, document: Document, block: str, reason: str) -> None:
        """Record a dropped document, or hold it back until its batch has passed all blocks."""
        if self._is_holding:
            self._held[id(document)] = (block, reason)
            return
        self._samples.reject(document, block, reason)
        _count_kinds(document, f"rejected/{block}/{reason}", self._task.counters)
        if self._rejected is not None:
            _write_rejected(self._rejected, document, {"rejected_by": block, "reason": reason})

    def _keep(self, batch: Batch) -> None:
        """Write a batch of kept documents, one by one if the writer cannot take the batch whole."""
        if self._kept is not None and not self._kept.try_batch(batch):
            batch = [document for document in batch if self._write_alone(self._kept, document)]
        if len(self._samples.kept) < _MAX_KEPT:
            for document in batch:
                self._samples.keep(document)
        for document in batch:
            if document.metadata:
                _count_kinds(document, "kept", self._task.counters)

    def _write_alone(self, kept: PortWriter, document: Document) -> bool:
        """Write a document and return True, or count why it was not written."""
        try:
            if kept.write(document):
                return True
            self._task.counters.add("writer/dropped/removed", 1)  # no copy goes to the rejected documents
        except FormatError as error:  # a block has left a value that JSON cannot hold
            self._guard.skip(document, error)
            self._task.counters.add("writer/dropped/raised", 1)
            self._drop(document, "writer", "raised")
        return False


def _write_rejected(rejected: PortWriter, document: Document, verdict: Mapping[str, str]) -> None:
    """Write a dropped document; only its name and the error, if JSON cannot hold it."""
    document.annotate(verdict)
    try:
        rejected.write(document)
    except FormatError as error:
        metadata = {**verdict, "error": f"{error.what}: {error.got}"}
        rejected.write(Document(shorten(document.id), "", shorten(document.url), metadata))


def _count_kinds(document: Document, outcome: str, counters: Counters) -> None:
    """Count a document under its kinds of content, if this job or an earlier one has noted them."""
    kinds = document.metadata.get(KINDS_KEY)
    for kind in kinds if isinstance(kinds, list) else ():
        if kind in CONTENT_KINDS:
            counters.add(f"content/{kind}/{outcome}", 1)


def _make_names_unique(blocks: Sequence[Block]) -> None:
    """Number blocks of the same kind, so that their counters differ."""
    seen: dict[str, int] = {}
    for block in blocks:
        seen[block.name] = seen.get(block.name, 0) + 1
        if seen[block.name] > 1:
            block.name = f"{block.name}_{seen[block.name]}"


@dataclass(kw_only=True)
class Samples:
    """Example documents for the report."""

    kept: list[dict[str, str]] = field(default_factory=list)
    """Documents that reached the end."""
    rejected: list[dict[str, str]] = field(default_factory=list)
    """Documents dropped on the way, a few per reason."""
    reasons: dict[str, int] = field(default_factory=dict)
    """Samples per reason."""
    removals: Rules | None = None
    """The run's removal rules. A document that they match is never shown."""

    def _may_show(self, document: Document) -> bool:
        return self.removals is None or not self.removals.match(document)

    def keep(self, document: Document) -> None:
        """Add a kept document to the examples, unless there are enough."""
        if len(self.kept) < _MAX_KEPT and self._may_show(document):
            self.kept.append(excerpt(document, ""))

    def reject(self, document: Document, block: str, reason: str) -> None:
        """Add a dropped document to the examples, unless there are enough in all or for its reason."""
        note = f"{block}: {reason}"
        has_room = len(self.rejected) < _MAX_REJECTS and self.reasons.get(note, 0) < _MAX_PER_REASON
        if has_room and self._may_show(document):
            self.reasons[note] = self.reasons.get(note, 0) + 1
            self.rejected.append(excerpt(document, note))


def excerpt(document: Document, note: str) -> dict[str, str]:
    """The start of a document as an item of a report."""
    text = document.text
    shown = text if len(text) <= _EXCERPT else f"{text[:_EXCERPT]} … ({len(text):,} characters)"
    item = {"title": document.url or document.id, "text": shown, "note": note}
    # Half a surrogate pair, which a block may have left, cannot be stored.
    return {key: str(value).encode(errors="replace").decode() for key, value in item.items()}


def _report(task: Task, account: Account, blocks: Sequence[Block], samples: Samples) -> None:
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
