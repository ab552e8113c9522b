"""Choose the held-out documents, which training never sees, by a hash of their ids.

Tokenization calls this module to split off its held-out output. The hash makes the share independent of the
sharding, so other jobs can tell which documents fall into it. A copy of a document is hashed under the id of
its original.
"""

import hashlib
import itertools
import math
from collections.abc import Iterator, Sequence
from typing import TypeVar

import numpy as np
from numpy.typing import NDArray

from tokenmill.data.batches import Batch
from tokenmill.data.copy_ids import has_copies, original_id
from tokenmill.data.document import Document
from tokenmill.data.document_columns import list_field
from tokenmill.run_folder.jobs.job import Task
from tokenmill.tokens.engine import Encoded

_DOCUMENTS_PER_HELDOUT = 10  # filling up a minimum holds out at most 1 in 10 documents of a small corpus
_MAX_GROUP_CHARACTERS = 1 << 22
_MAX_DOCUMENT_SHARE = 0.1
_SMALL_CORPUS_CHARACTERS = 100_000_000
"""From this size on, no source file or part of a repository has over a tenth of a corpus."""
_Batch = TypeVar("_Batch", bound=Sequence[Document])


def choose_heldout(
    batches: Iterator[tuple[_Batch, Encoded]], share: float, min_documents: int, *, num_shards: int = 1
) -> Iterator[tuple[_Batch, Encoded, NDArray[np.bool_]]]:
    """Yield each batch with a mask of its held-out documents.

    The hash of the ids selects ``share`` of the documents. If ``share`` is not 0, more are added to reach
    ``min_documents``, but not beyond a tenth of the documents seen so far. A document is not added if a copy
    of it may be trained on, because that copy came earlier or may be in another of the ``num_shards``.
    """
    minimum = min_documents if share else 0
    num_documents = 0
    num_heldout = 0
    added_ids: set[str] = set()
    trained_ids: set[str] = set()  # of the earlier batches, for as long as documents may be added
    for batch, encoded in batches:
        ids = list_field(batch, "id")
        if has_copies(ids):
            ids = list(map(original_id, ids))  # a copy is held out if its original is
            if num_shards > 1:
                minimum = 0
        heldout = _mark_chosen("heldout", ids, share)
        if added_ids:
            heldout |= [document_id in added_ids for document_id in ids]
        num_documents += len(batch)
        num_wanted = min(minimum, num_documents // _DOCUMENTS_PER_HELDOUT)
        num_missing = num_wanted - num_heldout - int(np.count_nonzero(heldout))
        if num_missing > 0:
            # Add the documents with the lowest hashes. The first ones might all come from one book.
            # The intersection with ``ids`` leaves out copies, whose ids were replaced above.
            candidates = {document.id for document in itertools.compress(batch, ~heldout)}.intersection(ids)
            candidates -= trained_ids
            if num_shards > 1:
                candidates -= {document.id for document in batch if "upsampled" in document.metadata}
            by_hash = sorted(candidates, key=lambda document_id: _hash_of("heldout", document_id))
            added_ids.update(by_hash[:num_missing])
            heldout |= [document_id in added_ids for document_id in ids]
        num_heldout += int(np.count_nonzero(heldout))
        if num_heldout < minimum:
            trained_ids.update(itertools.compress(ids, ~heldout))
        yield batch, encoded, heldout


def train_on_large_documents(
    chosen: Iterator[tuple[_Batch, Encoded, NDArray[np.bool_]]], share: float
) -> Iterator[tuple[_Batch, Encoded, NDArray[np.bool_]]]:
    """Pass on the results of ``choose_heldout`` for a whole corpus, but hold out no very large document.

    In a small corpus of code, one repository may be half of the text.
    """
    first_batches = []
    num_characters = 0
    for batch, encoded, heldout in chosen:
        lengths = np.array([len(document.text) for document in batch], np.int64)
        first_batches.append((batch, encoded, heldout, lengths))
        num_characters += int(lengths.sum())
        if num_characters >= _SMALL_CORPUS_CHARACTERS:
            break
    max_characters = max(_MAX_DOCUMENT_SHARE, 2 * share) * num_characters
    for batch, encoded, heldout, lengths in first_batches:
        yield batch, encoded, heldout & (lengths <= max_characters)
    first_batches.clear()
    yield from chosen


def group_for_minimum(
    batches: Iterator[tuple[Sequence[Document], Encoded]], max_documents: int
) -> Iterator[tuple[Batch, Encoded]]:
    """Regroup the documents into the batches from which ``choose_heldout`` fills up its minimum.

    The groups decide which documents are held out, so they must not depend on where a reader or the guard
    has cut its batches.
    """
    group: Batch = []
    token_ids = []
    num_characters = 0
    for batch, encoded in batches:
        for index, document in enumerate(batch):
            group.append(document)
            token_ids.append(encoded.text(index))
            num_characters += len(document.text)
            if len(group) >= max_documents or num_characters >= _MAX_GROUP_CHARACTERS:
                yield group, Encoded.of(token_ids)
                group = []
                token_ids = []
                num_characters = 0
    if group:
        yield group, Encoded.of(token_ids)


def without_heldout_copies(
    batches: Iterator[Sequence[Document]], share: float, task: Task
) -> Iterator[Sequence[Document]]:
    """Yield the batches without the copies of held-out documents, and count those copies.

    Such copies belong in neither the training output nor the held-out output.
    """
    for batch in batches:
        kept = batch
        if has_copies(list_field(batch, "id")):
            kept = [document for document in batch if not _is_heldout_copy(document.id, share)]
        if len(kept) < len(batch):
            task.counters.add("heldout_copies_left_out", len(batch) - len(kept))
        if kept:
            yield kept


def _is_heldout_copy(document_id: str, share: float) -> bool:
    return original_id(document_id) != document_id and is_heldout(document_id, share)


def is_heldout(document_id: str, share: float) -> bool:
    """Return whether a document's id falls into the held-out share, whatever the sharding.

    A copy of a document gets the same answer as its original.

    >>> is_heldout("any", 0.0)
    False
    """
    return is_chosen("heldout", original_id(document_id), share)


def is_chosen(purpose: str, document_id: str, share: float) -> bool:
    """Return whether an id falls into a pseudo-random share of all ids.

    Each ``purpose`` selects a different subset.
    """
    return _hash_of(purpose, document_id) < share * 2**64


def _mark_chosen(purpose: str, ids: Sequence[str], share: float) -> NDArray[np.bool_]:
    """Return ``is_chosen`` for each id of a batch."""
    if not 0 < share < 1:
        return np.full(len(ids), share > 0)
    hashes = np.frombuffer(_digest(purpose, ids), ">u8")[::4]  # the first 8 bytes of each 32
    return hashes < np.uint64(math.ceil(share * 2**64))


def _hash_of(purpose: str, document_id: str) -> int:
    return int.from_bytes(_digest(purpose, [document_id])[:8], "big")


def _digest(purpose: str, ids: Sequence[str]) -> bytes:
    """Return the concatenated SHA-256 digests of ``PURPOSE:ID`` for all ids."""
    prefix = hashlib.sha256(f"{purpose}:".encode("utf-8", "surrogatepass"))
    digests = []
    for document_id in ids:
        state = prefix.copy()  # faster than a new hash object, for which OpenSSL 3 looks up the algorithm
        state.update(document_id.encode("utf-8", "surrogatepass"))
        digests.append(state.digest())
    return b"".join(digests)
