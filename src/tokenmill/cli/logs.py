"""``tokenmill logs``: list a run's attempts, or print or follow their logs.

An *attempt* is one try at a shard, and has its own log. When a job's options change, the job gets a new
folder. The attempts in its *replaced* folders are shown too, marked "with earlier options".
"""

import contextlib
import itertools
import shlex
import sys
from typing import Annotated, Any, NamedTuple

import typer

from tokenmill.api.options import Output
from tokenmill.backends.queues import queue_access
from tokenmill.cli.command import RunArgument, command
from tokenmill.errors import ConfigError
from tokenmill.executors.activity import activity_of
from tokenmill.executors.waiting.submissions import QueueAnswer, submissions_of
from tokenmill.operations import report as reports
from tokenmill.operations.cost import final_record
from tokenmill.operations.tables import print_table
from tokenmill.run_folder.evidence.records import AttemptRecord
from tokenmill.run_folder.ledger import JobFolder
from tokenmill.run_folder.reading import (
    driver_of,
    find_earlier_calls,
    find_replaced_folders,
    find_shard,
    folders_of,
    is_whole_map,
    skip_if_damaged,
)

_NUM_LAST_LINES = 40
"""Number of lines that ``--follow`` prints from the newest log if nothing is running."""


@command
def logs(
    run_dir: RunArgument,
    target: Annotated[str, typer.Argument(metavar="[JOB[/SHARD]]", help="Show only this job or shard.")] = "",
    failed: Annotated[bool, typer.Option("--failed", help="Show only the attempts that failed.")] = False,
    tail: Annotated[
        int,
        typer.Option(
            "--tail",
            "-n",
            metavar="N",
            min=0,
            help="Print only the last N lines of each log. 0 prints all lines.",
        ),
    ] = 0,
    *,
    follow: Annotated[
        bool,
        typer.Option(
            "--follow", "-f", help="Print new lines as they are written, until the run or job ends."
        ),
    ] = False,
    output: Output,
) -> None:
    """Print or follow the logs of a run.

    Each attempt at a shard has its own log. If you give only the run, the attempts are listed.
    """
    if is_whole_map(run_dir, target):
        target = ""
        if not (follow or tail):
            tail = sys.maxsize  # print the whole logs instead of listing the attempts
    if follow:
        _follow(run_dir, target, tail, output, failed=failed)
    else:
        attempts = _attempts(run_dir, target, failed=failed)
        _show(attempts, run_dir, target, tail, output, failed=failed)


def _follow(run_dir: str, target: str, tail: int, output: Output, *, failed: bool) -> None:
    from tokenmill.cli.attach import follow_logs  # deferred: it imports every executor

    if failed or output.json or output.quiet:
        raise ConfigError(
            "--follow prints running logs as text, so it cannot be combined with --failed, --json or --quiet",
            fix="omit --follow, or the other option",
        )
    with contextlib.suppress(KeyboardInterrupt):
        if not follow_logs(run_dir, target, tail):
            print("Nothing is running, so this is the end of the newest log.", file=sys.stderr)
            attempts = [
                attempt for attempt in _attempts(run_dir, target, failed=False) if not attempt.record.rank
            ]
            attempts.sort(key=lambda attempt: attempt.record.started)
            _show(attempts[-1:], run_dir, target, tail or _NUM_LAST_LINES, output, failed=False)
        else:
            print(_describe_end(run_dir, target.partition("/")[0]), file=sys.stderr)


def _describe_end(run_dir: str, job: str) -> str:
    subject = f"The job {job}" if job else "The run"
    if all(folder.manifest() is not None for folder in folders_of(run_dir, job).values()):
        return f"{subject} is complete."
    return f"{subject} has no running or queued task. See `tokenmill status {shlex.quote(run_dir)}`."


def _show(
    attempts: "list[_LoggedAttempt]", run_dir: str, target: str, tail: int, output: Output, *, failed: bool
) -> None:
    """Print the attempts' logs if a job, ``--failed`` or ``--tail`` was given, else a table of them."""
    rows = [
        {"job": attempt.job, **attempt.record.stored, "is_replaced": attempt.is_replaced, "log": attempt.log}
        for attempt in attempts
    ]

    def text() -> None:
        if not attempts:
            _explain_missing_logs(run_dir, target, failed=failed)
        elif target or failed or tail:
            _print_logs(attempts, tail)
        else:
            _print_attempt_table(attempts, rows)

    output.show(rows, text, quiet="\n".join(attempt.log for attempt in attempts))


def _explain_missing_logs(run_dir: str, target: str, *, failed: bool) -> None:
    """Say that there is no log to show, and print the last output of jobs that never began a shard."""
    print("no attempt failed" if failed else "there are no logs, since no task has started a shard")
    for name, folder in folders_of(run_dir, target.partition("/")[0]).items():
        last_output = "" if folder.attempts() else folder.output_tail(*folder.launch_order()[-1:])
        if last_output:
            print(f"{name}: its tasks ended before starting a shard; their last output: {last_output}")


