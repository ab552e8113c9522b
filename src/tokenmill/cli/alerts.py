"""``tokenmill alerts``: list a run's events, and send new ones to its notification targets.

Cron jobs and batch scripts call this command often, so the module keeps its imports small.
"""

from collections.abc import Mapping, Sequence
from dataclasses import asdict
from typing import Annotated, Any

import typer

from tokenmill import storage
from tokenmill.api.notifications import Warnings, load_saved_site, open_saved_outboxes
from tokenmill.api.options import Output
from tokenmill.api.placement import redactor_of
from tokenmill.backends.slurm.commands.unattended import check_queue
from tokenmill.cli.command import RunArgument, command
from tokenmill.executors.control.trust import confirm_run
from tokenmill.operations.alerts.log import EventLog, event_line
from tokenmill.operations.alerts.relay import Relay, warning_on_error
from tokenmill.run_folder.files.events import Event
from tokenmill.run_folder.reading import read_run
from tokenmill.run_folder.reporting.units import moment


@command
def alerts(
    run_dir: RunArgument,
    send: Annotated[
        bool,
        typer.Option(
            "--send",
            help="Check disk space, training progress and the SLURM queue, and send new events to the run's "
            "--notify targets.",
        ),
    ] = False,
    *,
    output: Output,
) -> None:
    """List the events of a run, such as restarts, stalls, loss spikes, excluded nodes and low disk space."""
    read_run(run_dir)  # raises if the folder is not a run
    if send:
        confirm_run(run_dir)
    run_url = storage.absolute(run_dir)
    redactor = redactor_of(run_url)
    warn = Warnings(redactor)
    outboxes = open_saved_outboxes(run_url, redactor, warn)
    if send:
        with warning_on_error(warn, "the SLURM queue could not be checked"):
            check_queue(run_url, load_saved_site(run_url, warn).long_wait_seconds)
    events = Relay(run_url, outboxes, warn).run_once() if send else EventLog(run_url, warn).poll()
    unsent_by_target = [(outbox.name, outbox.unsent(events)) for outbox in outboxes]
    rows = [
        asdict(event) | {"unsent": [target for target, unsent in unsent_by_target if name in unsent]}
        for name, event in sorted(events.items(), key=lambda item: item[1].time)
    ]
    value = redactor.value({"run": run_dir, "targets": [outbox.name for outbox in outboxes], "events": rows})
    output.show(value, lambda: _print_events(value["events"], value["targets"]))
    if send and warn.lines:
        raise typer.Exit(1)


def _print_events(rows: Sequence[Mapping[str, Any]], targets: Sequence[str]) -> None:
    for row in rows:
        event = Event(kind=row["kind"], job=row["job"], text=row["text"])
        unsent_mark = "  (unsent)" if row["unsent"] else ""
        print(f"{moment(row['time'])}  {event_line(event)}{unsent_mark}")
    if not rows:
        print("no events")
    for target in targets:
        print(f"{target}: {sum(target in row['unsent'] for row in rows)} unsent")
    if not targets:
        print(
            "no targets for alerts; add one with `tokenmill resume RUN --notify TARGET`, "
            "or set notify in the site file"
        )
