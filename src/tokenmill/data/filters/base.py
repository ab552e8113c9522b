"""The base classes of all pipeline blocks, ``Block`` and ``Filter``.

A subclass implements only its transformation. The base classes count documents and bytes, measure the block's
CPU time, record drops, and skip the documents on which the block fails.

A document that was read from a table or a conversation is a *row*, and its text may be *joined* from several
*cells*, which are its column values or messages. If a block changes such a text, the change is written back
into the cells.
"""

import functools
import itertools
import time
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field

from tokenmill.data.batches import Batch
from tokenmill.data.document import Document
from tokenmill.data.filters import cell_rewriting
from tokenmill.data.guard import DocumentGuard
from tokenmill.data.row_text import RowText, has_joined_text
from tokenmill.errors import FixScope, TokenmillError
from tokenmill.run_folder.reporting.telemetry import Counters
from tokenmill.run_folder.task.document_faults import DocumentFault

OnDrop = Callable[[Document, str, str], None]
"""A callback for a dropped document. It gets the document, the block's name and the reason."""


def _ignore(document: Document, block: str, reason: str) -> None:
    """Do nothing. This is the ``on_drop`` callback of a block outside a pipeline."""


def _count_bytes(batch: Batch) -> int:
    return sum(document.num_bytes for document in batch)


@dataclass(kw_only=True)
class Tally:
    """Counters of one block."""

    documents_in: int = 0
    documents_out: int = 0
    bytes_in: int = 0
    """UTF-8 bytes of the input text. ``bytes_out`` counts the output in the same way."""
    bytes_out: int = 0
    seconds: float = 0.0
    """CPU time of this block alone, in seconds."""
    dropped: dict[str, int] = field(default_factory=dict)
    """Documents dropped, by reason."""
    events: dict[str, int] = field(default_factory=dict)
    """Block-specific counters."""

    def event(self, name: str, count: int = 1) -> None:
        """Increment a block-specific counter."""
        self.events[name] = self.events.get(name, 0) + count

    def write(self, counters: Counters, name: str) -> None:
        """Add all counts to a task's counters, with the block's ``name`` as their prefix."""
        for key in ("documents_in", "documents_out", "bytes_in", "bytes_out", "seconds"):
            counters.add(f"{name}/{key}", getattr(self, key))
        for reason in sorted(self.dropped):
            counters.add(f"{name}/dropped/{reason}", self.dropped[reason])
        for event in sorted(self.events):
            counters.add(f"{name}/{event}", self.events[event])


class Block:
    """A transformation of a stream of documents. Subclasses implement ``process``.

    ``name`` identifies the block in reports and counters.
    """

    takes_batches = False
    """Whether the block may work on a whole batch before the next block sees any of it."""
    changes_nothing = False
    """Whether the block keeps every document unchanged, so that its job need not copy the documents."""
    rewrite_unit: cell_rewriting.RewriteUnit = "line"
    """The unit in which the block changes a text that was joined from a row's columns or messages.

    ``cell_rewriting`` explains the values, and writes the change back into the row.
    """

    def __init_subclass__(cls, *, takes_batches: bool = False, **options: object) -> None:
        """Set ``takes_batches`` and ``rewrite_unit`` for a new subclass.

        ``takes_batches`` is not inherited, since a user's subclass may be slow or share state with the next
        block. A user's subclass gets the ``rewrite_unit`` "unknown" instead of inheriting "line".
        """
        super().__init_subclass__(**options)
        cls.takes_batches = vars(cls).get("takes_batches", takes_batches)
        if not cls.__module__.startswith("tokenmill.") and cls.rewrite_unit == "line":
            cls.rewrite_unit = vars(cls).get("rewrite_unit", "unknown")

    def __init__(self, name: str) -> None:
        self.name = name
        self.tally = Tally()
        self.on_drop: OnDrop = _ignore
        self.position: int | None = None
        """The block's index in the config's list of blocks, which errors use in their suggested fix."""
        self.document_guard: DocumentGuard | None = None
        """Skips the documents on which the block fails. It is None outside a job, where errors are raised."""

    def run_batches(self, batches: Iterator[Batch]) -> Iterator[Batch]:
        """Run the block on batches, and yield each output document as its own batch.

        A document is passed on at once, since the ``process`` generator may change it afterwards.
        """
        for document in self.run(itertools.chain.from_iterable(batches)):
            yield [document]

    def process(self, documents: Iterator[Document]) -> Iterator[Document]:
        """Transform the documents. Call ``drop`` for each document that is removed."""
        raise NotImplementedError

    def drop(self, document: Document, reason: str) -> None:
        """Record a dropped document."""
        self.tally.dropped[reason] = self.tally.dropped.get(reason, 0) + 1
        self.on_drop(document, self.name, reason)

    def drop_failed(self, document: Document, fault: DocumentFault) -> None:
        """Record a document that was skipped because the block failed on it."""
        document.annotate({"error": fault.detail})
        self.drop(document, fault.kind)

    def build_cell_rewrite(self) -> cell_rewriting.Rewrite | None:
        """Return a function that applies this block to one column value or message of a row.

        Returns None if the block has no such function. The function is called while ``process`` is running on
        the stream.
        """
        return None

    def _guarded(self, documents: Iterator[Document]) -> Iterator[Document]:
        """Run ``process`` so that documents on which it fails are skipped, if a guard is set.

        Unless ``rewrite_unit`` is "line", a change of a joined text is also written back into the row.
        """
        process: Callable[[Iterator[Document]], Iterator[Document]] = self.process
        if self.rewrite_unit != "line":
            process = functools.partial(
                cell_rewriting.process_with_unknown_block,
                process=self.process,
                rewrite=self.build_cell_rewrite(),
                block_name=self.name,
            )
        if self.document_guard is None:
            return process(documents)
        return self.document_guard.stream(documents, process)

    def run(self, documents: Iterator[Document]) -> Iterator[Document]:
        """Run ``process``, recording counts and the CPU time of this block alone."""
        tally = self.tally
        outputs = self._guarded(self._counted_inputs(documents))
        while True:
            started = time.thread_time()
            try:
                document = next(outputs, None)
            except TokenmillError as error:
                self._scope_fix(error)
                raise
            tally.seconds += time.thread_time() - started
            if document is None:
                return
            tally.documents_out += 1
            tally.bytes_out += document.num_bytes
            yield document

    def _scope_fix(self, error: TokenmillError) -> None:
        """Put this block's index into an error's suggested fix, in place of the placeholder ``N``."""
        # The error also passes through the later blocks, but the block that raised it fills in N first.
        if self.position is not None:
            error.scope_fix(FixScope(block=self.position))

    def _counted_inputs(self, documents: Iterator[Document]) -> Iterator[Document]:
        tally = self.tally
        while True:
            started = time.thread_time()
            document = next(documents, None)
            # The time that ``run`` measures includes the upstream blocks, so subtract their time.
            tally.seconds -= time.thread_time() - started
            if document is None:
                return
            tally.documents_in += 1
            tally.bytes_in += document.num_bytes
            yield document


