"""Interpretation of job states from ``squeue`` and ``sacct``. See SLURM's page "Job Reason Codes"."""

import re
from collections.abc import Iterable, Sequence
from pathlib import Path

from tokenmill.executors.failures import state_class
from tokenmill.executors.launch import Obstacle

__all__ = ["reports_out_of_memory"]

_NEVER = re.compile(
    r"Partition(TimeLimit|Config)|MaxMemPerLimit|BadConstraints|InvalidQOS|(QOS|Account)NotAllowed"
    r"|(QOS|Assoc)Max\w+Per(Job|Node)(Limit)?|QOSMin\w+|Job's (QOS|account) not permitted.*"
)
_REQUEUED = re.compile(r"JobHoldMaxRequeue|.*requeued.(in.)?held.*")
_NEEDS_ACTION = re.compile(
    r"JobHeld\w+|Partition(NodeLimit|Down|Inactive)|(QOS|Assoc)Grp\w*(?<!Run)Minutes\w*"
)
"""PartitionNodeLimit is also reported for nodes that are down for a while."""
_OUT_OF_MEMORY = re.compile(rb"oom.kill event|task \d+: Out Of Memory|[Ee]xceeded (job |step )?memory limit")
_LOG_BYTES = 1 << 20


def obstacle_of(jobs: Sequence[Sequence[str]]) -> Obstacle | None:
    """The obstacle of a launch of which nothing runs, given state, reason and partitions of its jobs."""
    if any(state not in ("PENDING", "REQUEUE_HOLD", "SPECIAL_EXIT") for state, _, _ in jobs):
        return None
    for _, reason, partitions in jobs:
        if _REQUEUED.fullmatch(reason):
            return Obstacle("relaunch", reason)
        if _NEVER.fullmatch(reason):  # of several partitions the reason is that of one
            return Obstacle("wait" if "," in partitions else "fail", f"{reason} in partition {partitions}")
        if _NEEDS_ACTION.fullmatch(reason):
            return Obstacle("wait", reason)
    return None


def ends_of(lines: Iterable[str], token: str) -> dict[str, str]:
    """Task's id -> class of its failure, from sacct's JobID, JobName, State and ExitCode.

    A gang that runs out of memory is FAILED, and only its step ``123.0`` says why. Component ``123+1`` of a
    heterogeneous job calls itself 124, or 123 within a step.
    """
    rows = [[*line.split("|"), "", "", ""][:4] for line in lines]
    # ids are reused: only the name identifies our job
    own = {job_id.partition("+")[0] for job_id, name, _, _ in rows if token in name}
    classes: dict[str, str] = {}
    for job_id, _, state, exit_code in rows:
        job, _, step = job_id.partition(".")
        leader, _, offset = job.partition("+")
        kind = state_class(state, exit_code)
        if leader in own and kind and (kind == "oom" or not step):
            names = [leader, str(int(leader) + int(offset))] if offset else [leader]
            classes |= {name: kind for name in names if kind == "oom" or name not in classes}
    return classes


def ran_out_of_memory(log: Path) -> bool:
    """Whether the tail of a job's log has SLURM's out-of-memory message; works without accounting."""
    with log.open("rb") as file:
        file.seek(max(0, log.stat().st_size - _LOG_BYTES))
        return reports_out_of_memory(file.read())


def reports_out_of_memory(output: bytes) -> bool:
    """Whether the output of a job has SLURM's out-of-memory message."""
    return _OUT_OF_MEMORY.search(output) is not None
