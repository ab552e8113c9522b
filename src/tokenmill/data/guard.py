"""Skip, count and report the documents on which a block fails, so that the shard continues.

Jobs that process documents run their work through a ``DocumentGuard``. An exception on a single document is
handled at once, and a batch that raises one is repeated document by document.

Crashes, stalls and exceptions in a generator end the attempt, and ``executors.documents`` decides what the
next attempt skips. For this the guard records the *work* in progress: the block and the documents that it
holds. If several documents are *suspects*, the next attempt is a *trial* that gives them to the block one at
a time. If no single document is the cause, the block is *excused*. ``run_folder.task.document_faults`` has
the rules.
"""

import itertools
import math
import re
import threading
import time
import traceback
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import replace
from typing import NoReturn, TypeVar

from tokenmill.data.batches import Batch
from tokenmill.data.document import Document
from tokenmill.errors import InputError, TokenmillError
from tokenmill.run_folder.evidence.failures import error_class
from tokenmill.run_folder.jobs.job import Task, TaskStopped
from tokenmill.run_folder.task.document_faults import DocumentFault
from tokenmill.run_folder.task.document_watch import (
    SKIPPED_COUNTER,
    SKIPPED_TITLE,
    SearchStep,
    SmallBatchWork,
    Work,
    describe_work,
    document_key,
    shorten,
)

_Result = TypeVar("_Result")
_Batch = TypeVar("_Batch", bound=Sequence[Document])
OnSkip = Callable[[Document, DocumentFault], None]
_MAX_EXAMPLES = 200
_MAX_TRACEBACKS = 3
_MAX_SEARCHED = 1000
"""Maximum number of failing documents that one trial may find.

Once a search has found this many, it is also checked against the job's tolerance.
"""
_TRIAL_SECONDS = 30.0
"""Time for which a trial may continue past its suspects.

Each further error that it finds saves two attempts. The time is bounded because the block restarts for every
document, which may be slow.
"""
_MAX_CAUSES = 16  # how far a chain of exceptions is followed
_GPU_ERRORS = ("OutOfMemoryError", "AcceleratorError")
"""Errors of torch that depend on the state of the GPU."""
_MACHINE_MESSAGE = re.compile(r"(CUDA|HIP|cuDNN) error|(The \w+ operation )?timed out$")
"""Messages of GPU and socket errors that have no exception class or error number of their own."""
_BUSY_STATUSES = (408, 429, 502, 503, 504)
"""HTTP statuses that mean a busy or unreachable server, whatever the request was."""


