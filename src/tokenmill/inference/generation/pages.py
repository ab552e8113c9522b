"""The page allocator of the KV cache, with prefix caching.

    sequence a   [ 5 9 … ][ 8 8 … ][ 1 ]     pages 4 7 9      a page: PAGE_SIZE positions
    sequence b   [ 5 9 … ][ 8 8 … ][ 3 6 ]   pages 4 7 2      a common prefix is stored once

``Batcher`` allocates its pages here. A full page is cached under a hash of its token ids and all ids before
it. An unused page stays cached until its memory is needed, so a later sequence with the same prefix skips
that part of the prefill. The module does not import torch, so planning code can use it.
"""

import hashlib
from array import array
from collections import Counter, OrderedDict
from collections.abc import Iterable, Sequence

PAGE_SIZE = 16
MAX_ROWS = 256
"""Default limit on running sequences."""


def find_slots(pages: Sequence[int], start: int, end: int) -> list[int]:
    """Return the cache slots of a sequence's positions from ``start`` up to ``end``.

    >>> find_slots([4, 1], 15, 18)
    [79, 16, 17]
    """
    return [pages[position // PAGE_SIZE] * PAGE_SIZE + position % PAGE_SIZE for position in range(start, end)]


def page_keys(ids: Sequence[int], first: bytes = b"", lookahead: int = 0) -> list[bytes]:
    """Return the prefix hash of each full page of a sequence.

    The salt ``first`` keeps apart sequences with equal ids whose keys and values are computed differently.
    A hash also covers the ``lookahead`` ids after its page. A page with fewer ids after it gets no hash.

    >>> one, other = page_keys(range(40)), page_keys([*range(32), 7])
    >>> len(one), one == other, one == page_keys([1, *range(39)])
    (2, True, False)
    """
    keys = [first]
    for start in range(0, len(ids) - PAGE_SIZE - lookahead + 1, PAGE_SIZE):
        keys.append(next_key(keys[-1], ids[start : start + PAGE_SIZE + lookahead]))
    return keys[1:]


def next_key(before: bytes, ids: Sequence[int]) -> bytes:
    """Return the hash of a page's ids, chained to ``before``, the hash of the previous page."""
    return hashlib.blake2b(before + array("q", ids).tobytes(), digest_size=16).digest()


class Pages:
    """Reference-counted pool of ``count`` pages: free, in use, or cached and unused."""

    def __init__(self, count: int) -> None:
        self._free = list(range(count))[::-1]
        self._ref_counts: Counter[int] = Counter()
        self._cached: dict[bytes, int] = {}  # the page of each prefix hash
        self._keys: dict[int, bytes] = {}  # the prefix hash of each cached page
        self._evictable: OrderedDict[int, None] = OrderedDict()  # cached and unused, oldest first

    @property
    def num_free(self) -> int:
        """The number of pages that can be allocated, including cached pages that no sequence uses."""
        return len(self._free) + len(self._evictable)

    def take(self) -> int | None:
        """Allocate a page, evicting the least recently used cached page if none is free.

        Returns None if all pages are in use.
        """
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
        """Return the cached pages of the longest prefix of ``keys``, and add a reference to each page."""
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
            self._cached[key] = page
            self._keys[page] = key

    def release(self, pages: Iterable[int]) -> None:
        """Drop one reference to each page. A cached page that is now unused stays until it is evicted."""
        for page in pages:
            self._ref_counts[page] -= 1
            if self._ref_counts[page]:
                continue
            del self._ref_counts[page]
            if page in self._keys:
                self._evictable[page] = None
            else:
                self._free.append(page)
