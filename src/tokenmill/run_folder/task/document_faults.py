"""The search for documents that end attempts, as a pure function of the records of a shard's attempts.

One failure proves nothing, since tasks are also killed from outside and file systems hang. So:

* A document is skipped once two attempts have failed in the same block while that worked on it alone.
* A block that works on batches leaves several suspects. The next attempt is then a *trial*, which hands them
  to the block one at a time. A document that repeats the failure there is skipped. The trial of a generator
  commits nothing, since it has lost the generator's state.
* A block is *excused* if the documents are evidently not the cause: the trial finds none, or it fails on
  whichever comes first, or on one that has passed before. Its failures then count against the shard, and it
  may take as long as it needs.
"""

from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, Literal

__all__: list[str] = []

FaultKind = Literal["raised", "crashed", "stalled"]
RECORD_KEY = "documents"
"""Key in the record of every attempt that has worked on documents."""
_MIN_FIRST_DOCUMENTS = {"stalled": 2, "crashed": 4}
"""First documents on which a block must fail to be excused; fewer for stalls, since each takes minutes."""


@dataclass(frozen=True, kw_only=True)
class DocumentFault:
    """A failure of a block, with the last document that the block was given."""

    block: str
    key: str
    """``FILE:POSITION:DIGEST`` of the id, which identifies the document in every attempt at its shard."""
    name: str
    """Id and URL of the document, for messages."""
    first: int
    """Index of the first document that the block was working on, among those that it was given."""
    last: int
    """Index of the last one."""
    is_alone: bool
    """Whether the block was certainly working on no other document."""
    is_small_batch: bool = False
    """Whether its documents together should take no longer than a single long one."""
    kind: FaultKind = "stalled"
    detail: str = ""
    origin: str = ""
    """Type of an error, with the function and line that raised it."""

    def is_like(self, error: "DocumentFault") -> bool:
        """Return whether an error in a trial repeats this fault; a batch of one may cause other errors."""
        return error.origin == self.origin or error.detail == self.detail

    @property
    def subject(self) -> str:
        """The documents that the block was working on, as part of a sentence."""
        if self.first == self.last:
            return f"document {self.name}"
        return f"{self.last - self.first + 1:,} documents up to {self.name}"

    def __str__(self) -> str:
        outcome = "failed" if self.kind == "raised" else self.kind
        return f"{self.block} {outcome} on {self.subject}: {self.detail}"


@dataclass(frozen=True, kw_only=True)
class FaultSearch:
    """Conclusions from the earlier attempts at a shard."""

    skipped: Mapping[tuple[str, str], DocumentFault] = field(default_factory=dict)
    """Block and key of each document to skip -> its fault."""
    trial: DocumentFault | None = None
    """The failure whose documents the next attempt tries one at a time."""
    excused: frozenset[tuple[str, str]] = frozenset()
    """Block and kind of the failures that no document causes."""
    is_exhausted: bool = False
    """Whether so many suspicions were not confirmed that further failures count against the shard."""

    def may_blame(self, block: str, kind: FaultKind) -> bool:
        """Return whether such a failure of a block is held against its documents."""
        return not self.is_exhausted and (block, kind) not in self.excused


def resume_search(notes: Iterable[Mapping[str, Any]], inputs: str, max_unconfirmed: int) -> FaultSearch:
    """Return the conclusions from the notes of a shard's failed attempts, in any order.

    Attempts at other ``inputs`` do not count.
    """
    notes = [note for note in notes if note["inputs"] == inputs]
    found = [(DocumentFault(**fault), note) for note in notes for fault in note["faults"]]
    excused = {(block, kind) for note in notes for block, kind in note["excused"]}
    excused |= _failing_from_the_start([fault for fault, _ in found])
    found = [(fault, note) for fault, note in found if (fault.block, fault.kind) not in excused]
    counts = Counter((fault.block, fault.key) for fault, _ in found if fault.is_alone)
    skipped = {
        (fault.block, fault.key): fault
        for fault, note in found
        if fault.is_alone and (counts[fault.block, fault.key] > 1 or note["trial"] == fault.block)
    }
    # Once a further document is skipped, indices have shifted, and the cause may be gone.
    batches = [fault for fault, note in found if not fault.is_alone and note["num_skipped"] == len(skipped)]
    # A document that gets a new id in every attempt is found again and again, and counts once.
    num_confirmed = len(
        {(block, key.rpartition(":")[0], fault.last) for (block, key), fault in skipped.items()}
    )
    num_unconfirmed = len(counts) - num_confirmed + len(batches)
    is_exhausted = num_unconfirmed > max_unconfirmed
    trial = batches[-1] if batches and not is_exhausted else None
    return FaultSearch(skipped=skipped, trial=trial, excused=frozenset(excused), is_exhausted=is_exhausted)


def _failing_from_the_start(faults: Sequence[DocumentFault]) -> set[tuple[str, str]]:
    """Return block and kind of failures that meet whichever document is first, as when a model is loaded."""
    firsts = {(fault.block, fault.kind, fault.key) for fault in faults if fault.last == 0}
    counts = Counter((block, kind) for block, kind, _ in firsts if kind in _MIN_FIRST_DOCUMENTS)
    return {(block, kind) for (block, kind), count in counts.items() if count >= _MIN_FIRST_DOCUMENTS[kind]}