class DocumentGuard:
    """Runs one block's work on documents, and skips the documents on which the work fails.

    ``block`` is the name used in messages. It may also name other work, such as the writer.
    """

    def __init__(self, task: Task, block: str, on_skip: OnSkip | None = None) -> None:
        self._task = task
        self._block = block
        self._on_skip = on_skip
        self._watch = task.document_watch
        self._watch.start()
        self._search = self._watch.search
        # The documents that earlier attempts have found to fail in this block, by their keys.
        self._known = {key: fault for (name, key), fault in self._search.skipped.items() if name == block}
        self._refuse_endless_search()

    def each(
        self, documents: Iterable[Document], function: Callable[[Document], _Result]
    ) -> Iterator[tuple[Document, _Result]]:
        """Yield each document with the function's result, skipping those on which the function fails."""
        watch = self._watch
        for index, document in self._admit(documents):
            work = (self._block, document, index, index, True)  # first and last index, and is_alone
            watch.set_work(work)
            try:
                result = function(document)
            except BaseException as error:
                watch.set_work(None)
                if not self._is_from_document(error):
                    raise
                self._skip_after(error, document, work)
            else:
                watch.set_work(None)
                yield document, result

    def batches(
        self, batches: Iterable[_Batch], function: Callable[[_Batch | Batch], _Result]
    ) -> Iterator[tuple[_Batch | Batch, _Result]]:
        """Yield each batch with the function's result, skipping documents on which the function fails.

        The function must have no side effect when it fails. A batch that fails is repeated one document at a
        time, as is a batch that has ended an earlier attempt.
        """
        for batch in batches:
            runs_one_by_one = len(batch) == 1 or self._is_suspect(batch)
            results = [] if runs_one_by_one else self._try_batch(batch, function)
            if results:
                yield batch, results[0]
                continue
            for document, result in self.each(batch, lambda document: function([document])):
                yield [document], result

    def _is_suspect(self, batch: Sequence[Document]) -> bool:
        """Return whether a batch has a document to skip, or one that this attempt is to try alone."""
        trial = self._search.trial
        batch_start = self._watch.num_given[self._block]
        # A trial's suspects are the documents with the indices ``trial.first`` to ``trial.last``.
        if (
            trial
            and trial.block == self._block
            and batch_start <= trial.last
            and trial.first < batch_start + len(batch)
        ):
            return True
        return bool(self._known) and any(document_key(document) in self._known for document in batch)

    def _try_batch(self, batch: _Batch, function: Callable[[_Batch], _Result]) -> list[_Result]:
        """Run the function on a whole batch, and return a list that holds its result.

        The list is empty after an error that a document may have caused.
        """
        watch = self._watch
        first = watch.num_given[self._block]
        watch.set_work(SmallBatchWork((self._block, batch[-1], first, first + len(batch) - 1, False)))
        try:
            result = function(batch)
        except BaseException as error:
            if not self._is_from_document(error):
                raise
            return []
        finally:
            watch.set_work(None)
        watch.num_given[self._block] += len(batch)
        return [result]

    def stream(
        self, documents: Iterable[Document], process: Callable[[Iterator[Document]], Iterable[_Result]]
    ) -> Iterator[_Result]:
        """Yield the results of a generator that may hold several documents at a time.

        An error loses the generator's state and the documents that it holds. The guard then raises
        ``SearchStep``, which ends the attempt so that the next one can search for the failing document.
        """
        trial = self._search.trial
        if trial is not None and trial.block == self._block:
            self._run_trial(trial, documents, process)
        feed = _Feed(self._block, self._admit(documents), self._watch.set_work)
        try:
            for result in process(iter(feed)):
                feed.pause()
                if feed.step is not None:
                    break
                yield result
                feed.resume()
        except BaseException as error:
            # An earlier block has ended the attempt. That takes precedence over any error that followed here.
            if feed.step is not None and isinstance(error, Exception):
                raise feed.step from feed.step.__cause__
            is_block_error = not feed.has_failed and self._is_from_document(error)
            if feed.work is None or not is_block_error or not self._search.may_blame(self._block, "raised"):
                raise
            raise SearchStep([_describe_error(feed.work, error, self._task)]) from error
        finally:
            feed.pause()
        if feed.step is not None:
            raise feed.step

    def skip(self, document: Document, error: Exception) -> None:
        """Skip a document after an error that the caller has caught."""
        self._skip_after(error, document, (self._block, document, 0, 0, True))

    def _admit(self, documents: Iterable[Document]) -> Iterator[tuple[int, Document]]:
        """Yield each document with its index, skipping those that have ended earlier attempts."""
        num_given = self._watch.num_given
        for document in documents:
            fault = self._known.get(document_key(document)) if self._known else None
            if fault is not None:
                self._record(document, fault)
                continue
            index = num_given[self._block]
            num_given[self._block] = index + 1
            yield index, document

    def _run_trial(
        self,
        trial: DocumentFault,
        documents: Iterable[Document],
        process: Callable[[Iterator[Document]], Iterable[object]],
    ) -> None:
        """Search for the failing documents, by giving the suspected ones to the block one at a time.

        Raises ``SearchStep`` with the findings. Returns normally only if the documents end before the first
        suspect.
        """
        faults: list[DocumentFault] = []
        num_tried = 0
        deadline = math.inf
        for index, document in self._admit(documents):
            work = (self._block, document, index, index, True)
            if index < trial.first:
                # The first document has passed before, so it is a control. If it fails now, the documents are
                # not the cause.
                if index == 0 and any(map(trial.is_like, self._try_alone(work, process, document))):
                    raise SearchStep([], excused=trial)
                continue
            deadline = min(deadline, time.monotonic() + _TRIAL_SECONDS)
            num_tried += 1
            faults += filter(trial.is_like, self._try_alone(work, process, document))
            is_finished = index >= trial.last and (not faults or time.monotonic() > deadline)
            if is_finished or len(faults) >= _MAX_SEARCHED:
                break
        if self._watch.num_given[self._block] <= trial.first:
            return  # the suspects are in a later stream, such as that of the next source
        # The documents are not the cause if none of them fails, or if all fail from the first one on.
        if not faults or (trial.first == 0 and len(faults) == num_tried):
            raise SearchStep([], excused=trial)
        raise SearchStep(faults)

    def _try_alone(
        self, work: Work, process: Callable[[Iterator[Document]], Iterable[object]], document: Document
    ) -> list[DocumentFault]:
        """Run the generator on a single document, and return a list with the fault, if there is one."""
        original_description = describe_work(work)  # the block may change the id
        self._watch.set_work(work)
        try:
            for _ in process(iter([document])):
                pass
        except BaseException as error:
            if not self._is_from_document(error):
                raise
            return [replace(_describe_error(work, error, self._task), key=original_description.key)]
        finally:
            self._watch.set_work(None)
        return []

    def _is_from_document(self, error: BaseException) -> bool:
        """Return whether a document may have caused an error.

        Stop requests, tokenmill's own errors and faults of the machine are not blamed on a document.
        """
        # A plain TokenmillError only adds the line of custom code that failed, so judge its cause.
        if type(error) is TokenmillError and error.__cause__:
            error = error.__cause__
        if isinstance(error, MemoryError):
            return self._watch.is_at_memory_cap  # otherwise a later attempt gets more memory
        if not isinstance(error, Exception):
            return type(error).__name__ == "PanicException"  # a library in Rust, such as tokenizers
        if isinstance(error, TokenmillError | TaskStopped | ImportError):
            return False
        return error_class(error) == "error" and not _is_from_machine(error)

    def _skip_after(self, error: BaseException, document: Document, work: Work) -> None:
        """Count an error and skip its document. The first few errors are logged with a traceback."""
        self._watch.num_raised[self._block] += 1
        if not self._may_be_removed(document):
            self._watch.first_errors.setdefault(self._block, error)
        is_among_first = self._watch.num_raised[self._block] <= _MAX_TRACEBACKS
        self._record(document, _describe_error(work, error, self._task), error if is_among_first else None)

    def _record(self, document: Document, fault: DocumentFault, error: BaseException | None = None) -> None:
        """Log and count a skipped document, and keep it as an example for the report."""
        fault = replace(fault, detail=self._task.redact(fault.detail))
        # A repair reads removed documents again, and neither their names nor errors that quote them may show.
        if self._may_be_removed(document):
            fault = replace(fault, name="(removed)", detail="the error is not shown")
            error = None
        self._task.log.warning("skipped: %s", fault, exc_info=error)
        self._task.counters.add(SKIPPED_COUNTER + fault.kind, 1)
        self._watch.num_skipped += 1
        if len(self._watch.examples) < _MAX_EXAMPLES:
            self._watch.examples.append(fault)
        if self._on_skip is not None:
            self._on_skip(document, fault)

    def _may_be_removed(self, document: Document) -> bool:
        """Return whether a removal rule matches the document, or cannot be evaluated on it."""
        match = self._watch.match_removed
        try:
            return match is not None and bool(match(document))
        except (AttributeError, TypeError, ValueError):  # the block has left values of other types
            return True

    def _refuse_endless_search(self) -> None:
        """Fail early if the documents that were skipped so far already exceed the job's tolerance.

        Each crash or stall costs two attempts, so searching to the end of the shard could take very long.
        """
        faults = list(self._known.values())
        num_crashes_and_stalls = sum(fault.kind != "raised" for fault in faults)
        if num_crashes_and_stalls <= self._task.job.resources.max_lost and len(faults) < _MAX_SEARCHED:
            return
        num_documents = len(faults) + max(fault.last for fault in faults)
        if len(faults) > _num_tolerated(self._task, num_documents):
            _refuse(self._task, faults, len(faults), f"the first {num_documents:,} documents")


