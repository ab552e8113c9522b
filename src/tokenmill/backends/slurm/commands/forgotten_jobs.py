"""Settle the conditions of a dependency that name jobs which SLURM has forgotten.

slurmctld forgets a job ``MinJobAge`` after its end, five minutes by default. Up to 22.05, sbatch then takes
any condition on the job for fulfilled, even if the job has failed. Later releases refuse the submission. So
such a condition never goes to sbatch: the accounting database decides it, or it is refused.
"""

import re

from tokenmill.backends.slurm.commands.accounting import SlurmAccounting
from tokenmill.backends.slurm.commands.client import run_client
from tokenmill.errors import SubmissionError
from tokenmill.executors.waiting.dependency import split_conditions


def settle_forgotten_jobs(dependency: str, *, where: str, fix: str) -> str:
    """Return the part of a dependency that SLURM has yet to decide, or "" if the dependency is fulfilled.

    Args:
        dependency: conditions on SLURM jobs, in sbatch's syntax.
        where: the place that an error names.
        fix: the way to start without the dependency, for an error.

    Raises:
        SubmissionError: a forgotten job has ended in the wrong way, or nothing is known of its end.
    """
    needs_all = "?" not in dependency
    open_clauses = []
    reasons = []
    for clause in filter(None, re.split("[,?]", dependency)):
        conditions = split_conditions(clause)
        forgotten = [(kind, target) for kind, target in conditions if _is_forgotten(target)]
        violations = [reason for kind, target in forgotten if (reason := _find_violation(kind, target))]
        listed = [target for kind, target in conditions if (kind, target) not in forgotten]
        if violations:
            reasons += violations
        elif listed:
            kind = conditions[0][0]
            open_clauses.append(":".join([kind, *listed]))
        elif not needs_all:
            return ""
    if reasons and (needs_all or not open_clauses):
        raise SubmissionError(
            "the run cannot start",
            where=where,
            got=f"its dependency can never be fulfilled: {'; '.join(reasons)}",
            fix=f"check the job id; to start the run anyway: {fix}",
        )
    return ("," if needs_all else "?").join(open_clauses)


def _is_forgotten(target: str) -> bool:
    """Return whether SLURM answers that it does not know a job, or the array that a task belongs to."""
    job_id = re.split(r"\D", target)[0]
    try:
        run_client(["squeue", "--all", "--noheader", "--states=all", f"--jobs={job_id}", "--format=%i"])
    except SubmissionError as error:
        return "Invalid job id" in error.got
    return False


def _find_violation(kind: str, target: str) -> str:
    """Return why a forgotten job does not fulfil a condition of this kind, or "" if it does."""
    if kind not in ("afterok", "afternotok"):  # the job only has to have ended
        return ""
    job_id = target.partition("+")[0].removesuffix("_*")
    try:
        states = SlurmAccounting().query_final_states(job_id)
    except SubmissionError:  # the cluster has no accounting
        states = set()
    if not states:
        return f"SLURM does not list job {job_id}, and sacct does not say how it ended"
    has_succeeded = states == {"COMPLETED"}
    if has_succeeded == (kind == "afterok"):
        return ""
    if has_succeeded:
        return f"job {job_id} has succeeded, and afternotok needs a failure"
    return f"job {job_id} has ended as {', '.join(sorted(states - {'COMPLETED'}))}"
