"""A deprecated helper that updates a MinHash signature for four hash functions at a time.

Deprecated: use ``tokenmill.data.dedup.minhash_kernels.signature``.
"""

from tokenmill.data.dedup.minhash_kernels import lower_minima
from tokenmill.data.words.hashes import Hashes


def lower(minima: Hashes, values: Hashes, multipliers: Hashes, offsets: Hashes, at: int) -> None:
    """Update ``minima[at : at + 4]`` with the smallest ``a x + b`` over ``values``."""
    four = slice(at, at + 4)
    lower_minima(minima[four], values, multipliers[four], offsets[four])