class _Feed:
    """The input of a guarded generator. It records which documents the generator may be working on.

    These are the documents that the generator has taken since it last yielded: a batch, or one document and
    those that it dropped just before.
    """

    def __init__(
        self, block: str, documents: Iterator[tuple[int, Document]], set_work: Callable[[Work | None], None]
    ) -> None:
        self._block = block
        self._documents = documents
        self._set_work = set_work
        self._has_yielded = False
        self.work: Work | None = None
        self.has_failed = False
        """Whether the reader or an earlier block has raised an error."""
        self.step: SearchStep | None = None
        """The ``SearchStep`` that an earlier block raised, kept in case this block swallows it."""
        self._thread = threading.get_ident()

    def __iter__(self) -> Iterator[Document]:
        first = None
        while True:
            self._set_work(None)
            try:
                index, document = next(self._documents)
            except StopIteration:
                self.resume()
                return
            except SearchStep as step:
                self.step = step
                if threading.get_ident() != self._thread:
                    return  # a read-ahead thread forwards only an Exception, and this would kill it
                raise
            except BaseException:
                self.has_failed = True
                raise
            if first is None or self._has_yielded:
                first = index
            self._has_yielded = False
            self.work = (self._block, document, first, index, False)
            self._set_work(self.work)
            yield document

    def pause(self) -> None:
        """Record that the generator has yielded, and is not working on any document for now."""
        self._has_yielded = True
        self._set_work(None)

    def resume(self) -> None:
        """Record that the generator is working on its last documents again."""
        if self.work is not None:
            self._set_work((*self.work,))  # a new tuple, by which a watcher recognises progress


