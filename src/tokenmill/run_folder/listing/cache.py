"""A cache of the file listings of inputs, which lasts for one command.

One command may load, check, estimate and plan a recipe, and each of these steps lists the same inputs. The
cache has its own small module because every command imports it.
"""

import contextlib
from collections.abc import Iterator, Sequence
from contextvars import ContextVar
from dataclasses import dataclass, field

from tokenmill.storage.names import FileInfo


@dataclass
class _Cache:
    listings: dict[str, list[FileInfo]] = field(default_factory=dict)
    chosen_pins: dict[tuple[str, str], Sequence[FileInfo]] = field(default_factory=dict)


_listings: ContextVar[_Cache | None] = ContextVar("listings", default=None)


@contextlib.contextmanager
def cached_listings() -> Iterator[None]:
    """Cache listings inside a ``with`` block, so that each input is listed only once."""
    token = _listings.set(_Cache())
    try:
        yield
    finally:
        _listings.reset(token)


def forget_listings() -> None:
    """Stop caching listings before the block of ``cached_listings`` ends.

    A run's driver needs this, because it runs for days and local files may change meanwhile.
    """
    _listings.set(None)


def listings() -> dict[str, list[FileInfo]]:
    """Return the cache, a dict from each input to its files, for the caller to read and fill.

    If caching is off, the result is a new, empty dict.
    """
    return (_listings.get() or _Cache()).listings


def chosen_pins() -> dict[tuple[str, str], Sequence[FileInfo]]:
    """Return the listings that this command is going to pin, by the run's folder and the input's path.

    Until the driver has stored them, they stand in for the run's pins, so that the checks and estimates
    before a run see the files that it will read. The caller may add to the dict.
    """
    return (_listings.get() or _Cache()).chosen_pins