class Filter(Block):
    """A block that keeps or drops each document. Subclasses implement ``judge``."""

    def judge(self, document: Document) -> str | None:
        """Return None to keep the document, or the reason to drop it.

        The method may change the document's text or metadata.
        """
        raise NotImplementedError

    def judge_row(self, document: Document) -> str | None:
        """Judge a text that was joined from a row's columns or messages, and write any change back."""
        if self.rewrite_unit == "cell":
            return cell_rewriting.judge_cells(document, self.judge)
        if self.rewrite_unit == "line":
            return cell_rewriting.judge_lines(document, self.judge)
        return cell_rewriting.judge_with_unknown_block(
            document, self.judge, self.name, self.build_cell_rewrite()
        )

    def remove_pieces(
        self, document: Document, pieces: Sequence[str], is_removed: Sequence[bool], replacement: str = ""
    ) -> None:
        """Remove or replace the marked pieces of a document's text.

        ``pieces`` are consecutive parts of the text. If the text was joined from the columns or messages of a
        row, each piece is changed in the column or message that it came from.
        """
        row = RowText(document) if has_joined_text(document) else None
        if row is not None and row.text == document.text:
            spans = itertools.pairwise(itertools.accumulate(map(len, pieces), initial=0))
            row.replace_spans(document, list(itertools.compress(spans, is_removed)), replacement)
            return
        marked = zip(pieces, is_removed, strict=True)
        document.text = "".join([replacement if removed else piece for piece, removed in marked])

    def _judge_document(self, document: Document) -> str | None:
        # This is ``has_joined_text`` inlined, since every document passes here.
        layout = document.row_layout
        if layout is not None and layout.text_from:
            return self.judge_row(document)
        return self.judge(document)

    def run_batches(self, batches: Iterator[Batch]) -> Iterator[Batch]:
        """Yield the kept documents of each batch, even if there are none.

        With ``takes_batches``, time is measured per batch instead of per document.
        """
        return map(self._filter_batch, batches) if self.takes_batches else super().run_batches(batches)

    def choose_judged(self, batch: Batch) -> Batch:
        """Return the documents of a batch that need ``judge``. The other documents are kept unchanged."""
        return batch

    def _filter_batch(self, batch: Batch) -> Batch:
        if not batch:
            return batch
        tally = self.tally
        started = time.thread_time()
        tally.documents_in += len(batch)
        num_bytes = _count_bytes(batch)
        tally.bytes_in += num_bytes
        judged = self.choose_judged(batch)
        num_unjudged_bytes = 0 if judged is batch else num_bytes - _count_bytes(judged)
        try:
            kept = list(self.process(iter(judged)))
        except TokenmillError as error:
            self._scope_fix(error)
            raise
        tally.bytes_out += num_unjudged_bytes + _count_bytes(kept)
        # Merge the kept documents with the unjudged ones, in their original order.
        if judged is not batch:
            dropped = set(map(id, judged)).difference(map(id, kept))
            kept = [document for document in batch if id(document) not in dropped]
        tally.documents_out += len(kept)
        tally.seconds += time.thread_time() - started
        return kept

    def process(self, documents: Iterator[Document]) -> Iterator[Document]:
        """Keep or drop each document."""
        verdicts: Iterator[tuple[Document, str | None]]
        if self.document_guard is None:
            verdicts = ((document, self._judge_document(document)) for document in documents)
        else:
            verdicts = self.document_guard.each(documents, self._judge_document)
        for document, reason in verdicts:
            if reason is None:
                yield document
            else:
                self.drop(document, reason)

    def _guarded(self, documents: Iterator[Document]) -> Iterator[Document]:
        return self.process(documents)  # ``process`` already guards every call of ``judge``
