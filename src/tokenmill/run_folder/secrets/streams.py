r"""Standard streams that pass on no control characters and no secrets.

Documents, logs and models supply much of what a command prints, and a terminal obeys escape sequences in it.
So commands and workers filter their streams, and a plain ``print`` is safe. Two kinds of output go around the
filter: data for programs (``data_stream``), and colours and cursor movements of our own (``unfiltered``).

>>> with filtered_streams():
...     print("a\x07b")
ab
"""

import contextlib
import re
import sys
import threading
from collections.abc import Callable, Iterable, Iterator
from typing import Any, TextIO, cast

from tokenmill.html.units import printable

__all__: list[str] = []

Redact = Callable[[str], str]
_DRAWING = re.compile(r"\x1b\[[0-9;?]*[A-Za-z]")


class _FilteredStream:
    def __init__(self, stream: TextIO, redactions: Iterable[Redact], has_progress: bool) -> None:
        self.target = stream
        self.redactions = list(redactions)
        self._has_progress = has_progress

    def clean(self, text: str) -> str:
        for redact in self.redactions:
            text = redact(text)
        if self._has_progress:  # or the colours of a library would leave their numbers behind
            text = _DRAWING.sub("", text)
        return printable(text)

    def write(self, text: str) -> int:
        # A progress bar such as tqdm's returns to the start of its own line.
        is_redraw = self._has_progress and text.startswith("\r") and "\n" not in text
        start = "\r" if is_redraw else ""
        self.target.write(start + self.clean(text))
        return len(text)

    def writelines(self, lines: Iterable[str]) -> None:
        for line in lines:
            self.write(line)

    def __getattr__(self, name: str) -> Any:
        return getattr(self.target, name)


def filter_stream(stream: TextIO, redactions: Iterable[Redact], *, has_progress: bool) -> TextIO:
    """Return a stream that filters what Python writes; ``has_progress`` if libraries draw bars on it."""
    every = dict.fromkeys([*_redactions_of(stream), *redactions])
    return cast(TextIO, _FilteredStream(unfiltered(stream), every, has_progress))


@contextlib.contextmanager
def filtered_streams(like: TextIO | None = None) -> Iterator[None]:
    """Filter stdout and stderr; not off the main thread, which must leave the streams to its caller.

    Args:
        like: a stream whose secrets are hidden too.
    """
    if threading.current_thread() is not threading.main_thread():
        yield
        return
    with contextlib.ExitStack() as stack:
        for name in ("stdout", "stderr"):
            stream = getattr(sys, name)
            if stream is not None:  # None: the process was started with it closed
                stack.callback(setattr, sys, name, stream)
                setattr(sys, name, filter_stream(stream, _redactions_of(like), has_progress=name == "stderr"))
        yield


def hide_in_streams(redact: Redact) -> None:
    """Hide further secrets in stdout and stderr, for as long as they are filtered."""
    streams: list[object] = [sys.stdout, sys.stderr]
    for stream in streams:
        if isinstance(stream, _FilteredStream):
            stream.redactions.append(redact)


def clean_text(text: str) -> str:
    """Return a text as stdout shows it, for a caller that measures or colours it."""
    for redact in _redactions_of(sys.stdout):
        text = redact(text)
    return printable(text)


def unfiltered(stream: TextIO) -> TextIO:
    """Return the stream behind the filter."""
    given: object = stream
    return given.target if isinstance(given, _FilteredStream) else stream


def data_stream() -> TextIO:
    """Return stdout for data: a pipe or a file gets it exactly, and a terminal gets it filtered."""
    is_terminal = bool(sys.stdout) and sys.stdout.isatty()
    return sys.stdout if is_terminal else unfiltered(sys.stdout)


def _redactions_of(stream: object) -> list[Redact]:
    return stream.redactions if isinstance(stream, _FilteredStream) else []
