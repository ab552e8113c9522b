r"""Filter control characters and secrets out of stdout and stderr.

Much of what a command prints comes from documents, logs and models, and a terminal would obey escape
sequences in that text. So commands and workers filter their streams, and a plain ``print`` is safe. Two kinds
of output bypass the filter: data for programs (``data_stream``), and tokenmill's own colours and cursor
movements (``unfiltered``).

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

from tokenmill.run_folder.reporting.units import printable

Redact = Callable[[str], str]
_DRAWING = re.compile(r"\x1b\[[0-9;?]*[A-Za-z]")
"""Matches the ANSI escape sequences for colours and cursor movements."""


class _FilteredStream:
    """A wrapper of a text stream that removes secrets and control characters from what is written."""

    def __init__(self, stream: TextIO, redactions: Iterable[Redact], has_progress: bool) -> None:
        self.target = stream
        self.redactions = list(redactions)
        self._has_progress = has_progress

    def clean(self, text: str) -> str:
        for redact in self.redactions:
            text = redact(text)
        # Remove whole escape sequences, or a library's colours would leave text such as "[32m" behind.
        if self._has_progress:
            text = _DRAWING.sub("", text)
        return printable(text)

    def write(self, text: str) -> int:
        # Keep the carriage return with which a progress bar such as tqdm's redraws its line.
        is_redraw = self._has_progress and text.startswith("\r") and "\n" not in text
        carriage_return = "\r" if is_redraw else ""
        self.target.write(carriage_return + self.clean(text))
        return len(text)

    def writelines(self, lines: Iterable[str]) -> None:
        for line in lines:
            self.write(line)

    def __getattr__(self, name: str) -> Any:
        return getattr(self.target, name)


def filter_stream(stream: TextIO, redactions: Iterable[Redact], *, has_progress: bool) -> TextIO:
    """Wrap a stream so that it removes secrets and control characters from what Python writes.

    Set ``has_progress`` if libraries draw progress bars on the stream.
    """
    all_redactions = dict.fromkeys([*_redactions_of(stream), *redactions])
    return cast(TextIO, _FilteredStream(unfiltered(stream), all_redactions, has_progress))


@contextlib.contextmanager
def filtered_streams(like: TextIO | None = None) -> Iterator[None]:
    """Filter stdout and stderr during the block.

    Outside the main thread this does nothing, since the streams are shared with the caller's other threads.

    Args:
        like: a filtered stream whose secrets should be hidden too.
    """
    if threading.current_thread() is not threading.main_thread():
        yield
        return
    with contextlib.ExitStack() as stack:
        for name in ("stdout", "stderr"):
            stream = getattr(sys, name)
            if stream is not None:  # None if the process was started with the stream closed
                stack.callback(setattr, sys, name, stream)
                setattr(sys, name, filter_stream(stream, _redactions_of(like), has_progress=name == "stderr"))
        yield


def hide_in_streams(redact: Redact) -> None:
    """Add a redaction to stdout and stderr, for as long as they are filtered."""
    streams: list[object] = [sys.stdout, sys.stderr]
    for stream in streams:
        if isinstance(stream, _FilteredStream):
            stream.redactions.append(redact)


def clean_text(text: str) -> str:
    """Return a text as the filtered stdout would show it, for callers that measure or colour it."""
    for redact in _redactions_of(sys.stdout):
        text = redact(text)
    return printable(text)


def unfiltered(stream: TextIO) -> TextIO:
    """Return the underlying stream of a filtered stream, or the stream itself if it has no filter."""
    given: object = stream
    return given.target if isinstance(given, _FilteredStream) else stream


def data_stream() -> TextIO:
    """Return the stdout to use for data. It is unfiltered for a pipe or file, but not for a terminal."""
    is_terminal = bool(sys.stdout) and sys.stdout.isatty()
    return sys.stdout if is_terminal else unfiltered(sys.stdout)


def _redactions_of(stream: object) -> list[Redact]:
    return stream.redactions if isinstance(stream, _FilteredStream) else []
