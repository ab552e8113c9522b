"""Draw coloured terminal output with rich: the live progress board, tables and headings.

The *board* has one progress bar for each job of a run. This module is separate from ``progress`` and
``tables``, which every command imports, because importing rich takes a tenth of a second. They import it only
when they need it.
"""

import contextlib
import io
import sys
import time
from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any

from rich.console import Console, Group
from rich.live import Live
from rich.table import Table
from rich.text import Text

from tokenmill.executors.run_state import JobStatus
from tokenmill.operations.cost import total
from tokenmill.operations.job_labels import rate_label, shards_done, state_label, tasks_label
from tokenmill.operations.runs.remaining import done_share, estimate_run
from tokenmill.operations.watch import JobView
from tokenmill.run_folder.reporting.units import duration, hours, price, rate, si
from tokenmill.run_folder.secrets.streams import clean_text, filtered_streams, unfiltered

_MIN_BAR_WIDTH = 8
_MAX_BAR_WIDTH = 30
_TEXT_WIDTH = 80
"""Characters of a row of the board that are reserved for the columns other than the bar."""
_NOTEBOOK_WIDTH = 100
_MAX_ROWS = 30
_NUM_ROWS_IF_TOO_MANY = 12
"""Number of rows on a board with more than ``_MAX_ROWS`` jobs, which a terminal would cut off."""
_QUIET_STATES = ("complete", "waiting")
"""States in which a job's counters and messages are not shown."""
COLOURS = {"complete": "green", "failed": "red", "cancelled": "red", "stopped": "red", "running": "blue"}


def print_table(columns: Sequence[str], rows: Sequence[Sequence[str]]) -> None:
    """Print a table with bold headings and coloured states."""
    Console(file=unfiltered(sys.stdout)).print(_make_table(columns, rows))


@contextlib.contextmanager
def live_table() -> Iterator[Callable[[Sequence[str], Sequence[Sequence[str]]], None]]:
    """Yield a function that redraws a table on stderr. The table is erased when the context ends."""
    with _live(is_transient=True) as live:
        yield lambda columns, rows: live.update(_make_table(columns, rows), refresh=True)


@contextlib.contextmanager
def _live(*, is_transient: bool) -> Iterator[Live]:
    """Yield a rich ``Live`` display on stderr.

    rich replaces stdout and stderr in order to print above its display, so the output filter is applied to
    them again.
    """
    stream = sys.stderr
    live = Live(console=Console(file=unfiltered(stream)), auto_refresh=False, transient=is_transient)
    with live, filtered_streams(like=stream):
        yield live


def _make_table(columns: Sequence[str], rows: Sequence[Sequence[str]]) -> Table:
    table = Table(*map(clean_text, columns), box=None, header_style="bold", pad_edge=False)
    # Wrap the first column instead of cutting it, since names may differ only at their ends.
    for column in table.columns[:1]:
        column.overflow = "fold"
    for row in rows:
        table.add_row(*(Text(clean_text(cell), style=COLOURS.get(cell, "")) for cell in row))
    return table


def print_bold(text: str) -> None:
    """Print a line in bold."""
    Console(file=unfiltered(sys.stdout)).print(Text(clean_text(text), "bold"), soft_wrap=True)


@contextlib.contextmanager
def live_board() -> Iterator["Board"]:
    """Yield a progress board that is drawn on stderr until the context ends."""
    with _live(is_transient=False) as live:
        yield Board(live)


class Board:
    """Progress bars that update in place."""

    wants_views = True

    def __init__(self, live: Live) -> None:
        self._live = live

    def tick(self, statuses: Sequence[JobStatus], views: Sequence[JobView] | None) -> None:
        """Redraw the board if there are new ``views``."""
        if views is not None:
            self.show(views, {})

    def show(self, views: Sequence[JobView], queue: Mapping[str, str]) -> None:
        """Redraw the board. ``queue`` describes pending tasks by job name."""
        self._live.update(board(views, queue, self._live.console.width), refresh=True)


class NotebookBoard:
    """The progress board in a Jupyter notebook, as one cell output that is updated in place.

    ``display`` is IPython's function of that name.
    """

    wants_views = True

    def __init__(self, display: Callable[..., Any]) -> None:
        self._display = display
        self._handle: Any = None

    def tick(self, statuses: Sequence[JobStatus], views: Sequence[JobView] | None) -> None:
        """Redraw the board if there are new ``views``."""
        if views is not None:
            self.show(views, {})

    def show(self, views: Sequence[JobView], queue: Mapping[str, str]) -> None:
        """Redraw the board. ``queue`` describes pending tasks by job name."""
        console = Console(file=io.StringIO(), record=True, force_jupyter=False, width=_NOTEBOOK_WIDTH)
        console.print(board(views, queue, _NOTEBOOK_WIDTH))
        mime_bundle = {
            "text/plain": console.export_text(clear=False),
            "text/html": console.export_html(inline_styles=True, code_format="<pre>{code}</pre>"),
        }
        if self._handle is None:
            self._handle = self._display(mime_bundle, raw=True, display_id=True)
        else:
            self._handle.update(mime_bundle, raw=True)


