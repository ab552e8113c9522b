"""``tokenmill logs``."""

import sys
from typing import Annotated, Any

import typer

from tokenmill.cli.command import Output, RunArgument, command
from tokenmill.executors.ledger import JobFolder
from tokenmill.executors.run_state import driver_of, find_replaced_folders, find_shard, folders_of
from tokenmill.operations import report as reports
from tokenmill.operations.tables import print_table

__all__: list[str] = []


@command
def logs(
    run_dir: RunArgument,
    target: Annotated[str, typer.Argument(metavar="[JOB[/SHARD]]", help="Only this job or shard.")] = "",
    failed: Annotated[bool, typer.Option("--failed", help="Only attempts that failed.")] = False,
    tail: Annotated[
        int, typer.Option("--tail", min=0, help="Only the last N lines of each log; 0: all.")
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
                words = "" if folder.attempts() else folder.output_tail(*folder.launch_order()[-1:])
                if words:
                    print(f"{name}: its tasks ended before an attempt; their last output: {words}")
        elif target or failed:
            for attempt in attempts:
                shard = f"{attempt['job']}/{attempt['shard']}"
                note = " (with earlier options)" if attempt["is_replaced"] else ""
                print(f"=== {shard} attempt {attempt['attempt']} {attempt['outcome']}{note}")
                print(reports.log_tail(attempt["log"], tail or sys.maxsize).rstrip())
        else:
            columns = ["job", "shard", "attempt", "rank", "host", "outcome", "class", "seconds"]
            print_table(columns, [[_cell(attempt.get(column)) for column in columns] for attempt in attempts])

    output.show(attempts, text, quiet="\n".join(attempt["log"] for attempt in attempts))


def _cell(value: Any) -> str:
    return "-" if value in (None, "") else f"{value:.2f}" if isinstance(value, float) else str(value)


def _attempts(run_dir: str, target: str, *, failed: bool) -> list[dict[str, Any]]:
    """Attempts of a run, ``JOB`` or ``JOB/SHARD``, each with its job and the URL of its log.

    A job's attempts with earlier options come before those with its current ones.
    """
    job, shard = find_shard(run_dir, target) if target else ("", None)
    driven = driver_of(run_dir) is not None

    def records(name: str, folder: JobFolder, *, is_replaced: bool) -> list[dict[str, Any]]:
        every = reports.mark_lost(folder, folder.attempts(), driven=driven and not is_replaced)
        return [
            {"job": name, **each, "is_replaced": is_replaced, "log": folder.attempt_files.find_log(each)}
            for each in every
            if shard in (None, each["shard"]) and (not failed or each["outcome"] in reports.FAILED_OUTCOMES)
        ]

    replaced = find_replaced_folders(run_dir)
    attempts = []
    for name, folder in folders_of(run_dir, job).items():
        earlier = [each for old in replaced.get(name, ()) for each in records(name, old, is_replaced=True)]
        attempts += sorted(earlier, key=lambda attempt: (attempt["shard"], attempt["started"]))
        attempts += records(name, folder, is_replaced=False)
    return attempts
