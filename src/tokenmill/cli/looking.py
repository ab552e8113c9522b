"""Verbs that read a run and change nothing in it: logs, attach, explain, report."""

import contextlib
import shlex
import subprocess
import sys
from collections.abc import Mapping
from dataclasses import asdict
from typing import Annotated, Any

import typer

from tokenmill import storage
from tokenmill.cli.command import Output, RunArgument, command
from tokenmill.cli.placement import Placement, make_executor, recalled, redactor_of
from tokenmill.cli.queue import Queue
from tokenmill.executors.ledger import JobFolder
from tokenmill.executors.run_state import driver_of, find_shard, folders_of, read_run
from tokenmill.executors.slurm_client import run_client
from tokenmill.operations import report as reports
from tokenmill.operations.attach import follow, outcome_of, own_id, running_attempt, shell_command, slurm_task
from tokenmill.operations.explain import explain as explain_target
from tokenmill.operations.results import print_results
from tokenmill.operations.tables import print_table


@command
def logs(
    run_dir: RunArgument,
    target: Annotated[str, typer.Argument(metavar="[JOB[/SHARD]]", help="Only this job or shard.")] = "",
    failed: Annotated[bool, typer.Option("--failed", help="Only attempts that failed.")] = False,
    tail: Annotated[
        int, typer.Option("--tail", min=0, help="Only so many last lines of each log; 0: all.")
    ] = 0,
    *,
    output: Output,
) -> None:
    """Print the logs of attempts; without JOB and ``--failed`` list the attempts."""
    attempts = _attempts(run_dir, target, failed=failed)

    def text() -> None:
        if not attempts:
            print("no attempt failed" if failed else "no attempt has begun")
            for name, folder in folders_of(run_dir, target.partition("/")[0]).items():
                words = "" if folder.attempts() else folder.last_words(*folder.launch_order()[-1:])
                if words:
                    print(f"{name}: its tasks ended before an attempt; their last words: {words}")
        elif target or failed:
            for attempt in attempts:
                shard = f"{attempt['job']}/{attempt['shard']}"
                print(f"=== {shard} attempt {attempt['attempt']} {attempt['outcome']}")
                print(reports.log_tail(attempt["log"], tail or sys.maxsize).rstrip())
        else:
            columns = ["job", "shard", "attempt", "rank", "host", "outcome", "class", "seconds"]
            print_table(columns, [[_cell(attempt.get(column)) for column in columns] for attempt in attempts])

    output.show(attempts, text, quiet="\n".join(attempt["log"] for attempt in attempts))


def _cell(value: Any) -> str:
    return "-" if value in (None, "") else f"{value:.2f}" if isinstance(value, float) else str(value)


def _attempts(run_dir: str, target: str, *, failed: bool) -> list[dict[str, Any]]:
    """Attempts of a run, of ``JOB``, or of ``JOB/SHARD``, each with its job and the URL of its log.

    Args:
        run_dir: folder of the run.
        target: a job or shard; everything if empty.
        failed: only attempts that failed or died.

    Raises:
        ConfigError: no such job or shard.
    """
    job, shard = find_shard(run_dir, target) if target else ("", None)
    driven = driver_of(run_dir) is not None

    def records(folder: JobFolder) -> list[dict[str, Any]]:
        every = reports.with_losses(folder, folder.attempts(), driven=driven)
        return [attempt for attempt in every if not failed or attempt["outcome"] in reports.ENDED_BADLY]

    return [
        {"job": name, **attempt, "log": folder.log_url(attempt["shard"], attempt["attempt"], attempt["rank"])}
        for name, folder in folders_of(run_dir, job).items()
        for attempt in records(folder)
        if shard in (None, attempt["shard"])
    ]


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
    print(f"{job}/{attempt['shard']} attempt {attempt['attempt']} on {attempt['host']}", file=sys.stderr)
    queue = Queue(run_dir)
    with contextlib.suppress(KeyboardInterrupt):
        for text in follow(folder, attempt, goes_on=queue.goes_on):
            print(text, end="", flush=True)
    ended = {"job": job, **attempt, "outcome": outcome_of(folder, attempt)}
    output.show(ended, lambda: print(f"outcome: {ended['outcome']}", file=sys.stderr))


def _open_shell(folder: JobFolder, attempt: Mapping[str, Any], output: Output) -> None:
    """Open a shell beside an attempt, or say how."""
    scheduler_id = slurm_task(folder, attempt)
    answer = run_client(["squeue", "--all", "--noheader", f"--jobs={scheduler_id}", "--format=%A"])
    words = shell_command(own_id(scheduler_id, answer), attempt)
    line = shlex.join(words)
    output.show({"command": words}, lambda: print(line, flush=True), quiet=line)
    if sys.stdin.isatty() and not (output.json or output.quiet):
        raise typer.Exit(subprocess.run(words, check=False).returncode)


@command
def explain(
    run_dir: RunArgument,
    target: Annotated[str, typer.Argument(metavar="JOB[/SHARD]", help="A job or a shard of it.")],
    *,
    placement: Placement,
    output: Output,
) -> None:
    """Say why a job or a shard is where it is; ``--quiet`` prints one word."""
    read_run(run_dir)
    executor = make_executor(recalled(run_dir, placement), only_look=True)
    found = explain_target(run_dir, target, executor)
    output.show(asdict(found), lambda: print(*found.sentences, sep="\n"), quiet=found.state)


@command
def report(run_dir: RunArgument, *, output: Output) -> None:
    """Write report.json and report.html into the run folder; print the results of the run."""
    page = reports.write_report(run_dir, redactor_of(run_dir))
    value = storage.read_json(storage.join(run_dir, "report.json"))

    def text() -> None:
        print_results(value)
        print()
        print(page)

    output.show(value, text, quiet=page)
