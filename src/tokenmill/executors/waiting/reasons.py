"""Map SLURM's reasons for a wait or a refusal to a few causes, each with advice for the user.

The driver and ``tokenmill status`` use these causes to explain why a job does not start. See SLURM's page
"Job Reason Codes".
"""

import re
from collections.abc import Sequence
from typing import NamedTuple

from tokenmill.executors.waiting.submissions import QueuedJob

SUSPENDED_STATES = ("SUSPENDED", "STOPPED")
PENDING_STATES = ("PENDING", "REQUEUE_HOLD", "SPECIAL_EXIT", "RESV_DEL_HOLD")


class WaitCause(NamedTuple):
    """A group of SLURM reasons that call for the same action by the user."""

    name: str
    pattern: str
    """Matches a part of a reason of ``squeue``, or of an error of ``sbatch``."""
    advice: str
    passes: bool = False
    """Whether a refusal for this cause is temporary, so that even a first submission is retried."""


SUSPENSION = WaitCause(
    "suspended",
    r"^(SUSPENDED|STOPPED)$",
    "A job of higher priority or an administrator has suspended it; it continues when SLURM resumes it.",
)
FULL_QUEUE = WaitCause(
    "full_queue",
    r"(QOS|Assoc)?(Max|Grp)SubmitJob\w+|MaxJobCount",
    "The queue accepts no more jobs. If `squeue --me` shows none that will end, ask the administrators.",
    passes=True,
)
OVER_LIMIT = WaitCause(
    "over_limit",
    r"Partition(TimeLimit|Config)|MaxMemPerLimit|BadConstraints|InvalidQOS|(QOS|Account)NotAllowed"
    r"|(QOS|Assoc)Max\w+Per(Job|Node)|QOSMin\w+|Job's (QOS|account) not permitted",
    "Its partition or QOS does not currently allow this request. If that is permanent, ask for less or "
    "change the site's file, then use `tokenmill cancel` and `tokenmill resume`.",
)
REQUEUE_HOLD = WaitCause(
    "requeue_hold",
    r"JobHoldMaxRequeue|requeued.(in.)?held",
    "SLURM is holding it after a requeue. A running driver resubmits it; otherwise use `tokenmill resume`.",
)
MISSING_HOURS = WaitCause(
    "hours",
    r"(QOS|Assoc)Grp(\w*(?<!Run)Minutes|Wall)|QOSUsageThreshold|QOS usage threshold",
    "The account or QOS has too few compute hours left for it. Ask the administrators for more; "
    "a shorter time limit may still fit.",
    passes=True,
)
_CAUSES = (
    SUSPENSION,
    FULL_QUEUE,
    OVER_LIMIT,
    REQUEUE_HOLD,
    MISSING_HOURS,
    WaitCause(
        "partition",
        r"Partition(Down|Inactive)|partition not available \(inactive or drain\)",
        "Its partition is drained or down (see `sinfo`). Wait, or name another one in the site's file.",
        passes=True,
    ),
    WaitCause(
        "maintenance",
        r"Reserved.for.maintenance|System submissions disabled",
        "It cannot finish before scheduled maintenance (see `scontrol show reservation`), so it starts "
        "afterwards. A shorter time limit may still fit.",
        passes=True,
    ),
    WaitCause(
        "nodes",  # PartitionNodeLimit is also reported for nodes that are down for a while
        # UnavailableNodes is left out: it lists drained nodes whether or not the job needs them.
        r"PartitionNodeLimit|NodeDown|Required node not available",
        "Its partition has too few usable nodes for it (see `sinfo -R`). Wait, or ask for fewer.",
    ),
    WaitCause(
        "held",
        r"JobHeld\w+",
        "It is held. If you held it, run `scontrol release JOB_ID`; otherwise ask the administrators.",
    ),
    WaitCause(
        "account",
        r"InvalidAccount|AccountingPolicy|Invalid account",
        "Its account is not allowed to run it now. Ask the administrators, or set another account in the "
        "site's file.",
    ),
    WaitCause(
        "reservation",
        r"Reservation(Deleted|Invalid)|Reservation \S+ was deleted|[Rr]equested reservation",
        "Its reservation cannot be used. Remove it from the site's flags, then use `tokenmill cancel` and "
        "`tokenmill resume`.",
    ),
)


def find_wait_cause(reason: str) -> WaitCause | None:
    """Return the cause behind a SLURM reason, or None if it is unknown or normal for a busy cluster.

    >>> find_wait_cause("AssocGrpCPUMinutesLimit").name, find_wait_cause("Priority")
    ('hours', None)
    """
    return next((cause for cause in _CAUSES if re.search(cause.pattern, reason)), None)


def find_wait_reason(jobs: Sequence[QueuedJob]) -> str:
    """Return SLURM's reason why none of these jobs is running, preferring a reason with a known cause.

    Returns "" if one of the jobs is running, or if they only wait for their dependencies.
    """
    if any(job.state not in (*PENDING_STATES, *SUSPENDED_STATES) for job in jobs):
        return ""
    reasons = [job.state if job.state in SUSPENDED_STATES else job.reason for job in jobs]
    reasons = [reason for reason in reasons if reason != "Dependency"]
    with_known_cause = [reason for reason in reasons if find_wait_cause(reason) is not None]
    return next(iter(with_known_cause or reasons), "")
