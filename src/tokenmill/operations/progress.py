"""How far a run is, while it runs: a board on a terminal, a line per change elsewhere; always on stderr."""

import contextlib
import sys
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Protocol

from tokenmill.executors.run_state import JobStatus
from tokenmill.html.units import size
from tokenmill.operations.job_labels import left_words, pace_words, shards_done, state_word, task_words
from tokenmill.operations.verify import Verification
from tokenmill.operations.watch import JobView

_WORDS_SECONDS, _WORDS_SHARE = 10.0, 0.02
"""Seconds between two lines with a job's own words, or this share of its time, if that is more."""
_READ_SECONDS = 10.0
"""Seconds between two lines about what was read."""


class Display(Protocol):
    """Shows people how far a run is."""

    wants_views: bool
    """Whether ``tick`` has a use for views."""

    def tick(self, statuses: Sequence[JobStatus], views: Sequence[JobView] | None) -> None:
        """Show the states of jobs, and what a watcher saw if it has looked again."""

    def show(self, views: Sequence[JobView], queue: Mapping[str, str]) -> None:
        """Show what a watcher saw, and what the queue says of jobs by their names."""


@contextlib.contextmanager
def progress(*, silent: bool = False) -> Iterator[Display]:
    """What shows a run: a board on a terminal, lines elsewhere, or nothing."""
    if silent:
        yield Silence()
    elif sys.stderr.isatty():
        from tokenmill.operations.terminal import live_board  # rich takes a tenth of a second

        with live_board() as shown:
            yield shown
    else:
        yield _Lines()


def reading(*, silent: bool = False) -> Callable[[Verification], None]:
    """A function that says once in a while how much was verified."""
    spoken = time.monotonic()

    def show(found: Verification) -> None:
        nonlocal spoken
        if not silent and time.monotonic() - spoken >= _READ_SECONDS:
            spoken = time.monotonic()
            damaged = f"{len(found.damages)} damaged"
            _print(f"verify: {found.num_files} files, {size(found.num_bytes)}, {damaged}")

    return show


class Silence:
    """Shows nothing."""

    wants_views = False

    def tick(self, statuses: Sequence[JobStatus], views: Sequence[JobView] | None) -> None:
        """Do nothing."""

    def show(self, views: Sequence[JobView], queue: Mapping[str, str]) -> None:
        """Do nothing."""


class _Lines:
    """Prints a line when a job's state changes and at each tenth of its shards; its messages now and then."""

    wants_views = True

    def __init__(self) -> None:
        self._shown: dict[str, tuple[str, int]] = {}
        self._heard: dict[str, tuple[float, float]] = {}
        self._left: dict[str, str] = {}

    def tick(self, statuses: Sequence[JobStatus], views: Sequence[JobView] | None) -> None:
        for view in views or ():
            self._left[view.status.name] = left_words(view)
        for status in statuses:
            left = self._left.get(status.name) if status.state == "running" else ""
            self._line(status, f", {left}" if left else "")

    def show(self, views: Sequence[JobView], queue: Mapping[str, str]) -> None:
        for view in views:
            more = [pace_words(view), task_words(view), queue.get(view.status.name, "")]
            self._line(view.status, "".join(f", {text}" for text in more if text))

    def _line(self, status: JobStatus, more: str) -> None:
        tenth = 10 * status.done // status.num_shards if status.num_shards else 0
        news = (state_word(status), tenth)
        if self._shown.get(status.name, ("waiting", 0)) != news:
            self._shown[status.name] = news
            failed = f", {status.failed} failed" if status.failed else ""
            _print(f"{status.name}: {news[0]} {shards_done(status)}{failed}{more}")
        elif status.state != "failed" and (status.message or more) and self._may_speak(status.name):
            _print(f"{status.name}: {status.message or shards_done(status)}{more}")

    def _may_speak(self, name: str) -> bool:
        """True once in a while, so that a job's own words do not flood the log."""
        now = time.monotonic()
        first, last = self._heard.setdefault(name, (now, now))
        if now - last < max(_WORDS_SECONDS, _WORDS_SHARE * (now - first)):
            return False
        self._heard[name] = first, now
        return True


def _print(line: str) -> None:
    print(time.strftime("%H:%M:%S"), line, file=sys.stderr, flush=True)
