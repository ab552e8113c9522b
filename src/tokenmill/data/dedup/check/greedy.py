"""The kernel that goes through each cluster in order, and drops a document if a kept one is similar enough.

The similarity is the exact Jaccard similarity of two sets of n-grams. A document is compared only with kept
ones, so a cluster of many near copies takes linear time.

A cluster may also have a million rows of one template that are all kept. So a document is compared with the
first ``_NUM_DIRECT`` kept ones, and with the later ones that a MinHash index of the cluster proposes:

    band 0:   6 minima ──full──> 9 minima ──full──> 12 minima ...      each bucket holds a few kept documents
    band 1:   6 minima

A band whose minima all come from the template has a full bucket. The document then goes on to the bucket of a
longer band, which the template is less likely to fill. That bounds the comparisons of each document. If the
index misses a pair, both documents are kept.

Bawa et al. 2005, "LSH Forest: self-tuning indexes for similarity search", WWW.
"""

import math

import numpy as np
from numpy.typing import NDArray

from tokenmill.base.jit import compiled, compiled_inner
from tokenmill.data.dedup.minhash_kernels import Hashes32, lower_minima
from tokenmill.data.dedup.order import settings_digest
from tokenmill.data.packed_texts import Offsets, PackedTexts
from tokenmill.data.words.hashes import Hashes

Marks = NDArray[np.bool_]
_NUM_DIRECT = 16
_NUM_MINIMA = 256
_NUM_BANDS = 32
_BUCKET_DOCUMENTS = 4
_BAND_PROBABILITY = 0.18
"""The probability that two documents at the threshold agree in a band of the shortest length."""
_LENGTH_FACTORS = (1, 1.5, 2, 2.5, 3, 4)
_MAX_BASE_LENGTH = 32
_HALF = np.uint64(32)


def find_survivors(
    ngrams: PackedTexts, clusters: Hashes, is_earlier: Marks, threshold: float
) -> tuple[Offsets, NDArray[np.float64]]:
    """Return the index of each document's survivor and their similarity. A kept document is its own survivor.

    Args:
        ngrams: each document's sorted 32-bit hashes, at aligned offsets.
        clusters: each document's cluster. The members of a cluster are adjacent, the preferred ones first.
        is_earlier: marks the documents of earlier runs, which are all kept.
        threshold: the lowest similarity at which a document is dropped.
    """
    shortest = min(max(1, round(math.log(_BAND_PROBABILITY, threshold))), _MAX_BASE_LENGTH)
    lengths = np.array(sorted({math.ceil(shortest * factor) for factor in _LENGTH_FACTORS}))
    multipliers = np.array([settings_digest(index) >> 32 | 1 for index in range(_NUM_MINIMA)], np.uint32)
    spans = np.column_stack([ngrams.starts, ngrams.ends]) // 4
    edges = np.flatnonzero(np.append(True, clusters[1:] != clusters[:-1]))
    return _match_clusters(
        ngrams.data.view(np.uint32),
        spans,
        np.append(edges, len(spans)),
        is_earlier,
        threshold,
        multipliers,
        lengths,
    )


