"""Cancel the jobs that wait with ``afterok`` for a SLURM job that stops with work left.

A job that has saved its state and stopped at its time limit has no good exit code. Exit code 0 would start
the dependent jobs too early, and with any other code SLURM marks the job FAILED and sends mail. So the gang's
supervisor, or a shared allocation, first cancels the dependents and then exits with 0.
"""

import logging
import re

from tokenmill import storage
from tokenmill.backends.slurm.commands.client import OWN_JOBS, run_client
from tokenmill.errors import SubmissionError
from tokenmill.executors.waiting.job_names import read_job

_log = logging.getLogger("tokenmill.worker")


def withdraw_dependents(job_id: str, mark_url: str = "") -> bool:
    """Cancel the jobs that depend on the success of ``job_id``, and return whether it may exit with 0.

    Returns False if the job was preempted, if a dependent job is not tokenmill's, or if SLURM does not
    answer.

    If ``mark_url`` is given, a file is written there to keep the driver from queueing further dependents. A
    dependent that the driver submits at that very moment finds no inputs, and is submitted again.
    """
    try:
        # SLURM may requeue a preempted job, and its dependents then keep their position in the queue.
        if re.search(r"\bPreemptTime=\d", run_client(["scontrol", "show", "job", job_id])):
            return False
        if mark_url:
            storage.write_atomic(mark_url, b"")
        dependents = _find_dependents(job_id)
        if not all(map(read_job, dependents.values())):
            return False
        if dependents:
            run_client(["scancel", *dependents])
    except SubmissionError as error:
        _log.warning(
            "cannot cancel dependent jobs, so SLURM will show a failure: %s: %s", error.what, error.got
        )
        return False
    return True


def _find_dependents(job_id: str) -> dict[str, str]:
    """Return the names of the pending jobs that depend on ``job_id`` with ``afterok``, by job id."""
    names = {}
    for line in run_client([*OWN_JOBS, "--states=PENDING", "--format=%F|%E|%j"]).splitlines():
        # Each line is "id|dependency|name", with a dependency such as "afterok:12:34(unfulfilled)".
        if match := re.fullmatch(rf"(\d+)\|[^|]*afterok(?::\d+)*:{job_id}(?!\d)[^|]*\|(.*)", line.strip()):
            names[match[1]] = match[2]
    return names
