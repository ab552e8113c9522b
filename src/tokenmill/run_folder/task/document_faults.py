"""Find the documents that make a shard's attempts crash or stall, so that they can be skipped.

A *block* is one step of a document pipeline. Each failed attempt leaves a note in its record about the block
and the documents that it was working on. The search is a pure function of these notes, which a task evaluates
before the next attempt.

One failure proves nothing, since tasks are also killed from outside and file systems hang. So:

* A document is skipped once two attempts have failed in the same block while it worked on that
  document alone.
* A block that works on batches leaves several suspects. The next attempt is then a *trial*, which passes
  them to the block one at a time. A document that repeats the failure there is skipped. The trial of a
  generator block commits nothing, since it has lost the generator's state.
* A block is *excused* if the documents are evidently not the cause: the trial finds none, or the block fails
  on whichever document comes first, or on one that has passed before. Its failures then count against the
  shard, and it may take as long as it needs.
"""

from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, Literal

FaultKind = Literal["raised", "crashed", "stalled"]
RECORD_KEY = "documents"
"""The key under which an attempt's record describes its failures on documents."""
_MIN_FIRST_DOCUMENTS = {"stalled": 2, "crashed": 4}
"""The number of different first documents on which a block must fail, by fault kind.

The documents then no longer count as the cause. The number is lower for stalls, since each stall takes
minutes.
"""


@dataclass(frozen=True, kw_only=True)
class DocumentFault:
    """A failure of a block, with the last document that the block was given."""

    block: str
    key: str
    """Identifies the document in every attempt at its shard, as ``FILE:POSITION:DIGEST_OF_ID``."""
    name: str
    """Id and URL of the document, for messages."""
    first: int
    """Index of the first document that the block was working on, among all documents given to the block."""
    last: int
    """Index of the last document that the block was working on."""
    is_alone: bool
    """Whether the block was certainly working on no other document."""
    is_small_batch: bool = False
    """Whether the batch is so small that it should take no longer than a single long document."""
    kind: FaultKind = "stalled"
    detail: str = ""
    origin: str = ""
    """For an exception, its type with the function and line that raised it."""

    def is_like(self, error: "DocumentFault") -> bool:
        """Return whether an error on a single document repeats this fault of a whole batch.

        The check is needed because a batch of one document may cause unrelated errors.
        """
        return error.origin == self.origin or error.detail == self.detail

    @property
    def subject(self) -> str:
        """A phrase for messages that names the documents which the block was working on."""
        if self.first == self.last:
            return f"document {self.name}"
        return f"{self.last - self.first + 1:,} documents up to {self.name}"

    def __str__(self) -> str:
        outcome = "failed" if self.kind == "raised" else self.kind
        return f"{self.block} {outcome} on {self.subject}: {self.detail}"


@dataclass(frozen=True, kw_only=True)
class FaultSearch:
    """The state of the search for faulty documents, derived from the earlier attempts at a shard."""

    skipped: Mapping[tuple[str, str], DocumentFault] = field(default_factory=dict)
    """The fault of each document to skip, by block name and document key."""
    trial: DocumentFault | None = None
    """The failure whose documents the next attempt tries one at a time."""
    excused: frozenset[tuple[str, str]] = frozenset()
    """The (block, fault kind) pairs for which no document is the cause."""
    is_exhausted: bool = False
    """Whether the search has given up after too many unconfirmed suspects. Failures then count as usual."""

    def may_blame(self, block: str, kind: FaultKind) -> bool:
        """Return whether a failure of this kind in a block may be blamed on the block's documents."""
        return not self.is_exhausted and (block, kind) not in self.excused


def resume_search(notes: Iterable[Mapping[str, Any]], inputs: str, max_unconfirmed: int) -> FaultSearch:
    """Derive the state of the search for faulty documents from a shard's failed attempts.

    ``notes`` holds what each attempt has recorded under ``RECORD_KEY``, in any order. Attempts with different
    ``inputs`` are ignored. The search gives up once it has more than ``max_unconfirmed`` open suspects.
    """
    notes = [note for note in notes if note["inputs"] == inputs]
    faults = [(DocumentFault(**fault), note) for note in notes for fault in note["faults"]]

    # Drop the faults of the blocks whose failures are known to have another cause.
    excused = {(block, kind) for note in notes for block, kind in note["excused"]}
    excused |= _failing_from_the_start([fault for fault, _ in faults])
    faults = [(fault, note) for fault, note in faults if (fault.block, fault.kind) not in excused]

    # A document is confirmed by two failures on it alone, or by one failure in a trial.
    failures_by_document = Counter((fault.block, fault.key) for fault, _ in faults if fault.is_alone)
    skipped = {
        (fault.block, fault.key): fault
        for fault, note in faults
        if fault.is_alone
        and (failures_by_document[fault.block, fault.key] > 1 or note["trial"] == fault.block)
    }

    # Ignore failed batches from before the latest skip. Indices have shifted, and the cause may be gone.
    failed_batches = [
        fault for fault, note in faults if not fault.is_alone and note["num_skipped"] == len(skipped)
    ]
    # A document that gets a new id in every attempt is found again and again. It counts once, since the
    # digest of the id is cut off its key.
    confirmed = {(block, key.rpartition(":")[0], fault.last) for (block, key), fault in skipped.items()}
    num_unconfirmed = len(failures_by_document) - len(confirmed) + len(failed_batches)
    is_exhausted = num_unconfirmed > max_unconfirmed
    trial = failed_batches[-1] if failed_batches and not is_exhausted else None
    return FaultSearch(skipped=skipped, trial=trial, excused=frozenset(excused), is_exhausted=is_exhausted)


def _failing_from_the_start(faults: Sequence[DocumentFault]) -> set[tuple[str, str]]:
    """Return the (block, fault kind) pairs that occur on whichever document comes first.

    Such a failure has another cause, for example loading a model.
    """
    on_first_document = {(fault.block, fault.kind, fault.key) for fault in faults if fault.last == 0}
    counts = Counter((block, kind) for block, kind, _ in on_first_document if kind in _MIN_FIRST_DOCUMENTS)
    return {(block, kind) for (block, kind), count in counts.items() if count >= _MIN_FIRST_DOCUMENTS[kind]}
