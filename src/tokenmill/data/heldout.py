"""The choice of the documents that training never sees, by a hash of their ids."""

import hashlib
import itertools
import math
from collections.abc import Iterator, Sequence

import numpy as np
from numpy.typing import NDArray

from tokenmill.data.document import Document
from tokenmill.data.selection.copies import original_id
from tokenmill.run_folder.jobs.job import Task
from tokenmill.tokens.engine import Encoded

__all__ = ["choose_heldout", "is_chosen", "is_heldout"]

_DOCUMENTS_PER_HELDOUT = 10  # a minimum must not take much of a small corpus from the training


def choose_heldout(
    batches: Iterator[tuple[list[Document], Encoded]], share: float, min_documents: int
) -> Iterator[tuple[list[Document], Encoded, NDArray[np.bool_]]]:
    """Yield each batch with a mask of its held-out documents: a share, and at least ``min_documents``."""
    minimum = min_documents if share else 0
    num_documents = 0
    num_heldout = 0
    added_ids: set[str] = set()
    for batch, encoded in batches:
        ids = [original_id(document.id) for document in batch]  # a copy follows its original
        heldout = _mark_chosen("heldout", ids, share)
        if added_ids:
            heldout |= [each in added_ids for each in ids]
        num_documents += len(batch)
        wanted = min(minimum, num_documents // _DOCUMENTS_PER_HELDOUT)
        if (missing := wanted - num_heldout - int(heldout.sum())) > 0:
            # By the hash, and not the first ones, which may all come from one book.
            others = {each.id for each in itertools.compress(batch, ~heldout)}.intersection(ids)
            added_ids.update(sorted(others, key=lambda each: _hash_of("heldout", each))[:missing])
            heldout |= [each in added_ids for each in ids]
        num_heldout += int(heldout.sum())
        yield batch, encoded, heldout


def without_heldout_copies(documents: Iterator[Document], share: float, task: Task) -> Iterator[Document]:
    """All but the copies of held-out documents, which belong in neither port and are counted."""
    for document in documents:
        if original_id(document.id) != document.id and is_heldout(document.id, share):
            task.counters.add("heldout_copies_left_out", 1)
        else:
            yield document


def is_heldout(document_id: str, share: float) -> bool:
    """True for a share of all document ids, independent of the sharding; a copy follows its original.

    >>> is_heldout("any", 0.0)
    False
    """
    return is_chosen("heldout", original_id(document_id), share)


def is_chosen(purpose: str, document_id: str, share: float) -> bool:
    """True for a share of all ids, another one for each purpose."""
    return _hash_of(purpose, document_id) < share * 2**64


def _mark_chosen(purpose: str, ids: Sequence[str], share: float) -> NDArray[np.bool_]:
    """Return ``is_chosen`` for each id of a batch."""
    if not 0 < share < 1:
        return np.full(len(ids), share > 0)
    digests = b"".join([_digest(purpose, document_id) for document_id in ids])
    return np.frombuffer(digests, ">u8") < np.uint64(math.ceil(share * 2**64))


def _hash_of(purpose: str, document_id: str) -> int:
    return int.from_bytes(_digest(purpose, document_id), "big")


def _digest(purpose: str, document_id: str) -> bytes:
    return hashlib.sha256(f"{purpose}:{document_id}".encode("utf-8", "surrogatepass")).digest()[:8]
