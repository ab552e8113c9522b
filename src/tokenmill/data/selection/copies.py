"""The base class of the blocks that repeat documents, and helpers that read their metadata.

The ``upsample`` block and the quality buckets subclass ``Repeat``. The module ``copy_ids`` gives the copies
their ids.
"""

import heapq
import itertools
from collections.abc import Iterator
from dataclasses import replace

from tokenmill.data.copy_ids import copy_id
from tokenmill.data.document import Document
from tokenmill.data.filters.base import Block
from tokenmill.data.filters.sample import draw

_SPREAD_BYTES = 64_000_000
"""A copy is emitted within this many bytes of input after its document.

Waiting copies are held in memory, so this also bounds the memory use.
"""
_DOCUMENT_BYTES = 1000
"""Bytes added to each document's text size, to account for its id and metadata."""


def value_at(document: Document, key: str) -> object:
    """Return a document's metadata value for ``key``, or None if it is missing.

    Dots select nested keys, as in ``classifier.good``.
    """
    if key in document.metadata:
        return document.metadata[key]
    value: object = document.metadata
    for part in key.split("."):
        value = value.get(part) if isinstance(value, dict) else None
    return value


def number_at(document: Document, key: str) -> float | None:
    """Return a metadata value as a finite float, or None if it is not one.

    Numeric strings, as read from CSV files, are converted too.
    """
    value = value_at(document, key)
    if isinstance(value, bool) or not isinstance(value, int | float | str):
        return None
    try:
        number = float(value)
    except (ValueError, OverflowError):
        return None
    return number if abs(number) < float("inf") else None


class Repeat(Block):
    """A block that emits each document a number of times. Subclasses implement ``copies_of``.

    The copies are scattered among later documents, because adjacent copies would end up in the same training
    sequence.
    """

    def __init__(self, name: str, seed: int) -> None:
        super().__init__(name)
        self._seed = seed

    def copies_of(self, document: Document) -> float | str:
        """Return the mean number of times to emit a document, or a string with the reason to drop it.

        The number includes the original document.
        """
        raise NotImplementedError

    def count(self, document: Document, num_copies: int) -> None:
        """Record how often a document is emitted."""
        self.tally.event(f"documents_with_copies/{num_copies}")

    def process(self, documents: Iterator[Document]) -> Iterator[Document]:
        """Emit each document immediately, and its extra copies after a pseudo-random delay."""
        # A heap of (input bytes at which the copy is due, tie-breaker, copy).
        waiting: list[tuple[float, int, Document]] = []
        num_bytes = 0
        order = itertools.count()
        for document in documents:
            copies = self._copies(document)
            num_bytes += document.num_bytes + _DOCUMENT_BYTES
            for copy in copies[1:]:
                due = num_bytes + _SPREAD_BYTES * draw(copy.id, f"spread/{self._seed}")
                heapq.heappush(waiting, (due, next(order), copy))
            yield from copies[:1]
            while waiting and waiting[0][0] <= num_bytes:
                yield heapq.heappop(waiting)[2]
        yield from (copy for _, _, copy in sorted(waiting))

    def _copies(self, document: Document) -> list[Document]:
        """Return a document followed by its copies, or an empty list if the document is dropped.

        A fractional number of copies is rounded up with that probability, decided by a hash of the id.
        """
        mean = self.copies_of(document)
        if isinstance(mean, str):
            self.drop(document, mean)
            return []
        pass_number = int(number_at(document, "upsampled") or 0) + 1
        num_copies = int(mean)
        if draw(document.id, f"copies/{pass_number}/{self._seed}") < mean % 1:
            num_copies += 1
        if not num_copies:
            self.drop(document, "not_drawn" if mean else "no_copies")
            return []
        self.count(document, num_copies)
        # Record the pass, so that a later upsampling gives its copies different ids. The first pass names
        # its copies 2, 3, and so on, and the second 2_2, 3_2, and so on.
        document.annotate({"upsampled": pass_number})
        suffix = "" if pass_number == 1 else f"_{pass_number}"
        copy_ids = [copy_id(document.id, f"{number}{suffix}") for number in range(2, num_copies + 1)]
        return [document] + [
            replace(document, id=identity, metadata=dict(document.metadata)) for identity in copy_ids
        ]
