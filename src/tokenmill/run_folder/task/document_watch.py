"""The document that an attempt is working on, and the documents that it has skipped."""

import contextlib
import hashlib
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field
from typing import Any, Protocol

from tokenmill.run_folder.task.document_faults import DocumentFault, FaultSearch

__all__: list[str] = []

SKIPPED_COUNTER = "skipped_documents/"
"""Prefix of a job's counters, one for each kind of fault."""
SKIPPED_TITLE = "Skipped documents"
"""Title of their table in a job's report."""
LOST_FILES_COUNTER = "read/lost_files"
"""Skipped input files that may hold text."""
LOST_FILES_TITLE = "Skipped files that cannot be read"
OTHER_FILES_TITLE = "Other skipped files"
FILE_TYPES_TITLE = "Input files by type"
"""Title of bars with the labels ``EXTENSION: OUTCOME``."""
_MAX_NAME_CHARACTERS = 300


class NamedDocument(Protocol):
    """The fields that identify a document."""

    id: str
    url: str
    file_index: int
    position: int


Work = tuple[str, NamedDocument, int, int, bool]
"""Block, document, and ``first``, ``last`` and ``is_alone`` of a ``DocumentFault``. It is a plain tuple
because every block makes one for every document."""


class SmallBatchWork(Work):
    """Work on a batch that is no larger than one long document, and so gets the time of one."""


def document_key(document: NamedDocument) -> str:
    """Return the key of a document in its shard; the id distinguishes the parts of one that was split."""
    digest = hashlib.sha256(ascii(document.id).encode()).hexdigest()[:16]
    return f"{document.file_index}:{document.position}:{digest}"


def shorten(value: object) -> str:
    """Return a text from the input as one short line that JSON can hold."""
    text = " ".join(str(value)[:_MAX_NAME_CHARACTERS].split())
    return text.encode(errors="backslashreplace").decode()


def describe_work(work: Work) -> DocumentFault:
    """Return the fault that some work would be if it failed, without kind and detail."""
    block, document, first, last, is_alone = work
    name = shorten(document.id)
    if document.url and document.url != document.id:
        name += f" ({shorten(document.url)})"
    key = document_key(document)
    is_small = isinstance(work, SmallBatchWork)
    return DocumentFault(
        block=block, key=key, name=name, first=first, last=last, is_alone=is_alone, is_small_batch=is_small
    )


class SearchStep(BaseException):
    """Ends an attempt that has found ``faults``, or has ``excused`` the documents of one; another follows.

    Not an ``Exception``, so that it passes the handlers of custom blocks.
    """

    def __init__(self, faults: Sequence[DocumentFault], excused: DocumentFault | None = None) -> None:
        self.faults = faults
        self.excused = excused
        super().__init__(f"no single document is the cause of this: {excused}" if excused else str(faults[0]))


@dataclass(kw_only=True)
class DocumentWatch:
    """State that the guards of an entry share with the attempt that has called it."""

    search: FaultSearch = field(default_factory=lambda: FaultSearch(is_exhausted=True))
    """By default there is no search, since only the task of an array repeats attempts for one."""
    is_at_memory_cap: bool = False
    """Whether no later attempt would get more memory."""
    on_start: Callable[[], None] | None = None
    """Called once, when the entry turns out to work on documents."""
    match_removed: Callable[[Any], object] | None = None
    """True for a document that was removed from the run, which no message may name."""
    on_work: Callable[[Work | None], None] | None = None
    """Called whenever ``work`` changes."""
    work: Work | None = None
    """None while no block works, as during reading and writing, whose delays are not a document's fault."""
    num_given: Counter[str] = field(default_factory=Counter)
    """Documents that each block was given."""
    num_raised: Counter[str] = field(default_factory=Counter)
    """Those on which it raised an error."""
    first_errors: dict[str, BaseException] = field(default_factory=dict)
    """The first error of each block."""
    num_skipped: int = 0
    examples: list[DocumentFault] = field(default_factory=list)
    """The first of the skipped documents, for the report."""

    def start(self) -> None:
        """Note that the entry works on documents."""
        if self.on_start is not None:
            self.on_start()
            self.on_start = None

    def set_work(self, work: Work | None) -> None:
        """Note that a block begins to work on documents, or has stopped."""
        self.work = work
        if self.on_work is not None:
            self.on_work(work)

    @contextlib.contextmanager
    def paused(self) -> Iterator[None]:
        """Hold a wait that no document has caused, such as that for a compiler, against none."""
        work = self.work
        self.set_work(None)
        try:
            yield
        finally:
            self.set_work(work)
