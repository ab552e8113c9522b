"""Progress messages while a model starts, for a user who waits at a terminal."""

import contextlib
import functools
from collections.abc import Callable, Iterator

__all__: list[str] = []

COMPILING = "compiling kernels for this machine; later starts are faster"
_listeners: list[Callable[[str], object]] = []


@contextlib.contextmanager
def on_activity(listener: Callable[[str], object]) -> Iterator[None]:
    """Call a function once with each text that the block reports."""
    once = functools.cache(listener)
    _listeners.append(once)
    try:
        yield
    finally:
        _listeners.remove(once)


def report_activity(text: str) -> None:
    """Report what begins now, or why a later start will be slow too."""
    for listener in _listeners:
        listener(text)
