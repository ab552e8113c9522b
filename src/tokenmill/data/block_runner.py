"""Runs blocks over the documents of a shard, for the pipeline job and every other job that filters.

    reader ──> block ──> block ──> _KeptOutput
                 └─────────┴─────> _RejectedOutput: the dropped documents, each with its block and reason

A *block* is one step of a document pipeline, such as a filter. A shard consists of *pieces*, which are files
or byte ranges of files. The reader yields their documents in batches, and each block is a generator over
batches. If a block raises on a document, its ``DocumentGuard`` drops that document, as far as the job
tolerates failures. A *port* is a named input or output of a job.

Removal rules match the documents that a user has taken out of the run with ``tokenmill remove``. These
documents reach neither an output nor the report.

This module imports no built-in block, so that a job loads only those that it uses.
"""

import contextlib
from collections.abc import Iterator, Sequence
from dataclasses import replace

from tokenmill.data.batches import MAX_BATCH_DOCUMENTS, MAX_COLUMN_ROWS, Batch
from tokenmill.data.block_inputs import pieces_of
from tokenmill.data.block_report import Samples, count_content_kinds, report_blocks
from tokenmill.data.column_bypass import ColumnBypass, ColumnFilter
from tokenmill.data.document import EXTENSION as DOCUMENTS_EXTENSION
from tokenmill.data.document import Document
from tokenmill.data.document_sources import SourceCounts, inherit_sources
from tokenmill.data.filters.base import Block, Filter
from tokenmill.data.filters.custom import CustomBlock, block_of
from tokenmill.data.formats.account import Account
from tokenmill.data.formats.flat_lines import parse_flat_lines
from tokenmill.data.guard import DocumentGuard
from tokenmill.data.readers import ReaderConfig, read_batches, read_lazily
from tokenmill.data.removal_rules.later_jobs import read_run_rules
from tokenmill.data.task_reading import account_of, keep_rows, report_reading
from tokenmill.data.writers import PortWriter, WriterConfig
from tokenmill.errors import FormatError
from tokenmill.run_folder.jobs.job import Piece, Task
from tokenmill.run_folder.task.document_watch import shorten


def run_blocks(
    task: Task,
    blocks: Sequence[Block | CustomBlock],
    *,
    reader: ReaderConfig,
    writer: WriterConfig,
    selects_rows: bool = False,
) -> None:
    """Pass the shard's documents through the blocks, write the results and add them to the report.

    Args:
        task: the running task, which provides the shard and receives the outputs.
        blocks: each is a ``Block``, or any object with a ``judge`` or ``process`` method.
        reader: the input and its format.
        writer: the output ports and their format.
        selects_rows: the blocks change no text, so that the rows of an input table can pass unchanged.
    """
    pipeline = [block if isinstance(block, Block) else block_of(block) for block in blocks]
    _make_names_unique(pipeline)
    account = _open_account(task, reader, selects_rows=selects_rows)
    samples = Samples(removals=read_run_rules(task))  # example documents for the report
    sources = SourceCounts()

    pieces = pieces_of(task, reader.input)

    with contextlib.ExitStack() as stack:
        # Open the outputs for the kept and the dropped documents.
        kept_writer = None
        if _would_only_copy(task, pipeline, reader, writer):
            _link_input_files(task, pieces, writer.port)  # the documents are still read, for the counters
        else:
            kept_writer = stack.enter_context(PortWriter(task, writer.port, writer))
        rejected_writer = None
        if writer.rejected_port:
            options = replace(writer, format="documents")
            rejected_writer = stack.enter_context(
                PortWriter(task, writer.rejected_port, options, skip_empty=True)
            )
        rejected = _RejectedOutput(task, rejected_writer, samples, sources)
        kept = _KeptOutput(task, kept_writer, samples, sources, rejected)

        if len(pipeline) == 1 and isinstance(pipeline[0], ColumnFilter) and kept_writer is not None:
            account.parse_flat_lines = parse_flat_lines if kept_writer.takes_batches else None
            bypass = ColumnBypass(pipeline[0], kept_writer, rejected_writer, samples, sources)
            columns = read_lazily(pieces, reader, account, max_documents=MAX_COLUMN_ROWS)
            batches = bypass.divert(sources.count_read(columns))
        else:
            max_documents = MAX_BATCH_DOCUMENTS if all(block.takes_batches for block in pipeline) else 1
            batches = sources.count_read(read_batches(pieces, reader, account, max_documents=max_documents))
        for batch in _chain_blocks(task, pipeline, batches, rejected):
            kept.write(batch)
        # This raises if too much of the input was broken, so it comes before the writers finish their files.
        report_reading(task, account)
    report_blocks(task, account, pipeline, samples)
    sources.write(task.counters)


