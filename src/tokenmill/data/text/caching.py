"""An LRU cache for functions of strings that come from documents, and so may have any length.

Extraction, grouping by domain and the language lookups use it in place of ``functools.lru_cache``.
"""

import functools
from collections.abc import Callable
from typing import TypeVar

MAX_CACHED_CHARACTERS = 256
"""Longer strings are not cached. They rarely repeat, and an entry limit would not bound their memory."""
_Result = TypeVar("_Result")


def cache_short(max_entries: int) -> Callable[[Callable[[str], _Result]], Callable[[str], _Result]]:
    """Return a decorator like ``functools.lru_cache`` that does not keep long strings."""

    def decorate(function: Callable[[str], _Result]) -> Callable[[str], _Result]:
        cached = functools.lru_cache(max_entries)(function)

        @functools.wraps(function)
        def call(text: str) -> _Result:
            return cached(text) if len(text) <= MAX_CACHED_CHARACTERS else function(text)

        return call

    return decorate
