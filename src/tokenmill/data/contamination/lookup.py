"""Look up the n-grams of a document among the sorted n-grams of an index.

The *sieve* is a bitmap over the leading bits of the indexed hashes. Like a Bloom filter, it rules out most
n-grams of a document before the binary search.
"""

import numpy as np
import numpy.typing as npt

from tokenmill.base.jit import compiled
from tokenmill.data.words.chunks import Offsets
from tokenmill.data.words.hashes import Hashes

Sieve = npt.NDArray[np.uint8]

_SIEVE_BITS_PER_NGRAM = 16


def build_sieve(known: Hashes) -> Sieve:
    """Return the sieve of hashes. Its size is a power of two, so that a hash's leading bits address it."""
    num_bits = max(64, 1 << (_SIEVE_BITS_PER_NGRAM * len(known) - 1).bit_length())
    sieve = np.zeros(num_bits // 8, np.uint8)
    bits = known >> np.uint64(_count_ignored_bits(sieve))
    np.bitwise_or.at(sieve, bits >> np.uint64(3), np.uint8(1) << (bits & np.uint64(7)).astype(np.uint8))
    return sieve


def look_up(hashes: Hashes, known: Hashes, sieve: Sieve) -> tuple[Offsets, Offsets]:
    """Return the positions in ``hashes`` and in the ascending ``known`` of the hashes that occur in both."""
    return _find_hashes(hashes, known, sieve, _count_ignored_bits(sieve))


def _count_ignored_bits(sieve: Sieve) -> int:
    """Return how many low bits of a hash the sieve ignores."""
    return 65 - (8 * len(sieve)).bit_length()


@compiled
def _find_hashes(hashes: Hashes, known: Hashes, sieve: Sieve, shift: int) -> tuple[Offsets, Offsets]:
    hits = np.empty(len(hashes), np.int64)
    rows = np.empty(len(hashes), np.int64)
    count = 0
    for index in range(len(hashes)):
        bit = hashes[index] >> np.uint64(shift)
        if sieve[bit >> np.uint64(3)] & (np.uint8(1) << np.uint8(bit & np.uint64(7))):
            row = np.searchsorted(known, hashes[index])
            if row < len(known) and known[row] == hashes[index]:
                hits[count] = index
                rows[count] = row
                count += 1
    return hits[:count], rows[:count]