def _chain_blocks(
    task: Task, blocks: Sequence[Block], batches: Iterator[Batch], rejected: "_RejectedOutput"
) -> Iterator[Batch]:
    """Chain the blocks' generators. Iterating over the result pulls each batch through all the blocks."""
    batches = rejected.flush_after_each(batches)
    for block in blocks:
        block.on_drop = rejected.add
        block.document_guard = DocumentGuard(task, block.name, block.drop_failed)
        if isinstance(block, Filter) and block.takes_batches:  # it passes on the documents that it gets
            batches = block.run_batches(batches)
        else:
            batches = inherit_sources(block.run_batches, batches)
    return batches


class _RejectedOutput:
    """Counts the dropped documents, and writes them in input order if there is a writer.

    In a batch [a, b], the first block may drop b before the second block drops a. So that the output does not
    depend on the batch size, such drops are buffered until the batch has passed all blocks.
    """

    def __init__(
        self, task: Task, writer: PortWriter | None, samples: Samples, sources: SourceCounts
    ) -> None:
        self._task = task
        self._writer = writer
        self._samples = samples
        self._sources = sources
        self._batch_size = 0  # of the batch that is passing through the blocks; 0 between batches
        self._buffer: dict[int, tuple[str, str]] = {}  # id(document) -> the block's name and the reason

    def add(self, document: Document, block_name: str, reason: str) -> None:
        """Record a document that a block has dropped, or buffer it until its batch is finished."""
        if self._batch_size > 1:
            self._buffer[id(document)] = (block_name, reason)
        else:
            self._record(document, block_name, reason)
            self._write([document])

    def flush_after_each(self, batches: Iterator[Batch]) -> Iterator[Batch]:
        """Yield the reader's batches unchanged, and write the buffered drops after each batch."""
        for batch in batches:
            self._batch_size = len(batch)
            yield batch  # the blocks run here, and call `add`
            self._batch_size = 0
            if not self._buffer:
                continue
            dropped = [document for document in batch if id(document) in self._buffer]
            for document in dropped:
                self._record(document, *self._buffer.pop(id(document)))
            assert not self._buffer, "a batch block dropped a document that was not in its input"
            self._write(dropped)

    def _record(self, document: Document, block_name: str, reason: str) -> None:
        """Count a dropped document, and add the block and the reason to its metadata if it is written."""
        self._samples.reject(document, block_name, reason)
        outcome = f"rejected/{block_name}/{reason}"
        count_content_kinds(document, outcome, self._task.counters)
        self._sources.add(outcome, document.source)
        if self._writer is not None:
            document.annotate({"rejected_by": block_name, "reason": reason})

    def _write(self, documents: Batch) -> None:
        """Write recorded documents at once, or one at a time if the writer cannot take them all."""
        if self._writer is None or self._writer.try_batch(documents):
            return
        for document in documents:
            try:
                self._writer.write(document)
            except FormatError as error:  # JSON cannot hold the document, so write its name and the error
                metadata = {key: document.metadata[key] for key in ("rejected_by", "reason")}
                metadata["error"] = f"{error.what}: {error.got}"
                name = Document(
                    shorten(document.id), "", shorten(document.url), metadata, source=document.source
                )
                self._writer.write(name)


