"""Report progress messages while a model starts, for a user who waits at a terminal.

Code that loads or compiles calls ``report_activity``, and a caller that wants the messages listens with
``on_activity``.
"""

import contextlib
import functools
from collections.abc import Callable, Iterator

COMPILING = "compiling kernels for this machine; later starts are faster"
_listeners: list[Callable[[str], object]] = []


@contextlib.contextmanager
def on_activity(listener: Callable[[str], object]) -> Iterator[None]:
    """Call ``listener`` once for each distinct message that is reported inside the ``with`` block."""
    once = functools.cache(listener)
    _listeners.append(once)
    try:
        yield
    finally:
        _listeners.remove(once)


def report_activity(text: str) -> None:
    """Send a message to all listeners: what is starting now, or why a later start will be slow too."""
    for listener in _listeners:
        listener(text)
