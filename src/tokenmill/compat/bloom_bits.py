"""Items in a bare array of bits. Deprecated: use ``tokenmill.data.dedup.bloom.Bloom``."""

import numpy as np

from tokenmill.data.dedup.bloom import kernels
from tokenmill.data.words.hashes import Hashes

__all__: list[str] = []


def look_up(bits: kernels.Bits, items: Hashes, num_hashes: int) -> kernels.Flags:
    """Whether all bits of each item are set."""
    return kernels.look_up(bits, kernels.find_positions(items, np.uint64(64 * len(bits)), num_hashes))


def insert(bits: kernels.Bits, items: Hashes, num_hashes: int) -> kernels.Flags:
    """Set all bits of each item; whether they were all set before, item by item."""
    return kernels.insert(bits, kernels.find_positions(items, np.uint64(64 * len(bits)), num_hashes))
