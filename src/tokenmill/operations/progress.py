"""Show the progress of a run on stderr.

A terminal or a notebook gets a live board. A file or a pipe gets timestamped lines instead. There are two
kinds of callers: the *driver*, which executes the run and calls ``tick``, and a *watcher* such as
`tokenmill status`, which only observes the run and calls ``show``.
"""

import contextlib
import sys
import threading
import time
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any, Protocol

from tokenmill.executors.run_state import JobStatus
from tokenmill.operations.job_labels import rate_label, shards_done, state_label, tasks_label, time_left_label
from tokenmill.operations.runs.remaining import estimate_run
from tokenmill.operations.verify import Verification
from tokenmill.operations.watch import JobView
from tokenmill.run_folder.reporting.units import counted, size


@dataclass(frozen=True)
class _Pace:
    """The minimum interval between two progress messages.

    The interval is ``seconds``, or ``share`` of the time since the first message if that is longer.
    """

    seconds: float
    share: float


_DRIVER_PACE = _Pace(seconds=30.0, share=0.5)
_DRIVER_RUN_PACE = _Pace(seconds=120.0, share=0.5)
_WATCHER_PACE = _Pace(seconds=10.0, share=0.02)
_WATCHER_RUN_PACE = _Pace(seconds=30.0, share=0.02)
_MAX_SILENT_SECONDS = 3600.0
"""Upper limit of the interval that a ``_Pace`` gives."""
_SHORT_STATE_SECONDS = 10.0
"""A driver prints no line for a state that a job leaves within this time."""
_END_STATES = ("complete", "failed", "cancelled", "stopped")
_VERIFY_SECONDS = 10.0
"""Time between two progress lines of ``verify``."""


class Display(Protocol):
    """Progress display of a run."""

    wants_views: bool
    """Whether the driver should pass ``JobView`` objects to ``tick``."""

    def tick(self, statuses: Sequence[JobStatus], views: Sequence[JobView] | None) -> None:
        """Show the job states that the driver has seen.

        ``views`` is None unless the jobs were polled again since the last call.
        """

    def show(self, views: Sequence[JobView], queue: Mapping[str, str]) -> None:
        """Show the jobs as a watcher has polled them. ``queue`` describes pending tasks by job name."""


@contextlib.contextmanager
def progress(*, silent: bool = False, reported_jobs: Collection[str] = ()) -> Iterator[Display]:
    """Yield the progress display that suits stderr: a live board, or plain lines.

    The board is used on a terminal and in a notebook. With ``silent``, the display shows nothing. No line is
    printed for the completion of the ``reported_jobs``.
    """
    if silent:
        yield NoDisplay()
    elif display := _find_notebook_display():
        from tokenmill.operations.terminal import NotebookBoard

        yield NotebookBoard(display)
    elif sys.stderr.isatty() and threading.current_thread() is threading.main_thread():
        # The board takes over stdout and stderr of the whole process, so only the main thread may use it.
        from tokenmill.operations.terminal import live_board  # importing rich takes a tenth of a second

        with live_board() as board:
            yield board
    else:
        with contextlib.closing(_Lines(reported_jobs)) as lines:
            yield lines


def _find_notebook_display() -> Callable[..., Any] | None:
    """Return IPython's function ``display`` if this process is a Jupyter kernel."""
    ipython = sys.modules.get("IPython")
    if ipython is None or not hasattr(ipython.get_ipython(), "kernel"):
        return None
    display: Callable[..., Any] = sys.modules["IPython.display"].display
    return display


def verify_progress(*, silent: bool = False) -> Callable[[Verification], None]:
    """Return a callback that periodically prints the progress of ``verify``."""
    printed_at = time.monotonic()

    def show(result: Verification) -> None:
        nonlocal printed_at
        if not silent and time.monotonic() - printed_at >= _VERIFY_SECONDS:
            printed_at = time.monotonic()
            damaged = f"{len(result.damages)} damaged"
            _print(f"verify: {counted(result.num_files, 'file')}, {size(result.num_bytes)}, {damaged}")

    return show


class NoDisplay:
    """A progress display that shows nothing."""

    wants_views = False

    def tick(self, statuses: Sequence[JobStatus], views: Sequence[JobView] | None) -> None:
        """Do nothing."""

    def show(self, views: Sequence[JobView], queue: Mapping[str, str]) -> None:
        """Do nothing."""


