"""Follow the log of a running attempt, or open a shell in its allocation, for ``tokenmill attach``.

An *attempt* is one try of a task at a shard.
"""

import shlex
import time
from collections.abc import Callable, Iterator, Mapping
from typing import Any

from tokenmill.errors import ConfigError, InputError
from tokenmill.executors.waiting.submissions import submission_of
from tokenmill.run_folder.evidence.records import AttemptRecord
from tokenmill.run_folder.files.logs import measure_log, read_log
from tokenmill.run_folder.ledger import JobFolder

_POLL_SECONDS = 0.5
_FIRST_BYTES = 4000
"""Number of bytes at the end of the existing log that are shown first."""


def running_attempt(folder: JobFolder, shard: int | None = None) -> dict[str, Any]:
    """Return the record of a job's newest running attempt, optionally of one shard.

    For a gang, it is the record of rank 0.

    Raises:
        InputError: no such attempt is running.
    """
    running = [
        record
        for record in folder.read_attempts()
        if record.outcome == "running" and not record.rank and shard in (None, record.shard)
    ]
    if not running:
        target = folder.job.name if shard is None else f"{folder.job.name}/{shard}"
        raise InputError(
            "there is no running task to attach to",
            where=target,
            fix=f"see what is running with tokenmill status, or read the log: tokenmill logs RUN {target}",
        )
    return dict(max(running, key=lambda record: record.started).stored)


def follow(
    folder: JobFolder,
    attempt: Mapping[str, Any],
    *,
    goes_on: Callable[[], bool] = lambda: True,
    first_bytes: int = _FIRST_BYTES,
    poll_seconds: float = _POLL_SECONDS,
) -> Iterator[str]:
    """Yield the tail of an attempt's log, and then its new output until the attempt ends.

    Args:
        folder: the job's folder.
        attempt: the attempt's record.
        goes_on: returns False once the run is inactive. A dead attempt never records its own end.
        first_bytes: the number of bytes to show from the end of the existing log.
        poll_seconds: the time between two polls.
    """
    record = AttemptRecord(attempt)
    key = (record.shard, record.attempt, record.rank)
    url = folder.log_url(*key)
    position: int | None = None
    while True:
        # Check for the end before reading, so that the last read has all of the output.
        ended = outcome_of(folder, attempt) != "running" or not goes_on()
        text, position = _read_from(url, position, first_bytes)
        if text:
            yield text.decode(errors="replace")
        if ended:
            return
        if not text:
            time.sleep(poll_seconds)


def outcome_of(folder: JobFolder, attempt: Mapping[str, Any]) -> str:
    """Return an attempt's current outcome, which is ``running`` until the attempt ends.

    Returns ``lost`` if the attempt has no record.
    """
    record = AttemptRecord(attempt)
    records = folder.read_attempts(f"{record.shard:05d}.{record.attempt}.rank{record.rank}.")
    return records[0].outcome if records else "lost"


def _read_from(url: str, position: int | None, first_bytes: int) -> tuple[bytes, int]:
    """Return a log's bytes after ``position``, and the new position.

    If ``position`` is None, returns the whole lines within the last ``first_bytes``.
    """
    if position is None:
        position = max(0, measure_log(url) - first_bytes)
        if position:  # skip the rest of a line that was cut
            cut_line, newline, _ = read_log(url, position).partition(b"\n")
            position += len(cut_line + newline)
    text = b""
    while data := read_log(url, position + len(text)):
        text += data
    return text, position + len(text)


def shell_command(job_id: str, attempt: Mapping[str, Any]) -> list[str]:
    """Return the command that opens a shell in an attempt's SLURM allocation, on its node.

    Args:
        job_id: the task's raw SLURM job id. An array task has one of its own, besides ``ARRAY_INDEX``.
        attempt: the attempt's record.
    """
    record = AttemptRecord(attempt)
    return ["srun", "--overlap", f"--jobid={job_id}", f"--nodelist={record.host}", "--pty", "bash"]


def raw_job_id(scheduler_id: str, answer: str) -> str:
    """Return a task's raw SLURM job id from the output of squeue.

    Args:
        scheduler_id: the id in the attempt's record: ``123``, or ``123_4`` for a task of an array.
        answer: the output of ``squeue --noheader --jobs=ID --format=%A``.

    Raises:
        InputError: the task is not in the queue.
    """
    ids = answer.split()
    if not ids:
        raise InputError(
            "the task is no longer in SLURM's queue",
            where=f"SLURM job {scheduler_id}",
            fix="see what is running with tokenmill status",
        )
    return ids[0]


def slurm_task(folder: JobFolder, attempt: Mapping[str, Any]) -> str:
    """Return the SLURM id of the task in which an attempt runs.

    Raises:
        ConfigError: the attempt does not run in SLURM.
    """
    record = AttemptRecord(attempt)
    scheduler_id = record.scheduler_id
    if not (submission_of(folder, record.launch) and scheduler_id):
        raise ConfigError(
            "this task does not run under SLURM, so there is no allocation to open a shell in",
            where=f"{folder.job.name}/{record.shard}",
            got=f"process {record.pid} on {record.host}",
            fix=f"log in with {shlex.join(['ssh', record.host])}",
        )
    return scheduler_id
