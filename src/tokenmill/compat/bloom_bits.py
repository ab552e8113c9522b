"""Bloom filter operations on a bare bit array. Deprecated: use ``tokenmill.data.dedup.bloom.Bloom``."""

import numpy as np

from tokenmill.data.dedup.bloom import kernels
from tokenmill.data.words.hashes import Hashes


def look_up(bits: kernels.Bits, items: Hashes, num_hashes: int) -> kernels.Flags:
    """Return for each item whether all of its bits are set."""
    return kernels.look_up(bits, kernels.find_positions(items, np.uint64(64 * len(bits)), num_hashes))


def insert(bits: kernels.Bits, items: Hashes, num_hashes: int) -> kernels.Flags:
    """Set all bits of each item, and return for each item whether they were all set before."""
    return kernels.insert(bits, kernels.find_positions(items, np.uint64(64 * len(bits)), num_hashes))
