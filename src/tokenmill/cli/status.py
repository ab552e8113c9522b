"""The verb ``status``. It is asked often, so it imports little."""

import contextlib
import time
from dataclasses import asdict
from typing import Annotated

import typer

from tokenmill.cli.command import Output, RunArgument, command
from tokenmill.cli.prometheus import PrometheusOption, write_metrics
from tokenmill.executors.run_state import driver_of
from tokenmill.operations.cost import total
from tokenmill.operations.progress import progress
from tokenmill.operations.report import overall_state
from tokenmill.operations.tables import print_views
from tokenmill.operations.watch import JobView, Watcher, plain

_WATCH_SECONDS = 2.0


@command
def status(
    run_dir: RunArgument,
    watch: Annotated[
        bool,
        typer.Option("--watch", help="Refresh until nothing runs any more; Ctrl-C ends only the display."),
    ] = False,
    prometheus: PrometheusOption = "",
    *,
    output: Output,
) -> None:
    """Show how far each job is and what it took; ``--quiet`` prints one word for the whole run."""
    watcher = Watcher(run_dir)
    views = watcher.look()
    if watch:
        with contextlib.suppress(KeyboardInterrupt):
            views = _watch(run_dir, watcher, prometheus)
    if prometheus:
        write_metrics(prometheus, run_dir, views)
    driven = driver_of(run_dir) is not None
    state = overall_state([view.status.state for view in views], driven=driven)
    usage = asdict(total([view.usage for view in views]))
    value = {"run": run_dir, "state": state, "usage": usage, "jobs": [plain(view) for view in views]}
    output.show(value, lambda: print_views(views), quiet=state)


def _watch(run_dir: str, watcher: Watcher, prometheus: str) -> list[JobView]:
    """Show a run until nothing runs any more; returns what was seen last."""
    from tokenmill.cli.queue import Queue  # it imports every executor

    queue = Queue(run_dir)
    with progress() as display:
        while True:
            goes_on = queue.goes_on()  # asked first: what ends meanwhile is still seen
            views = watcher.look()
            display.show(views, queue.words())
            if prometheus:
                write_metrics(prometheus, run_dir, views)
            if not goes_on:
                return views
            time.sleep(_WATCH_SECONDS)
