"""Caches for the UI, so that open pages do not read or compute the same results again and again.

``Polled`` refreshes a result after some time, and ``RecentResults`` when a version changes.
"""

import threading
import time
from collections import OrderedDict
from collections.abc import Callable, Hashable
from typing import Any, Generic, TypeVar

from tokenmill import storage

Value = TypeVar("Value")
_LOCAL_SECONDS = 2.0
_STORE_SECONDS = 10.0
"""Seconds between polls of an object store, where every request costs money."""
_PAUSE_FACTOR = 9
"""The pause after a poll is this multiple of the poll's duration, up to ``_MAX_PAUSE_SECONDS``.

A login node is shared, so polling should take at most a tenth of the time. However fast a poll is, the pause
is at least the ``seconds`` that ``Polled`` was given.
"""
_MAX_PAUSE_SECONDS = 60.0


def poll_seconds(*urls: str) -> float:
    """Return the minimum number of seconds between two polls of these folders."""
    return _LOCAL_SECONDS if all(map(storage.is_local, urls)) else _STORE_SECONDS


class Polled(Generic[Value]):
    """The cached result of a function, which all open pages share for at least ``seconds``."""

    def __init__(self, read: Callable[[], Value], seconds: float) -> None:
        self._read = read
        self._seconds = seconds
        self._lock = threading.Lock()
        self._due = float("-inf")
        self._value: Value

    def get(self) -> Value:
        """Return the cached result, after calling the function again if the result has expired."""
        with self._lock:
            if (began := time.monotonic()) >= self._due:
                self._value = self._read()
                now = time.monotonic()
                self._due = now + max(self._seconds, min(_PAUSE_FACTOR * (now - began), _MAX_PAUSE_SECONDS))
            return self._value


class RecentResults:
    """A least-recently-used cache of at most ``max_count`` results, each with a version."""

    def __init__(self, max_count: int) -> None:
        self.max_count = max_count
        self._lock = threading.Lock()
        self._results: OrderedDict[Hashable, tuple[object, Any]] = OrderedDict()

    def get(self, key: Hashable, version: object, compute: Callable[[], Value]) -> Value:
        """Return the result for ``key``, and compute it if it is missing or ``version`` has changed."""
        cached = self._results.get(key)
        value: Value = cached[1] if cached and cached[0] == version else compute()
        with self._lock:
            self._results[key] = (version, value)
            self._results.move_to_end(key)
            if len(self._results) > self.max_count:
                self._results.popitem(last=False)
        return value
