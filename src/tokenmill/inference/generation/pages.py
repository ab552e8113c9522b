"""Page allocator of the KV cache, with prefix caching. Imports no torch.

    sequence a   [ 5 9 … ][ 8 8 … ][ 1 ]     pages 4 7 9      a page: PAGE_SIZE positions
    sequence b   [ 5 9 … ][ 8 8 … ][ 3 6 ]   pages 4 7 2      a common prefix is stored once

A full page is cached under a hash of its ids and all before it. It stays cached when unused, until its memory
is needed, so a later sequence with this prefix skips that part of the prefill.
"""

import hashlib
from array import array
from collections import Counter, OrderedDict
from collections.abc import Iterable, Sequence

__all__ = ["PAGE_SIZE", "Pages"]

PAGE_SIZE = 16
MAX_ROWS = 256
"""Default limit on running sequences."""


def page_keys(ids: Sequence[int], first: bytes = b"") -> list[bytes]:
    """Prefix hash of each full page; the salt ``first`` separates sequences that are computed differently.

    >>> one, other = page_keys(range(40)), page_keys([*range(32), 7])
    >>> len(one), one == other, one == page_keys([1, *range(39)])
    (2, True, False)
    """
    keys = [first]
    for start in range(0, len(ids) - PAGE_SIZE + 1, PAGE_SIZE):
        keys.append(next_key(keys[-1], ids[start : start + PAGE_SIZE]))
    return keys[1:]


def next_key(before: bytes, ids: Sequence[int]) -> bytes:
    """Hash of a page, chained to that of the previous page (empty for the first)."""
    return hashlib.blake2b(before + array("q", ids).tobytes(), digest_size=16).digest()


class Pages:
    """Reference-counted pool of ``count`` pages: free, in use, or cached and unused."""

    def __init__(self, count: int) -> None:
        self._free = list(range(count))[::-1]
        self._ref_counts: Counter[int] = Counter()
        self._cached: dict[bytes, int] = {}
        self._keys: dict[int, bytes] = {}
        self._evictable: OrderedDict[int, None] = OrderedDict()

    @property
    def num_free(self) -> int:
        """Pages that can be taken."""
        return len(self._free) + len(self._evictable)

    def take(self) -> int | None:
        """Allocate a free page, or else evict the least recently used cached one."""
        if self._free:
            page = self._free.pop()
        elif self._evictable:
            page, _ = self._evictable.popitem(last=False)
            del self._cached[self._keys.pop(page)]
        else:
            return None
        self._ref_counts[page] = 1
        return page

    def find(self, keys: Iterable[bytes]) -> list[int]:
        """Acquire the cached pages of the longest matching prefix."""
        pages = []
        for key in keys:
            page = self._cached.get(key)
            if page is None:
                break
            self._evictable.pop(page, None)
            self._ref_counts[page] += 1
            pages.append(page)
        return pages

    def name(self, page: int, key: bytes) -> None:
        """Add a full page to the prefix cache, unless its key is already there."""
        if key not in self._cached and page not in self._keys:
            self._cached[key], self._keys[page] = page, key

    def release(self, pages: Iterable[int]) -> None:
        """Drop one reference to each page."""
        for page in pages:
            self._ref_counts[page] -= 1
            if self._ref_counts[page]:
                continue
            del self._ref_counts[page]
            if page in self._keys:
                self._evictable[page] = None
            else:
                self._free.append(page)
