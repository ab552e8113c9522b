"""``tokenmill attach``."""

import contextlib
import shlex
import subprocess
import sys
from collections.abc import Mapping
from typing import Annotated, Any

import typer

from tokenmill.backends.queues import on_route, queue_access
from tokenmill.cli.command import Output, RunArgument, command
from tokenmill.cli.queue import Queue
from tokenmill.operations.attach import (
    follow,
    outcome_of,
    raw_job_id,
    running_attempt,
    shell_command,
    slurm_task,
)
from tokenmill.run_folder.evidence.records import AttemptRecord
from tokenmill.run_folder.ledger import JobFolder
from tokenmill.run_folder.reading import find_shard, folders_of

__all__: list[str] = []


@command
def attach(
    run_dir: RunArgument,
    target: Annotated[str, typer.Argument(metavar="JOB[/SHARD]", help="A job or a shard of it.")],
    shell: Annotated[
        bool,
        typer.Option("--shell", help="Open a shell in its SLURM allocation; without a terminal print how."),
    ] = False,
    *,
    output: Output,
) -> None:
    """Follow the log of a running attempt until it ends; Ctrl-C ends only the display."""
    job, shard = find_shard(run_dir, target)
    folder = folders_of(run_dir, job)[job]
    attempt = running_attempt(folder, shard)
    if shell:
        _open_shell(folder, attempt, output)
        return
    record = AttemptRecord(attempt)
    print(f"{job}/{record.shard} attempt {record.attempt} on {record.host}", file=sys.stderr)
    queue = Queue(run_dir)
    with contextlib.suppress(KeyboardInterrupt):
        for text in follow(folder, attempt, goes_on=queue.is_active):
            print(text, end="", flush=True)
    outcome = outcome_of(folder, attempt)
    ended = {"job": job, **attempt, "outcome": outcome}
    output.show(ended, lambda: print(f"outcome: {outcome}", file=sys.stderr))


def _open_shell(folder: JobFolder, attempt: Mapping[str, Any], output: Output) -> None:
    """Open a shell in an attempt's allocation; without a terminal only print the command."""
    scheduler_id = slurm_task(folder, attempt)
    route = folder.intent(AttemptRecord(attempt).launch).get("route", "")
    with on_route(route):
        answer = queue_access().query_job_ids(scheduler_id)
    argv = shell_command(raw_job_id(scheduler_id, answer), attempt)
    if route:
        argv.insert(1, f"--clusters={route}")
    line = shlex.join(argv)
    output.show({"command": argv}, lambda: print(line, flush=True), quiet=line)
    if sys.stdin.isatty() and not (output.json or output.quiet):
        raise typer.Exit(subprocess.run(argv, check=False).returncode)
