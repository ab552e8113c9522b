"""Listings of inputs, kept for one command; a module of its own, since every command imports it."""

import contextlib
from collections.abc import Iterator
from contextvars import ContextVar

from tokenmill.storage.names import FileInfo

__all__ = ["cached_listings", "forget_listings", "listings"]

_listings: ContextVar[dict[str, list[FileInfo]] | None] = ContextVar("listings", default=None)


@contextlib.contextmanager
def cached_listings() -> Iterator[None]:
    """Context in which every input is listed once: a command loads, checks, estimates and plans."""
    token = _listings.set({})
    try:
        yield
    finally:
        _listings.reset(token)


def forget_listings() -> None:
    """End the caching early: a driver lives for days, and local files may change meanwhile."""
    _listings.set(None)


def listings() -> dict[str, list[FileInfo]]:
    """Input -> its files, to be filled by the caller; a new, empty one where nothing is cached."""
    cache = _listings.get()
    return {} if cache is None else cache