def _print_logs(attempts: "list[_LoggedAttempt]", tail: int) -> None:
    """Print the last ``tail`` lines of each attempt's log under a heading, or all lines for 0."""
    jobs_with_ranks = {attempt.job for attempt in attempts if attempt.record.rank}
    for attempt in attempts:
        shard = f"{attempt.job}/{attempt.record.shard}"
        rank = f" (rank {attempt.record.rank})" if attempt.job in jobs_with_ranks else ""
        print(f"=== {shard} attempt {attempt.record.attempt} {_describe_outcome(attempt)}{rank}")
        print(reports.log_tail(attempt.log, tail or sys.maxsize).rstrip())


def _print_attempt_table(attempts: "list[_LoggedAttempt]", rows: list[dict[str, Any]]) -> None:
    columns = ["job", "shard", "attempt", "rank", "host", "outcome", "class", "seconds"]
    table = [
        row | {"outcome": _describe_outcome(attempt)} for row, attempt in zip(rows, attempts, strict=True)
    ]
    print_table(columns, [[_cell(row.get(column)) for column in columns] for row in table])


class _LoggedAttempt(NamedTuple):
    job: str
    record: AttemptRecord
    is_replaced: bool
    log: str


def _describe_outcome(attempt: _LoggedAttempt) -> str:
    note = " (with earlier options)" if attempt.is_replaced else ""
    return f"{attempt.record.outcome}{note}"


def _cell(value: Any) -> str:
    if value in (None, ""):
        return "-"
    return f"{value:.2f}" if isinstance(value, float) else str(value)


def _attempts(run_dir: str, target: str, *, failed: bool) -> list[_LoggedAttempt]:
    """Return the attempts of a run, ``JOB`` or ``JOB/SHARD``, each with its job and its log's URL.

    A job's attempts with earlier options come before those with its current ones.
    """
    replaced = find_replaced_folders(run_dir)
    job, shard = find_shard(run_dir, target, replaced.get(target.partition("/")[0], ()))
    earlier_calls = {} if target else find_earlier_calls(run_dir)
    has_driver = driver_of(run_dir) is not None
    queue = queue_access().view_queue(
        lambda: submissions_of(itertools.chain(earlier_calls.values(), *replaced.values()))
    )

    def records(name: str, folder: JobFolder, *, is_replaced: bool) -> list[_LoggedAttempt]:
        if is_replaced:
            attempt_records = _read_replaced(folder, queue)
        else:
            attempt_records = reports.close_dead_attempts(folder, folder.read_attempts(), driven=has_driver)
        return [
            _LoggedAttempt(name, record, is_replaced, folder.attempt_files.find_log(record.stored))
            for record in attempt_records
            if shard in (None, record.shard) and (not failed or record.outcome in reports.FAILED_OUTCOMES)
        ]

    # First come the jobs of earlier calls on this run, then each current job with its replaced folders.
    attempts = []
    for folder in earlier_calls.values():
        with skip_if_damaged(folder.url):
            attempts += records(folder.job.name, folder, is_replaced=True)
    attempts.sort(key=lambda attempt: attempt.record.started)
    for name, folder in folders_of(run_dir, job).items():
        replaced_attempts = []
        for old_folder in replaced.get(name, ()):
            if old_folder.folder_name in earlier_calls:
                continue
            with skip_if_damaged(old_folder.url):
                replaced_attempts += records(name, old_folder, is_replaced=True)
        attempts += sorted(
            replaced_attempts, key=lambda attempt: (attempt.record.shard, attempt.record.started)
        )
        attempts += records(name, folder, is_replaced=False)
    return attempts


def _read_replaced(folder: JobFolder, queue: QueueAnswer) -> list[AttemptRecord]:
    """Return the attempts in a job folder of earlier options, marking those of ended launches as dead.

    No driver updates the records of such a folder any more.
    """
    attempts = reports.close_dead_attempts(folder, folder.read_attempts(), driven=False)
    launches = {attempt.launch for attempt in attempts if attempt.outcome == "running"}
    ended_launches = {launch for launch in launches if not _is_alive(folder, launch, queue)}
    return [
        AttemptRecord(final_record(folder, attempt.stored))
        if attempt.outcome == "running" and attempt.launch in ended_launches
        else attempt
        for attempt in attempts
    ]


def _is_alive(folder: JobFolder, launch: str, queue: QueueAnswer) -> bool:
    """Return whether a launch is still in the queue, or sends heartbeats if the queue is not visible."""
    jobs = queue.jobs(launch)
    if jobs is None:
        return activity_of(folder, launch, None).kind == "running"
    return bool(jobs)
