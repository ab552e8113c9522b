"""Coloured output on a terminal: the board of a running job, tables, headings.

Apart from ``progress`` and ``tables``, which are imported by every command: rich takes a tenth of a second.
"""

import contextlib
import time
from collections.abc import Iterator, Mapping, Sequence

from rich.console import Console, Group
from rich.live import Live
from rich.table import Table
from rich.text import Text

from tokenmill.executors.run_state import JobStatus
from tokenmill.html.units import duration, hours, price, rate, si
from tokenmill.operations.cost import total
from tokenmill.operations.job_labels import pace_words, shards_done, state_word, task_words
from tokenmill.operations.watch import JobView

_SHORTEST_BAR, _LONGEST_BAR, _WORDS_WIDTH = 8, 30, 80
_QUIET = ("complete", "waiting")
"""States of jobs of which nothing more is said."""
COLOURS = {"complete": "green", "failed": "red", "cancelled": "red", "running": "blue"}


def print_table(columns: Sequence[str], rows: Sequence[Sequence[str]]) -> None:
    """Print a table with bold headings and coloured states."""
    table = Table(*columns, box=None, header_style="bold", pad_edge=False)
    for row in rows:
        table.add_row(*(Text(cell, style=COLOURS.get(cell, "")) for cell in row))
    Console().print(table)


def print_bold(text: str) -> None:
    """Print a line in bold."""
    Console().print(Text(text, "bold"), soft_wrap=True)


@contextlib.contextmanager
def live_board() -> Iterator["Board"]:
    """A board on stderr, for as long as the context lasts."""
    with Live(console=Console(stderr=True), auto_refresh=False) as live:
        yield Board(live)


class Board:
    """Shows bars that stay in their place."""

    wants_views = True

    def __init__(self, live: Live) -> None:
        self._live = live

    def tick(self, statuses: Sequence[JobStatus], views: Sequence[JobView] | None) -> None:
        """Show the jobs if a watcher has looked again."""
        if views is not None:
            self.show(views, {})

    def show(self, views: Sequence[JobView], queue: Mapping[str, str]) -> None:
        """Show what a watcher saw, and what the queue says of jobs by their names."""
        self._live.update(board(views, queue, self._live.console.width), refresh=True)


def board(views: Sequence[JobView], queue: Mapping[str, str], width: int = 120) -> Group:
    """The jobs of a run with bars, then what those at work say.

    Args:
        views: the jobs.
        queue: name of a job -> what the queue holds of it.
        width: of the terminal, in letters; bars get what words leave.
    """
    bar_width = max(_SHORTEST_BAR, min(_LONGEST_BAR, width - _WORDS_WIDTH))
    table = Table("job", "state", "", "shards", "pace", "left", "tasks", box=None, pad_edge=False)
    table.columns[3].justify = "right"
    said: list[Text] = []
    for view in views:
        status = view.status
        state = state_word(status)
        left = "" if view.left_seconds is None else duration(view.left_seconds)
        tasks = ", ".join(text for text in (task_words(view), queue.get(status.name, "")) if text)
        cells = (Text(status.name, "bold"), Text(state, COLOURS.get(state, "dim")), bar(status, bar_width))
        table.add_row(*cells, _shards(status), pace_words(view, left=False), left, tasks)
        words = [" ".join(text.split()) for text in (_counters(view), view.words) if state not in _QUIET]
        said += [
            Text.assemble((f"{status.name}  ", "bold"), (text, "dim"), no_wrap=True) for text in words if text
        ]
    usage = total([view.usage for view in views])
    took = [
        f"{hours(usage.core_hours)} core-hours",
        f"{hours(usage.gpu_hours)} GPU-hours" if usage.gpu_hours else "",
    ]
    took += [f"cost {price(usage.cost)}" if usage.cost else "", _failures(usage.failures)]
    last = Text(f"{time.strftime('%H:%M:%S')}  {', '.join(text for text in took if text)}", "dim")
    return Group(table, *said, last)


def bar(status: JobStatus, width: int) -> Text:
    """Done, failed, running and other shards as pieces of a bar; what is there at all has a cell at least."""
    whole = status.num_shards or 0
    parts = ((status.done, "green", "━"), (status.failed, "red", "━"), (status.running, "blue", "─"))
    text, used = Text(), 0
    for count, colour, line in parts:
        cells = min(width - used, max(1, width * count // whole)) if whole and count else 0
        text.append(line * cells, colour)
        used += cells
    return text.append("─" * (width - used), "dim")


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
    return f"attempts that failed: {kinds}" if kinds else ""
