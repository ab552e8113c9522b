"""The job that scores a batch job's samples, and writes all of them, the best ones, or pairs."""

import contextlib
import itertools
import math
from collections.abc import Iterable, Sequence
from dataclasses import replace

from tokenmill.data.formats.account import Account
from tokenmill.data.readers import ReaderConfig, number_documents
from tokenmill.data.writers import PortWriter
from tokenmill.errors import InputError
from tokenmill.evaluation.selection.config import SampleSelectionConfig
from tokenmill.evaluation.selection.judges import read_reference, score_samples
from tokenmill.evaluation.selection.kept_rows import build_kept_row, choose_samples
from tokenmill.inference.batch.rows import BatchRow
from tokenmill.inference.batch.samples import SAMPLES_PORT, SampledRow
from tokenmill.run_folder.jobs.job import Task, TaskStopped
from tokenmill.run_folder.jobs.ports import Ports, ports, role
from tokenmill.run_folder.jobs.workload import Workload, workload
from tokenmill.run_folder.reporting.units import counted
from tokenmill.tokens.chat.row_formats import RowError

_MAX_TRIED_ROWS = 1000
_NO_REFERENCE = "no_reference"
_READER = ReaderConfig(on_broken="stop", duplicate_ids="ignore")


@role("sample_selection")
@ports(lambda config: Ports(needs=(SAMPLES_PORT,), gives=(config.writer.port, config.writer.rejected_port)))
@workload(lambda _: Workload(max_shard_bytes=1_000_000))  # a user's judge may be slow
def run(config: SampleSelectionConfig, task: Task) -> None:
    """Score the samples of a batch job, and keep all of them, the best of each prompt, or pairs.

    Input: ``samples``, the output of that name of a batch job with ``num_samples``.

    Raises:
        InputError: the reward function fails, or more rows lack a right answer than the job tolerates.
    """
    with contextlib.ExitStack() as stack:
        writer = config.writer
        main_writer = stack.enter_context(PortWriter(task, writer.port, writer))
        rejected_writer = None
        if writer.rejected_port:
            rejected_config = replace(writer, format="documents")
            port_writer = PortWriter(task, writer.rejected_port, rejected_config, skip_empty=True)
            rejected_writer = stack.enter_context(port_writer)
        selector = _Selector(config, task, main_writer, rejected_writer)
        for _, document in number_documents(task, task.inputs(SAMPLES_PORT), _READER, Account()):
            if task.stop_requested():
                raise TaskStopped
            selector.add(SampledRow.from_document(document))
        selector.check_references()


class _Selector:
    """Scores the rows of a shard, writes what is kept of them, and counts the outcomes."""

    def __init__(
        self,
        config: SampleSelectionConfig,
        task: Task,
        main_writer: PortWriter,
        rejected_writer: PortWriter | None,
    ) -> None:
        self._config = config
        self._task = task
        self._main_writer = main_writer
        self._rejected_writer = rejected_writer
        self._num_rows = 0
        self._num_unjudged = 0
        self._first_unjudged = ""  # the id of such a row, and what it lacks
        task.counters.add("judge/documents_out", 0)

    def add(self, row: SampledRow) -> None:
        """Score the samples of a row, and write its output rows."""
        self._num_rows += 1
        self._task.counters.add("judge/documents_in", 1)
        scores: Sequence[float | None] = [None] * len(row.answers)
        missing_reference = ""
        try:
            scores = score_samples(row, self._config)
        except RowError as error:
            missing_reference = error.args[1]
            self._num_unjudged += 1
            self._first_unjudged = self._first_unjudged or f"row {row.document.id}: {missing_reference}"
            self._task.counters.add("judge/rows_without_reference", 1)
        self._count_scores([score for score in scores if score is not None])
        if self._config.select == "all":
            self._write_all(row, scores)
        elif missing_reference:
            self._reject(row, _NO_REFERENCE, missing_reference)
        else:
            self._write_chosen(row, scores)

    def _write_all(self, row: SampledRow, scores: Sequence[float | None]) -> None:
        self._task.counters.add("judge/documents_out", 1)
        for index in range(len(row.answers)):
            if (document := row.build_output(index, scores)) is not None:
                self._main_writer.write(document)

    def _write_chosen(self, row: SampledRow, scores: Sequence[float | None]) -> None:
        try:
            chosen = choose_samples(row, scores, self._config)
        except RowError as error:
            self._reject(row, *error.args)
            return
        self._main_writer.write(build_kept_row(row, scores, chosen))
        if any(row.answers[index].finish_reason == "length" for index in chosen[1:]):
            self._task.counters.add("sample_scores/rejected_cut_off", 1)
        self._task.counters.add("judge/documents_out", 1)

    def _reject(self, row: SampledRow, reason: str, error: str) -> None:
        self._task.counters.add(f"judge/dropped/{reason}", 1)
        if self._rejected_writer is not None:
            row.document.annotate({"rejected_by": "judge", "reason": reason, "error": error})
            self._rejected_writer.write(row.document)

    def _count_scores(self, scores: Sequence[float]) -> None:
        """Add a row's scores to the sums from which the run's report computes their means."""
        if not scores:
            return
        counters = self._task.counters
        counters.add("sample_scores/prompts", 1)
        counters.add("sample_scores/samples", len(scores))
        counters.add("sample_scores/sum", math.fsum(scores))
        counters.add("sample_scores/sum_of_best", max(scores))

    def check_references(self) -> None:
        """Raise InputError if more rows lack a right answer than the job tolerates."""
        job = self._task.job
        if self._num_unjudged > job.tolerance.broken_share * self._num_rows:
            got = f"{self._num_unjudged:,} of {self._num_rows:,} rows"
            error = _refuse_missing_references(job.name, self._first_unjudged, got)
            error.fill(error.fix, f"{error.fix}. The samples are kept")
            raise error


def try_references(config: SampleSelectionConfig, job: str, rows: Iterable[BatchRow]) -> InputError | None:
    """Return an error if none of the first input rows of a batch job has a right answer.

    This needs no samples, so a command can call it before the run starts. The judge is not called.
    """
    problems = []
    for row in itertools.islice(rows, _MAX_TRIED_ROWS):
        if row.failure:  # it will have no samples to judge
            continue
        try:
            read_reference(row.document, row.prompt, config)
        except RowError as error:
            problems.append(f"row {row.document.id}: {error.args[1]}")
        else:
            return None
    if not problems:
        return None
    return _refuse_missing_references(job, problems[0], f"none in the first {counted(len(problems), 'row')}")


def _refuse_missing_references(job: str, where: str, got: str) -> InputError:
    """Return the error for rows without a right answer. ``job`` is the name of the job that judges them."""
    return InputError(
        "too many rows have no right answer that the judge could use",
        where=where,
        got=got,
        fix="name the column of the right answers with --completion-column NAME, choose another "
        f"--judge, or leave these rows unscored: --set jobs.{job}.tolerance.broken_share=1",
    )
