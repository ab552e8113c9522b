"""Interpret the job states from ``squeue`` and ``sacct``, and out-of-memory messages in logs.

The SLURM executors use this to tell the driver why a job does not start, or why it failed. See SLURM's page
"Job Reason Codes".
"""

import re
from collections.abc import Callable, Iterable, Sequence
from pathlib import Path

from tokenmill.executors.launch import Obstacle
from tokenmill.executors.waiting.reasons import (
    OVER_LIMIT,
    PENDING_STATES,
    REQUEUE_HOLD,
    SUSPENDED_STATES,
    find_wait_cause,
)
from tokenmill.run_folder.evidence.failures import state_class

_OUT_OF_MEMORY = re.compile(rb"oom.kill event|task \d+: Out Of Memory|[Ee]xceeded (job |step )?memory limit")
_LOG_BYTES = 1 << 20


def obstacle_of(
    jobs: Sequence[Sequence[str]], was_started: Callable[[], bool] = lambda: False
) -> Obstacle | None:
    """Return the reason why none of a launch's SLURM jobs runs, and what the driver should do.

    Returns None if some job is running, or if the jobs are just waiting for their turn.

    Args:
        jobs: the state, reason and partitions of each SLURM job of the launch.
        was_started: returns whether the same request has run before. A limit that it now exceeds is then
            new, and worth waiting out: administrators often lower a limit only until a maintenance.
    """
    if any(state not in (*PENDING_STATES, *SUSPENDED_STATES) for state, _, _ in jobs):
        return None
    if suspended := [state for state, _, _ in jobs if state in SUSPENDED_STATES]:
        return Obstacle("wait", suspended[0])
    for _, reason, partitions in jobs:
        cause = find_wait_cause(reason)
        if cause is REQUEUE_HOLD:
            return Obstacle("relaunch", reason)
        if cause is OVER_LIMIT:
            # With several partitions, SLURM's reason applies to only one of them.
            may_start = "," in partitions or was_started()
            return Obstacle("wait" if may_start else "fail", f"{reason} in partition {partitions}")
        if cause:
            return Obstacle("wait", reason)
    return None


def ends_of(lines: Iterable[str], token: str) -> dict[str, str]:
    """Return the failure class of each failed task of the launch ``token``, by SLURM job id.

    ``lines`` is sacct's output with the columns JobID, JobName, State and ExitCode.

    A gang job that runs out of memory is just FAILED, and only its step ``123.0`` shows the cause. Component
    ``123+1`` of a heterogeneous job sees its own id as 124, or as 123 within a step, so both ids are
    returned.
    """
    rows = [[*line.split("|"), "", "", ""][:4] for line in lines]  # short lines are padded to four columns
    # SLURM reuses ids, so only the name identifies a job of this launch.
    launch_ids = {job_id.partition("+")[0] for job_id, name, _, _ in rows if token in name}
    classes: dict[str, str] = {}
    for job_id, _, state, exit_code in rows:
        job, _, step = job_id.partition(".")
        leader_id, _, offset = job.partition("+")
        failure_class = state_class(state, exit_code)
        is_oom = failure_class == "oom"
        # A step's row counts only for an OOM. An OOM also replaces any class that was found earlier.
        if leader_id in launch_ids and failure_class and (is_oom or not step):
            ids = [leader_id, str(int(leader_id) + int(offset))] if offset else [leader_id]
            classes |= {slurm_id: failure_class for slurm_id in ids if is_oom or slurm_id not in classes}
    return classes


def ran_out_of_memory(log: Path) -> bool:
    """Return whether the end of a job's log has SLURM's out-of-memory message.

    Unlike sacct, this works on clusters without accounting.
    """
    with log.open("rb") as file:
        file.seek(max(0, log.stat().st_size - _LOG_BYTES))
        return reports_out_of_memory(file.read())


def reports_out_of_memory(output: bytes) -> bool:
    """Whether the output of a job has SLURM's out-of-memory message."""
    return _OUT_OF_MEMORY.search(output) is not None