class _KeptOutput:
    """Counts the documents that have passed all blocks, and writes them if there is a writer."""

    def __init__(
        self,
        task: Task,
        writer: PortWriter | None,
        samples: Samples,
        sources: SourceCounts,
        rejected: _RejectedOutput,
    ) -> None:
        self._task = task
        self._writer = writer
        self._samples = samples
        self._sources = sources
        self._rejected = rejected
        self._guard = DocumentGuard(task, "writer")

    def write(self, batch: Batch) -> None:
        """Write a batch at once, or one document at a time if the writer cannot take the batch whole."""
        if self._writer is not None:
            is_written = self._writer.try_batch(batch)
            if not is_written:
                batch = self._write_one_by_one(self._writer, batch)
        self._samples.keep_batch(batch)
        self._sources.add_batch("kept", batch)
        for document in batch:
            if document.metadata:
                count_content_kinds(document, "kept", self._task.counters)

    def _write_one_by_one(self, writer: PortWriter, batch: Batch) -> Batch:
        """Write each document separately, and return the documents that were written.

        A document that cannot be written, or that a removal rule matches, is counted as dropped.
        """
        written = []
        for document in batch:
            try:
                is_written = writer.write(document)
            except FormatError as error:  # a block has left a value that JSON cannot hold
                self._guard.skip(document, error)
                self._task.counters.add("writer/dropped/raised", 1)
                self._rejected.add(document, "writer", "raised")
                continue
            if is_written:
                written.append(document)
            else:  # a removal rule matches the document
                self._task.counters.add("writer/dropped/removed", 1)
                self._sources.add("rejected/writer/removed", document.source)
        return written


def _make_names_unique(blocks: Sequence[Block]) -> None:
    """Append a number to repeated block names, so that each block has its own counters."""
    seen: dict[str, int] = {}
    for block in blocks:
        seen[block.name] = seen.get(block.name, 0) + 1
        if seen[block.name] > 1:
            block.name = f"{block.name}_{seen[block.name]}"


def _open_account(task: Task, reader: ReaderConfig, *, selects_rows: bool) -> Account:
    """Create the reader's ``Account``, which counts the read, skipped and broken records."""
    account = account_of(task)
    if selects_rows:
        keep_rows(task, account, selecting=reader)
    # Turn off the reader's check of the removal rules, and leave it to the writers. The reader sees a web
    # page before its text is extracted, when a rule could match mere boilerplate.
    account.is_removed = None
    return account


def _would_only_copy(task: Task, blocks: Sequence[Block], reader: ReaderConfig, writer: WriterConfig) -> bool:
    """Return whether the job's output would be identical to an earlier job's files.

    All shards of the job get the same answer.
    """
    input_name = reader.input or next(iter(task.shard.inputs))
    # `referable` has the inputs to which an output may link, each with the extensions of its files.
    if task.referable.get(input_name) != frozenset([DOCUMENTS_EXTENSION]):
        return False
    if not _is_read_once(task, input_name):
        return False
    if not all(block.changes_nothing for block in blocks):
        return False
    default_reader = ReaderConfig(input=reader.input)
    default_writer = WriterConfig(port=writer.port, rejected_port=writer.rejected_port)
    return reader == default_reader and writer == default_writer


def _is_read_once(task: Task, input_name: str) -> bool:
    """Return whether only one shard and one rank of the job read each document of an input."""
    if task.world_size > 1:
        return False
    if task.num_shards == 1:
        return True
    sharding = task.job.sharding
    # Several shards get the same files in other modes, or if `each` repeats them for an input's folders.
    if sharding.mode != "pieces" or sharding.each:
        return False
    return sharding.over == input_name or len(task.job.inputs) == 1  # whether this input is the one split


def _link_input_files(task: Task, pieces: Sequence[Piece], port: str) -> None:
    """Make the input files outputs of this job, without copying them."""
    for piece in pieces:
        if piece.start == 0:  # of the shards that share a file, the first one links it
            _input_port, _, file_name = piece.name.partition("/")
            task.refer(piece, f"{port}/{file_name}")
