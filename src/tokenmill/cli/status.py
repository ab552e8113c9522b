"""The ``tokenmill status`` command, which shows one run or lists many.

It is called often, so it imports as little as possible.
"""

import contextlib
import sys
import time
from collections.abc import Mapping, Sequence
from dataclasses import asdict, dataclass
from typing import Annotated, Any

import typer

from tokenmill import storage
from tokenmill.api.options import Output
from tokenmill.api.prometheus import PrometheusOption, write_metrics
from tokenmill.cli.command import command
from tokenmill.cli.parsing.path_values import find_default_runs
from tokenmill.errors import ConfigError, InputError
from tokenmill.operations.billing.bill import make_bill
from tokenmill.operations.billing.records import refresh_records
from tokenmill.operations.billing.text import print_bill
from tokenmill.operations.checkpoint_list import (
    list_changes_of_run,
    list_histories,
    list_superseded,
    print_changes,
    print_histories,
    print_superseded,
)
from tokenmill.operations.controller_status import controller_label, find_controller, read_controller_error
from tokenmill.operations.cost import total
from tokenmill.operations.job_labels import state_of_run
from tokenmill.operations.progress import progress
from tokenmill.operations.runs.listing import MAX_DEPTH, RunSummary, RunWatch, find_runs, poll_all
from tokenmill.operations.runs.remaining import RunEta, estimate_run
from tokenmill.operations.runs.table import live_runs, print_runs, run_label
from tokenmill.operations.sweep import print_sweep, summarise_sweep
from tokenmill.operations.tables import choose_listed, print_events, print_trainings, print_views
from tokenmill.operations.training_labels import collect_events
from tokenmill.operations.watch import JobView, Watcher, plain
from tokenmill.run_folder.files.paths import is_run
from tokenmill.run_folder.reading import driver_of, folders_of
from tokenmill.run_folder.subscriptions import describe_paused_evaluations
from tokenmill.storage.names import RUN_JSON

_WATCH_SECONDS = 2.0
_RUN_LIST_POLL_SECONDS = 10.0
"""Pause between two polls of a list of runs. Each poll searches the folders and may query SLURM."""
_NUM_SHOWN_EVENTS = 5
_PRESENT_SECONDS = 3600.0
"""Without ``--details``, an event that is older than this is only counted."""


@dataclass(frozen=True, kw_only=True)
class StatusOptions:
    """The options that choose what ``tokenmill status`` shows of a run."""

    job: Annotated[str, typer.Option("--job", metavar="NAME", help="Show the progress of only this job.")] = (
        ""
    )
    checkpoints: Annotated[
        bool,
        typer.Option(
            "--checkpoints",
            help="List the checkpoints of the training jobs, and the history of option changes.",
        ),
    ] = False
    details: Annotated[
        bool,
        typer.Option("--details", help="Show all jobs of a run, its bill, its goodput and its past events."),
    ] = False


@command
def status(
    run_dir: Annotated[
        str | None,
        typer.Argument(
            metavar="[RUN]",
            help="A run, or a folder of runs. The default is runs/, or the run that you are in.",
        ),
    ] = None,
    watch: Annotated[
        bool,
        typer.Option(
            "--watch", help="Refresh the display until nothing is running. Ctrl-C ends only the display."
        ),
    ] = False,
    prometheus: PrometheusOption = "",
    *,
    folders: Annotated[list[str] | None, typer.Argument(help="More runs, or folders with runs.")] = None,
    options: StatusOptions,
    output: Output,
) -> None:
    """Show the progress and the current problems of a run, or list the runs in a folder.

    With --quiet, only the states are printed.
    """
    run_dir = find_default_runs() if run_dir is None else run_dir
    job = options.job
    if options.checkpoints:
        has_other_options = bool(folders or watch or prometheus or options.details)
        _show_checkpoints(run_dir, job, output, has_other_options=has_other_options)
    elif not folders and is_run(storage.absolute(run_dir)):
        _show_run(run_dir, prometheus, output, job, watch=watch, details=options.details)
    elif options.details:
        raise ConfigError(
            "--details needs a single run", where="--details", got="a list of runs", fix="name one run"
        )
    else:
        _show_runs([run_dir, *(folders or ())], prometheus, output, job, watch=watch)