def _is_from_machine(error: BaseException) -> bool:
    """Return whether the system, a server or a GPU caused an error, so that a retry may succeed."""
    cause: BaseException | None = error
    for _ in range(_MAX_CAUSES):
        if cause is None:
            break
        if isinstance(cause, ConnectionError) or (isinstance(cause, OSError) and cause.errno is not None):
            return True
        if type(cause).__name__ in _GPU_ERRORS or _http_status(cause) in _BUSY_STATUSES:
            return True
        if isinstance(cause, RuntimeError | TimeoutError) and _MACHINE_MESSAGE.match(str(cause)):
            return True
        cause = cause.__cause__ or cause.__context__
    return False


def _http_status(error: BaseException) -> object:
    """Return the HTTP status in an error of urllib, aiohttp, requests or httpx, or None."""
    response = vars(error).get("response")
    return getattr(error, "status", None) or getattr(response, "status_code", None)


def _describe_error(work: Work, error: BaseException, task: Task) -> DocumentFault:
    cause = error.__cause__ if isinstance(error, TokenmillError) and error.__cause__ else error
    detail = shorten(task.redact(f"{type(cause).__name__}: {cause}".removesuffix(": ")))
    lines = [f"{frame.f_code.co_name}:{line}" for frame, line in traceback.walk_tb(cause.__traceback__)]
    origin = " ".join([type(cause).__name__, *lines[-1:]])
    return replace(describe_work(work), kind="raised", detail=detail, origin=origin)


def report_skipped(task: Task, *, num_records: int, num_broken: int) -> None:
    """List the skipped documents in the report, or fail if there are too many.

    Skipped documents and broken input records count against the same tolerance of the job.

    Raises:
        InputError: more documents were skipped than the job tolerates.
        Exception: the first error of a block that has failed on every document.
    """
    watch = task.document_watch
    if not watch.num_skipped:
        return
    for block, error in watch.first_errors.items():
        num_raised = watch.num_raised[block]
        failed_on_all = num_raised == num_records or (num_raised > 1 and num_raised == watch.num_given[block])
        if failed_on_all and isinstance(error, Exception) and task.job.tolerance.broken_share < 1:
            raise error
    # Broken records use up the tolerance too, but one skipped document passes unless the share is 0.
    max_skipped = max(_num_tolerated(task, num_records) - num_broken, _num_tolerated(task, 1))
    if watch.num_skipped > max_skipped:
        _refuse(task, watch.examples, watch.num_skipped, f"{num_records:,} records")
    task.report.warn(SKIPPED_TITLE, *map(str, watch.examples))
    watch.num_skipped = 0  # the job may read another input and report again
    watch.examples.clear()


def _num_tolerated(task: Task, num_records: int) -> float:
    """Return how many of ``num_records`` records may fail.

    The number is rounded up, so that one bad document does not fail a small shard.
    """
    share = task.job.tolerance.broken_share
    return math.inf if share >= 1 else math.ceil(round(share * num_records, 9))


def _refuse(task: Task, faults: Iterable[DocumentFault], count: int, whole: str) -> NoReturn:
    """Raise the error for too many failing documents, with the first three as examples."""
    job = task.job
    raise InputError(
        "too many documents failed to be processed",
        where=f"job {job.name}",
        expected=f"at most {job.tolerance.broken_share:.3g} of {whole}, unreadable ones included",
        got="\n".join([f"{count:,}, starting with:", *map("    {}".format, itertools.islice(faults, 3))]),
        fix="fix the code (the traceback is in the attempt's log), or continue without these documents: "
        f"--set jobs.{job.name}.tolerance.broken_share=1",
    )