def board(views: Sequence[JobView], queue: Mapping[str, str], width: int = 120) -> Group:
    """Render the board: a progress bar for each job, the messages of active jobs and the total usage.

    The bars shrink to fit ``width``.
    """
    bar_width = max(_MIN_BAR_WIDTH, min(_MAX_BAR_WIDTH, width - _TEXT_WIDTH))
    table = Table("job", "state", "", "shards", "pace", "left", "tasks", box=None, pad_edge=False)
    table.columns[3].justify = "right"
    messages: list[Text] = []
    shown_views, hidden_views = _choose_shown_jobs(views)
    for view in shown_views:
        status = view.status
        state = state_label(status)
        time_left = "" if view.left_seconds is None else duration(view.left_seconds)
        tasks = ", ".join(text for text in (tasks_label(view), queue.get(status.name, "")) if text)
        progress_bar = bar(status, bar_width, done_share(view))
        table.add_row(
            Text(clean_text(status.name), "bold"),
            Text(state, COLOURS.get(state, "dim")),
            progress_bar,
            _shards(status),
            rate_label(view, left=False),
            time_left,
            clean_text(tasks),
        )
        messages += _build_job_messages(view, state)
    if hidden_views:
        counts = Counter(state_label(view.status) for view in hidden_views)
        listed = ", ".join(f"{count} {state}" for state, count in counts.items())
        messages.insert(0, Text(f"and {len(hidden_views)} more jobs: {listed}", "dim"))
    usage_line = _build_usage_line(views)
    if eta := estimate_run(views).label:
        messages.append(Text.assemble(("whole run  ", "bold"), eta))
    return Group(table, *messages, usage_line)


def _build_job_messages(view: JobView, state: str) -> list[Text]:
    """Build the lines below the bars that show a job's counters and its message."""
    texts = (_counters(view), view.words)
    if state in _QUIET_STATES:
        return []
    single_lines = [" ".join(clean_text(text).split()) for text in texts]
    return [
        Text.assemble((f"{view.status.name}  ", "bold"), (line, "dim"), no_wrap=True, overflow="ellipsis")
        for line in single_lines
        if line
    ]


def _build_usage_line(views: Sequence[JobView]) -> Text:
    """Build the board's last line: the time, and the usage and failed attempts of all jobs."""
    usage = total([view.usage for view in views])
    totals = [
        f"{hours(usage.core_hours)} core-hours",
        f"{hours(usage.gpu_hours)} GPU-hours" if usage.gpu_hours else "",
        f"cost {price(usage.cost)}" if usage.cost else "",
        _failures(usage.failures),
    ]
    return Text(f"{time.strftime('%H:%M:%S')}  {', '.join(text for text in totals if text)}", "dim")


def _choose_shown_jobs(views: Sequence[JobView]) -> tuple[Sequence[JobView], Sequence[JobView]]:
    """Split the jobs into those that get a row on the board and those that are only counted.

    If there are too many jobs, failed and running jobs get rows first.
    """
    if len(views) <= _MAX_ROWS:
        return views, []
    # Other states are in the middle.
    order_by_state = {"failed": 0, "running": 1, "waiting": 3, "complete": 4}
    ordered = sorted(views, key=lambda view: order_by_state.get(state_label(view.status), 2))
    return ordered[:_NUM_ROWS_IF_TOO_MANY], ordered[_NUM_ROWS_IF_TOO_MANY:]


def bar(status: JobStatus, width: int, share: float = 0.0) -> Text:
    """Draw a bar of a job's done, failed, running and remaining shards.

    A count above zero gets at least one character, if there is room. ``share`` is the fraction of the job
    that is done, including the work on running shards.
    """
    num_shards = status.num_shards or 0
    # The finished work within running shards, in shards. It is drawn as done.
    partly_done = min(status.running, max(0.0, round(share * num_shards - status.done, 3)))
    segments = (
        (status.done + partly_done, "green", "━"),
        (status.failed, "red", "━"),
        (status.running - partly_done, "blue", "─"),
    )
    text = Text()
    used_width = 0
    for count, colour, character in segments:
        segment_width = 0
        if num_shards and count:
            segment_width = min(width - used_width, max(1, int(width * count // num_shards)))
        text.append(character * segment_width, colour)
        used_width += segment_width
    return text.append("─" * (width - used_width), "dim")


def _shards(status: JobStatus) -> str:
    failed = f", {status.failed} failed" if status.failed else ""
    return f"{shards_done(status)}{failed}"


def _counters(view: JobView) -> str:
    texts = []
    for name, value in view.counters.items():
        growth = view.rates.get(name, 0.0)
        texts.append(f"{name} {si(round(value))}" + (f" ({rate(growth)})" if growth else ""))
    return ", ".join(texts)


def _failures(failures: Mapping[str, int]) -> str:
    kinds = ", ".join(f"{count} {kind}" for kind, count in failures.items())
    return f"failed attempts: {kinds}" if kinds else ""
