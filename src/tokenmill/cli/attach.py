"""``tokenmill attach``: follow the log of a running job, or open a shell in its allocation.

``tokenmill logs`` also uses ``follow_logs`` from this module. An *attempt* is one try at a shard, or one
start of a gang job's ranks.
"""

import contextlib
import shlex
import subprocess
import sys
import time
from collections.abc import Mapping
from typing import Annotated, Any

import typer

from tokenmill.api.options import Output
from tokenmill.backends.queues import on_route, queue_access
from tokenmill.cli.command import RunArgument, command
from tokenmill.cli.queue import Queue
from tokenmill.errors import InputError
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

_POLL_SECONDS = 2.0
_LINE_BYTES = 500
"""Number of bytes to read per line requested with ``--tail``. Few log lines are longer."""


@command
def attach(
    run_dir: RunArgument,
    target: Annotated[str, typer.Argument(metavar="JOB[/SHARD]", help="The job or shard to follow.")],
    shell: Annotated[
        bool,
        typer.Option(
            "--shell",
            help="Open a shell in the job's SLURM allocation. Without a terminal, print the command that "
            "opens one.",
        ),
    ] = False,
    *,
    output: Output,
) -> None:
    """Follow the log of a running job, or open a shell on its node.

    The command ends with the current attempt. Ctrl-C ends only the display.
    """
    job, shard = find_shard(run_dir, target)
    folder = folders_of(run_dir, job)[job]
    attempt = running_attempt(folder, shard)
    if shell:
        _open_shell(folder, attempt, output)
        return
    with contextlib.suppress(KeyboardInterrupt):
        _print_log(folder, attempt, Queue(run_dir))
    outcome = outcome_of(folder, attempt)
    ended = {"job": job, **attempt, "outcome": outcome}
    output.show(ended, lambda: print(f"outcome: {outcome}", file=sys.stderr))


def follow_logs(run_dir: str, target: str, num_lines: int) -> bool:
    """Print the logs of running attempts, one after another, until the run or job ends.

    Returns whether any attempt was followed.
    """
    job, shard = find_shard(run_dir, target)
    queue = Queue(run_dir)
    has_followed = False
    is_waiting = False
    while queue.is_active():
        folders = [folder for folder in folders_of(run_dir, job).values() if folder.manifest() is None]
        if not folders:
            break
        running = _find_running(folders, shard)
        if running:
            folder, attempt = running
            _print_log(folder, attempt, queue, num_lines)
            print(f"outcome: {outcome_of(folder, attempt)}", file=sys.stderr)
            has_followed = True
        else:
            if not is_waiting:
                print("Waiting for a task to start. Ctrl-C stops following, not the job.", file=sys.stderr)
            time.sleep(_POLL_SECONDS)
        is_waiting = not running
    return has_followed


def _find_running(folders: list[JobFolder], shard: int | None) -> tuple[JobFolder, dict[str, Any]] | None:
    for folder in folders:
        with contextlib.suppress(InputError):  # this job has no running attempt
            return folder, running_attempt(folder, shard)
    return None


def _print_log(folder: JobFolder, attempt: Mapping[str, Any], queue: Queue, num_lines: int = 0) -> None:
    """Print the end of an attempt's log, and then follow the log until the attempt ends."""
    record = AttemptRecord(attempt)
    print(f"{folder.job.name}/{record.shard} attempt {record.attempt} on {record.host}", file=sys.stderr)
    if num_lines:
        texts = follow(folder, attempt, goes_on=queue.is_active, first_bytes=_LINE_BYTES * num_lines)
        tail_lines = next(texts, "").splitlines(keepends=True)[-num_lines:]
        print(*tail_lines, sep="", end="", flush=True)
    else:
        texts = follow(folder, attempt, goes_on=queue.is_active)
    for text in texts:
        print(text, end="", flush=True)


def _open_shell(folder: JobFolder, attempt: Mapping[str, Any], output: Output) -> None:
    """Open a shell in an attempt's SLURM allocation, or only print the command without a terminal."""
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