def _show_runs(folders: Sequence[str], prometheus: str, output: Output, job: str, *, watch: bool) -> None:
    watches = {url: RunWatch(url) for url in _require_runs(folders)}
    if job:
        raise ConfigError("--job needs a single run", where="--job", got="a list of runs", fix="name one run")
    if prometheus:
        raise ConfigError(
            "metrics are written for one run at a time",
            where="--prometheus",
            got="a list of runs",
            fix="name one run",
        )
    summaries = _poll_runs(watches)
    if watch:
        with contextlib.suppress(KeyboardInterrupt), live_runs(silent=output.quiet or output.json) as show:
            while any(summary.is_active for summary in summaries):
                show(summaries)
                time.sleep(_RUN_LIST_POLL_SECONDS)
                urls = find_runs(folders, on_error=lambda problem: None)  # the first search has warned
                watches = {url: watches.get(url) or RunWatch(url) for url in urls}
                summaries = _poll_runs(watches)
    states = "\n".join(f"{summary.state}\t{run_label(summary)}" for summary in summaries)
    output.show(
        {"runs": [asdict(summary) for summary in summaries]}, lambda: print_runs(summaries), quiet=states
    )


def _show_checkpoints(run_dir: str, job: str, output: Output, *, has_other_options: bool) -> None:
    if has_other_options:
        fix = "name one run, and omit --details, --watch and --prometheus"
        raise ConfigError(
            "--checkpoints needs a single run, and cannot be combined with --details, --watch or "
            "--prometheus",
            where="--checkpoints",
            fix=fix,
        )
    histories = list_histories(run_dir, job)
    names = "\n".join(dict.fromkeys(row["name"] for history in histories for row in history["checkpoints"]))
    output.show({"run": run_dir, "trainings": histories}, lambda: print_histories(histories, run_dir), names)


def _require_runs(folders: Sequence[str]) -> list[str]:
    """Return the runs below the folders, and warn about each folder without a run.

    Raises ``InputError`` if there is no run at all, or if a folder does not exist. Other entries without a
    run are no error, since ``runs/*`` also names log files.
    """
    urls = find_runs(folders, on_error=_warn)
    if not urls:
        raise InputError(
            "no run was found in this folder" if len(folders) == 1 else "no run was found in these folders",
            where=", ".join(folders),
            expected=f"a {RUN_JSON} in the folder, or up to {MAX_DEPTH} levels below it",
            fix="check the path, or start a run with tokenmill run RECIPE --run-dir FOLDER; "
            "`tokenmill recipes` lists the recipes",
        )
    for folder in folders:
        is_listed = any(f"{url}/".startswith(storage.join(storage.absolute(folder), "")) for url in urls)
        # The folder's runs may have been listed under another path, so search it again before warning.
        if not is_listed and not find_runs([folder], on_error=lambda problem: None):
            url = storage.absolute(folder)
            if not storage.exists(url) and not storage.list_names(url):
                raise InputError("the folder does not exist", where=folder, fix="check the path")
            _warn(f"no run was found in {folder}")
    return urls


def _warn(text: str) -> None:
    print(f"warning: {text}", file=sys.stderr)


def _poll_runs(watches: dict[str, RunWatch]) -> list[RunSummary]:
    """Poll the runs, and return their summaries with the newest last, so that it stays on the screen."""
    return sorted(poll_all(list(watches.values())), key=lambda summary: summary.created)