@compiled
def _match_clusters(
    hashes: Hashes32,
    spans: Offsets,
    edges: Offsets,
    is_earlier: Marks,
    threshold: float,
    multipliers: Hashes32,
    lengths: Offsets,
) -> tuple[Offsets, NDArray[np.float64]]:
    """Do the work of ``find_survivors``. ``spans`` is [documents, 2], and ``edges`` bounds the clusters."""
    survivors = np.arange(len(spans))
    similarities = np.ones(len(spans))
    compared_with = np.full(len(spans), -1)  # so that a pair is compared once, however many bands it shares
    candidates = np.empty(_NUM_DIRECT + _NUM_BANDS * len(lengths) * _BUCKET_DOCUMENTS, np.int64)
    free_buckets = np.zeros(_NUM_BANDS, np.uint64)
    slots = np.zeros(0, np.uint64)
    cluster = 0
    num_kept = 0
    for document in range(len(spans)):
        if document == edges[cluster]:
            cluster += 1
            num_kept = 0
        ngrams = hashes[spans[document, 0] : spans[document, 1]]

        # The first kept documents of the cluster stay at the start of `candidates`.
        num_candidates = min(num_kept, _NUM_DIRECT)
        if num_kept >= _NUM_DIRECT:
            minima = np.full(_NUM_MINIMA, 0xFFFFFFFF, np.uint32)
            lower_minima(minima, ngrams.astype(np.uint64), multipliers, None)
            num_candidates = _look_up(slots, minima, lengths, candidates, free_buckets)
        for other in candidates[: 0 if is_earlier[document] else num_candidates]:
            if compared_with[other] == document:
                continue
            compared_with[other] = document
            similarity = _compare(ngrams, hashes[spans[other, 0] : spans[other, 1]], threshold)
            if similarity >= threshold:
                survivors[document] = other
                similarities[document] = similarity
                break
        if survivors[document] != document:
            continue

        if num_kept >= _NUM_DIRECT:
            _insert(slots, free_buckets, document)
        else:
            candidates[num_kept] = document
        num_kept += 1
        if num_kept == _NUM_DIRECT:  # a third of the slots stay free, even if all other members are kept
            slots = np.zeros((edges[cluster] - document) * _NUM_BANDS * 3 // 2, np.uint64)
    return survivors, similarities


@compiled_inner
def _compare(left: Hashes32, right: Hashes32, threshold: float) -> float:
    """Return the Jaccard similarity of two sorted sets, or 0 once it is sure to be below the threshold."""
    total = len(left) + len(right)
    max_unshared = int(total * (1 - threshold) / (1 + threshold)) + 1
    if total == 0 or abs(len(left) - len(right)) > max_unshared:
        return 0.0
    i = 0
    j = 0
    num_shared = 0
    while i < len(left) and j < len(right):
        a = left[np.uint64(i)]
        b = right[np.uint64(j)]
        num_shared += a == b
        i += a <= b
        j += b <= a
        if i + j - 2 * num_shared > max_unshared:
            return 0.0
    return num_shared / (total - num_shared)


@compiled_inner
def _look_up(
    slots: Hashes, minima: Hashes32, lengths: Offsets, candidates: Offsets, free_buckets: Hashes
) -> int:
    """Append the documents in a signature's buckets to the direct candidates, and return the number of all.

    ``slots`` is a hash table with linear probing. An entry has the lower half of a bucket's hash, and then a
    document plus 1. ``free_buckets`` gets the hash of each band's first bucket that has room, or 0.
    """
    count = _NUM_DIRECT
    for band in range(_NUM_BANDS):
        free_buckets[band] = 0
        bucket = np.uint64(band + 1)
        level = 0
        for row in range(lengths[-1]):
            # Each band steps through the minima with its own odd stride, so that two bands share few.
            minimum = minima[(8 * band + row * (2 * band + 1)) % _NUM_MINIMA]
            bucket = (bucket ^ minimum) * np.uint64(0x9FB21C651E98DF25)
            bucket ^= bucket >> _HALF
            if row + 1 < lengths[level]:
                continue
            level += 1
            num_found = _read_bucket(slots, bucket, candidates[count : count + _BUCKET_DOCUMENTS])
            count += num_found
            if num_found < _BUCKET_DOCUMENTS:
                free_buckets[band] = bucket
                break
    return count


@compiled_inner
def _read_bucket(slots: Hashes, bucket: np.uint64, documents: Offsets) -> int:
    """Write the documents of a bucket, and return their number."""
    count = 0
    slot = np.int64(bucket >> np.uint64(1)) % len(slots)
    while slots[slot] and count < len(documents):
        if slots[slot] >> _HALF == np.uint32(bucket):
            documents[count] = np.int64(np.uint32(slots[slot])) - 1
            count += 1
        slot = slot + 1 if slot + 1 < len(slots) else np.int64(0)
    return count


@compiled_inner
def _insert(slots: Hashes, buckets: Hashes, document: int) -> None:
    """Add a document to each of the buckets that is not 0."""
    for bucket in buckets:
        if bucket:
            slot = np.int64(bucket >> np.uint64(1)) % len(slots)
            while slots[slot]:
                slot = slot + 1 if slot + 1 < len(slots) else np.int64(0)
            slots[slot] = bucket << _HALF | np.uint64(document + 1)
