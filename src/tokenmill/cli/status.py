"""``tokenmill status``. It is called often, so it imports little."""

import contextlib
import time
from dataclasses import asdict
from typing import Annotated, Any

import typer

from tokenmill.api.prometheus import PrometheusOption, write_metrics
from tokenmill.cli.command import Output, RunArgument, command
from tokenmill.executors.run_state import driver_of
from tokenmill.operations.controller_status import controller_label, find_controller
from tokenmill.operations.cost import total
from tokenmill.operations.job_labels import state_of_run
from tokenmill.operations.progress import progress
from tokenmill.operations.sweep import print_sweep, summarise_sweep
from tokenmill.operations.tables import print_events, print_trainings, print_views
from tokenmill.operations.training_labels import collect_events
from tokenmill.operations.watch import JobView, Watcher, plain

__all__: list[str] = []

_WATCH_SECONDS = 2.0
_NUM_EVENTS = 5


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
    """Show progress, usage, goodput and recent events; ``--quiet`` prints one word for the whole run."""
    watcher = Watcher(run_dir)
    views = watcher.poll()
    if watch:
        with contextlib.suppress(KeyboardInterrupt):
            views = _watch(run_dir, watcher, prometheus)
    if prometheus:
        write_metrics(prometheus, run_dir, views)
    driven = driver_of(run_dir) is not None
    states = {view.status.name: view.status.state for view in views}
    state = state_of_run(run_dir, states, driven=driven)
    controller = None if state == "complete" else find_controller(watcher.queue)
    usage = asdict(total([view.usage for view in views]))
    value: dict[str, Any] = {
        "run": run_dir,
        "state": state,
        "controller": asdict(controller) if controller else None,
        "usage": usage,
        "jobs": [plain(view) for view in views],
    }
    events = {} if output.quiet and not output.json else collect_events(run_dir, _NUM_EVENTS)

    sweep = None if output.quiet and not output.json else summarise_sweep(run_dir, states)
    value |= {"sweep": sweep["rows"]} if sweep else {}

    def text() -> None:
        print_views(views)
        if controller:
            print(f"controller: {controller_label(controller)}")
        print_trainings(views)
        print_events(events)
        if sweep:
            print_sweep(sweep)

    output.show(value | {"events": events}, text, quiet=state)


def _watch(run_dir: str, watcher: Watcher, prometheus: str) -> list[JobView]:
    """Show a run until nothing runs any more; returns the last views."""
    from tokenmill.cli.queue import Queue  # it imports every executor

    queue = Queue(run_dir)
    with progress() as display:
        while True:
            is_active = queue.is_active()  # before the poll, so that the final state is shown
            views = watcher.poll()
            display.show(views, queue.pending())
            if prometheus:
                write_metrics(prometheus, run_dir, views)
            if not is_active:
                return views
            time.sleep(_WATCH_SECONDS)