class _Lines:
    """A progress display that prints plain lines, for a file or a pipe.

    For a short job, a driver prints one line when the job ends. A job that stays in a state for a while gets
    a line for that state, and further lines at growing intervals. A watcher, whose user is waiting, prints a
    line whenever a job changes its state or finishes another tenth of its shards.
    """

    wants_views = True

    def __init__(self, reported_jobs: Collection[str] = ()) -> None:
        self._last_printed: dict[str, tuple[str, int]] = dict.fromkeys(reported_jobs, ("complete", 10))
        """The state of each job, and the tenths of its shards that were done, when its state was printed."""
        self._state_since: dict[str, tuple[str, float]] = {}
        """The state of each job, and the time at which the driver saw it first."""
        self._message_times: dict[str, tuple[float, float]] = {}
        """The times at which a message about each job was first considered, and last printed."""
        self._time_left_labels: dict[str, str] = {}
        self._jobs_with_printed_failure: set[str] = set()
        self._latest_statuses: Sequence[JobStatus] = ()
        self._has_printed_running = False

    def tick(self, statuses: Sequence[JobStatus], views: Sequence[JobView] | None) -> None:
        self._latest_statuses = statuses
        for view in views or ():
            self._time_left_labels[view.status.name] = time_left_label(view)
        for status in statuses:
            time_left = self._time_left_labels.get(status.name) if status.state == "running" else ""
            has_unfinished_shards = status.done + status.failed < (status.num_shards or 0)
            if status.state == "failed" and has_unfinished_shards:
                self._show_first_failure(status)
                self._print_driver_line(replace(status, state="running", message=""), "")
            else:
                self._print_driver_line(status, f", {time_left}" if time_left else "")
        self._print_run_line(views or (), _DRIVER_RUN_PACE)

    def close(self) -> None:
        """Print the final state of failed jobs that were last shown as running their other shards."""
        for status in self._latest_statuses:
            if status.state == "failed":
                self._print_driver_line(status, "")

    def _show_first_failure(self, status: JobStatus) -> None:
        """Print a job's first failure at once, since its other shards may still run for hours."""
        if status.name not in self._jobs_with_printed_failure:
            self._jobs_with_printed_failure.add(status.name)
            _print(f"{status.name}: first failure: {status.message}")

    def show(self, views: Sequence[JobView], queue: Mapping[str, str]) -> None:
        for view in views:
            details = [rate_label(view), tasks_label(view), queue.get(view.status.name, "")]
            self._print_watcher_line(view.status, "".join(f", {text}" for text in details if text))
        self._print_run_line(views, _WATCHER_RUN_PACE)

    def _print_run_line(self, views: Sequence[JobView], pace: _Pace) -> None:
        """Print the remaining time of the whole run at intervals, if more than one job is incomplete."""
        eta = estimate_run(views)
        num_remaining = sum(view.status.state != "complete" for view in views)
        if eta.left_seconds and num_remaining > 1 and self._is_message_due("whole run", pace):
            _print(f"whole run: {eta.label}")

    def _print_driver_line(self, status: JobStatus, suffix: str) -> None:
        """Print a driver's line for a job, if a new state or a progress message is due."""
        state = state_label(status)
        previous_state, _ = self._state_since.get(status.name, ("", 0.0))
        if previous_state != state:
            self._state_since[status.name] = state, time.monotonic()

        printed_state, _ = self._last_printed.get(status.name, ("waiting", 0))
        if printed_state == state:
            has_news = state == "running" or (state not in _END_STATES and bool(status.message))
            if has_news and self._is_message_due(status.name, _DRIVER_PACE):
                self._print_message(status, suffix)
            return

        # The job is in a new state. Skip short-lived states, so that they do not flood the log. The first
        # running job is printed at once, to show that the run has started.
        _, entered_at = self._state_since[status.name]
        has_lasted = time.monotonic() - entered_at >= _SHORT_STATE_SECONDS
        is_first_running_job = state == "running" and not self._has_printed_running
        if state in _END_STATES or has_lasted or is_first_running_job:
            if state == "running":
                self._has_printed_running = True
            self._print_state(status, suffix)

    def _print_watcher_line(self, status: JobStatus, suffix: str) -> None:
        """Print a watcher's line for a job, if the job has advanced or a progress message is due."""
        has_message = status.state != "failed" and bool(status.message or suffix)
        if self._last_printed.get(status.name, ("waiting", 0)) != _summarize(status):
            self._print_state(status, suffix)
        elif has_message and self._is_message_due(status.name, _WATCHER_PACE):
            self._print_message(status, suffix)

    def _print_state(self, status: JobStatus, suffix: str) -> None:
        self._last_printed[status.name] = _summarize(status)
        failed = f", {status.failed} failed" if status.failed else ""
        unit = " shards" if (status.num_shards or 0) > 1 else ""
        _print(f"{status.name}: {state_label(status)} {shards_done(status)}{unit}{failed}{suffix}")

    def _print_message(self, status: JobStatus, suffix: str) -> None:
        if status.message and (status.num_shards or 0) <= 1:
            _print(f"{status.name}: {status.message}{suffix}")
        elif status.message:
            _print(f"{status.name}: {shards_done(status)} shards, {status.message}{suffix}")
        else:
            self._print_state(status, suffix)

    def _is_message_due(self, name: str, pace: _Pace) -> bool:
        """Return whether the next message for ``name`` may be printed now, and if so record the time."""
        now = time.monotonic()
        first_time, last_time = self._message_times.setdefault(name, (now, now))
        interval_seconds = max(pace.seconds, pace.share * (now - first_time))
        if now - last_time < min(interval_seconds, _MAX_SILENT_SECONDS):
            return False
        self._message_times[name] = first_time, now
        return True


def _summarize(status: JobStatus) -> tuple[str, int]:
    """Return the state of a job, and how many tenths of its shards are done."""
    tenths_done = 10 * status.done // status.num_shards if status.num_shards else 0
    return state_label(status), tenths_done


def _print(line: str) -> None:
    print(time.strftime("%H:%M:%S"), line, file=sys.stderr, flush=True)
