"""Process one shard of the batch job, in two passes over its rows.

The first pass generates the answers that no earlier attempt has saved, in any order. The second pass reads
the rows again, and writes them with their answers in input order. The entry in ``batch.job`` calls ``write``.
"""

import contextlib
import time
from collections import Counter
from collections.abc import Generator, Iterator, Mapping
from dataclasses import dataclass, field, replace

from tokenmill.data.block_inputs import pieces_of
from tokenmill.data.block_report import Samples
from tokenmill.data.document import Document
from tokenmill.data.formats.account import Account
from tokenmill.data.task_reading import account_of, report_reading
from tokenmill.data.writers import PortWriter
from tokenmill.errors import InputError
from tokenmill.inference.batch.answers import Answers
from tokenmill.inference.batch.backends import open_backend
from tokenmill.inference.batch.config import BatchConfig
from tokenmill.inference.batch.rows import (
    CUT_OFF,
    Answer,
    BatchRequest,
    BatchRow,
    read_rows,
    read_sample,
    reject_incomplete,
    result_line,
)
from tokenmill.inference.batch.samples import SAMPLES_PORT, SampledAnswer, SampledRow
from tokenmill.inference.batch.table import NO_TEXT, choose_column_names, returns_table
from tokenmill.run_folder.jobs.job import Task

_MAX_COUNTED_BYTES = 32_000_000
"""Largest shard whose rows are counted, by reading it once more, to show a total in the progress."""
_LOG_SECONDS = 30.0
_MAX_CUT_DOCUMENT_SHARE = 0.5
"""Share of a generated corpus that may be dropped at the token limit, which small models often reach."""


def write(config: BatchConfig, task: Task) -> None:
    """Answer the rows of a task's shard and write its outputs. See ``job.run`` for the errors."""
    column_names = choose_column_names(config, task)
    config = replace(config, column=column_names["answer"])
    with Answers(task) as answers:
        tally = _generate(config, task, answers)
        tally.check(task, is_corpus=config.column == "text")
        rows = ((row, _list_answers(row, answers, config)) for row in read_rows(config, task, Account()))
        if config.format == "openai":
            with task.output(f"results/{task.shard_name}.jsonl") as file:
                file.writelines(result_line(row, answer, config) for row, [answer] in rows)
        else:
            _write_documents(_build_sampled_rows(rows, column_names, config, task), config, task)
    tally.report(task)


@dataclass(kw_only=True)
class _Tally:
    """Counts of rows by outcome."""

    num_rows: int = 0
    num_known: int = 0
    """Requests that an earlier attempt had answered."""
    failures: Counter[str] = field(default_factory=Counter)
    """Rows without an answer, by reason."""
    examples: dict[str, str] = field(default_factory=dict)
    """For each failure reason, the name and the error of one such row."""
    failed_samples: Counter[int] = field(default_factory=Counter)
    """The number of samples without an answer, by the index of their row."""

    def add_sample(self, request: BatchRequest, answer: Answer, config: BatchConfig) -> None:
        """Count the answer to a request. Its row has failed once all its samples have."""
        answer = reject_incomplete(answer, request, config)
        if "reason" not in answer:
            return
        num_samples = config.num_samples or 1
        row = request.row // num_samples
        self.failed_samples[row] += 1
        if self.failed_samples[row] == num_samples:
            del self.failed_samples[row]
            self.add(request.row_id or request.name, answer)

    def add(self, name: str, answer: Answer) -> None:
        """Count a row as failed if its answer is a failure. A row without a prompt does not count."""
        if "reason" in answer and answer["reason"] != NO_TEXT:
            self.failures[answer["reason"]] += 1
            self.examples.setdefault(answer["reason"], f"{name}: {answer['error']}")

    def check(self, task: Task, *, is_corpus: bool) -> None:
        """Log the failures, and raise InputError if there are more than the job tolerates."""
        share = task.job.tolerance.broken_share
        for reason, example in self.examples.items():
            task.log.warning("%d rows have no answer, %s: %s", self.failures[reason], reason, example)
        num_failed = self.failures.total()
        if is_corpus and self.failures[CUT_OFF] <= _MAX_CUT_DOCUMENT_SHARE * self.num_rows:
            num_failed -= self.failures[CUT_OFF]
        if num_failed > share * self.num_rows:
            [(reason, _)] = self.failures.most_common(1)
            raise InputError(
                "too many rows have no answer",
                where=f"job {task.job.name}, shard {task.shard.index}",
                expected=f"a share of at most {share:.3g} of {self.num_rows:,} rows",
                got=", ".join(f"{count:,} {reason}" for reason, count in self.failures.most_common())
                + f"; {self.examples[reason]}",
                fix="fix the rows or the config; or keep the finished answers, and leave these rows "
                f"without one: --set jobs.{task.job.name}.tolerance.broken_share=1",
            )

    def report(self, task: Task) -> None:
        """Report the same counters as a pipeline block does, and a chart of the failure reasons."""
        task.counters.add("batch/documents_in", self.num_rows)
        task.counters.add("batch/documents_out", self.num_rows - self.failures.total())
        for reason, count in sorted(self.failures.items()):
            task.counters.add(f"batch/dropped/{reason}", count)
        if self.failures:
            rows = sorted(self.failures.items())
            task.report.bars("Why rows have no answer", unit="rows", rows=rows, by_value=True)


