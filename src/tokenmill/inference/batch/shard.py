"""Process one shard of the batch job, in two passes over its rows.

The first pass generates the answers that no earlier attempt has saved, in any order. The second pass reads
the rows again, and writes them with their answers in input order. The entry in ``batch.job`` calls ``write``.
"""

import contextlib
import time
from collections import Counter
from collections.abc import Generator, Iterator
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
    answer_text,
    read_rows,
    reject_incomplete,
    result_line,
    with_answer,
)
from tokenmill.inference.batch.table import NO_TEXT, add_answer_column, choose_column, returns_table
from tokenmill.run_folder.jobs.job import Task

_MAX_COUNTED_BYTES = 32_000_000
"""Largest shard whose rows are counted, by reading it once more, to show a total in the progress."""
_LOG_SECONDS = 30.0
_MAX_CUT_DOCUMENT_SHARE = 0.5
"""Share of a generated corpus that may be dropped at the token limit, which small models often reach."""


def write(config: BatchConfig, task: Task) -> None:
    """Answer the rows of a task's shard and write its outputs. See ``job.run`` for the errors."""
    config = choose_column(config, task)
    with Answers(task) as answers:
        tally = _generate(config, task, answers)
        tally.check(task, is_corpus=config.column == "text")
        rows = ((row, _answer(row, answers, config)) for row in read_rows(config, task, Account()))
        if config.format == "openai":
            with task.output(f"results/{task.shard_name}.jsonl") as file:
                file.writelines(result_line(row, answer, config) for row, answer in rows)
        else:
            _write_documents(rows, config, task)
    tally.report(task)


@dataclass(kw_only=True)
class _Tally:
    """Counts of rows by outcome."""

    num_rows: int = 0
    num_known: int = 0
    """Rows that an earlier attempt had answered."""
    failures: Counter[str] = field(default_factory=Counter)
    """Rows without an answer, by reason."""
    examples: dict[str, str] = field(default_factory=dict)
    """For each failure reason, the name and the error of one such row."""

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


def _count_rows(config: BatchConfig, task: Task) -> int:
    """Count the shard's rows that have a request, for the progress display.

    Returns 0 if the shard is so large that reading it again would keep the model waiting.
    """
    pieces = pieces_of(task, config.reader.input)
    if sum(piece.end - piece.start for piece in pieces) > _MAX_COUNTED_BYTES:
        return 0
    return sum(bool(row.asked) for row in read_rows(config, task, Account()))


def _generate(config: BatchConfig, task: Task, answers: Answers) -> _Tally:
    """Answer all rows that no earlier attempt has answered."""
    tally = _Tally()
    account = account_of(task, progress="none")
    pending = _pending_requests(read_rows(config, task, account), answers, tally, config)
    num_answered = 0
    logged_at = time.monotonic()
    with open_backend(config, task) as backend, contextlib.closing(pending):
        meter = task.progress_meter()
        num_rows = 0
        for request, answer in backend.answers(pending):
            answers.add(request.row, request.digest, answer)
            num_answered += 1
            tally.add(request.name, reject_incomplete(answer, request, config))
            # Progress counts answers, not the reader's position, because the reader is far ahead.
            if meter.is_due():
                num_rows = num_rows or _count_rows(config, task)
                total = f" of {num_rows:,}" if num_rows else ""
                text = f"{tally.num_known + num_answered:,}{total} rows answered"
                meter.update(text, num_answered, num_rows - tally.num_known)
            if time.monotonic() - logged_at >= _LOG_SECONDS:
                task.log.info("%d rows answered", num_answered)
                logged_at = time.monotonic()
    task.log.info("%d rows answered, %d more reused from earlier attempts", num_answered, tally.num_known)
    report_reading(task, account)
    return tally


def _pending_requests(
    rows: Iterator[BatchRow], answers: Answers, tally: _Tally, config: BatchConfig
) -> Generator[BatchRequest, None, None]:
    """Yield the requests that have no saved answer, and count all rows in ``tally``."""
    for row in rows:
        tally.num_rows += 1
        if row.asked is None:
            tally.add(row.document.id, row.failure)
        elif (saved_answer := answers.get(row.asked.row, row.asked.digest)) is None:
            yield row.asked
        else:
            tally.num_known += 1
            tally.add(row.asked.name, reject_incomplete(saved_answer, row.asked, config))


def _answer(row: BatchRow, answers: Answers, config: BatchConfig) -> Answer:
    """Return a row's stored answer, or its failure if it has no request or its answer is incomplete."""
    if row.asked is None:
        return row.failure
    answer = answers.get(row.asked.row, row.asked.digest)
    assert answer is not None, "the input has changed while it was read"
    return reject_incomplete(answer, row.asked, config)


def _write_documents(rows: Iterator[tuple[BatchRow, Answer]], config: BatchConfig, task: Task) -> None:
    """Write the answered documents, and send failed rows to the rejected port with their reason.

    In a user's table, a failed row also stays in the main output, with an empty answer.
    """
    samples = Samples()
    writer = config.writer
    is_table = returns_table(config, task)
    with contextlib.ExitStack() as stack:
        main_writer = stack.enter_context(PortWriter(task, writer.port, writer))
        rejected_writer = None
        if writer.rejected_port:
            port_writer = PortWriter(
                task, writer.rejected_port, replace(writer, format="documents"), skip_empty=True
            )
            rejected_writer = stack.enter_context(port_writer)
        for row, answer in rows:
            is_table_row = is_table and row.document.row_layout is not None
            if is_table_row:
                _count_outcome(answer, task)
            if "reason" not in answer:  # the row was answered
                document = with_answer(row.document, answer, config)
                main_writer.write(add_answer_column(document, config.column) if is_table_row else document)
                samples.keep(_report_sample(document, config))
                task.counters.add("batch/tokens", document.metadata[f"{config.column}_num_tokens"] or 0)
                continue
            if is_table_row:
                main_writer.write(add_answer_column(row.document, config.column))
            if answer["reason"] == NO_TEXT:
                continue
            row.document.annotate({"rejected_by": "batch", **answer})
            samples.reject(row.document, "batch", answer["reason"])
            if rejected_writer is not None:
                rejected_writer.write(row.document)
    task.report.texts("Answers", items=samples.kept)
    task.report.texts("Rows without an answer", items=samples.rejected)


def _count_outcome(answer: Answer, task: Task) -> None:
    """Count empty, failed and truncated rows, which a table's answer column does not reveal.

    The run's warnings report these counts.
    """
    if "reason" in answer:
        task.counters.add(
            "batch/rows_without_text" if answer["reason"] == NO_TEXT else "batch/rows_failed", 1
        )
    elif answer_text(answer)[1] == "length":
        task.counters.add("batch/rows_cut", 1)


def _report_sample(document: Document, config: BatchConfig) -> Document:
    """Return a row's answer as a separate document, to show as a sample in the report."""
    text = document.text if config.column == "text" else document.metadata[config.column]
    return Document(id=document.id, text=text, url=document.url)