def _show_run(run_dir: str, prometheus: str, output: Output, job: str, *, watch: bool, details: bool) -> None:
    if job:
        folders_of(run_dir, job)  # refuses an unknown job
    watcher = Watcher(run_dir)
    views = watcher.poll()
    if watch:
        with contextlib.suppress(KeyboardInterrupt):
            views = _watch(run_dir, watcher, prometheus, job)
    if prometheus:
        write_metrics(prometheus, run_dir, views)

    # The state, usage and time estimate are those of the whole run, even with --job.
    has_driver = driver_of(run_dir) is not None
    job_states = {view.status.name: view.status.state for view in views}
    run_state = state_of_run(run_dir, job_states, driven=has_driver)
    controller = None if run_state == "complete" else find_controller(watcher.queue)
    has_no_controller = controller is not None and controller.state == "none" and not has_driver
    controller_error = read_controller_error(run_dir) if has_no_controller else ""
    usage = asdict(total([view.usage for view in views]))
    eta = estimate_run(views) if run_state == "running" else RunEta()
    views = _select_views(views, job)
    value: dict[str, Any] = {
        "run": run_dir,
        "state": run_state,
        "controller": asdict(controller) if controller else None,
        "left_seconds": eta.left_seconds,
        "is_lower_bound": eta.is_lower_bound,
        "usage": usage,
        "jobs": [plain(view) for view in views],
    }

    if controller_error:
        value["controller_error"] = controller_error

    # --quiet without --json prints only a state, so the details are not read.
    shows_details = output.json or not output.quiet
    events = collect_events(run_dir, _NUM_SHOWN_EVENTS) if shows_details else {}
    sweep = summarise_sweep(run_dir, job_states) if shows_details else None
    if sweep:
        value["sweep"] = sweep["rows"]
    superseded = list_superseded(run_dir, job) if shows_details else []
    value["superseded"] = superseded
    bill = None
    if shows_details:
        run_url = storage.absolute(run_dir)
        bill = make_bill(run_url, refresh_records(run_url), watcher.trackers)

    def print_text() -> None:
        print_views(views, is_brief=not details)
        if eta.label:
            print(f"whole run: {eta.label}")
        if controller:
            print(f"controller: {controller_label(controller)}")
        if controller_error:
            print(f"the last controller ended with an error: {controller_error}")
        print_bill(bill, is_brief=not details)
        print_trainings(views if details else _select_trainings(views, sweep), is_brief=not details)
        for line in describe_paused_evaluations(folders_of(run_dir, job).values()):
            print(line)
        if details:
            _print_history(run_dir, job, superseded)
        print_events(events if details else _keep_present(events, job_states, run_state))
        if sweep:
            print_sweep(sweep)

    shown_state = job_states[job] if job else run_state
    output.show(value | {"bill": bill, "events": events}, print_text, quiet=shown_state)


def _select_views(views: list[JobView], job: str) -> list[JobView]:
    """Return the view of the job ``job``, or all views if ``job`` is empty."""
    return [view for view in views if job in ("", view.status.name)]


def _print_history(run_dir: str, job: str, superseded: Sequence[Mapping[str, Any]]) -> None:
    """Print the changes of the training jobs' options, and the models that later ones have superseded."""
    for name, changes in list_changes_of_run(run_dir, job).items():
        print_changes(name, changes)
    print_superseded(superseded)


def _select_trainings(views: list[JobView], sweep: Mapping[str, Any] | None) -> list[JobView]:
    """Return the jobs whose steps a brief status shows. A sweep's table describes its complete members."""
    if sweep is None:
        return views
    return [view for view in choose_listed(views) if view.status.state != "complete"]


def _keep_present(events: Mapping[str, Any], job_states: Mapping[str, str], run_state: str) -> dict[str, Any]:
    """Return the result of ``collect_events`` with only the recent events that may still be a problem.

    A restart is over once it is recorded. While its cause matters, the job's own message names it.
    """
    present = [
        event
        for event in events["recent"]
        if event["kind"] != "restart"
        and job_states.get(event["job"], run_state) != "complete"
        and time.time() - event["time"] < _PRESENT_SECONDS
    ]
    return {**events, "recent": present}


def _watch(run_dir: str, watcher: Watcher, prometheus: str, job: str) -> list[JobView]:
    """Refresh a run's progress display until nothing is running, and return the last job views."""
    from tokenmill.cli.queue import Queue  # deferred: it imports every executor

    queue = Queue(run_dir)
    with progress() as display:
        while True:
            is_active = queue.is_active()  # before the poll, so that the final state is shown
            views = watcher.poll()
            display.show(_select_views(views, job), queue.pending())
            if prometheus:
                write_metrics(prometheus, run_dir, views)
            if not is_active:
                return views
            time.sleep(_WATCH_SECONDS)