def _count_requests(config: BatchConfig, task: Task) -> int:
    """Count the shard's requests, for the progress display.

    Returns 0 if the shard is so large that reading it again would keep the model waiting.
    """
    pieces = pieces_of(task, config.reader.input)
    if sum(piece.end - piece.start for piece in pieces) > _MAX_COUNTED_BYTES:
        return 0
    return sum(len(row.requests) for row in read_rows(config, task, Account()))


def _generate(config: BatchConfig, task: Task, answers: Answers) -> _Tally:
    """Answer all rows that no earlier attempt has answered."""
    tally = _Tally()
    account = account_of(task, progress="none")
    pending = _pending_requests(read_rows(config, task, account), answers, tally, config)
    unit = "samples" if config.num_samples else "rows"
    num_answered = 0
    logged_at = time.monotonic()
    with open_backend(config, task) as backend, contextlib.closing(pending):
        meter = task.progress_meter()
        num_requests = 0
        for request, answer in backend.answers(pending):
            answers.add(request.row, request.digest, answer)
            num_answered += 1
            tally.add_sample(request, answer, config)
            # Progress counts answers, not the reader's position, because the reader is far ahead.
            if meter.is_due():
                num_requests = num_requests or _count_requests(config, task)
                total = f" of {num_requests:,}" if num_requests else ""
                text = f"{tally.num_known + num_answered:,}{total} {unit} answered"
                meter.update(text, num_answered, num_requests - tally.num_known)
            if time.monotonic() - logged_at >= _LOG_SECONDS:
                task.log.info("%d %s answered", num_answered, unit)
                logged_at = time.monotonic()
    task.log.info("%d %s answered, %d more reused from earlier attempts", num_answered, unit, tally.num_known)
    report_reading(task, account)
    return tally


def _pending_requests(
    rows: Iterator[BatchRow], answers: Answers, tally: _Tally, config: BatchConfig
) -> Generator[BatchRequest, None, None]:
    """Yield the requests that have no saved answer, and count all rows in ``tally``."""
    for row in rows:
        tally.num_rows += 1
        tally.add(row.document.id, row.failure)
        for request in row.requests:
            saved_answer = answers.get(request.row, request.digest)
            if saved_answer is None:
                yield request
            else:
                tally.num_known += 1
                tally.add_sample(request, saved_answer, config)


