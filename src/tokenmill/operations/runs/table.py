"""Print the summaries of several runs as a table, for `tokenmill status`."""

import contextlib
import os
import sys
import time
from collections.abc import Callable, Iterator, Sequence

from tokenmill.operations.runs.disk import MAX_MEASURED_FILES, measure_folders
from tokenmill.operations.runs.listing import RunSummary
from tokenmill.operations.tables import print_table
from tokenmill.run_folder.reporting import units


def run_label(summary: RunSummary) -> str:
    """Return the path of a run, relative to the working directory if the run is below it."""
    return _one_line(summary.url.removeprefix(os.path.join(os.getcwd(), "")))


def _describe_size(url: str) -> str:
    use = measure_folders([url], MAX_MEASURED_FILES)
    return use.describe() if use.num_bytes else ""


def print_runs(summaries: Sequence[RunSummary]) -> None:
    """Print a row for each run, followed by a line on what each unfinished run is doing."""
    columns, rows = _make_table(summaries)
    # The size is not part of a summary, since every poll would then have to list all files.
    sizes = [_describe_size(summary.url) for summary in summaries]
    if any(sizes):
        columns.append("size")
        rows = [[*row, size or "-"] for row, size in zip(rows, sizes, strict=True)]
    print_table(columns, rows)
    for summary in summaries:
        if note := summary.problem or summary.message:
            print(f"{run_label(summary)}: {_one_line(note)}")


@contextlib.contextmanager
def live_runs(*, silent: bool) -> Iterator[Callable[[Sequence[RunSummary]], None]]:
    """Yield a function that shows the runs on stderr after each poll.

    A terminal gets a live table. Otherwise a line is printed for each change.
    """
    if silent:
        yield lambda summaries: None
    elif sys.stderr.isatty():
        from tokenmill.operations.terminal import live_table  # importing rich takes a tenth of a second

        with live_table() as update:
            # Active runs come first, since the screen cuts off the end of a long list.
            yield lambda summaries: update(*_make_table(sorted(summaries, key=lambda run: not run.is_active)))
    else:
        shown: dict[str, tuple[str, str]] = {}
        yield lambda summaries: _print_changes(summaries, shown)


def _print_changes(summaries: Sequence[RunSummary], shown: dict[str, tuple[str, str]]) -> None:
    """Print a line for each run whose state or progress differs from ``shown``, and update ``shown``.

    A run that is seen for the first time is printed only if it is active.
    """
    for summary in summaries:
        cells = _make_cells(summary)
        current = (cells["state"], cells["done"])
        if shown.get(summary.url) != current and (summary.is_active or summary.url in shown):
            left = f"time left {cells['left']}" if cells["left"] else ""
            words = ", ".join(filter(None, [*current, left]))
            print(time.strftime("%H:%M:%S"), f"{cells['run']}: {words}", file=sys.stderr, flush=True)
        shown[summary.url] = current


def _make_table(summaries: Sequence[RunSummary]) -> tuple[list[str], list[list[str]]]:
    """Return the columns and rows of the table of runs, without columns that are empty for all runs."""
    rows = [_make_cells(summary) for summary in summaries]
    if not rows:
        return [], []
    columns = [name for name in rows[0] if any(row[name] for row in rows)]
    return columns, [[row[name] or "-" for name in columns] for row in rows]


def _make_cells(summary: RunSummary) -> dict[str, str]:
    is_readable = not summary.problem
    return {
        "run": run_label(summary),
        "recipe": _one_line(summary.recipe),
        "state": summary.state,
        "jobs": f"{summary.jobs_complete}/{summary.num_jobs}" if is_readable else "",
        "done": f"{int(100 * summary.progress)} %" if is_readable else "",
        "left": _left_label(summary),
        "loss": summary.loss_label,
        "core-hours": units.hours(summary.core_hours) if is_readable else "",
        "GPU-hours": units.hours(summary.gpu_hours) if summary.gpu_hours else "",
        "cost": units.price(summary.cost) if summary.cost else "",
        "started": time.strftime("%Y-%m-%d %H:%M", time.localtime(summary.created)) if is_readable else "",
    }


def _left_label(summary: RunSummary) -> str:
    if summary.left_seconds is None:
        return "unknown" if summary.state == "running" else ""
    left = units.rough_duration(summary.left_seconds)
    return f"> {left}" if summary.is_lower_bound else left


def _one_line(text: str) -> str:
    return text.replace("\n", " ").replace("\t", " ")
