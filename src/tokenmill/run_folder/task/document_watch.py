"""Track the document that an attempt is working on, and the documents that it has skipped.

The code that runs a pipeline's blocks updates ``Task.document_watch``. If the attempt crashes or stalls, the
executor reads from it which document to suspect (see ``document_faults``).
"""

import contextlib
import hashlib
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field
from typing import Any, Protocol

from tokenmill.run_folder.task.document_faults import DocumentFault, FaultSearch

SKIPPED_COUNTER = "skipped_documents/"
"""The prefix of the counters of skipped documents. There is one counter for each kind of fault."""
SKIPPED_TITLE = "Skipped documents"
"""The title of the table of skipped documents in a job's report."""
LOST_FILES_COUNTER = "read/lost_files"
"""The counter of skipped input files that may contain text."""
LOST_FILES_TITLE = "Skipped files that cannot be read"
OTHER_FILES_TITLE = "Other skipped files"
FILE_TYPES_TITLE = "Input files by type"
"""The title of the report's bar chart whose labels are ``EXTENSION: OUTCOME``."""
_MAX_NAME_CHARACTERS = 300


class NamedDocument(Protocol):
    """The fields that identify a document."""

    id: str
    url: str
    file_index: int
    position: int


Work = tuple[str, NamedDocument, int, int, bool]
"""A block's current work: its name, the last document, and ``first``, ``last`` and ``is_alone``.

See ``DocumentFault`` for the fields. It is a plain tuple for speed, since every block makes one for every
document.
"""


class SmallBatchWork(Work):
    """Work on a batch that is no larger than one long document, and so gets the same time limit."""


def document_key(document: NamedDocument) -> str:
    """Return a key that identifies a document in its shard.

    The key includes a digest of the id, to distinguish the parts of a document that was split.
    """
    digest = hashlib.sha256(ascii(document.id).encode()).hexdigest()[:16]
    return f"{document.file_index}:{document.position}:{digest}"


def shorten(value: object) -> str:
    """Shorten a value from the input to one line that can be stored in JSON."""
    text = " ".join(str(value)[:_MAX_NAME_CHARACTERS].split())
    return text.encode(errors="backslashreplace").decode()


def describe_work(work: Work) -> DocumentFault:
    """Return the ``DocumentFault`` to record if ``work`` fails, with its kind and detail still unset."""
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
    """Ends an attempt that has advanced the search for faulty documents. Another attempt follows.

    The attempt has either found ``faults``, or shown that no document causes the fault ``excused``. This is
    not an ``Exception``, so that the error handlers of custom blocks do not catch it.
    """

    def __init__(self, faults: Sequence[DocumentFault], excused: DocumentFault | None = None) -> None:
        self.faults = faults
        self.excused = excused
        super().__init__(f"no single document causes this failure: {excused}" if excused else str(faults[0]))


@dataclass(kw_only=True)
class DocumentWatch:
    """The state that the code which runs blocks on documents shares with the surrounding attempt."""

    search: FaultSearch = field(default_factory=lambda: FaultSearch(is_exhausted=True))
    """The search for faulty documents. It is off by default, since only array tasks retry attempts for it."""
    is_at_memory_cap: bool = False
    """Whether no later attempt would get more memory."""
    on_start: Callable[[], None] | None = None
    """Called once, when the entry turns out to work on documents."""
    match_removed: Callable[[Any], object] | None = None
    """Returns a true value for a document that was removed from the run, which no message may name."""
    on_work: Callable[[Work | None], None] | None = None
    """Called whenever ``work`` changes."""
    work: Work | None = None
    """The current work of a block.

    It is None while no block works, as during reading and writing, whose delays are not a document's fault.
    """
    num_given: Counter[str] = field(default_factory=Counter)
    """The number of documents given to each block."""
    num_raised: Counter[str] = field(default_factory=Counter)
    """The number of documents on which each block raised an error."""
    first_errors: dict[str, BaseException] = field(default_factory=dict)
    """The first error of each block."""
    num_skipped: int = 0
    examples: list[DocumentFault] = field(default_factory=list)
    """The first few skipped documents, for the report."""

    def start(self) -> None:
        """Signal that the entry works on documents, which calls ``on_start`` the first time."""
        if self.on_start is not None:
            self.on_start()
            self.on_start = None

    def set_work(self, work: Work | None) -> None:
        """Record the documents that a block starts to work on, or None when it has stopped."""
        self.work = work
        if self.on_work is not None:
            self.on_work(work)

    @contextlib.contextmanager
    def paused(self) -> Iterator[None]:
        """Clear the current work inside the ``with`` statement, so that no document is blamed for a wait.

        An example is the wait for a compiler.
        """
        work = self.work
        self.set_work(None)
        try:
            yield
        finally:
            self.set_work(work)