def _list_answers(row: BatchRow, answers: Answers, config: BatchConfig) -> list[Answer]:
    """Return the stored answer of each sample of a row, or a failure if there is no complete answer."""
    if row.failure:
        return [row.failure] * (config.num_samples or 1)
    row_answers = []
    for request in row.requests:
        answer = answers.get(request.row, request.digest)
        assert answer is not None, "the input has changed while it was read"
        row_answers.append(reject_incomplete(answer, request, config))
    return row_answers


def _build_sampled_rows(
    rows: Iterator[tuple[BatchRow, list[Answer]]],
    column_names: Mapping[str, str],
    config: BatchConfig,
    task: Task,
) -> Iterator[SampledRow]:
    is_table = returns_table(config, task)
    for row, answers in rows:
        yield SampledRow(
            document=row.document,
            prompt=row.prompt,
            system=config.system,
            chat_template_kwargs=dict(config.chat_template_kwargs or {}),
            answers=[read_sample(answer, config) for answer in answers],
            is_table_row=is_table and row.document.row_layout is not None,
            column_names=column_names,
        )


def _write_documents(rows: Iterator[SampledRow], config: BatchConfig, task: Task) -> None:
    """Write a document for each sample, and send failed samples to the rejected port with their reason.

    In a user's table, a failed sample also stays in the main output, with an empty answer.
    """
    examples = Samples()
    writer = config.writer
    stored_format = replace(writer, format="documents")
    with contextlib.ExitStack() as stack:
        main_writer = stack.enter_context(PortWriter(task, writer.port, writer))
        rejected_writer = None
        if writer.rejected_port:
            port_writer = PortWriter(task, writer.rejected_port, stored_format, skip_empty=True)
            rejected_writer = stack.enter_context(port_writer)
        samples_writer = None
        if config.num_samples:
            samples_writer = stack.enter_context(PortWriter(task, SAMPLES_PORT, stored_format))
        for row in rows:
            if samples_writer is not None:
                samples_writer.write(row.to_document())
            for document in _list_outputs(row, config, task, examples):
                main_writer.write(document)
            rejected = list(_list_rejected(row, examples))  # the report shows them even without the port
            if rejected_writer is None:
                continue
            for document in rejected:
                rejected_writer.write(document)
    task.report.texts("Answers", items=examples.kept)
    task.report.texts("Rows without an answer", items=examples.rejected)


def _list_outputs(row: SampledRow, config: BatchConfig, task: Task, examples: Samples) -> Iterator[Document]:
    """Yield the output rows of a row's samples, count them, and offer them to the report."""
    if len(row.answers) > 1:
        task.counters.add("batch/samples", len(row.answers))
    for index, answer in enumerate(row.answers):
        if row.is_table_row or len(row.answers) > 1:
            _count_outcome(answer, task)
        document = row.build_output(index)
        if document is None:
            continue
        if not answer.failure:
            examples.keep(_report_sample(document, config))
            task.counters.add("batch/tokens", answer.num_tokens or 0)
        yield document


def _list_rejected(row: SampledRow, examples: Samples) -> Iterator[Document]:
    """Yield the row with the reason for each sample that has failed, and offer it to the report."""
    for answer in row.answers:
        if answer.failure and answer.failure["reason"] != NO_TEXT:
            document = replace(row.document, metadata=dict(row.document.metadata))
            document.annotate({"rejected_by": "batch", **answer.failure})
            examples.reject(document, "batch", answer.failure["reason"])
            yield document


def _count_outcome(answer: SampledAnswer, task: Task) -> None:
    """Count empty, failed and truncated answers, which a table's answer column does not reveal.

    The run's warnings report these counts.
    """
    if answer.failure:
        is_empty = answer.failure["reason"] == NO_TEXT
        task.counters.add("batch/rows_without_text" if is_empty else "batch/rows_failed", 1)
    elif answer.finish_reason == "length":
        task.counters.add("batch/rows_cut", 1)


def _report_sample(document: Document, config: BatchConfig) -> Document:
    """Return a row's answer as a separate document, to show as a sample in the report."""
    text = document.text if config.column == "text" else document.metadata[config.column]
    return Document(id=document.id, text=text, url=document.url)
